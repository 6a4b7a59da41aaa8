"""Patches for py-libp2p 0.8.1 that protect the host from remote peers, and reduce its traffic and CPU use.

They override private methods, which is why `pyproject.toml` pins the version. Each patch states when it can be removed.
Before an upgrade, also check those in `limits`, `tcp`, `gossip_router`, `host`, `libp2p_stream` and `agent_version`.
"""

import logging
import random
import weakref
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from importlib import import_module
from itertools import product
from typing import Any

import swarmp2p.common.name_servers  # noqa: F401

import trio
from libp2p.abc import IHost, INetStream, ISecureConn
from libp2p.exceptions import BaseLibp2pError
from libp2p.io.exceptions import IOException, MessageTooLarge
from libp2p.network.connection.exceptions import RawConnError
from libp2p.network.stream.exceptions import StreamError
from libp2p.peer.id import ID
from libp2p.peer.peerstore import env_to_send_in_RPC
from libp2p.pubsub import gossipsub
from libp2p.pubsub.pb import rpc_pb2
from libp2p.pubsub.pubsub import Pubsub
from libp2p.stream_muxer.exceptions import MuxedStreamError
from libp2p.stream_muxer.yamux import yamux
from libp2p.stream_muxer.yamux.yamux import Yamux, YamuxStream
from libp2p.tools.anyio_service import Service, TrioManager
from libp2p.transport.exceptions import SecurityUpgradeFailure
from libp2p.utils.varint import read_varint_prefixed_bytes_limited

from swarmp2p import timeouts
from swarmp2p.common.closing import shield_until_closing
from swarmp2p.common.connection_limits import MAX_NEW_CONNECTION_BURST, MAX_NEW_CONNECTIONS_PER_SECOND, RateLimiter
from swarmp2p.core.types import Address
from swarmp2p.dataplane.network.activity import Activity
from swarmp2p.dataplane.network.peer_ids import account_address_from_peer_id
from swarmp2p.dataplane.network.sessions import Session
from swarmp2p.dataplane.network.tcp import enable_keepalive

_log = logging.getLogger(__name__)

_MALFORMED_FRAME_ERRORS = (
    BaseLibp2pError,
    OSError,
    ValueError,
    KeyError,
    TypeError,
    AttributeError,
    EOFError,
    RuntimeError,
)
"""The exceptions that malformed frames have been seen to raise inside py-libp2p.

Depending on the version, protobuf's `DecodeError` derives from `ValueError` or only from `Exception`. The stream guard
therefore catches every `Exception`, which does not include cancellation.
"""


FRAME_WRITE_TIMEOUT = 30.0
"""Seconds allowed for writing one frame of up to 64 KiB, after which the connection is closed."""
CONNECTION_CLEANUP_GRACE_SECONDS = 1.0
"""Seconds that py-libp2p gets to clean up after an inbound connection has closed."""
BACKGROUND_TASK_RESTART_DELAY = 1.0
"""Seconds before a failed background task of py-libp2p is restarted."""

NON_MEMBER_SLOT_RESERVATION_SECONDS = 10.0
"""Seconds for which a visitor's slot is reserved between its handshake and the registration of its connection."""

MAX_QUEUED_YAMUX_REPLY_BYTES = 16 * 1024
"""Bytes of Yamux control replies that may be queued on a connection before reading from it pauses."""

_default_frame_read_timeout = yamux._yamux_data_read_timeout

YAMUX_WINDOW_UPDATE_BYTES = 64 * 1024
"""Bytes that are read before a window update is sent. This is a quarter of Yamux's initial window."""


