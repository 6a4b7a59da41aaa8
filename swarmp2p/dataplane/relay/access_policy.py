"""A standalone relay's secret and its dropped swarms, which the operator can change while the relay runs."""

import hmac
import os
import secrets
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

from swarmp2p.common.files import write_atomically
from swarmp2p.common.home import KEY_FILE, key_of
from swarmp2p.common.identity import Key
from swarmp2p.common.relay_pass import SECRET_BYTES
from swarmp2p.common.state_files import read_saved_command_state, update_command_state
from swarmp2p.common.ticket_format import HostAndPort
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import Address
from swarmp2p.dataplane.dialing.relay_access import RETIREMENT_SECONDS, RelayString, read_relay_strings

ACCESS_FILE = "access.json"
STRING_FILE = "relay.txt"
SWARMS_FOLDER = "swarms"
"""The directory in a relay's home with the members that each founder has last named."""


@dataclass(frozen=True, slots=True)
class AccessPolicy:
    """The contents of `ACCESS_FILE`. Until the secret is changed, it is derived from the relay's key."""

    relay: Address
    secret: bytes = field(repr=False)
    previous_secret: bytes = field(repr=False)
    changed_at: float
    dropped: frozenset[Address]
    """The founders whose swarms are refused."""

    @classmethod
    def load(cls, home: Path, key: Key) -> Self:
        """Raise `ConfigError` if the file is damaged."""
        stored = read_saved_command_state(home / ACCESS_FILE)
        try:
            secret = bytes.fromhex(stored["secret"]) if "secret" in stored else RelayString.of(key, ()).secret
            if len(secret) != SECRET_BYTES:
                raise ValueError
            previous = bytes.fromhex(stored.get("previous_secret", ""))
            dropped = frozenset(map(bytes.fromhex, stored.get("dropped", ())))
            return cls(key.address, secret, previous, float(stored.get("changed_at", 0)), dropped)
        except (TypeError, ValueError):
            raise ConfigError(f"{home / ACCESS_FILE} is damaged.", "Restore it from a backup.") from None

    def string(self, endpoints: Sequence[HostAndPort]) -> RelayString:
        return RelayString(self.relay, (*endpoints,), self.secret)

    def accepts(self, founder: Address, token: bytes, is_member: Callable[[], bool]) -> bool:
        """Check a pass. A swarm's members may use the previous secret for a while, so that they can learn the new pass."""

        def is_from(secret: bytes) -> bool:
            return hmac.compare_digest(token, RelayString(self.relay, (), secret).pass_for(founder).token)

        has_previous = bool(self.previous_secret) and time.time() < self.changed_at + RETIREMENT_SECONDS
        return is_from(self.secret) or (has_previous and is_from(self.previous_secret) and is_member())


def members_file(home: Path, founder: Address) -> Path:
    return home / SWARMS_FOLDER / f"{founder.hex()}.json"


def save_string(home: Path, string: RelayString) -> None:
    write_atomically(home / STRING_FILE, f"{string}\n".encode())


def change_secret(home: Path) -> None:
    """Give the relay in `home` a new secret, and rewrite its `STRING_FILE`."""
    key = _read_relay_key(home)
    endpoints = read_relay_strings(home / STRING_FILE)[0].endpoints

    def rotate(stored: dict[str, Any]) -> dict[str, Any]:
        previous = AccessPolicy.load(home, key).secret.hex()
        secret = secrets.token_hex(SECRET_BYTES)
        return stored | {"secret": secret, "previous_secret": previous, "changed_at": int(time.time())}

    update_command_state(home / ACCESS_FILE, rotate)
    save_string(home, AccessPolicy.load(home, key).string(endpoints))


def set_dropped(home: Path, founder: Address, *, is_dropped: bool) -> None:
    """Make the relay in `home` refuse a founder's swarms, or serve them again."""
    policy = AccessPolicy.load(home, _read_relay_key(home))
    if founder not in policy.dropped and not members_file(home, founder).exists():
        raise ConfigError(
            f"No swarm of the founder 0x{founder.hex()} has used this relay.",
            f"The files in {home / SWARMS_FOLDER} are named after the founders that have.",
        )

    def update(stored: dict[str, Any]) -> dict[str, Any]:
        others = {*stored.get("dropped", ())} - {founder.hex()}
        return stored | {"dropped": sorted(others | {founder.hex()} if is_dropped else others)}

    update_command_state(home / ACCESS_FILE, update)


def _read_relay_key(home: Path) -> Key:
    if not ((home / KEY_FILE).exists() and (home / STRING_FILE).exists()):
        raise ConfigError(
            f"No standalone relay of this release has run in {home}.",
            "Pass the relay's directory as --home. After an upgrade, restart the relay first.",
        )
    if (home / KEY_FILE).stat().st_uid != os.geteuid():
        raise ConfigError(
            f"The relay in {home} belongs to another user, who could not read the files that this command writes.",
            "Run the command as that user, with `sudo -u USER`.",
        )
    return key_of(home)
