"""The stream on which a member of a sparse swarm tells a neighbor about its sessions (docs/reference/protocol/network.md).

The first frame has the whole notice, and each later one only the changes, so a steady swarm causes no traffic.
"""

import itertools
import logging
import math
from collections.abc import Callable, Mapping
from contextlib import aclosing
from typing import Protocol

import trio

from swarmp2p import timeouts
from swarmp2p.common.identity import ADDRESS_SIZE
from swarmp2p.common.retries import Backoff
from swarmp2p.core.errors import MessageRefused, PeerUnreachable
from swarmp2p.core.types import Address
from swarmp2p.dataplane.network.interface import PREFIX, Host, ProtocolRefusedError, Stream
from swarmp2p.dataplane.network.messages import decode_cbor_list, encode_cbor_list, receive_frame, send_frames
from swarmp2p.dataplane.network.neighborhood import NEEDS_ALL_SESSIONS, Links, Neighborhood, Notice

_log = logging.getLogger(__name__)

NEIGHBORS_PROTOCOL_ID = f"{PREFIX}/neighbors"
MIN_FRAME_INTERVAL = 0.25
"""Seconds between two frames on a stream. Changes in between are sent together."""
CHECK_INTERVAL = 2.0
SURPLUS_SESSION_SECONDS = 10.0
"""Seconds after which a session that neither side needs is closed."""
MAX_RETRY_DELAY = 60.0
MAX_LISTED_SESSIONS = 512
"""Twice the largest swarm, which leaves room for former members whose validators are still needed."""


def encode_notice(notice: Notice, sent: Mapping[Address, int]) -> bytes:
    """Encode a notice for a neighbor that already knows the sessions in `sent`."""
    numbers = {**dict.fromkeys(sent, 0), **notice.sessions}
    changes = [[member, number] for member, number in numbers.items() if sent.get(member) != number]
    return encode_cbor_list([int(notice.is_hub), int(notice.wants_session), int(notice.forwards_calls), changes])


def decode_notice(data: bytes, known: Mapping[Address, int]) -> Notice:
    """Apply an untrusted frame to the sessions that are `known` from earlier frames, or raise `MessageRefused`."""
    match decode_cbor_list(data):
        case [0 | 1 as is_hub, 0 | 1 as wants_session, 0 | 1 as forwards_calls, [*changes], *_]:
            numbers = {**known, **dict(map(_read_change, changes))}
            sessions = {member: number for member, number in numbers.items() if number}
            if len(sessions) <= MAX_LISTED_SESSIONS:
                return Notice(bool(is_hub), bool(wants_session), bool(forwards_calls), sessions)
    raise MessageRefused("The peer's message is not a valid notice about its sessions.")


def _read_change(change: object) -> tuple[Address, int]:
    match change:
        case [bytes(member), int(number)] if len(member) == ADDRESS_SIZE and number >= 0:
            return member, number
    raise MessageRefused("The peer's notice about its sessions has an invalid entry.")


class SessionHost(Host, Protocol):
    """The part of `Libp2pHost` that the exchange uses."""

    def describe_links(self, sessions: Mapping[Address, int]) -> Links: ...

    def dial_wanted(self) -> None: ...

    def close_unused_sessions(self, member: Address) -> None: ...


