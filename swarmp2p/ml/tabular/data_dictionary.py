"""The data dictionary `data.toml`, which defines the shared columns, and a site's table settings in `own.toml`."""

import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unicodedata import normalize

from swarmp2p.common.files import read_toml
from swarmp2p.common.toml_output import toml_key, toml_string
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.untrusted_toml import parse_untrusted_toml
from swarmp2p.ml.metrics import MIN_CLASS_SIZE_TO_DISCLOSE
from swarmp2p.ml.tabular.site_schema import COLUMN_KEYS, FILE_KEYS, read_site_file
from swarmp2p.ml.tabular.toml_keys import Key, validate_table, with_defaults

SUPPORTED_COLUMN_TYPES = ("number", "integer", "boolean", "string")
DEFAULT_MISSING_VALUES = frozenset({"", "na", "n/a", "#n/a", "nan", "null", "none", "<na>"})
"""The texts that software commonly writes for a missing value, in the form that `normalize_text` returns."""
loaded_data_dictionary_paths: dict[bytes, Path] = {}
"""The path of each data dictionary with which this process has successfully read a table, by its content."""
PRIVACY_LEDGER_SETTING_KEY = "privacy_ledger"
UNLISTED_VALUES_AS_MISSING = "missing"
"""The value of `otherValues` that turns unlisted values into missing ones."""
_DICTIONARY_KEYS = {
    "label": Key(""),
    "missingValues": Key([]),
    "fields": Key([]),
    "unlabeledRows": Key("", ("skip", "refuse", "keep")),
    "patientId": Key(""),
}
_FIELD_KEYS = {
    "name": Key(""),
    "title": Key(""),
    "description": Key(""),
    "unit": Key(""),
    "otherValues": Key(""),
    "categories": Key([]),
    "missingValues": Key([]),
    "constraints": Key({}),
    "codes": Key({}),
    "type": Key("number"),
    "acceptLimits": Key(True),
}
_CONSTRAINT_KEYS = {"minimum": Key(-math.inf), "maximum": Key(math.inf)}


def normalize_text(text: str) -> str:
    """Normalize a name or word for comparison: fold its case, apply Unicode NFKC, and remove all whitespace."""
    return "".join(normalize("NFKC", text.casefold()).split())


def compose_accents(text: str) -> str:
    """Join letters with their accents (Unicode NFC), which some programs on macOS store separately."""
    return normalize("NFC", text)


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
    is_identifier: bool = False
    """Whether the site's missing-value codes for all columns are ignored, so that patient 999 keeps that number."""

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
    path: Path | None = None
    small_group_consents: tuple[str, ...] = ()
    """The codes of the built-in analyses for which the site sends sums over its small groups."""
    private_columns: tuple[str, ...] = ()
    """The names in the site's table of the columns that no data dictionary may list."""
    tolerates_codes: bool = False
    """Whether an undecided code such as 999 is read as a number. No key sets it: it is for reads that train nothing."""
    encodings: Mapping[str, str] = field(default_factory=dict)

    def encoding_of(self, table: Path) -> str:
        """Return the text encoding that is set for a table, or an empty string."""
        return self.encodings.get(table.name, self.encoding)

    def local_name(self, name: str) -> str:
        """Return the name that a field has in the site's table, or an empty string if the site lacks it."""
        column = self.columns[name].column if name in self.columns else None
        return name if column is None else column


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
    values = _read_keys(content, str(path), _DICTIONARY_KEYS)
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
    """Read the table settings in an `own.toml`. They may describe columns that `dictionary` does not have.

    Raises:
        ConfigError: The file is unreadable or invalid.
    """
    file = read_site_file(path)
    fields = (*dictionary.fields, ColumnDefinition(dictionary.patient_id, "string")) if dictionary else ()
    definitions = {normalize_text(definition.name): definition for definition in fields}
    spellings = Counter(map(normalize_text, file.columns))
    columns: dict[str, SiteColumnSettings] = {}
    for written, table in file.columns.items():
        definition = definitions.get(normalize_text(written))
        if spellings[normalize_text(written)] > 1:
            raise ConfigError(f"{path} has the column {written!r} in two spellings.", "Combine their settings.")
        columns[definition.name if definition else written] = _parse_column_settings(
            table, definition, f"{path}, {written}"
        )
    values = with_defaults(file.settings, FILE_KEYS)
    settings = SiteSettings(
        columns,
        _normalize_missing_values(values["missing_values"]),
        **{name: values[name] for name in ("decimal", "sheet", "encoding", "separator", "quoting", "summary_rows")},
        min_count=values["min_count"],
        shares_site_statistics=values["share_site_statistics"],
        allows_two_sites=values["allow_two_sites"],
        allows_unstratified_cox=values["allow_unstratified_cox"],
        encodings=values["encodings"],
        path=path,
        small_group_consents=tuple(map(str, values["send_small_groups"])),
        private_columns=tuple(map(str, values["private_columns"])),
    )
    if dictionary:
        _require_no_protected_column(settings, dictionary)
    return settings


