"""Dialing of known nodes until they are connected, and again after every disconnection.

Handshakes use CPU time at both ends. If many members started all of theirs at once, none would finish in time and all
would be retried. Each member therefore runs only a few at a time, and gives a started handshake a long timeout.
"""

import logging
import os
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Protocol

import swarmp2p.common.name_servers  # noqa: F401

import trio
from libp2p.abc import IHost
from libp2p.exceptions import BaseLibp2pError
from libp2p.peer.id import ID
from multiaddr import Multiaddr

from swarmp2p import timeouts
from swarmp2p.common.happy_eyeballs import race_connection_attempts
from swarmp2p.common.retries import Backoff
from swarmp2p.core.config import large_swarm_extra_peer_delay_factor
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import Address
from swarmp2p.dataplane.network.activity import Activity
from swarmp2p.dataplane.network.addresses import (
    format_host_port,
    host_and_port,
    is_direct_multiaddr,
    is_relayed_multiaddr,
)
from swarmp2p.dataplane.network.interface import Target
from swarmp2p.dataplane.network.peer_ids import account_address_from_peer_id, parse_peer_info
from swarmp2p.dataplane.network.tcp import ON_CONNECTED_CALLBACK_CONTEXTVAR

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


class IndirectRouteProvider(Protocol):
    """A provider of indirect routes to nodes that cannot be dialed at their own addresses. A route is a multiaddr."""

    def routes_to(self, peer_id: ID, multiaddrs: Sequence[Multiaddr]) -> Sequence[Multiaddr]:
        """Return the indirect routes to a node that listens at `multiaddrs`, with the most promising first."""

    async def dial(self, route: Multiaddr) -> trio.abc.Stream:
        """Open a connection over `route`, ready for the libp2p handshake. Raise `OSError` or `PeerUnreachable` on
        failure.
        """

    def describe(self, route: Multiaddr) -> str:
        """Return a human-readable description of `route`."""


