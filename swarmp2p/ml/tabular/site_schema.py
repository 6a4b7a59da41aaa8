"""The keys of `own.toml`, in which a site describes one dataset and how scripts run on it.

`tools/docs/configuration.py` generates the reference page from these tables.
"""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from swarmp2p.common.files import read_toml
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.metrics import MIN_CLASS_SIZE_TO_DISCLOSE
from swarmp2p.ml.tabular.toml_keys import Key, suggest_key, validate_table

SITE_SETTINGS_FILENAME = "own.toml"
CSV_SEPARATORS = (",", ";", "\t", "|")
BUBBLEWRAP = "bubblewrap"
APPTAINER = "apptainer"

_CELL_KEYS = {"missing_values": Key([], alias="missingValues"), "decimal": Key("", (".", ","))}
COLUMN_KEYS = {
    "column": Key(""),
    "factor": Key(1.0),
    "offset": Key(0.0),
    "value_map": Key({}, alias="words"),
    **_CELL_KEYS,
    "percent": Key("", ("points", "fraction")),
}
TABLE_KEYS = {
    **_CELL_KEYS,
    "sheet": Key(""),
    "encoding": Key(""),
    "encodings": Key({}),
    "separator": Key("", CSV_SEPARATORS),
    "quoting": Key("", ("standard", "none")),
    "summary_rows": Key("", ("skip", "read"), alias="summaryRows"),
}
STATISTICS_KEYS = {
    "min_count": Key(MIN_CLASS_SIZE_TO_DISCLOSE, minimum=3, alias="minCount"),
    "share_site_statistics": Key(False, alias="shareSiteStatistics"),
    "allow_two_sites": Key(True, alias="allowTwoSites"),
    "allow_unstratified_cox": Key(True, alias="allowUnstratifiedCox"),
    "send_small_groups": Key([]),
    "stay_out": Key([]),
    "private_columns": Key([]),
}
SANDBOX_KEYS = {
    "ranks": Key(1, minimum=1, maximum=1024),
    "launcher": Key(""),
    "sandbox_engine": Key(BUBBLEWRAP, (BUBBLEWRAP, APPTAINER), alias="sandboxEngine"),
    "sandbox_paths": Key([], alias="sandboxPaths"),
    "sandbox_devices": Key([], alias="sandboxDevices"),
    "sandbox_variables": Key([], alias="sandboxVariables"),
    "sandbox_limits": Key({}, alias="sandboxLimits"),
}
SCRIPT_KEYS = {"privacy_ledger": Key("", alias="privacyLedger"), **SANDBOX_KEYS}
"""The keys that apply only in a project's `data/own.toml`."""
FILE_KEYS = TABLE_KEYS | STATISTICS_KEYS | SCRIPT_KEYS


@dataclass(frozen=True, slots=True)
class SiteFile:
    """The keys that an `own.toml` sets, under their documented names."""

    settings: dict[str, Any]
    columns: dict[str, dict[str, Any]]


def read_site_file(path: Path) -> SiteFile:
    """Read an `own.toml`, and raise `ConfigError` if it is unreadable or has an unknown key or an invalid value."""
    content = read_toml(path, "an own.toml", "Check the path and the permissions of your site's own.toml.")
    columns = {}
    # A column may have the name of a setting, so columns are recognized by being TOML tables.
    for name, value in content.items():
        if isinstance(value, dict) and name not in ("encodings", "sandbox_limits", FILE_KEYS["sandbox_limits"].alias):
            if name.lower().startswith("sandbox"):
                raise ConfigError(f"{path} has the unknown key {name!r}.", suggest_key(name, ["sandbox_limits"]))
            columns[name] = validate_table(value, f"{path}, {name}", COLUMN_KEYS)
    settings = validate_table({name: content[name] for name in content if name not in columns}, str(path), FILE_KEYS)
    for encoding in (settings.get("encoding") or "utf-8", *settings.get("encodings", {}).values()):
        try:
            "".encode(encoding)
        except (LookupError, TypeError, ValueError):
            hint = 'Set `encoding` to the name of a text encoding, such as "cp1250".'
            raise ConfigError(f"{path}: unknown encoding {encoding!r}.", hint) from None
    return SiteFile(settings, columns)
