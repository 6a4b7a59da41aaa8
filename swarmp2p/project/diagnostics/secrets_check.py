"""The check that a fleet's device was not given the founder's key or the tickets of other devices."""

import hashlib
import json
import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from swarmp2p.common.files import expand_user, read_file_prefix, read_text
from swarmp2p.common.home import KEY_FILE
from swarmp2p.common.identity import Key
from swarmp2p.common.state_files import read_saved_command_state
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import Address
from swarmp2p.peer.hosting.invitation_ticket import InvitationTicket
from swarmp2p.peer.hosting.node_settings import DEVICE_STATE_FILE
from swarmp2p.project.diagnostics.check_result import CheckResult


@dataclass(frozen=True, slots=True)
class SecretsWarning(CheckResult):
    """A finding that does not fail `swarmp2p check`, because the device can train."""

    @property
    def heading(self) -> str:
        return f"warn {self.what:<8}"


def check_device_secrets(manifest: Manifest, folder: Path, home: Path) -> Iterator[CheckResult]:
    """Yield a warning if a device's directory `folder`, or one of its subdirectories, holds other members' secrets.

    A device is a member that has joined with a ticket, or has a ticket in `folder` with which to do so.
    """
    home = expand_user(home)
    if _read_key_address(home / KEY_FILE) in manifest.founders:
        return
    tickets = {path: digest for path in _find(folder, "*.ticket") if (digest := _read_ticket_digest(path, manifest))}
    own = read_saved_command_state(home / DEVICE_STATE_FILE).get("ticket")
    own = own or next((digest for path, digest in tickets.items() if path.parent == folder), None)
    if own is None:
        return
    if keys := [path for path in _find(folder, KEY_FILE) if _read_key_address(path) in manifest.founders]:
        yield SecretsWarning(
            "secrets",
            f"this device holds the founder's key, which admits and revokes members. Unless this is the founder's "
            f"machine, delete {keys[0].parent}",
        )
    if others := [str(path) for path, digest in tickets.items() if digest != own]:
        listed = ", ".join(others[:3]) + (f" and {len(others) - 3} more" if len(others) > 3 else "")
        yield SecretsWarning(
            "secrets", f"this device holds other devices' tickets, with which anyone can join. Delete {listed}"
        )


def _find(folder: Path, pattern: str) -> list[Path]:
    return sorted(filter(os.path.isfile, [*folder.glob(pattern), *folder.glob(f"*/{pattern}")]))


def _read_key_address(path: Path) -> Address | None:
    """Return the address of a key file, whatever its permissions and password, or None if it is not a key."""
    with suppress(OSError, ValueError, LookupError, AttributeError, ConfigError):
        text = read_file_prefix(path).decode().strip()
        if text.startswith("{"):
            return bytes.fromhex(json.loads(text)["address"].removeprefix("0x"))
        return Key(bytes.fromhex(text.removeprefix("0x"))).address
    return None


def _read_ticket_digest(path: Path, manifest: Manifest) -> str | None:
    """Return the digest by which a home remembers a ticket, or None if the file is not a ticket of this swarm."""
    with suppress(OSError, UnicodeError, ConfigError):
        ticket = InvitationTicket.read(read_text(path))
        if ticket.address in manifest.founders:
            return hashlib.sha256(ticket.secret).hexdigest()
    return None
