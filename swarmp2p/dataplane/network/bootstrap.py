"""The schedule on which a host asks for sessions with known nodes: until they are connected, and after every loss.

Handshakes use CPU time at both ends. If many members started all of theirs at once, none would finish in time and all
would be retried. Each member therefore runs only a few at a time, and gives a started handshake a long timeout.
"""

import logging
import os
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import swarmp2p.common.name_servers  # noqa: F401

import trio
from libp2p.abc import IHost
from libp2p.exceptions import BaseLibp2pError
from libp2p.io.trio import TrioTCPStream
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.peer.id import ID
from multiaddr import Multiaddr

from swarmp2p import timeouts
from swarmp2p.common.retries import Backoff
from swarmp2p.core.config import large_swarm_extra_peer_delay_factor
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import Address
from swarmp2p.dataplane.network.activity import Activity
from swarmp2p.dataplane.network.addresses import (
    format_host_port,
    host_and_port,
)
from swarmp2p.dataplane.network.interface import Target
from swarmp2p.dataplane.network.neighborhood import Neighborhood
from swarmp2p.dataplane.network.peer_ids import account_address_from_peer_id, parse_peer_info
from swarmp2p.dataplane.network.sessions import Connector, NoRouteError, SessionRequest

_log = logging.getLogger(__name__)

MIN_REDIAL_DELAY, MAX_REDIAL_DELAY = 0.2, 5.0
"""The range of seconds between two dial attempts. The delay doubles after each failure."""
MIN_IDLE_REDIAL_DELAY = 240.0
MAX_IDLE_REDIAL_DELAY = 900.0
"""The range while this peer is idle and has a connection, through which a returning member can reach it."""
QUICK_REDIALS = 4
"""The number of failures before that range applies."""
MAX_ADDRESSES_PER_MEMBER = 8
"""The number of addresses that are kept per member. The newest are kept."""
MAX_CONCURRENT_DIALS = 2
"""The number of nodes dialed at the same time, not counting those that are silent after `UNANSWERED_DIAL_SLOT_TIMEOUT`
seconds.
"""
UNANSWERED_DIAL_SLOT_TIMEOUT = 0.5
"""Seconds after which a node that has not accepted a connection stops occupying a dial slot."""
MIN_DIAL_SLOT_HANDSHAKE_SECONDS, MAX_DIAL_SLOT_HANDSHAKE_SECONDS = 2.0, 30.0
"""Seconds for which a handshake occupies a dial slot, in a small swarm and in a large or overloaded one.

The time is limited because a frozen process also accepts TCP connections.
"""
HANDSHAKE_TIMEOUT_TO_SLOT_TIME_RATIO = 5
"""The timeout of a handshake, as a multiple of the time for which it may occupy a dial slot."""