class Bootstrap:
    """A dialer that runs one task per known node, and keeps it connected for as long as the callback `admits` allows
    that node to connect.
    """

    def __init__(self, host: IHost, admits: Callable[[ID], bool], activity: Activity) -> None:
        self.fallback_router: IndirectRouteProvider | None = None
        """The provider of routes for nodes that do not respond at their own addresses."""
        self.on_address: Callable[[Address, Multiaddr], object] = lambda address, multiaddr: None
        """Receives each address that is added for a node."""
        self._host = host
        self._network: Any = host.get_network()
        self._admits = admits
        self._activity = activity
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
        """Dial a known node now unless it is connected, because `fallback_router` has a new route to it."""
        if (target := self._targets.get(address)) is not None:
            target.wake.set()

    def connection_changed(self) -> None:
        """Wake the dial tasks and other waiters after a connection has opened or closed."""
        self._wake_disconnected(self._targets.values())
        self.changed.set()
        self.changed = trio.Event()

    def _wake_disconnected(self, targets: Iterable["_DialState"]) -> None:
        for target in targets:
            if target.attempts or not self._is_connected(target.peer_id):
                target.wake.set()

    def targets(self) -> tuple[Target, ...]:
        """Return the dial status of every known node."""
        return tuple(
            Target(
                t.address, tuple(map(str, t.multiaddrs)), self._is_connected(t.peer_id), t.attempts, t.problem, t.tried
            )
            for t in self._targets.values()
        )

    def addresses(self, address: Address) -> Sequence[Multiaddr]:
        """Return the known multiaddrs of a node, with the most promising first."""
        target = self._targets.get(address)
        return [] if target is None else target.multiaddrs[::-1]

    def peer_id_of(self, address: Address) -> ID:
        """Return the PeerID of the known node with this account address."""
        return self._targets[address].peer_id

    def dialable_nodes(self) -> list[Address]:
        """Return the connected nodes that were reached at their own addresses, directly or through a proxy."""
        reached = [
            t for t in self._targets.values() if t.last_route is not None and not is_relayed_multiaddr(t.last_route)
        ]
        return [t.address for t in reached if self._is_connected(t.peer_id)]

    def _is_connected(self, peer_id: ID) -> bool:
        return bool(self._network.get_connections(peer_id))

    def forget(self, address: Address) -> None:
        """Stop dialing a member. An attempt that is in progress still finishes."""
        if (target := self._targets.pop(address, None)) is not None:
            target.wake.set()

    async def _keep_connected(self, target: "_DialState") -> None:
        backoff = Backoff(MIN_REDIAL_DELAY, MAX_REDIAL_DELAY)
        idle_backoff = Backoff(MIN_IDLE_REDIAL_DELAY, MAX_IDLE_REDIAL_DELAY)
        while self._targets.get(target.address) is target:
            target.wake = trio.Event()
            if self._is_connected(target.peer_id) or not self._admits(target.peer_id):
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
            async with self._dial_queue.slot(target, handshake_time):
                is_needed = self._admits(target.peer_id) and not self._is_connected(target.peer_id)
                failed = is_needed and not await self._dial(target, handshake_time)
            if failed:
                can_wait = (
                    self._activity.is_idle
                    and target.attempts >= QUICK_REDIALS
                    and any(self._is_connected(other.peer_id) for other in self._targets.values())
                )
                with trio.move_on_after((idle_backoff if can_wait else backoff).next_delay()):
                    await target.wake.wait()

    def _describe_route(self, route: Multiaddr) -> str:
        return (
            format_host_port(*host_and_port(route))
            if self.fallback_router is None or is_direct_multiaddr(route)
            else self.fallback_router.describe(route)
        )

    async def _dial(self, target: "_DialState", handshake_time: float) -> bool:
        """Try all routes to a node once, and return whether it is connected."""
        # Dial each address separately. py-libp2p's own dialing always tries the same single TCP address of a peer,
        # skips loopback addresses if there are others, and tries none for 60 seconds after a failure.
        direct = target.multiaddrs[::-1]
        indirect = [] if self.fallback_router is None else self.fallback_router.routes_to(target.peer_id, direct)
        errors: dict[Multiaddr, str] = {}

        async def try_route(route: Multiaddr) -> bool | None:
            await target.wait_for_handshakes(
                handshake_time
            )  # Further routes would take CPU time away from the running handshakes.
            if self._is_connected(target.peer_id):
                return True
            done = trio.Event()

            def on_connected() -> None:
                target.handshakes.append(done)
                timeout_scope.deadline = max(
                    timeout_scope.deadline, trio.current_time() + HANDSHAKE_TIMEOUT_TO_SLOT_TIME_RATIO * handshake_time
                )

            ON_CONNECTED_CALLBACK_CONTEXTVAR.set(on_connected)
            began = trio.current_time()
            try:
                with trio.fail_after(timeouts.adapt(timeouts.DIAL)) as timeout_scope:
                    await self._network.dial_addr(route, target.peer_id)
            except trio.TooSlowError:
                errors[route] = f"no answer within {timeout_scope.deadline - began:.0f} seconds"
                return None
            except (BaseLibp2pError, OSError, RuntimeError, ValueError) as error:
                errors[route] = _root_cause_message(error)
                return None
            finally:
                done.set()
            target.last_route = route
            return True

        routes = sorted([*direct, *indirect], key=lambda route: route != target.last_route)
        if await race_connection_attempts(
            [partial(try_route, route) for route in routes], lambda _: None
        ) or self._is_connected(target.peer_id):
            if target.last_route in target.multiaddrs:
                target.multiaddrs.remove(target.last_route)
                target.multiaddrs.append(target.last_route)  # This address is tried first next time.
            self.connection_changed()  # This node may serve as a relay to others.
            return True
        target.problem = next((errors[route] for route in reversed(direct) if route in errors), "")
        target.tried = tuple(
            (self._describe_route(route), errors[route]) for route in [*direct, *indirect] if route in errors
        )
        target.attempts += 1
        if target.attempts & (target.attempts - 1) == 0:  # Log only after 1, 2, 4, 8, ... failed attempts.
            addresses = ", ".join(map(str, target.multiaddrs))
            _log.info(
                "Still trying to connect to peer 0x%s at %s. Last error: %s",
                target.address.hex(),
                addresses,
                target.problem,
            )
        return False


class _DialQueue:
    """A queue that limits concurrent dials and decides which node is dialed next.

    Nodes with fewer failed attempts come first. Among equals, each member starts with the account addresses that follow
    its own, wrapping around. The other half of the members then dial it before it gets to them.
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
                self._waiting, key=lambda target: (target.attempts, target.address < self._own_address, target.address)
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
        self.last_route: Multiaddr | None = None
        """The route over which the node was last reached."""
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
    if address is None or not info.addrs:
        raise ConfigError(
            f"The peer address {text!r} must consist of a network address and the libp2p peer ID of a secp256k1 key.",
            hint,
        )
    return address, info.addrs[0], info.peer_id
