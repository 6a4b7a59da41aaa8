"""Stores in `own.toml` what has been decided about a site's tables."""

import os
import tomllib
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.common.files import open_atomic_write, read_text
from swarmp2p.common.toml_output import toml_key, toml_string
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular.data_dictionary import normalize_text
from swarmp2p.ml.tabular.site_schema import COLUMN_KEYS


def store_decision(file: Path, column: str, codes: Sequence[str], *, are_missing: bool) -> None:
    """Add `codes` to a column's missing or real values. The file keeps its other settings, comments and permissions.

    Raises:
        ConfigError: The file cannot be changed.
    """
    require_package_extra_installed("tables", "tomlkit")
    key = "missing_values" if are_missing else "value_map"
    hint = f"Add {' and '.join(codes)} to {toml_key(column)}.{key} in that file, or in a copy of it in data/."
    _edit(file, lambda text: _add_codes(text, column, key, codes), hint)


def store_encoding(file: Path, table: str, encoding: str) -> None:
    """Set the encoding of the table with this name, which has none. Raise `ConfigError` if the file cannot be changed."""
    line = f"encodings.{toml_string(table)} = {toml_string(encoding)}"

    def add(text: str) -> str:
        tomllib.loads(edited := f"{line}\n{text}")  # The file may have that key in another layout.
        return edited

    _edit(file, add, f"Save the table as UTF-8, or add {line} at the top of that file, or of a copy of it in data/.")


def _edit(file: Path, change: Callable[[str], str], hint: str) -> None:
    file = file.resolve()
    try:
        status = file.stat() if file.exists() else None
        if status and not (status.st_mode & 0o222 and os.access(file, os.W_OK)):
            raise ValueError("it is read-only")
        text = change(read_text(file) if status else "")
        with open_atomic_write(file, mode=0o666) as output:
            output.write(text.encode())
            if status:
                os.fchmod(output.fileno(), status.st_mode)
                with suppress(OSError):
                    os.fchown(output.fileno(), -1, status.st_gid)
    except (OSError, ValueError) as error:
        raise ConfigError(
            f"Cannot change {file}: {error.strerror if isinstance(error, OSError) else error}.", hint
        ) from None


def _add_codes(text: str, column: str, key: str, codes: Sequence[str]) -> str:
    import tomlkit

    expected = tomllib.loads(text)
    column = next((name for name in expected if normalize_text(name) == normalize_text(column)), column)
    if not isinstance(settings := expected.setdefault(column, {}), dict):
        raise ValueError(f"it has a setting named {column!r}")
    written = COLUMN_KEYS[key].alias if COLUMN_KEYS[key].alias in settings else key
    value: Any
    if key == "missing_values":
        value = tomlkit.item([*dict.fromkeys([*map(str, settings.get(written, ())), *codes])])
    else:
        value = tomlkit.inline_table()
        value.update(settings.get(written, {}) | {code: tomlkit.value(code) for code in codes})
    settings[written] = value.unwrap()
    with suppress(tomllib.TOMLDecodeError):  # A line at the end could belong to another column's section.
        if tomllib.loads(edited := f"{toml_key(column)}.{written} = {value.as_string()}\n{text}") == expected:
            return edited
    document: Any = tomlkit.parse(text)
    document[column][written] = value
    if tomllib.loads(edited := tomlkit.dumps(document)) != expected:
        raise ValueError("its layout is not supported")
    return edited
