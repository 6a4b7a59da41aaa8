"""A member's standing connections to its standalone relays, over which it is called although it has no open port."""

import logging
import socket
from collections.abc import Callable, Collection

import trio

from swarmp2p.common.retries import Backoff
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.core.types import Address
from swarmp2p.dataplane.content.exchange.tls import SecureStream
from swarmp2p.dataplane.dialing.dialer import Dialer
from swarmp2p.dataplane.dialing.relay_access import RelayPass
from swarmp2p.dataplane.dialing.relay_protocol import (
    CALL_TOKEN_LENGTH,
    LISTEN,
    LISTEN_FOR_GUESTS,
    MAX_LISTED_MEMBERS,
    receive_exactly,
)
from swarmp2p.dataplane.network.tcp import enable_keepalive

_log = logging.getLogger(__name__)

MIN_RECONNECT_DELAY = 0.5
MAX_RECONNECT_DELAY = 30.0
STABLE_CONNECTION_SECONDS = 10.0
FAILURES_BEFORE_WARNING = 3
MAX_PENDING_CALLS = 256
"""The number of announced calls per relay that wait for an answer. Further ones are dropped."""


class RelayListener:
    """The task that takes calls at every relay in a dialer's address book.

    Args:
        dialer: The member's dialer.
        me: The member's address. A founder also tells its relays who the members are.
        serve: Takes an incoming connection, as if it had arrived at this member's port.
        takes_guests: Whether keys that are not members may call, to present a ticket.
    """

    def __init__(
        self, dialer: Dialer, me: Address, serve: Callable[[socket.socket], object], *, takes_guests: bool
    ) -> None:
        self._dialer = dialer
        self._me = me
        self._serve = serve
        self._purpose = LISTEN_FOR_GUESTS if takes_guests else LISTEN
        self._members: frozenset[Address] | None = None
        self._members_changed = trio.Event()

    def set_members(self, members: Collection[Address]) -> None:
        """Name the keys whose calls the relays should forward. Only the founder's word counts."""
        if frozenset(members) != self._members:
            self._members = frozenset(members)
            self._members_changed.set()
            self._members_changed = trio.Event()

    async def run(self) -> None:
        """Listen until cancelled."""
        async with trio.open_nursery() as nursery:
            for relay in self._dialer.book.relays:
                nursery.start_soon(self._keep_listening, relay, nursery)

    async def _keep_listening(self, relay: RelayPass, nursery: trio.Nursery) -> None:
        backoff = Backoff(MIN_RECONNECT_DELAY, MAX_RECONNECT_DELAY)
        pending = trio.Semaphore(MAX_PENDING_CALLS)
        failures = 0
        while True:
            connected_at = None
            try:
                with unwrapped():
                    async with await self._dialer.open_relay_stream(relay, self._purpose) as stream:
                        connected_at = trio.current_time()
                        await self._listen(relay, stream, pending, nursery)
            except* (OSError, trio.BrokenResourceError) as errors:
                if connected_at is not None and trio.current_time() > connected_at + STABLE_CONNECTION_SECONDS:
                    backoff.reset()
                    failures = 0
                failures += 1
                level = logging.WARNING if failures == FAILURES_BEFORE_WARNING else logging.INFO
                name = self._dialer.describe_relay(relay)
                _log.log(level, "Cannot take calls through %s: %s (retrying)", name, errors.exceptions[0])
            await trio.sleep(backoff.next_delay())

    async def _listen(
        self, relay: RelayPass, stream: SecureStream, pending: trio.Semaphore, calls: trio.Nursery
    ) -> None:
        async def answer(token: str) -> None:
            try:
                await self._dialer.answer(relay, token, self._serve)
            finally:
                pending.release()

        enable_keepalive(stream, idle=True)
        async with trio.open_nursery() as nursery:
            if relay.founder == self._me:
                nursery.start_soon(self._send_members, stream)
            while True:
                token = await receive_exactly(stream, CALL_TOKEN_LENGTH)
                if token.isalnum() and pending.value:
                    pending.acquire_nowait()
                    calls.start_soon(answer, token.decode())

    async def _send_members(self, stream: SecureStream) -> None:
        while True:
            changed = self._members_changed
            if self._members is not None:
                members = sorted(self._members)[:MAX_LISTED_MEMBERS]
                await stream.send_all(len(members).to_bytes(2) + b"".join(members))
            await changed.wait()