class Bootstrap:
    """A scheduler that keeps each known node connected for as long as `admits` allows it and `neighborhood` wants it."""

    def __init__(
        self, host: IHost, admits: Callable[[ID], bool], activity: Activity, neighborhood: Neighborhood
    ) -> None:
        self.connector: Connector | None = None
        """The owner of all routes. A host without one, which is not a member's, dials one address per attempt."""
        self.on_address: Callable[[Address, Multiaddr], object] = lambda address, multiaddr: None
        """Receives each address that is added for a node."""
        self._host = host
        self._network: Any = host.get_network()
        self._admits = admits
        self._activity = activity
        self._neighborhood = neighborhood
        self._targets: dict[Address, _DialState] = {}
        self._nursery: trio.Nursery | None = None
        self.changed = trio.Event()
        self._dial_queue = _DialQueue(account_address_from_peer_id(host.get_id()) or b"")

    async def run(self, *, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        """Run the dial tasks until canceled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            try:
                while True:  # py-libp2p does not report every disconnection.
                    check_due = self._activity.check_due
                    with trio.move_on_after(timeouts.scale_for_load(MAX_REDIAL_DELAY)):
                        await check_due.wait()
                    self._wake_disconnected(t for t in self._targets.values() if check_due.is_set() or not t.attempts)
            finally:
                self._nursery = None  # The nursery is closing, but addresses may still be added.

    def add_addresses(self, multiaddrs: Iterable[str]) -> None:
        """Add multiaddrs to dial, with each member's most promising first. All are validated before any is added."""
        own_address = account_address_from_peer_id(self._host.get_id())
        # The address that is added last is tried first.
        for address, multiaddr, peer_id in reversed([_parse_member_address(text) for text in multiaddrs]):
            if address == own_address:
                continue
            target = self._targets.get(address)
            if target is None:
                target = self._targets[address] = _DialState(address, peer_id)
                if self._nursery is not None:
                    self._nursery.start_soon(self._keep_connected, target)
            if multiaddr not in target.multiaddrs:
                target.multiaddrs = [*target.multiaddrs, multiaddr][-MAX_ADDRESSES_PER_MEMBER:]
                target.wake.set()
                self.on_address(address, multiaddr)

    def wake(self, address: Address) -> None:
        """Dial a known node now unless it is connected, because `connector` has a new route to it."""
        if (target := self._targets.get(address)) is not None:
            target.wake.set()

    def connection_changed(self) -> None:
        """Wake the dial tasks and other waiters after a connection has opened or closed."""
        self._wake_disconnected(self._targets.values())
        self.changed.set()
        self.changed = trio.Event()

    def _wake_disconnected(self, targets: Iterable["_DialState"]) -> None:
        for target in targets:
            if target.attempts or self._needs_dial(target):
                target.wake.set()

    def dial_wanted(self) -> None:
        """Dial the nodes that have just become wanted. Those that have failed keep their delays."""
        self._wake_disconnected(target for target in self._targets.values() if target.is_resting)

    def _needs_dial(self, target: "_DialState") -> bool:
        is_wanted = self._neighborhood.wants(target.address) and self._admits(target.peer_id)
        return is_wanted and not self._is_connected(target.peer_id)

    def targets(self) -> tuple[Target, ...]:
        """Return the dial status of every known node, except for members that are online and need no session."""
        return tuple(
            Target(
                t.address, tuple(map(str, t.multiaddrs)), self._is_connected(t.peer_id), t.attempts, t.problem, t.tried
            )
            for t in self._targets.values()
            if self._neighborhood.wants(t.address) or t.address not in self._neighborhood.listed
        )

    def addresses(self, address: Address) -> Sequence[Multiaddr]:
        """Return the known multiaddrs of a node, with the most promising first."""
        target = self._targets.get(address)
        return [] if target is None else target.multiaddrs[::-1]

    def dialable_nodes(self) -> list[Address]:
        """Return the connected nodes that were reached at their own addresses, directly or through a proxy."""
        return [t.address for t in self._targets.values() if t.is_dialable and self._is_connected(t.peer_id)]

    def handshaking_nodes(self) -> list[Address]:
        return [t.address for t in self._targets.values() if not all(done.is_set() for done in t.handshakes)]

    def _is_connected(self, peer_id: ID) -> bool:
        return bool(self._network.get_connections(peer_id))

    async def _keep_connected(self, target: "_DialState") -> None:
        backoff = Backoff(MIN_REDIAL_DELAY, MAX_REDIAL_DELAY)
        idle_backoff = Backoff(MIN_IDLE_REDIAL_DELAY, MAX_IDLE_REDIAL_DELAY)
        while self._targets.get(target.address) is target:
            target.wake = trio.Event()
            target.is_resting = not self._needs_dial(target)
            if target.is_resting:
                target.attempts, target.problem, target.tried = 0, "", ()
                backoff.reset()
                idle_backoff.reset()
                await target.wake.wait()
                continue
            # Nothing has been measured of a node before its first handshake, which a large swarm keeps busy with others.
            factor = max(timeouts.load_factor(), large_swarm_extra_peer_delay_factor(len(self._targets)) ** 2)
            handshake_time = timeouts.scale_for_latency(
                min(MAX_DIAL_SLOT_HANDSHAKE_SECONDS, factor * MIN_DIAL_SLOT_HANDSHAKE_SECONDS)
            )
            target.is_first = target.address in self._neighborhood.order[:1]
            async with self._dial_queue.slot(target, handshake_time):
                failed = self._needs_dial(target) and not await self._dial(target, handshake_time)
            if failed:
                can_wait = (
                    self._activity.is_idle
                    and target.attempts >= QUICK_REDIALS
                    and any(self._is_connected(other.peer_id) for other in self._targets.values())
                )
                with trio.move_on_after((idle_backoff if can_wait else backoff).next_delay()):
                    await target.wake.wait()

    async def _handshake(self, target: "_DialState", timeout: float, stream: trio.abc.Stream) -> None:
        done = trio.Event()
        target.handshakes.append(done)
        try:
            with trio.fail_after(timeout):
                connection = RawConnection(TrioTCPStream(stream), initiator=True)  # type: ignore[arg-type]
                await self._network.upgrade_outbound_raw_conn(connection, target.peer_id)
        except BaseException as error:
            await trio.aclose_forcefully(stream)
            if isinstance(error, trio.TooSlowError):
                raise TimeoutError(f"no answer within {timeout:.0f} seconds") from None
            if isinstance(error, BaseLibp2pError | RuntimeError | ValueError):
                raise ConnectionError(str(error)) from error
            raise
        finally:
            done.set()

    async def _open_session(self, target: "_DialState", handshake_time: float) -> bool:
        timeout = max(
            HANDSHAKE_TIMEOUT_TO_SLOT_TIME_RATIO * handshake_time, timeouts.allow_for_queues(timeouts.HANDSHAKE)
        )
        handshake = partial(self._handshake, target, timeout)
        if self.connector is not None:
            return await self.connector.open_session(SessionRequest(target.address, handshake, handshake_time))
        endpoint = host_and_port(target.multiaddrs[-1 - target.attempts % len(target.multiaddrs)])
        try:
            with trio.fail_after(timeouts.adapt(timeouts.DIAL)):
                stream = await trio.open_tcp_stream(*endpoint)
            await handshake(stream)
        except (OSError, ValueError, trio.TooSlowError) as error:
            raise NoRouteError({format_host_port(*endpoint): error}) from None
        return True

    async def _dial(self, target: "_DialState", handshake_time: float) -> bool:
        """Ask for a session once, and return whether the node is connected."""
        try:
            target.is_dialable = await self._open_session(target, handshake_time)
        except NoRouteError as error:
            if not self._is_connected(target.peer_id):
                self._record_failure(target, error)
                return False
        self.connection_changed()  # This node may serve as a relay to others.
        return True

    def _record_failure(self, target: "_DialState", error: NoRouteError) -> None:
        errors = {route: _root_cause_message(failure) for route, failure in error.failures.items()}
        own_addresses = [format_host_port(*host_and_port(multiaddr)) for multiaddr in target.multiaddrs]
        target.problem = next((errors[route] for route in (*own_addresses, *errors) if route in errors), "")
        target.tried = (*errors.items(),)
        target.attempts += 1
        if target.attempts & (target.attempts - 1) == 0:  # Log only after 1, 2, 4, 8, ... failed attempts.
            addresses = ", ".join(map(str, target.multiaddrs))
            _log.info(
                "Still trying to connect to peer 0x%s at %s. Last error: %s",
                target.address.hex(),
                addresses,
                target.problem,
            )


class _DialQueue:
    """A queue that limits concurrent dials and decides which node is dialed next.

    A sparse swarm's usual hub comes first, and then the nodes with fewer failed attempts. Among equals, each member starts
    with the account addresses that follow its own, wrapping around. The other half of the members then dial it first.
    """

    def __init__(self, own_address: Address) -> None:
        self._own_address = own_address
        self._free_slots = MAX_CONCURRENT_DIALS
        self._waiting: dict[_DialState, trio.Event] = {}

    @asynccontextmanager
    async def slot(self, target: "_DialState", handshake_time: float) -> AsyncIterator[None]:
        """Wait for a dial slot (one of a limited number of concurrent connection attempts), and hold it during the
        `async with` block.

        The slot is released early if the node stays silent, or if its handshakes take more than `handshake_time`
        seconds.
        """
        granted = self._waiting[target] = trio.Event()
        target.handshakes.clear()

        async def hold_slot() -> None:
            try:
                await trio.sleep(timeouts.adapt(UNANSWERED_DIAL_SLOT_TIMEOUT))
                await target.wait_for_handshakes(handshake_time)
            finally:
                self._free_slots += 1
                self._grant_slots()

        # Dial tasks are only ever canceled all together, so none has to be removed from the queue.
        await trio.lowlevel.checkpoint()
        self._grant_slots()
        await granted.wait()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(hold_slot)
            yield
            nursery.cancel_scope.cancel()

    def _grant_slots(self) -> None:
        while self._free_slots and self._waiting:
            first = min(
                self._waiting,
                key=lambda target: (
                    not target.is_first,
                    target.attempts,
                    target.address < self._own_address,
                    target.address,
                ),
            )
            self._free_slots -= 1
            self._waiting.pop(first).set()


class _DialState:
    """The addresses of one known node, and the state of the attempts to dial it."""

    def __init__(self, address: Address, peer_id: ID) -> None:
        self.address, self.peer_id = address, peer_id
        self.multiaddrs: list[Multiaddr] = []
        self.attempts = 0
        self.problem = ""
        self.tried: tuple[tuple[str, str], ...] = ()
        self.is_resting = False
        self.is_first = False
        """Whether the node is the first in a sparse swarm's order."""
        self.is_dialable = False
        """Whether the node was last reached at its own port."""
        self.handshakes: list[trio.Event] = []
        """One event for each route that connected in the latest attempt. It is set when that route's handshakes end."""
        self.wake = trio.Event()

    async def wait_for_handshakes(self, seconds: float) -> None:
        """Wait for the running handshakes to end, for at most `seconds`."""
        with trio.move_on_after(seconds):
            for handshake in list(self.handshakes):
                await handshake.wait()


def _root_cause_message(error: BaseException) -> str:
    """Return the message of an error's innermost cause, such as "connection refused" instead of "dialing failed"."""
    text = str(error)
    while (cause := error.exceptions[0] if isinstance(error, BaseExceptionGroup) else error.__cause__) is not None:
        error = cause
        text = str(error) or text
    if isinstance(error, OSError) and error.errno is not None:
        text = os.strerror(error.errno) if error.errno > 0 else str(error.strerror)
    return text.split("\n", 1)[0] or type(error).__name__


def _parse_member_address(text: str) -> tuple[Address, Multiaddr, ID]:
    hint = "Use the address that the other peer prints, such as /ip4/192.0.2.7/tcp/4001/p2p/16Uiu2…."
    info = parse_peer_info(text, "a peer", hint)
    address = account_address_from_peer_id(info.peer_id)
    protocols = [protocol.name for protocol in info.addrs[0].protocols()] if info.addrs else []
    if address is None or protocols[1:2] != ["tcp"]:
        raise ConfigError(
            f"The peer address {text!r} must consist of a host, a TCP port and the libp2p peer ID of a secp256k1 key.",
            hint,
        )
    return address, info.addrs[0], info.peer_id
