"""The members that hold a validator's seat, in a swarm that was created with `validators=True`.

The roster says who has been given a seat, and a seat counts for as long as its holder is a member. Release 0.3.0 knows only
a signed list, which the founder keeps up for it. Every member stores the holders' addresses, because it needs them before
it can read the chain.
"""

import logging
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Self

import httpx
import trio
from multiaddr import Multiaddr
from multiaddr.exceptions import Error as MultiaddrError

from swarmp2p.common.home import SEATS_FILE
from swarmp2p.common.identity import (
    ADDRESS_SIZE,
    ECDSA_SIGNATURE_BYTES,
    Key,
    address_from_public_key,
    keccak256,
    public_key_from_multiaddr,
    recover_address,
)
from swarmp2p.common.project_dir import read_saved_command_state, save_command_state
from swarmp2p.control.chain.interface import Control
from swarmp2p.control.terms.manifest_schema import RPC_ENDPOINT_FORMAT
from swarmp2p.control.validator.program import Genesis
from swarmp2p.core.chain_view import View
from swarmp2p.core.errors import MessageRefused, SwarmError
from swarmp2p.core.types import Address, Status
from swarmp2p.dataplane.network.addresses import format_host_port, host_and_port
from swarmp2p.dataplane.network.interface import PREFIX, Stream
from swarmp2p.dataplane.network.streams import receive_until_eof, send_with_eof
from swarmp2p.peer.chain.chain_watcher import read_multiaddrs, update_network_allowlist
from swarmp2p.peer.context import Context
from swarmp2p.peer.files.roster_file import RosterFile
from swarmp2p.peer.hosting.member_updates import ACKNOWLEDGMENT, CHECK_INTERVAL, deliver, keep_members_informed

_log = logging.getLogger(__name__)

SEATS_PROTOCOL_ID = f"{PREFIX}/seats"
"""The libp2p protocol on which a seat's holder sends a `SeatList` as text. The response is `ok`."""
MAX_SEATS = 64
"""The limit of validator/Validators.sol, including the founder's seat."""


@dataclass(frozen=True, slots=True)
class SeatList:
    """The accounts to which the founder has given a seat, beginning with its own."""

    holders: tuple[Address, ...]
    signature: bytes

    @classmethod
    def sign(cls, holders: tuple[Address, ...], genesis: Genesis, founder: Key) -> Self:
        return cls(holders, founder.sign(_digest(holders, genesis)))

    @classmethod
    def parse(cls, text: str, genesis: Genesis) -> Self:
        """Read the result of `str`. Raise `MessageRefused` unless the founder has signed it for this chain."""
        if re.fullmatch(f"[0-9a-f]{{130}}([0-9a-f]{{40}}){{1,{MAX_SEATS}}}", text):
            data = bytes.fromhex(text)
            starts = range(ECDSA_SIGNATURE_BYTES, len(data), ADDRESS_SIZE)
            seats = cls(tuple(data[start : start + ADDRESS_SIZE] for start in starts), data[:ECDSA_SIGNATURE_BYTES])
            if recover_address(_digest(seats.holders, genesis), seats.signature) == genesis.founder:
                return seats
        raise MessageRefused("The list of the swarm's validators is not signed by its founder.")

    def __str__(self) -> str:
        return b"".join([self.signature, *self.holders]).hex()