class ConnectionGate:
    """The admission check that decides who may connect, once the remote side has proven its key.

    It admits members, guests (non-members that this host dials), and a limited number of visitors (non-members that
    dial this host).
    """

    def __init__(self) -> None:
        self.members: frozenset[Address] | None = None
        """The members' addresses, or None to admit anyone whose key type could be a member's."""
        self.guests: set[ID] = set()
        """The non-members that this host has dialed."""
        self.max_visitors = 0
        """The maximum number of non-members that may connect on their own initiative."""
        self.is_connected: Callable[[ID], bool] = lambda peer_id: False
        self.activity = Activity()
        self.refused = 0
        self.connection_rate = RateLimiter(MAX_NEW_CONNECTIONS_PER_SECOND, MAX_NEW_CONNECTION_BURST)
        """Paces inbound connections by source address. A connection is refunded once it proves to be a member's."""
        self.inbound_peers: set[ID] = set()
        """The nodes that have dialed this host's port, and are therefore known to be able to reach it."""
        self._visitors: dict[ID, float] = {}
        """For each visitor, the trio time until which it keeps its slot without being connected."""

    def is_member(self, peer_id: ID) -> bool:
        """Return whether a PeerID belongs to a member."""
        address = account_address_from_peer_id(peer_id)
        return address is not None and (self.members is None or address in self.members)

    def admits(self, peer_id: ID) -> bool:
        """Return whether a node may stay connected: as a swarm member, as a non-member that this host dials (a guest),
        or as a registered non-member that dialed this host (a visitor).
        """
        return self.is_member(peer_id) or peer_id in self.guests or peer_id in self._visitors

    def _try_admit(self, peer_id: ID) -> bool:
        """Return whether a connecting node is accepted.

        If necessary, it is registered in one of the limited slots for inbound non-members (visitors), provided that one
        is free.
        """
        if self.is_member(peer_id) or peer_id in self.guests:
            return True
        now = trio.current_time()
        self._visitors = {
            known: until for known, until in self._visitors.items() if self.is_connected(known) or now < until
        }
        if peer_id not in self._visitors and len(self._visitors) >= self.max_visitors:
            return False
        self._visitors[peer_id] = now + timeouts.scale_for_latency(NON_MEMBER_SLOT_RESERVATION_SECONDS)
        return True

    def mark_connected(self, peer_id: ID) -> None:
        """Record that a node's connection is established.

        From now on, a non-member that dialed this host (a visitor) keeps its connection slot only while connected.
        """
        if peer_id in self._visitors:
            self._visitors[peer_id] = 0.0

    def install(self, upgrader: Any) -> None:
        """Check whether the remote node may connect after the security handshake of every inbound and outbound
        connection.

        This also attaches a `Session` and enables TCP keepalive, because a machine that loses power or its network does
        not close its connections.

        py-libp2p's own gate filters only by IP address. Remove this patch when it has hooks for an authenticated PeerID
        and for socket options.
        """
        upgrade = upgrader.upgrade_security

        async def upgrade_security(raw_conn: Any, is_initiator: bool, peer_id: ID | None = None) -> ISecureConn:
            enable_keepalive(raw_conn.stream.stream)
            session = Session(raw_conn, self.activity)
            secured: ISecureConn = await upgrade(raw_conn, is_initiator, peer_id)
            remote = secured.get_remote_peer()
            if not self._try_admit(remote):
                self.refused += 1
                _log.info("Rejected the connection with peer %s because it is not a member of the swarm", remote)
                await secured.close()
                raise SecurityUpgradeFailure(f"peer {remote} is not a member of the swarm")
            if not is_initiator and getattr(raw_conn.stream, "dialled_here", True):
                # Prune the set, because visitors may use a new key for every connection.
                self.inbound_peers = {
                    known for known in self.inbound_peers if self.is_member(known) or self.is_connected(known)
                }
                self.inbound_peers.add(remote)
            secured.session = session  # type: ignore[attr-defined]
            return secured

        upgrader.upgrade_security = upgrade_security


