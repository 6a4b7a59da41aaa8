"""The data dictionary `data.toml`, which defines the shared columns, and a site's table settings in `own.toml`."""

import codecs
import difflib
import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unicodedata import normalize

from swarmp2p.common.files import read_toml
from swarmp2p.common.toml_output import toml_key as toml_key  # Earlier releases defined it here.
from swarmp2p.common.toml_output import toml_string
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.untrusted_toml import parse_untrusted_toml
from swarmp2p.ml.metrics import MIN_CLASS_SIZE_TO_DISCLOSE

SUPPORTED_COLUMN_TYPES = ("number", "integer", "boolean", "string")
DEFAULT_MISSING_VALUES = frozenset({"", "na", "n/a", "#n/a", "nan", "null", "none", "<na>"})
"""The texts that software commonly writes for a missing value, in the form that `normalize_text` returns."""
loaded_data_dictionary_paths: dict[bytes, Path] = {}
"""The path of each data dictionary with which this process has successfully read a table, by its content."""
PRIVACY_LEDGER_SETTING_KEY = "privacyLedger"
"""The key in `own.toml` for the dataset name under which this member's privacy budget is counted."""
SANDBOX_PATHS_SETTING_KEY, SANDBOX_DEVICES_SETTING_KEY = "sandboxPaths", "sandboxDevices"
SANDBOX_ENV_VARS_SETTING_KEY, SANDBOX_LIMITS_SETTING_KEY = "sandboxVariables", "sandboxLimits"
"""The keys in `own.toml` with which a site adjusts the sandbox of the training script."""
RANKS_SETTING_KEY = "ranks"
"""The key in `own.toml` for the number of processes that run the training script together."""
LAUNCHER_SETTING_KEY, SANDBOX_ENGINE_SETTING_KEY = "launcher", "sandboxEngine"
"""The keys in `own.toml` for the command that runs the script as a cluster job, and the program that sandboxes it."""
_SITE_SETTING_DEFAULTS: dict[str, Any] = {
    "missingValues": [],
    "decimal": "",
    "sheet": "",
    PRIVACY_LEDGER_SETTING_KEY: "",
}
_SITE_SETTING_DEFAULTS |= {
    SANDBOX_PATHS_SETTING_KEY: [],
    SANDBOX_DEVICES_SETTING_KEY: [],
    SANDBOX_ENV_VARS_SETTING_KEY: [],
    SANDBOX_LIMITS_SETTING_KEY: {},
    RANKS_SETTING_KEY: 1,
    LAUNCHER_SETTING_KEY: "",
    SANDBOX_ENGINE_SETTING_KEY: "",
}
CSV_SEPARATORS = (",", ";", "\t", "|")
UNLISTED_VALUES_AS_MISSING = "missing"
"""The value of `otherValues` that turns unlisted values into missing ones."""
ALLOW_TWO_SITES_SETTING_KEY, ALLOW_UNSTRATIFIED_COX_SETTING_KEY = "allowTwoSites", "allowUnstratifiedCox"
MIN_COUNT_SETTING_KEY, SHARE_SITE_STATISTICS_SETTING_KEY = "minCount", "shareSiteStatistics"
"""The keys in `own.toml` with which a site limits what built-in analyses disclose."""
LOWEST_MIN_COUNT = 3
_SITE_SETTING_DEFAULTS |= {MIN_COUNT_SETTING_KEY: MIN_CLASS_SIZE_TO_DISCLOSE, SHARE_SITE_STATISTICS_SETTING_KEY: False}
_SITE_SETTING_DEFAULTS |= {ALLOW_TWO_SITES_SETTING_KEY: True, ALLOW_UNSTRATIFIED_COX_SETTING_KEY: True}
_SITE_SETTING_DEFAULTS |= {"encoding": "", "separator": "", "quoting": "", "summaryRows": ""}
_ALLOWED_VALUES_BY_SETTING = {
    "decimal": (".", ","),
    "separator": CSV_SEPARATORS,
    "quoting": ("standard", "none"),
    "summaryRows": ("skip", "read"),
    "percent": ("points", "fraction"),
    "unlabeledRows": ("skip", "refuse", "keep"),
}
_TOML_TYPE_DESCRIPTIONS: dict[Any, str] = {
    list: "a list",
    dict: "a TOML table in braces, { … }",
    str: 'text in quotation marks, "…"',
    float: "a number",
    int: "an integer",
    bool: "true or false",
}


def normalize_text(text: str) -> str:
    """Normalize a name or word for comparison: fold its case, apply Unicode NFKC, and remove all whitespace."""
    return "".join(normalize("NFKC", text.casefold()).split())


