"""Formatting of TOML. `core/untrusted_toml.py` parses it."""

import re
from collections.abc import Mapping

_ESCAPES = str.maketrans(
    {chr(code): f"\\u{code:04x}" for code in (*range(32), 127)}
    | {'"': '\\"', "\\": "\\\\", "\n": "\\n", "\t": "\\t", "\r": "\\r"}
)


def toml_string(text: object) -> str:
    """Format a value as a quoted TOML string."""
    return f'"{str(text).translate(_ESCAPES)}"'


def toml_key(name: str) -> str:
    """Format a name as a TOML key, quoting it if necessary."""
    return name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else toml_string(name)


def toml_value(value: object) -> str:
    """Format a string, a number, a Boolean, or a list of them on a single line."""
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(toml_value, value))}]"
    return toml_string(value) if isinstance(value, str) else repr(value).lower()


def format_toml(document: Mapping[str, object]) -> str:
    """Format a document with at most one level of tables. Empty tables are left out."""
    values = [
        f"{toml_key(key)} = {toml_value(value)}\n" for key, value in document.items() if not isinstance(value, dict)
    ]
    tables = [
        f"\n[{toml_key(key)}]\n{format_toml(value)}"
        for key, value in document.items()
        if isinstance(value, dict) and value
    ]
    return "".join([*values, *tables])