def reset_streams_on_handler_errors(host: IHost) -> None:
    """Make an exception in any stream handler reset its stream instead of propagating.

    Remove this patch when py-libp2p itself catches every handler's exceptions and resets the stream.
    """
    network: Any = host.get_network()
    handle = network.common_stream_handler

    async def isolated(stream: INetStream) -> None:
        try:
            await handle(stream)
        except Exception as error:
            _log.info("A libp2p stream handler failed: %r", error)
            try:
                await stream.reset()
            except _MALFORMED_FRAME_ERRORS as reset_error:
                _log.debug("Could not reset a libp2p stream after its handler failed: %r", reset_error)

    network.set_stream_handler(isolated)


def patch_yamux_to_batch_window_updates() -> None:
    """Patch Yamux to send a window update after each quarter window instead of after every read.

    With small messages, every other frame was an update for a few bytes, which took a tenth of a peer's CPU time. The
    patch applies to the whole process, once. Remove it when py-libp2p's defaults no longer send an update for each
    small read.
    """
    send_update = YamuxStream._auto_tune_and_send_window_update
    if getattr(send_update, "calm", False):
        return

    async def send_batched_update(self: Any, *, bytes_read: int = 0) -> None:
        pending_bytes = getattr(self, "_owed_bytes", 0) + bytes_read
        self._owed_bytes = pending_bytes if pending_bytes < YAMUX_WINDOW_UPDATE_BYTES else 0
        if pending_bytes >= YAMUX_WINDOW_UPDATE_BYTES:
            await send_update(self, bytes_read=pending_bytes)

    send_batched_update.calm = True  # type: ignore[attr-defined]
    YamuxStream._auto_tune_and_send_window_update = send_batched_update  # type: ignore[method-assign]


def make_yamux_cancel_and_deadlock_safe() -> None:
    """Patch Yamux so that writes survive cancellation and the reader task never waits for writers.

    py-libp2p's writes can be canceled in the middle of a frame, which corrupts the connection and loses all its
    streams. Canceling a stream while it is being opened leaks its slot.

    In addition, the reader task itself writes the replies to pings and new streams. When both sides had filled the
    connection, each reader waited for a writer that waited for the other side's reader, until the connection timed out.

    The patch applies to the whole process, once. Remove it when py-libp2p fixes all three problems. The write lock from
    https://github.com/libp2p/py-libp2p/pull/1269 only keeps concurrent frames from interleaving.
    """
    open_stream, read = Yamux.open_stream, Yamux.handle_incoming
    if getattr(open_stream, "whole", False):
        return

    async def handle_incoming(self: Any) -> None:
        self._reader = trio.lowlevel.current_task()
        await read(self)

    async def write_frame(self: Any, data: bytes) -> None:
        queued_replies: bytearray = self.__dict__.setdefault("_answers", bytearray())
        if (
            trio.lowlevel.current_task() is getattr(self, "_reader", None)
            and len(queued_replies) < MAX_QUEUED_YAMUX_REPLY_BYTES
        ):
            queued_replies += data
            self._nursery.start_soon(flush_replies, self)
            await trio.lowlevel.checkpoint()
            return
        async with self._write_lock:
            frames = bytes(queued_replies) + data
            queued_replies.clear()
            if not frames:
                return
            with shield_until_closing(timeouts.adapt(FRAME_WRITE_TIMEOUT)) as scope:
                await self.secured_conn.write(frames)
            if scope.cancelled_caught:
                await self.secured_conn.close()  # Part of a frame was sent, so nothing after it could be parsed.
                raise MuxedStreamError(
                    f"could not write to the connection for {timeouts.adapt(FRAME_WRITE_TIMEOUT):.0f} seconds"
                )

    async def flush_replies(self: Any) -> None:
        """Write the queued replies, unless they were already sent with another frame."""
        try:
            await write_frame(self, b"")
        except (*_MALFORMED_FRAME_ERRORS, trio.BrokenResourceError, trio.ClosedResourceError) as error:
            _log.debug(
                "Could not send a queued Yamux reply frame: %r", error
            )  # The reader task will detect the failure.

    async def open_stream_shielded(self: Any) -> YamuxStream:
        await trio.lowlevel.checkpoint()
        if self.stream_backlog_semaphore.value == 0:
            raise MuxedStreamError("too many streams are open on this connection")
        with trio.CancelScope(shield=True):
            stream = await open_stream(self)
        return stream  # noqa: RET504 (mypy takes it that a scope may swallow an exception)

    open_stream_shielded.whole = True  # type: ignore[attr-defined]
    Yamux.handle_incoming = handle_incoming  # type: ignore[method-assign]
    Yamux._write_frame = write_frame  # type: ignore[method-assign]
    Yamux.open_stream = open_stream_shielded  # type: ignore[method-assign]