def _require_no_protected_column(settings: SiteSettings, dictionary: DataDictionary) -> None:
    identifier = settings.local_name(dictionary.patient_id)
    private = dict.fromkeys(map(normalize_text, settings.private_columns), "is in `private_columns`")
    protected = {normalize_text(identifier): "is the patient identifier"} | private
    for name in (definition.name for definition in dictionary.fields):
        if (column := settings.local_name(name)) and (reason := protected.get(normalize_text(column))):
            raise ConfigError(
                f"The field {name!r} of data.toml would read the column {column!r}, which {reason} in {settings.path}.",
                f'Ask the proposer to remove the field, or set {toml_key(name)}.column = "" to leave it empty here.',
            )
    is_confirmed = settings.columns.get(dictionary.patient_id, SiteColumnSettings()).column
    if identifier and normalize_text(identifier) in private and not is_confirmed:
        raise ConfigError(
            f"data.toml counts patients by the column {identifier!r}, which is in `private_columns` in {settings.path}.",
            f"If it does identify patients, allow that with {toml_key(identifier)}.column = {toml_string(identifier)}.",
        )


def _parse_column_settings(
    table: Mapping[str, Any], definition: ColumnDefinition | None, where: str
) -> SiteColumnSettings:
    values = with_defaults(table, COLUMN_KEYS)
    for word, mapped in values["value_map"].items():
        if definition and definition.is_numeric and (type(mapped) not in (int, float) or not math.isfinite(mapped)):
            raise ConfigError(
                f"{where}: `value_map` maps {word!r} to {mapped!r}, but this column holds numbers.",
                "Map the word to a number, without quotation marks.",
            )
        if definition and not definition.is_numeric and mapped not in definition.allowed_values:
            raise ConfigError(
                f"{where}: `value_map` maps {word!r} to {mapped!r}, which is not an allowed value for this column.",
                f"Allowed values: {', '.join(definition.allowed_values) or 'none'}.",
            )
    return SiteColumnSettings(
        table.get("column"),
        values["factor"],
        values["offset"],
        {normalize_text(word): str(mapped) for word, mapped in values["value_map"].items()},
        _normalize_missing_values(values["missing_values"]),
        values["decimal"],
        values["percent"],
    )


def _parse_column_definition(entry: dict[str, Any], where: str, missing_values: frozenset[str]) -> ColumnDefinition:
    values = _read_keys(entry, where, _FIELD_KEYS)
    limits = _read_keys(values["constraints"], f"{where}, constraints", _CONSTRAINT_KEYS)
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


def _read_keys(table: Mapping[str, Any], where: str, keys: Mapping[str, Key]) -> dict[str, Any]:
    return with_defaults(validate_table(table, where, keys), keys)
