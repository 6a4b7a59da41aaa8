"""A home's record of where each key was last found, and of the relays that its swarm uses.

Tickets, the contract, the configuration and authenticated connections all add to it. Its addresses are only hints, so
a wrong one costs a failed dial, and a damaged file is ignored.
"""

import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from swarmp2p.common.state_files import read_saved_command_state, save_command_state
from swarmp2p.common.ticket_format import HostAndPort, decode_endpoints, encode_endpoints
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.types import Address
from swarmp2p.dataplane.dialing.relay_list import read_relays

_log = logging.getLogger(__name__)

ADDRESS_BOOK_FILE = "addresses.json"
MAX_ADDRESSES_PER_KEY = 8
MAX_SUGGESTIONS_PER_KEY = 4
MAX_KEYS = 1024


class AddressBook:
    """The known hosts and ports of each key, with the most promising first.

    Args:
        home: The directory in which the book is stored, or None for one in memory.
        is_read_only: Whether changes stay in memory, as for a command next to a running peer.

    Attributes:
        relays: The passes for the standalone relays through which any key of the swarm can be called.
        on_added: Functions that receive a key whose addresses have grown.
    """

    def __init__(self, home: Path | None = None, *, is_read_only: bool = False) -> None:
        self._file = None if home is None or is_read_only else home / ADDRESS_BOOK_FILE
        self._addresses = {} if home is None else _read_addresses(home / ADDRESS_BOOK_FILE)
        self._suggestions: dict[Address, list[HostAndPort]] = {}
        self.relays = () if home is None else read_relays(home)
        self.on_added: list[Callable[[Address], object]] = []

    def keys(self) -> list[Address]:
        return [*self._addresses]

    def addresses(self, key: Address) -> list[HostAndPort]:
        """Return a key's addresses, followed by those that were only suggested."""
        return [*dict.fromkeys([*self._addresses.get(key, ()), *self._suggestions.get(key, ())])]

    def add(self, key: Address, endpoints: Iterable[HostAndPort]) -> None:
        """Put the unknown ones of `endpoints` first. They must come from the key's owner, its inviter or the operator."""
        known = self._addresses.get(key, [])
        if added := [endpoint for endpoint in endpoints if endpoint not in known]:
            self.replace(key, [*added, *known])
            self._notify(key)

    def suggest(self, key: Address, endpoints: Iterable[HostAndPort]) -> None:
        """Add addresses that anybody could have named for a known key. They displace no others, and are not stored."""
        known = self.addresses(key)
        if key in self._addresses and (added := [endpoint for endpoint in endpoints if endpoint not in known]):
            self._suggestions[key] = [*added, *self._suggestions.get(key, ())][:MAX_SUGGESTIONS_PER_KEY]
            self._notify(key)

    def confirm(self, key: Address, endpoint: HostAndPort) -> None:
        """Put first the address at which a key has just proved itself."""
        self.replace(key, [endpoint, *self._addresses.get(key, ())])

    def replace(self, key: Address, endpoints: Iterable[HostAndPort]) -> None:
        """Set a key's addresses."""
        addresses = [*dict.fromkeys(endpoints)][:MAX_ADDRESSES_PER_KEY]
        if addresses == self._addresses.get(key):
            return
        self._addresses.pop(key, None)
        self._addresses[key] = addresses
        if len(self._addresses) > MAX_KEYS:
            del self._addresses[next(iter(self._addresses))]
        if self._file is not None:
            self._save(self._file)

    def _notify(self, key: Address) -> None:
        for listener in self.on_added:
            listener(key)

    def _save(self, file: Path) -> None:
        entries = {f"0x{key.hex()}": endpoints for key, endpoints in self._addresses.items()}
        try:
            save_command_state(file, {"addresses": entries}, flush=False)
        except (SwarmError, OSError) as error:
            _log.info("Could not store the members' addresses: %s", error)


def _read_addresses(file: Path) -> dict[Address, list[HostAndPort]]:
    with suppress(SwarmError, OSError, ValueError, TypeError, AttributeError, OverflowError):
        entries: dict[str, Any] = read_saved_command_state(file).get("addresses", {})
        return {
            bytes.fromhex(key.removeprefix("0x")): [*decode_endpoints(encode_endpoints(endpoints))]
            for key, endpoints in entries.items()
        }
    return {}
