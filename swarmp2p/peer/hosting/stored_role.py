"""A home's `role.json`: the member's role in each swarm, and the files without which it would silently act differently."""

import os
from enum import Enum
from pathlib import Path

from swarmp2p.common.damaged_files import set_aside
from swarmp2p.common.state_files import read_replaceable_state, save_command_state
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.errors import ConfigError

ROLE_FILE = "role.json"


class Role(Enum):
    """How a home was prepared for a swarm."""

    FOUNDER = "founder"
    """By `SwarmPeer.create` or `swarmp2p fleet`."""
    TICKET_HOLDER = "ticket holder"
    """By `SwarmPeer.join` or `swarmp2p run --ticket`."""
    PARTNER = "partner"
    """By `swarmp2p open` or `swarmp2p accept`."""
    MANUAL = "manual"
    """Not at all. The home supplies only a key, which may be a member of several swarms."""


def read_role(home: Path, terms: Manifest) -> Role | None:
    """Return the stored role in a swarm, or None if the home has none for it yet."""
    roles, _ = _read(home)
    return roles.get(_swarm_id(terms))


def read_roles(home: Path) -> dict[str, Role]:
    """Return the stored role in each swarm. A damaged file is set aside, so that the roles are derived again."""
    roles, _ = _read(home)
    return roles


def write_role(home: Path, terms: Manifest, role: Role, files: list[str]) -> None:
    """Store the role in a swarm, and the names of the `files` that the home needs from now on."""
    roles, stored_files = _read(home)
    if (roles.get(_swarm_id(terms)), stored_files) != (role, files):
        roles[_swarm_id(terms)] = role
        values = {swarm: each.value for swarm, each in roles.items()}
        save_command_state(home / ROLE_FILE, {"roles": values, "files": files})


def require_no_lost_file(home: Path, only: str | None = None) -> None:
    """Raise `ConfigError` if a home has lost a file that it needs. Call this before anything could create a new one."""
    _, files = _read(home)
    for name in files:
        if only in (None, name) and not os.path.exists(home / name):
            raise lost_file_error(home / name)


def lost_file_error(path: Path) -> ConfigError:
    return ConfigError(
        f"{path} is missing, and this member's duties in its swarm depend on it.",
        "Restore it from a backup. If you have none, see docs/guides/operations/run-a-node.md#replace-a-lost-file.",
    )


def _swarm_id(terms: Manifest) -> str:
    return f"{terms.chain_id}:0x{terms.contract.hex()}"


def _read(home: Path) -> tuple[dict[str, Role], list[str]]:
    path = home / ROLE_FILE
    if not os.path.exists(path):
        return {}, []
    state = read_replaceable_state(path)
    try:
        return {swarm: Role(value) for swarm, value in state["roles"].items()}, [*map(os.fspath, state["files"])]
    except (AttributeError, KeyError, TypeError, ValueError):
        set_aside(path, "It is written again.")
        return {}, []