@dataclass(frozen=True, slots=True)
class ColumnDefinition:
    """The data dictionary's definition of a column that all members have.

    The attribute names follow the Frictionless Table Schema standard, although that has no `unit`.
    """

    name: str
    type: str = "number"
    unit: str = ""
    categories: tuple[str, ...] = ()
    minimum: float = float("-inf")
    maximum: float = float("inf")
    missing_values: frozenset[str] = frozenset()
    """Additional texts that stand for a missing value."""
    other_values: str = ""
    """The replacement for rare unlisted values: a category, or `UNLISTED_VALUES_AS_MISSING`. If empty, they are rejected."""
    title: str = ""
    """The name that reports show."""
    codes: tuple[tuple[str, str], ...] = ()
    """Pairs of a normalized code and the allowed value for which it stands in a file without value labels."""
    accepts_limits: bool = True
    """Whether a laboratory result such as ">90" in a numeric column is read as its limit."""
    infers_missing_codes: bool = True
    """Whether an undeclared code such as 999 that lies far from all other values is read as missing."""

    @property
    def is_numeric(self) -> bool:
        """Whether the column holds numbers."""
        return self.type in ("number", "integer")

    @property
    def allowed_values(self) -> tuple[str, ...]:
        """The values that this column may hold, to which a site may map its local spellings: the categories, or "yes"
        and "no" for a boolean.
        """
        return ("yes", "no") if self.type == "boolean" else self.categories


@dataclass(frozen=True, slots=True)
class DataDictionary:
    """The definitions of all shared columns, in the order in which every member's table is returned."""

    fields: tuple[ColumnDefinition, ...]
    label: str = ""
    """The name of the target column, for which every row must have a value."""
    skips_unlabeled: bool = False
    """Whether rows without the label are skipped with a warning instead of being refused."""
    keeps_unlabeled: bool = False
    """Whether rows without the label are read like any other."""
    patient_id: str = ""
    """The name of the column that identifies a patient. It is not among `fields`, so no model can use it."""


@dataclass(frozen=True, slots=True)
class SiteColumnSettings:
    """A site's description of how its table stores one of the shared columns.

    A stored value times `factor`, plus `offset`, is in the agreed unit.
    """

    column: str | None = None
    """The column's name in the site's table. None means the agreed name, and an empty string that the site lacks it."""
    factor: float = 1.0
    offset: float = 0.0
    words: Mapping[str, str] = field(default_factory=dict)
    """The agreed category for each text that the site writes instead. In a numeric column, the number that the text
    stands for.
    """
    missing_values: frozenset[str] = frozenset()
    """Texts that stand for a missing value in this column only."""
    decimal: str = ""
    percent: str = ""
    """Whether 55% is 55 ("points") or 0.55 ("fraction"). If empty, the field's unit and limits decide."""


@dataclass(frozen=True, slots=True)
class SiteSettings:
    """The settings from `own.toml`, which describe how one member's table differs from the data dictionary."""

    columns: Mapping[str, SiteColumnSettings] = field(default_factory=dict)
    missing_values: frozenset[str] = frozenset()
    decimal: str = ""
    """The decimal mark. If empty, it is inferred from the numbers."""
    sheet: str = ""
    encoding: str = ""
    separator: str = ""
    quoting: str = ""
    summary_rows: str = ""
    min_count: int = MIN_CLASS_SIZE_TO_DISCLOSE
    """The number of usable rows below which the site does not contribute to built-in analyses."""
    shares_site_statistics: bool = False
    """Whether a cohort table may describe this site's rows on their own."""
    allows_two_sites: bool = True
    allows_unstratified_cox: bool = True


def read_data_dictionary(path: Path) -> DataDictionary:
    """Read and validate a data dictionary file.

    Raises:
        ConfigError: The file is unreadable or invalid. The error names the key and gives a hint.
    """
    return parse_data_dictionary(
        read_toml(path, "a data dictionary", "Use the data dictionary (data.toml) that all members share."), path
    )


def parse_data_dictionary_text(text: str) -> DataDictionary:
    """Parse the text of a `data.toml`. Invalid TOML raises `ValueError`, and an invalid dictionary `ConfigError`."""
    return parse_data_dictionary(parse_untrusted_toml(text), Path("data.toml"))