def end_inbound_tasks_on_close(network: Any) -> None:
    """End the task of each inbound connection when that connection closes.

    py-libp2p keeps the task, and one of its 250 permits, until the host stops. A long-running host would eventually
    refuse every connection. Remove this patch when `_handle_inbound_connection` returns as soon as its connection
    closes.
    """
    handle = network._handle_inbound_connection

    # py-libp2p runs this below a system task, where a KeyboardInterrupt would crash trio. It goes to the main task instead.
    @trio.lowlevel.enable_ki_protection
    async def handle_and_end(stream: Any, multiaddr: Any) -> None:
        closed = trio.Event()
        close = stream.close

        async def close_and_notify() -> None:
            closed.set()
            await close()

        async def reap() -> None:
            await closed.wait()
            await trio.sleep(CONNECTION_CLEANUP_GRACE_SECONDS)
            nursery.cancel_scope.cancel()

        stream.close = close_and_notify
        async with trio.open_nursery() as nursery:
            nursery.start_soon(reap)
            await handle(stream, multiaddr)
            nursery.cancel_scope.cancel()

    network._handle_inbound_connection = handle_and_end


def scale_libp2p_timeouts(host: Any) -> None:
    """Scale py-libp2p's own timeouts for network latency. The Yamux frame read timeout applies to the whole process.

    The defaults are too short for distant members. Remove this patch when `new_host` accepts all of these timeouts, and
    the frame read timeout can follow the machine's load.
    """
    network = host.get_network()
    limits, upgrader = network.connection_config, network.upgrader
    for direction, step in product(("inbound", "outbound"), ("upgrade", "stream_protocol_negotiation")):
        setattr(
            limits,
            f"{direction}_{step}_timeout",
            timeouts.scale_for_latency(getattr(limits, f"{direction}_{step}_timeout")),
        )
    limits.inbound_stream_protocol_negotiation_timeout *= timeouts.QUEUE_FACTOR
    limits.outbound_stream_protocol_negotiation_timeout *= timeouts.QUEUE_FACTOR
    negotiation = timeouts.scale_for_latency(host.negotiate_timeout)
    host.negotiate_timeout = upgrader.muxer_multistream.negotiate_timeout = negotiation
    security = upgrader.security_multistream._selector
    security.select = partial(security.select, negotiate_timeout=negotiation)
    yamux._yamux_data_read_timeout = lambda: timeouts.adapt(_default_frame_read_timeout())


def disable_auto_identify(host: Any) -> None:
    """Stop asking each new connection for its protocols and addresses, which nothing uses. The host still answers.

    Remove this patch when py-libp2p has a setting that turns these requests off.
    """
    host._schedule_identify = lambda peer_id, *, reason: None


def disable_yamux_pings() -> None:
    """Stop the pings that both sides of the process's Yamux connections would send every 30 seconds. `Session` pings.

    That traffic would continue between rounds. Remove this patch when py-libp2p lets a caller change each connection's
    ping interval and request a ping.
    """
    Yamux._measure_rtt_loop = staticmethod(trio.lowlevel.checkpoint)  # type: ignore[method-assign, assignment]


def prefer_live_connections(network: Any) -> None:
    """Open new streams on a peer's oldest connection that still answers.

    py-libp2p chooses the one with the most streams, which after a change of network is the dead one. Remove this patch
    when it lets a caller choose.
    """
    network._best_connection = partial(min, key=lambda connection: connection.muxed_conn.secured_conn.session.is_silent)