class NoticeExchange:
    """The service that keeps a host's `Neighborhood` up to date, and applies its choices.

    Attributes:
        sessions: The session number of each connected member.
        forwards_calls: Whether this host relays connections.
        on_changed: Functions that receive a member without a session that has come, gone or reconnected, and whether
            it was online before.
    """

    def __init__(self, host: SessionHost, neighborhood: Neighborhood) -> None:
        self.forwards_calls = False
        self.on_changed: list[Callable[[Address, bool], object]] = []
        self._host = host
        self._neighborhood = neighborhood
        self._next_number = itertools.count(NEEDS_ALL_SESSIONS + 1)
        self.sessions: dict[Address, int] = {}
        self._senders: dict[Address, trio.CancelScope] = {}
        self._receivers: dict[Address, trio.CancelScope] = {}
        self._surplus_since: dict[Address, float] = {}
        self._hub_sessions: Mapping[Address, int] = {}
        self._update_due = trio.Event()
        self._updated = trio.Event()
        host.handle(NEIGHBORS_PROTOCOL_ID, self._receive)

    def record_session_change(self, member: Address, *, has_begun: bool) -> None:
        """Start over with a member, because the stream to it may have been in a session that has ended or is dead."""
        if has_begun:
            self.sessions.pop(member, None)
        if (sender := self._senders.pop(member, None)) is not None:
            sender.cancel()
        self.update()

    def sends_no_notices(self, member: Address) -> bool:
        return self.sessions.get(member) == NEEDS_ALL_SESSIONS

    def update(self) -> None:
        """Apply a change of the members, of the connections or of a notice."""
        self._choose_sessions()
        self._update_due.set()

    def _choose_sessions(self) -> None:
        neighborhood = self._neighborhood
        self.sessions = {
            member: self.sessions.get(member) or next(self._next_number) for member in self._host.connected()
        }
        neighborhood.update(self._host.describe_links(self.sessions), trio.current_time())
        self._host.dial_wanted()
        if neighborhood.hub is not None:
            self._report_changes(neighborhood.notices[neighborhood.hub].sessions)

    def _report_changes(self, current: Mapping[Address, int]) -> None:
        previous = self._hub_sessions
        self._hub_sessions = current
        own_address = self._host.address
        has_reconnected = previous.get(own_address) != current.get(own_address)  # This host may be on another network.
        for member in {*previous, *current} & {*self._neighborhood.order} - {*self.sessions, own_address}:
            if has_reconnected or previous.get(member) != current.get(member):
                for listener in self.on_changed:
                    listener(member, member in previous)

    async def run(self) -> None:
        """Send notices and close surplus sessions until cancelled."""
        neighborhood = self._neighborhood
        async with trio.open_nursery() as nursery:
            while True:
                with trio.move_on_after(
                    timeouts.scale_for_load(CHECK_INTERVAL) if neighborhood.is_sparse else math.inf
                ):
                    await self._update_due.wait()
                self._update_due = trio.Event()
                self._choose_sessions()
                for member in self._senders.keys() - self.sessions.keys():
                    self._senders.pop(member).cancel()
                if neighborhood.is_sparse:
                    for member in self.sessions.keys() - self._senders.keys():
                        self._senders[member] = trio.CancelScope()
                        nursery.start_soon(self._keep_sending, member, self._senders[member])
                self._close_surplus_sessions()
                self._updated.set()
                self._updated = trio.Event()

    def _close_surplus_sessions(self) -> None:
        now = trio.current_time()
        surplus = filter(self._neighborhood.is_surplus, self.sessions)
        self._surplus_since = {member: self._surplus_since.get(member, now) for member in surplus}
        for member, since in self._surplus_since.items():
            if now >= since + timeouts.scale_for_latency(SURPLUS_SESSION_SECONDS):
                self._host.close_unused_sessions(member)

    async def _keep_sending(self, member: Address, scope: trio.CancelScope) -> None:
        backoff = Backoff(MIN_FRAME_INTERVAL, MAX_RETRY_DELAY)
        with scope:
            while True:
                try:
                    async with aclosing(await self._host.open_stream(member, NEIGHBORS_PROTOCOL_ID)) as stream:
                        await self._send(stream, member)
                except ProtocolRefusedError:
                    self.sessions[member] = NEEDS_ALL_SESSIONS
                    self.update()
                    return
                except (PeerUnreachable, trio.BrokenResourceError) as error:
                    _log.debug("Could not send a notice to member 0x%s: %s", member.hex(), error)
                await trio.sleep(backoff.next_delay())

    async def _send(self, stream: Stream, member: Address) -> None:
        neighborhood = self._neighborhood
        sent: Notice | None = None
        while True:
            notice = Notice(neighborhood.is_hub, neighborhood.wants(member), self.forwards_calls, {**self.sessions})
            if notice == sent:
                await self._updated.wait()
                continue
            await send_frames(stream, encode_notice(notice, sent.sessions if sent else {}))
            sent = notice
            await trio.sleep(timeouts.scale_for_load(MIN_FRAME_INTERVAL))

    async def _receive(self, stream: Stream, member: Address) -> None:
        if member in self._receivers:
            self._receivers[member].cancel()
        scope = self._receivers[member] = trio.CancelScope()
        notice = Notice()
        try:
            with scope:
                while True:
                    notice = decode_notice(await receive_frame(stream), notice.sessions)
                    self._neighborhood.notices[member] = notice
                    self.update()
                    await trio.sleep(MIN_FRAME_INTERVAL / 2)
        except (MessageRefused, trio.BrokenResourceError) as error:
            _log.debug("The notices of member 0x%s have ended: %s", member.hex(), error)
        finally:
            if self._receivers.get(member) is scope:
                del self._receivers[member]