def parse_data_dictionary(content: Mapping[str, Any], path: Path) -> DataDictionary:
    """Build a data dictionary (the column definitions that all members share) from the parsed TOML `content` of the
    file at `path`, and raise `ConfigError` if it is invalid.
    """
    values = _validate_and_fill_toml_table(
        content, str(path), label="", missingValues=[], fields=[], unlabeledRows="", patientId=""
    )
    missing_values = _normalize_missing_values(values["missingValues"])
    fields: dict[str, ColumnDefinition] = {}
    for number, entry in enumerate(values["fields"], 1):
        where = f"{path}, field {number}"
        if not isinstance(entry, dict) or not isinstance(entry.get("name"), str):
            raise ConfigError(
                f"{where} has no `name`.", 'Define each field like this: { name = "age", type = "number" }.'
            )
        definition = _parse_column_definition(entry, f"{path}, field {entry['name']}", missing_values)
        if (name := normalize_text(definition.name)) in fields:
            raise ConfigError(f"{path} defines the field {definition.name} more than once.", "Remove the duplicate.")
        fields[name] = definition
    if not fields:
        raise ConfigError(
            f"The data dictionary {path} does not define any fields (table columns).",
            'List them like this: fields = [{ name = "age", type = "number" }].',
        )
    label = values["label"]
    if label and normalize_text(label) not in fields:
        raise ConfigError(
            f"{path}: the label {label!r} is not listed in `fields`.",
            "Set `label` to the name of the field that the model should predict.",
        )
    label = fields[normalize_text(label)].name if label else ""
    patient_id, unlabeled = values["patientId"], values["unlabeledRows"]
    if patient_id and normalize_text(patient_id) in fields:
        raise ConfigError(
            f"{path}: the patient identifier {patient_id!r} is also listed in `fields`.",
            "Remove it from `fields`, so that no analysis or model can use its values.",
        )
    return DataDictionary(tuple(fields.values()), label, unlabeled == "skip", unlabeled == "keep", patient_id)


def read_site_settings(path: Path, dictionary: DataDictionary | None) -> SiteSettings:
    """Read `own.toml`, the file that describes how one site's table differs from the data dictionary (the shared column
    definitions). Without a dictionary, settings for any column are accepted.

    Raises:
        ConfigError: The file is unreadable or has an invalid key.
    """
    content = read_toml(path, "an own.toml", "Check the path of your site's settings file, own.toml.")
    fields: dict[str, ColumnDefinition | None] = (
        {definition.name: definition for definition in dictionary.fields} if dictionary else {}
    )
    if dictionary is None:
        fields = dict.fromkeys(content.keys() - _SITE_SETTING_DEFAULTS.keys())
    elif dictionary.patient_id:
        fields[dictionary.patient_id] = ColumnDefinition(dictionary.patient_id, "string")
    # A column may have the same name as a file-wide setting. Column settings are recognized by being TOML tables.
    column_tables = {name: value for name, value in content.items() if name in fields and isinstance(value, dict)}
    others = {name: value for name, value in content.items() if name not in column_tables}
    values = _validate_and_fill_toml_table(
        others, str(path), **({name: {} for name in fields} | _SITE_SETTING_DEFAULTS)
    )
    try:
        "".encode(codecs.lookup(values["encoding"] or "utf-8").name)
    except (LookupError, ValueError):
        hint = 'Set `encoding` to the name of a text encoding, such as "cp1250".'
        raise ConfigError(f"{path}: unknown encoding {values['encoding']!r}.", hint) from None
    if values[MIN_COUNT_SETTING_KEY] < LOWEST_MIN_COUNT:
        raise ConfigError(
            f"{path}: invalid value for `{MIN_COUNT_SETTING_KEY}`: {values[MIN_COUNT_SETTING_KEY]}.",
            f"Use an integer of at least {LOWEST_MIN_COUNT}.",
        )
    return SiteSettings(
        {name: _parse_column_settings(table, fields[name], f"{path}, {name}") for name, table in column_tables.items()},
        _normalize_missing_values(values["missingValues"]),
        *(values[name] for name in ("decimal", "sheet", "encoding", "separator", "quoting", "summaryRows")),
        *(values[name] for name in (MIN_COUNT_SETTING_KEY, SHARE_SITE_STATISTICS_SETTING_KEY)),
        *(values[name] for name in (ALLOW_TWO_SITES_SETTING_KEY, ALLOW_UNSTRATIFIED_COX_SETTING_KEY)),
    )


def _parse_column_settings(
    table: Mapping[str, Any], definition: ColumnDefinition | None, where: str
) -> SiteColumnSettings:
    values = _validate_and_fill_toml_table(
        table, where, column="", factor=1.0, offset=0.0, words={}, missingValues=[], decimal="", percent=""
    )
    for word, mapped in values["words"].items():
        if definition and definition.is_numeric and (type(mapped) not in (int, float) or not math.isfinite(mapped)):
            raise ConfigError(
                f"{where}: `words` maps {word!r} to {mapped!r}, but this column holds numbers.",
                "Map the word to a number, without quotation marks.",
            )
        if definition and not definition.is_numeric and mapped not in definition.allowed_values:
            raise ConfigError(
                f"{where}: `words` maps {word!r} to {mapped!r}, which is not an allowed value for this column.",
                f"Allowed values: {', '.join(definition.allowed_values) or 'none'}.",
            )
    return SiteColumnSettings(
        values["column"] if "column" in table else None,
        values["factor"],
        values["offset"],
        {normalize_text(word): str(mapped) for word, mapped in values["words"].items()},
        _normalize_missing_values(values["missingValues"]),
        values["decimal"],
        values["percent"],
    )