def use_private_random_numbers() -> None:
    """Keep py-libp2p from drawing on the global generator, on which the user's seeded training may depend."""
    for name in ("libp2p.network.swarm", "libp2p.pubsub.gossipsub", "libp2p.pubsub.pubsub"):
        vars(import_module(name))["random"] = random.SystemRandom()


def disable_auto_connect(network: Any) -> None:
    """Stop py-libp2p from dialing addresses that other peers advertise, so that only this library's own dialer
    (`Bootstrap`) opens connections.

    Remove this patch when py-libp2p has a switch for its automatic connector.
    """
    network.auto_connector.maybe_connect = trio.lowlevel.checkpoint


class _FaultIsolatingServiceManager(TrioManager):
    """A manager for a py-libp2p service in which a failing background task does not affect the others.

    py-libp2p stops a whole service when one task raises, and has fixed such crashes one at a time. For examples, see
    https://github.com/libp2p/py-libp2p/issues/910 and https://github.com/libp2p/py-libp2p/issues/1120. Remove this
    class when its services survive the failure of any task that handles remote input.
    """

    def run_task(
        self, async_fn: Any, *args: Any, daemon: bool = False, name: str | None = None, _internal: bool = False
    ) -> None:
        """Run a task and log its failure instead of propagating it. A failed daemon task is restarted."""

        async def isolated(*args: Any) -> None:
            failed = True
            while failed:
                failed = False
                try:
                    await async_fn(*args)
                except Exception as error:
                    _log.info("A background task of the libp2p service %s failed: %r", self._service, error)
                    failed = daemon
                    await trio.sleep(BACKGROUND_TASK_RESTART_DELAY if daemon else 0)

        name = name or getattr(async_fn, "__qualname__", None)
        super().run_task(async_fn if _internal else isolated, *args, daemon=daemon, name=name, _internal=_internal)


@asynccontextmanager
async def run_service_isolating_task_errors(service: Service) -> AsyncIterator[None]:
    """Run a py-libp2p service during an `async with` block, with failures of its background tasks isolated.

    The service is shielded from cancellation and stops only when the block exits. Otherwise its tasks would drop
    connections that the block still has to close, and the remote side would not notice.
    """

    async def run() -> None:
        with trio.CancelScope(shield=True):
            await manager.run()

    async with trio.open_nursery() as nursery:
        manager = _FaultIsolatingServiceManager(service)
        service._manager = manager
        nursery.start_soon(run)
        try:
            await manager.wait_started()
            yield
        finally:
            with trio.CancelScope(shield=True):
                await manager.stop()


_HOSTS_WITHOUT_PEER_RECORDS: weakref.WeakSet[IHost] = weakref.WeakSet()


def _omit_peer_records(host: IHost) -> None:
    """Stop attaching the host's signed peer record to every gossip frame.

    Each receiver verifies it twice, which is a third of gossip's CPU time. Members get each other's addresses from the
    contract. Remove this patch when py-libp2p makes the record optional.
    """
    _HOSTS_WITHOUT_PEER_RECORDS.add(host)
    gossipsub.env_to_send_in_RPC = (  # type: ignore[attr-defined]
        lambda host: (b"", False) if host in _HOSTS_WITHOUT_PEER_RECORDS else env_to_send_in_RPC(host)
    )


