"""A member's standing connections to its standalone relays, over which it is called although it has no open port."""

import logging
import socket
from collections.abc import Awaitable, Callable, Collection
from functools import partial

import trio

from swarmp2p import timeouts
from swarmp2p.common.relay_pass import CALL, RelayPass
from swarmp2p.common.retries import Backoff
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.core.types import Address
from swarmp2p.dataplane.content.exchange.tls import SecureStream
from swarmp2p.dataplane.dialing.dialer import Dialer
from swarmp2p.dataplane.dialing.relay_protocol import (
    CALL_TOKEN_LENGTH,
    LISTEN,
    LISTEN_FOR_GUESTS,
    MAX_LISTED_MEMBERS,
    PING,
    receive_exactly,
)
from swarmp2p.dataplane.network.heartbeat import PING_INTERVAL, Heartbeat
from swarmp2p.dataplane.network.tcp import IDLE_PING_INTERVAL, enable_keepalive

_log = logging.getLogger(__name__)

MIN_RECONNECT_DELAY = 0.5
MAX_RECONNECT_DELAY = 8.0
IDLE_RECONNECT_DELAY = 30.0
"""Seconds that an idle member waits in addition, once a relay has failed several times."""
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
        """Listen until cancelled, and follow `Dialer.set_relays`."""
        scopes: dict[RelayPass, trio.CancelScope] = {}

        async def listen_at(relay: RelayPass, scope: trio.CancelScope) -> None:
            with scope:
                await self._keep_listening(relay, nursery)

        async with trio.open_nursery() as nursery:
            while True:
                for relay in scopes.keys() - {*self._dialer.book.relays}:
                    scopes.pop(relay).cancel()
                    self._dialer.relay_problems.pop(relay, None)
                for relay in self._dialer.book.relays:
                    if relay not in scopes:
                        scopes[relay] = trio.CancelScope()
                        self._dialer.record_relay_state(relay, "not connected yet")
                        nursery.start_soon(listen_at, relay, scopes[relay])
                await self._dialer.relays_changed.wait()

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
                        self._dialer.record_relay_state(relay, "")
                        await self._listen(relay, stream, pending, nursery)
            except* (OSError, trio.BrokenResourceError) as errors:
                if connected_at is not None and trio.current_time() > connected_at + STABLE_CONNECTION_SECONDS:
                    backoff.reset()
                    failures = 0
                failures += 1
                level = logging.WARNING if failures == FAILURES_BEFORE_WARNING else logging.INFO
                name = self._dialer.describe_relay(relay)
                problem = _describe(errors)
                _log.log(level, "Cannot take calls through %s: %s (retrying)", name, problem)
                self._dialer.record_relay_state(relay, problem)
            await trio.sleep(backoff.next_delay())
            if self._dialer.activity.is_idle and failures > FAILURES_BEFORE_WARNING:
                with trio.move_on_after(IDLE_RECONNECT_DELAY):
                    await self._dialer.activity.check_due.wait()

    async def _listen(
        self, relay: RelayPass, stream: SecureStream, pending: trio.Semaphore, calls: trio.Nursery
    ) -> None:
        async def answer(token: str) -> None:
            try:
                await self._dialer.answer(relay, token, self._serve)
            finally:
                pending.release()

        async def send(data: bytes) -> None:
            async with send_lock:
                await stream.send_all(data)

        async def check_on_request() -> None:
            while True:
                await self._dialer.relay_check_due.wait()
                heartbeat.check()

        def give_up(lost_at: float) -> None:
            self._dialer.record_relay_loss(relay, lost_at)
            raise ConnectionError("the relay did not answer a ping")

        heartbeat = Heartbeat(self._dialer.activity)
        probe = partial(self._probe, relay)
        send_lock = trio.Lock()
        enable_keepalive(stream, idle=True)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(check_on_request)
            nursery.start_soon(heartbeat.run, partial(send, PING), self._ping_interval, probe, give_up)
            if relay.founder == self._me:
                nursery.start_soon(self._send_members, send)
            while True:
                try:
                    token = await receive_exactly(stream, CALL_TOKEN_LENGTH)
                except trio.BrokenResourceError:
                    if heartbeat.is_overdue:  # The kernel has given up first.
                        give_up(trio.current_time())
                    raise
                heartbeat.record_received()
                self._dialer.record_relay_state(relay, "")
                if token.isalnum() and pending.value:
                    pending.acquire_nowait()
                    calls.start_soon(answer, token.decode())

    def _ping_interval(self) -> float:
        return IDLE_PING_INTERVAL if self._dialer.activity.is_idle else timeouts.scale_for_latency(PING_INTERVAL)

    async def _probe(self, relay: RelayPass) -> bool:
        if not self._dialer.relay_problems.get(relay):
            self._dialer.check_all()
        try:
            async with await self._dialer.open_relay_stream(relay, CALL):
                return True
        except OSError as error:
            self._dialer.record_relay_state(relay, _describe(error))
            return False

    async def _send_members(self, send: Callable[[bytes], Awaitable[None]]) -> None:
        while True:
            changed = self._members_changed
            if self._members is not None:
                members = sorted(self._members)[:MAX_LISTED_MEMBERS]
                await send(len(members).to_bytes(2) + b"".join(members))
            await changed.wait()


def _describe(error: BaseException) -> str:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return str(error) or type(error).__name__
