"""Validation of the TOML tables in `data.toml` and `own.toml`.

Every training script imports this module at startup, so it does without pydantic.
"""

import difflib
import math
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from swarmp2p.common.toml_output import toml_string
from swarmp2p.core.errors import ConfigError

_TYPE_DESCRIPTIONS: dict[type, str] = {
    list: "a list",
    dict: "a TOML table in braces, { … }",
    str: 'text in quotation marks, "…"',
    float: "a number",
    int: "an integer",
    bool: "true or false",
}


@dataclass(frozen=True, slots=True)
class Key:
    """The definition of a key. Its value must have the type of `default`."""

    default: Any
    choices: tuple[str, ...] = ()
    minimum: float = -math.inf
    maximum: float = math.inf
    alias: str = ""

    @property
    def requirement(self) -> str:
        """The allowed values, in words."""
        kind = " or ".join(map(toml_string, self.choices)) or _TYPE_DESCRIPTIONS[type(self.default)]
        if self.maximum < math.inf:
            return f"{kind} from {self.minimum} to {self.maximum}"
        return f"{kind} of at least {self.minimum}" if self.minimum > -math.inf else kind

    def allows(self, value: Any) -> bool:
        """Return whether `value` meets the requirement."""
        if type(value) not in ((int, float) if isinstance(self.default, float) else (type(self.default),)):
            return False
        if isinstance(value, int | float):
            return self.minimum <= value <= self.maximum
        return not self.choices or value in (self.default, *self.choices)


def snake_case(name: str) -> str:
    """Convert a key such as `fileSize` to `file_size`."""
    return re.sub(r"(?<=[a-z])[A-Z]", lambda match: f"_{match[0].lower()}", name)


def suggest_key(name: str, known: Iterable[str]) -> str:
    """Return a question that names the most similar of the `known` keys, or an empty string if none is similar."""
    return "".join(f"Did you mean {match!r}?" for match in difflib.get_close_matches(name, known, n=1))


def validate_table(table: Mapping[str, Any], where: str, keys: Mapping[str, Key]) -> dict[str, Any]:
    """Return `table` with each alias replaced by the key's name.

    Raises:
        ConfigError: A key is unknown, has an invalid value, or is given in both spellings.
    """
    values: dict[str, Any] = {}
    for written, value in table.items():
        name = written if written in keys else next((name for name in keys if keys[name].alias == written != ""), None)
        if name is None:
            hint = suggest_key(written, keys) or f"Valid keys: {', '.join(keys)}."
            raise ConfigError(f"{where} has the unknown key {written!r}.", hint)
        if name in values:
            raise ConfigError(
                f"{where} has both `{name}` and `{keys[name].alias}`, which are the same setting.",
                f"Combine them under `{name}`.",
            )
        if not keys[name].allows(value):
            raise ConfigError(
                f"{where}: invalid value for `{written}`: {value!r}.", f"The value must be {keys[name].requirement}."
            )
        values[name] = value
    return values


def with_defaults(values: Mapping[str, Any], keys: Mapping[str, Key]) -> dict[str, Any]:
    """Return the value or the default of each of `keys`."""
    return {name: values.get(name, key.default) for name, key in keys.items()}