class MembersOnlyPubsub(Pubsub):
    """A members-only `Pubsub` that writes frames atomically and confines errors to the message that caused them.

    The membership checks are needed until `Pubsub` accepts an allowlist. Remove each other workaround when py-libp2p
    does the same itself: open one stream per peer, validate concurrent copies of a message once, survive an error in
    one message, write large frames atomically, and survive the end of one of two connections.
    """

    def __init__(self, *args: Any, is_member: Callable[[ID], bool], **kwargs: Any) -> None:
        self._is_member = is_member
        self._in_flight: set[bytes] = set()
        self._opening_locks: weakref.WeakValueDictionary[ID, trio.Lock] = weakref.WeakValueDictionary()
        self._write_locks: weakref.WeakKeyDictionary[INetStream, trio.Lock] = weakref.WeakKeyDictionary()
        super().__init__(*args, **kwargs)
        _omit_peer_records(self.host)

    async def _handle_new_peer(self, peer_id: ID) -> None:
        """Open a pubsub stream to a new peer if it is a member. Non-members receive no gossip."""
        if self._is_member(peer_id):
            # py-libp2p would open another stream for each notification that arrives while the first is negotiated.
            async with self._opening_locks.setdefault(peer_id, trio.Lock()):
                await super()._handle_new_peer(peer_id)

    async def stream_handler(self, stream: INetStream) -> None:
        """Read a member's pubsub stream. Streams of non-members are reset, even if they forward members' messages."""
        if self._is_member(stream.muxed_conn.peer_id):
            await super().stream_handler(stream)
        else:
            await stream.reset()

    async def continuously_read_stream(self, stream: INetStream) -> None:
        """Handle a peer's messages in order. py-libp2p's task for each would reorder a batch, and overflow queues."""
        peer_id = stream.muxed_conn.peer_id
        with suppress(StreamError, IOException, RawConnError):
            while self.manager.is_running:
                try:
                    rpc = rpc_pb2.RPC.FromString(
                        await read_varint_prefixed_bytes_limited(stream, self.max_inbound_rpc_size)
                    )
                except MessageTooLarge:
                    self._handle_dead_peer(peer_id)
                    await stream.reset()
                    return
                for subscription in rpc.subscriptions[: self.max_subscriptions_per_rpc]:
                    self.handle_subscription(peer_id, subscription)
                for message in filter(self._is_subscribed_to_msg, rpc.publish):
                    await self._wait_for_room(message.topicIDs[0])
                    await self.push_msg(peer_id, message)
                if rpc.HasField("control"):
                    await self.router.handle_rpc(rpc, peer_id)

    async def _wait_for_room(self, topic: str) -> None:
        while (queue := self.subscribed_topics_send.get(topic)) is not None:
            state = queue.statistics()
            if 2 * state.current_buffer_used < state.max_buffer_size:
                return
            await trio.sleep(0.001)

    def add_member(self, peer_id: ID) -> None:
        """Start gossiping with an already connected node that has become a member."""
        if peer_id not in self.peers:
            self._schedule_peer_stream_retry(peer_id)

    def replace_stream_on(self, muxer: Any) -> None:
        """Move gossip from a connection that has ended to the peer's other one. py-libp2p would first lose a message."""
        stream = self.peers.get(muxer.peer_id)
        if stream is not None and stream.muxed_conn is muxer:
            self._handle_dead_peer(muxer.peer_id)

    def _forget_all_subscriptions(self, peer_id: ID) -> None:
        """Keep the topics of a peer that has another connection, because it will not announce them again."""
        if not self._peer_is_connected(peer_id):
            super()._forget_all_subscriptions(peer_id)

    async def push_msg(self, msg_forwarder: ID, msg: rpc_pb2.Message) -> None:
        """Deliver and forward a message, once, however many copies arrive while it is being validated."""
        message_id = self._msg_id_constructor(msg)
        if message_id in self._in_flight:
            return
        self._in_flight.add(message_id)
        try:
            await super().push_msg(msg_forwarder, msg)
        except Exception as error:
            if msg_forwarder == self.my_id:
                raise
            _log.info("Dropped a gossip message from peer %s: %r", msg_forwarder, error)
        finally:
            self._in_flight.discard(message_id)

    async def write_msg(self, stream: INetStream, rpc_msg: rpc_pb2.RPC) -> bool:
        """Write one frame under a per-stream lock, because py-libp2p's writes are not atomic above 64 KiB."""
        rpc_msg.ClearField("senderRecord")
        lock = self._write_locks.setdefault(stream, trio.Lock())
        async with lock:
            return bool(await super().write_msg(stream, rpc_msg))