def _digest(holders: tuple[Address, ...], genesis: Genesis) -> bytes:
    return keccak256(b"".join([b"swarmp2p seats 1", genesis.founder, genesis.key, *holders]))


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
        self.signed = SeatList((), b"")
        self.occupied: dict[Address, list[str]] = {genesis.founder: []}
        if state.get("genesis") == str(genesis):
            self.signed = SeatList.parse(state["seats"], genesis)
            self.occupied = {bytes.fromhex(holder): addresses for holder, addresses in state["occupied"].items()}

    def _save(self, signed: SeatList, occupied: dict[Address, list[str]]) -> None:
        addresses = {holder.hex(): multiaddrs for holder, multiaddrs in occupied.items()}
        save_command_state(self._file, {"genesis": str(self.genesis), "seats": str(signed), "occupied": addresses})
        self.signed = signed
        self.occupied = occupied

    def can_list(self, holder: Address) -> bool:
        return holder in self.signed.holders or len(self.signed.holders) < MAX_SEATS

    def grant(self, holder: Address, founder: Key) -> None:
        """Add an account to the signed list. That keeps former holders too, so it may have no room."""
        if holder not in self.signed.holders and self.can_list(holder):
            self._save(SeatList.sign((*self.signed.holders, holder), self.genesis, founder), self.occupied)

    @property
    def holders(self) -> frozenset[Address]:
        """The accounts that have been given a seat, and have not been revoked."""
        roster = self._roster.current
        return roster.seated.union(self.signed.holders) - roster.revoked

    def adopt(self, text: str) -> None:
        """Keep another member's list if it is newer. Raise `MessageRefused` if it is invalid."""
        received = SeatList.parse(text, self.genesis)
        if len(received.holders) > len(self.signed.holders):
            self._save(received, self.occupied)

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
            self._save(self.signed, occupied)

    @property
    def multiaddrs(self) -> list[str]:
        """The addresses of all occupied seats."""
        return [address for addresses in self.occupied.values() for address in addresses]

    def routes(self, configured: Iterable[str]) -> list[str]:
        """Return those of the `configured` addresses that lead to a seat, followed by the recorded ones."""
        valid = [address for address in configured if any(_leads_to(address, holder) for holder in self.occupied)]
        return [*dict.fromkeys([*valid, *self.multiaddrs])]

    async def keep_current(self, ctx: Context, on_refreshed: Callable[[], object]) -> None:
        """Follow the seats and their addresses, and as a holder, tell the other members. This runs until cancelled."""
        ctx.host.handle(SEATS_PROTOCOL_ID, partial(self._receive, ctx))
        refreshed = None
        async with trio.open_nursery() as nursery:
            if ctx.site.key.address in self.signed.holders:
                send = partial(deliver, ctx.host, SEATS_PROTOCOL_ID)
                nursery.start_soon(keep_members_informed, ctx.host, lambda _: str(self.signed).encode(), send)
            while True:
                changed = ctx.next_change_event()
                # A holder that has moved connects first, and records its address before its next update.
                connected = ctx.host.connected() & self.occupied.keys()
                state = self._members_with_seat(ctx.view), self.awaited(ctx.view), connected, ctx.view.round
                if state != refreshed:
                    try:
                        await self.refresh(ctx.contract, ctx.view)
                        update_network_allowlist(ctx)
                        on_refreshed()
                        refreshed = state
                    except (SwarmError, OSError) as error:
                        _log.info("Could not update the addresses of the validators: %s", error)
                        await trio.sleep(CHECK_INTERVAL)
                        continue
                await changed.wait()

    async def _receive(self, ctx: Context, stream: Stream, _: Address) -> None:
        self.adopt((await receive_until_eof(stream, 2 * (ECDSA_SIGNATURE_BYTES + MAX_SEATS * ADDRESS_SIZE))).decode())
        ctx.notify_change()
        await send_with_eof(stream, ACKNOWLEDGMENT)


def _leads_to(multiaddr: str, holder: Address) -> bool:
    """Return whether an untrusted address has the holder's peer ID, and can serve as the URL of its RPC proxy."""
    try:
        key = public_key_from_multiaddr(RPC_ENDPOINT_FORMAT.read(multiaddr))
        httpx.URL(f"https://{format_host_port(*host_and_port(Multiaddr(multiaddr)))}")
    except (ValueError, MultiaddrError, httpx.InvalidURL):
        return False
    return key is not None and address_from_public_key(key) == holder