def _parse_column_definition(entry: dict[str, Any], where: str, missing_values: frozenset[str]) -> ColumnDefinition:
    defaults = {"title": "", "description": "", "unit": "", "type": "number", "codes": {}, "acceptLimits": True}
    values = _validate_and_fill_toml_table(
        entry, where, name="", categories=[], missingValues=[], constraints={}, otherValues="", **defaults
    )
    limits = _validate_and_fill_toml_table(
        values["constraints"], f"{where}, constraints", minimum=float("-inf"), maximum=float("inf")
    )
    if values["type"] not in SUPPORTED_COLUMN_TYPES:
        raise ConfigError(
            f"{where}: unknown type {values['type']!r}.", f"Choose from {', '.join(SUPPORTED_COLUMN_TYPES)}."
        )
    categories = tuple(map(str, values["categories"]))
    if len(set(map(normalize_text, categories))) < len(categories):
        raise ConfigError(
            f"{where}: `categories` lists the same category twice.",
            "Remove the duplicate. Categories that differ only in capitalization or spaces count as the same.",
        )
    if categories and values["type"] != "string":
        raise ConfigError(
            f"{where} has `categories`, but its type is {values['type']}.",
            'Set type = "string", or remove `categories`.',
        )
    if values["otherValues"] not in ("", UNLISTED_VALUES_AS_MISSING, *categories):
        choices = ", ".join(map(toml_string, (UNLISTED_VALUES_AS_MISSING, *categories)))
        raise ConfigError(
            f"{where}: invalid value for `otherValues`: {values['otherValues']!r}.", f"Choose from {choices}."
        )
    definition = ColumnDefinition(
        values["name"],
        values["type"],
        values["unit"],
        categories,
        limits["minimum"],
        limits["maximum"],
        missing_values | _normalize_missing_values(values["missingValues"])
        if values["missingValues"]
        else missing_values,
        values["otherValues"],
        values["title"],
        tuple((normalize_text(code), value) for code, value in values["codes"].items()),
        values["acceptLimits"],
    )
    if entry.get("acceptLimits") and not definition.is_numeric:
        raise ConfigError(f"{where} has `acceptLimits`, but its type is {definition.type}.", "Remove `acceptLimits`.")
    _check_codes(definition, where)
    return definition


def _check_codes(definition: ColumnDefinition, where: str) -> None:
    allowed = {*definition.allowed_values}
    for code, value in definition.codes:
        if not isinstance(value, str) or value not in allowed:
            raise ConfigError(
                f"{where}: `codes` maps {code!r} to {value!r}, which is not an allowed value for this column.",
                f"Allowed values: {', '.join(definition.allowed_values) or 'none'}.",
            )


def _normalize_missing_values(texts: list[Any]) -> frozenset[str]:
    return frozenset(normalize_text(str(text)) for text in texts)


def _validate_and_fill_toml_table(table: Mapping[str, Any], where: str, /, **defaults: Any) -> dict[str, Any]:
    """Return `table` with defaults for absent keys, after checking that each key is known and has its default's type."""
    for name, value in table.items():
        if name not in defaults:
            suggestions = difflib.get_close_matches(name, defaults, n=1)
            hint = f"Did you mean {suggestions[0]!r}?" if suggestions else f"Valid keys: {', '.join(defaults)}."
            raise ConfigError(f"{where} has the unknown key {name!r}.", hint)
        expected_types = (int, float) if isinstance(defaults[name], float) else type(defaults[name])
        if not isinstance(value, expected_types) or isinstance(value, bool) != isinstance(defaults[name], bool):
            raise ConfigError(
                f"{where}: invalid value for `{name}`: {value!r}.",
                f"The value must be {_TOML_TYPE_DESCRIPTIONS[type(defaults[name])]}.",
            )
        if (
            name in _ALLOWED_VALUES_BY_SETTING
            and isinstance(value, str)
            and value not in ("", *_ALLOWED_VALUES_BY_SETTING[name])
        ):
            raise ConfigError(
                f"{where}: invalid value for `{name}`: {value!r}.",
                f"Use {' or '.join(map(toml_string, _ALLOWED_VALUES_BY_SETTING[name]))}.",
            )
    return {**defaults, **table}
