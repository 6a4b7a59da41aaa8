"""The members that hold a validator's seat, in a swarm that was created with `validators=True`.

The roster says who has been given a seat, and a seat counts for as long as its holder is a member. Every member stores the
holders' addresses, because it needs them before it can read the chain.
"""

import logging
from collections.abc import Callable, Iterable
from pathlib import Path

import httpx
import trio
from multiaddr import Multiaddr
from multiaddr.exceptions import Error as MultiaddrError

from swarmp2p.common.home import SEATS_FILE
from swarmp2p.common.identity import (
    ADDRESS_SIZE,
    ECDSA_SIGNATURE_BYTES,
    address_from_public_key,
    public_key_from_multiaddr,
)
from swarmp2p.common.state_files import read_saved_command_state, save_command_state
from swarmp2p.control.chain.interface import Control
from swarmp2p.control.terms.manifest_schema import RPC_ENDPOINT_FORMAT
from swarmp2p.control.validator.program import Genesis
from swarmp2p.core.chain_view import View
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.types import Address, Status
from swarmp2p.dataplane.network.addresses import format_host_port, host_and_port
from swarmp2p.peer.chain.chain_watcher import read_multiaddrs, update_network_allowlist
from swarmp2p.peer.context import Context
from swarmp2p.peer.files.roster_file import RosterFile
from swarmp2p.peer.hosting.roster_exchange import CHECK_INTERVAL

_log = logging.getLogger(__name__)

MAX_SEATS = 64
"""The limit of validator/Validators.sol, including the founder's seat."""
MIN_ROUND_READ_INTERVAL = 10.0
"""Seconds after a read of the holders' addresses during which a new round alone causes no other."""


def _read_listed_holders(text: str) -> frozenset[Address]:
    """Return the accounts in a stored list of seats, which is a signature followed by addresses, in hexadecimal.

    It is the only record of the seats in a home that has no roster yet.
    """
    data = bytes.fromhex(text)
    return frozenset(data[at : at + ADDRESS_SIZE] for at in range(ECDSA_SIGNATURE_BYTES, len(data), ADDRESS_SIZE))


class Seats:
    """One member's knowledge of the seats, which is stored in its home.

    Attributes:
        occupied: The multiaddrs of each holder that was a member when the chain was last read.
    """

    def __init__(self, home: Path, genesis: Genesis, roster: RosterFile | None = None) -> None:
        self.genesis = genesis
        self._roster = roster or RosterFile()
        self._file = home / SEATS_FILE
        state = read_saved_command_state(self._file)
        self._listed = ""
        self.occupied: dict[Address, list[str]] = {genesis.founder: []}
        if state.get("genesis") == str(genesis):
            self._listed = state["seats"]
            self.occupied = {bytes.fromhex(holder): addresses for holder, addresses in state["occupied"].items()}

    def save(self) -> None:
        self._store(self.occupied)

    def _store(self, occupied: dict[Address, list[str]]) -> None:
        addresses = {holder.hex(): multiaddrs for holder, multiaddrs in occupied.items()}
        save_command_state(self._file, {"genesis": str(self.genesis), "seats": self._listed, "occupied": addresses})
        self.occupied = occupied

    @property
    def holders(self) -> frozenset[Address]:
        """The founder and the accounts that have been given a seat, unless they have been revoked."""
        roster = self._roster.current
        return roster.seated.union([self.genesis.founder], _read_listed_holders(self._listed)) - roster.revoked

    def _members_with_seat(self, view: View) -> list[Address]:
        holders = self.holders
        return [item.address for item in view.members if item.status.enrolled and item.address in holders]

    def awaited(self, view: View) -> frozenset[Address]:
        """Return the holders that run a validator, but have not joined this experiment yet."""
        return frozenset(holder for holder in self.holders & self.occupied.keys() if view.member(holder) is None)

    async def refresh(self, contract: Control, view: View) -> None:
        """Read from the chain which holders are members, and where they listen."""
        holders = self._members_with_seat(view)
        recorded = await read_multiaddrs(contract, holders)
        occupied = {
            holder: [address for address in recorded.get(holder, ()) if _leads_to(address, holder)]
            for holder in holders
        }
        for holder in self.awaited(view):
            member = await contract.member(holder)
            if not member.term and member.status is Status.NONE:
                occupied[holder] = self.occupied[holder]
        if occupied != self.occupied:
            self._store(occupied)

    @property
    def multiaddrs(self) -> list[str]:
        """The addresses of all occupied seats."""
        return [address for addresses in self.occupied.values() for address in addresses]

    def routes(self, configured: Iterable[str]) -> list[str]:
        """Return those of the `configured` addresses that lead to a seat, followed by the recorded ones."""
        valid = [address for address in configured if any(_leads_to(address, holder) for holder in self.occupied)]
        return [*dict.fromkeys([*valid, *self.multiaddrs])]

    async def keep_current(self, ctx: Context, on_refreshed: Callable[[], object]) -> None:
        """Follow the seats and their addresses until cancelled."""
        refreshed = None
        next_round_read_at = 0.0
        while True:
            changed = ctx.next_change_event()
            # A holder that has moved connects first, and records its address before its next update.
            connected = ctx.host.connected() & self.occupied.keys()
            state = self._members_with_seat(ctx.view), self.awaited(ctx.view), connected, ctx.view.round
            is_only_new_round = refreshed is not None and state != refreshed and state[:-1] == refreshed[:-1]
            if is_only_new_round and trio.current_time() < next_round_read_at:
                with trio.move_on_at(next_round_read_at):
                    await changed.wait()
                continue
            if state != refreshed:
                try:
                    await self.refresh(ctx.contract, ctx.view)
                    update_network_allowlist(ctx)
                    on_refreshed()
                    refreshed = state
                    next_round_read_at = trio.current_time() + MIN_ROUND_READ_INTERVAL
                except (SwarmError, OSError) as error:
                    _log.info("Could not update the addresses of the validators: %s", error)
                    await trio.sleep(CHECK_INTERVAL)
                    continue
            await changed.wait()


def _leads_to(multiaddr: str, holder: Address) -> bool:
    """Return whether an untrusted address has the holder's peer ID, and can serve as the URL of its RPC proxy."""
    try:
        key = public_key_from_multiaddr(RPC_ENDPOINT_FORMAT.read(multiaddr))
        httpx.URL(f"https://{format_host_port(*host_and_port(Multiaddr(multiaddr)))}")
    except (ValueError, MultiaddrError, httpx.InvalidURL):
        return False
    return key is not None and address_from_public_key(key) == holder
