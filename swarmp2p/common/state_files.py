"""The small JSON files in which a home keeps its state, each with a format version and a checksum."""

import json
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

from swarmp2p.common.damaged_files import DAMAGED_FILES_GUIDE, DamagedFile, damaged_file_error, set_aside
from swarmp2p.common.files import write_atomically
from swarmp2p.common.locks import locked
from swarmp2p.core.errors import ConfigError

_CHECKSUM_KEY = "crc32"


def _checksum(state: dict[str, Any]) -> str:
    return f"{zlib.crc32(json.dumps(state).encode()):08x}"


def _pop_and_compare_checksum(state: dict[str, Any]) -> bool:
    """Remove the checksum from a parsed state, and return whether it matches. A state may have none."""
    if _CHECKSUM_KEY in state:
        return bool(state.pop(_CHECKSUM_KEY) == _checksum(state))
    for key in [*state][:1]:  # The damage may be in the checksum's own name.
        if state[key] == _checksum({name: value for name, value in state.items() if name != key}):
            del state[key]
    return True


def is_later_version(document: object) -> bool:
    """Return whether a parsed JSON file states a format version that only a later release can read."""
    return isinstance(document, dict) and type(version := document.get("version")) is int and version > 1


def read_saved_command_state(path: Path) -> dict[str, Any]:
    """Read the JSON state that a CLI command saved for its next run, or return an empty dict if there is no file.

    Raises:
        DamagedFile: The file cannot be parsed, or has a checksum that does not match.
        ConfigError: The file comes from a later release.
    """
    try:
        state = json.loads(path.read_bytes())
    except FileNotFoundError:
        return {}
    except ValueError:
        raise damaged_file_error(path, "it is not valid JSON") from None
    if is_later_version(state):
        raise ConfigError(
            f"The state file {path} was written by a newer release.",
            "Upgrade swarmp2p, or restore the file from a backup.",
        )
    if not isinstance(state, dict) or state.pop("version", None) != 1:
        raise damaged_file_error(path, "it has no format version")
    if not _pop_and_compare_checksum(state):
        hint = f'If you have edited it, delete its line with "{_CHECKSUM_KEY}". Otherwise, restore it from a backup.'
        raise damaged_file_error(path, "it does not match its checksum", f"{hint} See {DAMAGED_FILES_GUIDE}.")
    return state


def read_replaceable_state(path: Path) -> dict[str, Any]:
    """Call `read_saved_command_state` for a file that its owner writes again. A damaged one is set aside as lost."""
    try:
        return read_saved_command_state(path)
    except DamagedFile:
        set_aside(path, "It is written again.")
        return {}


def save_command_state(path: Path, state: dict[str, Any], *, flush: bool = True) -> None:
    """Write a command's state atomically as JSON that only the owner can read, with a checksum."""
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    content = {key: value for key, value in state.items() if key != "version"}
    document = {"version": 1, _CHECKSUM_KEY: _checksum(content), **state}
    write_atomically(path, json.dumps(document, indent=1).encode(), flush=flush)


def update_command_state(path: Path, change: Callable[[dict[str, Any]], dict[str, Any]]) -> None:
    """Replace a saved state with `change(state)`, under a lock, so that no simultaneous update is lost."""
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    with locked(path.parent):
        save_command_state(path, change(read_saved_command_state(path)))
