"""The user's own display names for the members, stored in a local file next to `swarm.toml`."""

from collections.abc import Mapping
from pathlib import Path

from swarmp2p.common.experiment_names import EXPERIMENT_FILE, EXPERIMENTS_FOLDER
from swarmp2p.common.files import read_toml, write_file_readable_by_others
from swarmp2p.common.locks import locked
from swarmp2p.common.toml_output import toml_string
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import Address

MAX_NAME_LENGTH = 80
"""The largest number of characters in a member's display name."""
_FILE_HEADER = (
    "# Display names of the swarm's members in `swarmp2p run`, `dashboard` and `rounds`. This file is not shared.\n"
)


def names_file(manifest: Path) -> Path:
    """Return the path of the file that holds the members' display names for a manifest.

    Args:
        manifest: The path of the manifest, such as `swarm.toml`.

    Returns:
        The path next to the manifest, such as `swarm.names.toml`. The file need not exist.
    """
    if manifest.parent.parent.name == EXPERIMENTS_FOLDER and (manifest.parents[2] / EXPERIMENT_FILE).exists():
        manifest = manifest.parents[2] / manifest.name  # All experiments of a home have the same members.
    return manifest.with_name(f"{manifest.stem}.names.toml")


def read_names(path: Path) -> dict[Address, str]:
    """Read the members' display names by address. A missing file has no names.

    Raises:
        ConfigError: If the file is not a TOML table of addresses and names.
    """
    if not path.exists():
        return {}
    hint = 'Write one line per member, such as "0x…" = "hospital a".'
    values = read_toml(path, "a file of member names", "Check the path of the member names file.", hint)
    return dict(_parse_address_and_name(address, name, str(path)) for address, name in values.items())


def with_names(path: Path, given: Mapping[str, str]) -> dict[Address, str]:
    """Add display names to a names file, and return all of its names.

    The file is created if necessary, and is written only if `given` changes something.

    Args:
        path: The names file, as `names_file` returns it.
        given: The names to add or replace, keyed by hexadecimal address.

    Returns:
        The stored and the given names by address.

    Raises:
        ConfigError: If an address or a name is invalid, or the file cannot be read or written.
    """
    new_names = dict(_parse_address_and_name(address, name, "--name") for address, name in given.items())
    names = read_names(path)
    if new_names.items() <= names.items():
        return names
    try:
        with locked(path.resolve().parent):
            names = read_names(path) | new_names
            lines = (f'"0x{address.hex()}" = {toml_string(name)}\n' for address, name in names.items())
            write_file_readable_by_others(path.resolve(), _FILE_HEADER + "".join(lines))
    except OSError as error:
        hint = "Use --names to choose another file for the member names."
        raise ConfigError(f"Cannot write to {path}: {error.strerror}.", hint) from None
    return names


def _parse_address_and_name(address: str, name: object, source: str) -> tuple[Address, str]:
    digits = address.strip().removeprefix("0x")
    try:
        parsed = bytes.fromhex(digits)
    except ValueError:
        parsed = b""
    if len(parsed) != 20:
        raise ConfigError(
            f"{source}: {address!r} is not a valid member address.", "Use 0x followed by 40 hexadecimal digits."
        )
    if not isinstance(name, str) or not name.strip() or len(name) > MAX_NAME_LENGTH or not name.isprintable():
        raise ConfigError(
            f"{source}: {name!r} is not a valid display name for {address}.",
            f"Use 1 to {MAX_NAME_LENGTH} printable characters on one line.",
        )
    return parsed, name.strip()
