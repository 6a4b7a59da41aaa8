"""Bitswap server and client: serves a content store's blocks to IPFS nodes and fetches files from them."""

import hashlib
import logging
import math
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import TypeAlias

import trio
from multiformats import CID

from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.core.errors import ContentCorrupt, ContentUnavailable, PeerUnreachable
from swarmp2p.core.types import CHUNK_SIZE, Digest
from swarmp2p.dataplane.content.binary_cids import (
    DAG_PB_CODEC,
    RAW_CODEC,
    block_cid_prefix,
    cid_bytes,
    parse_binary_cid,
)
from swarmp2p.dataplane.content.bitswap_messages import (
    MAX_BLOCK_BYTES,
    MAX_MESSAGE_BYTES,
    MAX_MESSAGE_ENTRIES,
    MAX_WANTLIST_BYTES,
    BadMessage,
    Message,
    MessageReader,
    WantlistEntry,
    decode,
    encode,
)
from swarmp2p.dataplane.content.blocks import BlockIndex, parse_dag_pb_node
from swarmp2p.dataplane.content.exchange.io import (
    CONNECTION_ERRORS,
    BlockingCallRunner,
    close_stream,
    make_worker_thread_runner,
)
from swarmp2p.dataplane.content.exchange.messages import MAX_CHUNKS_PER_FILE
from swarmp2p.dataplane.content.interface import ContentStore, Stream, Target
from swarmp2p.dataplane.content.unixfs import Hashed, cid, hash_bytes, leaf_at, parse_cid, root

_log = logging.getLogger(__name__)


HAVE_ENTRY_ACCOUNTED_BYTES = 256
"""Bytes that a HAVE or DONT_HAVE entry counts toward a message's size, since the lookup costs more than its length."""


StreamOpener: TypeAlias = Callable[[str], Awaitable[Stream]]
"""A function that opens a Bitswap stream to a connected node, given its PeerID as text.

It raises `PeerUnreachable` or `OSError` on failure.
"""


@dataclass(frozen=True, slots=True)
class BitswapLimits:
    """Resource limits and timeouts for the IPFS nodes that are connected over Bitswap."""

    max_peers: int = 256
    """The maximum number of nodes that are served at the same time."""
    max_streams: int = 16
    """The maximum number of inbound streams per node."""
    max_wants: int = MAX_MESSAGE_ENTRIES
    """The maximum number of unanswered wantlist entries per node. Further entries are ignored."""
    batch_bytes: int = 1 << 20
    """Bytes of blocks that are sent to a node in one message, before other nodes get their turn."""
    max_unsolicited_bytes: int = 16 << 20
    """The maximum total size of unrequested blocks that one stream may deliver."""
    idle_timeout: float = 300.0
    """Seconds that an inbound stream may be silent before it is closed."""
    send_timeout: float = 60.0
    """Seconds allowed for sending one message."""
    linger: float = 10.0
    """Seconds that an idle outbound stream is kept open for the next message."""
    block_timeout: float = 20.0
    """Seconds to wait for a requested block."""


@dataclass(slots=True)
class _PeerOutboundQueue:
    """The pending outbound traffic for one IPFS node.

    Attributes:
        wants: The node's wantlist entries that have not been answered yet.
        entries: Changes to our own wantlist that have not been sent to the node yet.
        asked: Whether a block was ever requested from the node, which allows it to send large messages.
    """

    wants: dict[bytes, WantlistEntry] = field(default_factory=dict)
    entries: dict[bytes, WantlistEntry] = field(default_factory=dict)
    wakeup: trio.Event = field(default_factory=trio.Event)
    streams: int = 0
    asked: bool = False
    sending: bool = False

    def wake_sender(self) -> None:
        """Wake the task that sends messages to this node."""
        self.wakeup.set()
        self.wakeup = trio.Event()


@dataclass(slots=True)
class _BlockRequest:
    """A pending request for one block from one node."""

    peer: str
    done: trio.Event = field(default_factory=trio.Event)
    data: bytes | None = None
    sender: str = ""


@asynccontextmanager
async def open_bitswap(
    store: ContentStore,
    open_stream: StreamOpener,
    *,
    may_have: Callable[[str], Collection[Digest] | None] = lambda peer: None,
    limits: BitswapLimits | None = None,
    offload: BlockingCallRunner | None = None,
) -> AsyncIterator["Bitswap"]:
    """Run a Bitswap server and client for the duration of an `async with` block.

    Args:
        store: The store whose blocks are served. It is called in worker threads.
        open_stream: Opens a stream to another node.
        may_have: Returns the digests of the files that a node (PeerID as text) may read, or None for all files.
        limits: Resource limits and timeouts.
        offload: Runs blocking calls. Tests with a fake clock run them inline.

    Yields:
        The running `Bitswap` instance.
    """
    async with trio.open_nursery() as nursery:
        bitswap = Bitswap(
            nursery,
            BlockIndex(store),
            open_stream,
            may_have,
            limits or BitswapLimits(),
            offload or make_worker_thread_runner(4),
        )
        try:
            yield bitswap
        finally:
            bitswap.closed = True
            nursery.cancel_scope.cancel()


@dataclass(eq=False)
class Bitswap:
    """A Bitswap server and client, created by `open_bitswap`. Use it only from the trio thread."""

    _nursery: trio.Nursery
    _blocks: BlockIndex
    _open_stream: StreamOpener
    _allowed_files: Callable[[str], Collection[Digest] | None]
    limits: BitswapLimits
    _offload: BlockingCallRunner
    _peers: dict[str, _PeerOutboundQueue] = field(default_factory=dict)
    _requests: defaultdict[Digest, list[_BlockRequest]] = field(default_factory=lambda: defaultdict(list))
    bytes_sent: int = 0
    """The total size of the blocks that were sent."""
    closed: bool = False
    """Whether Bitswap has stopped. Streams that still arrive are closed."""

    # Inbound messages

    async def serve(self, stream: Stream, peer: str) -> None:
        """Process one inbound stream until it ends, then close it. Misbehavior of the remote node never raises."""
        try:
            state = self._get_or_add_peer(peer)
            state.streams += 1
        except BadMessage as error:
            _log.warning("Refused a Bitswap stream from IPFS node %s: %s", peer, error)
            await close_stream(stream)
            return
        try:
            if state.streams > self.limits.max_streams:
                raise BadMessage(f"the node opened more than {self.limits.max_streams} concurrent streams")
            await self._read_messages(stream, peer, state)
        except BadMessage as error:
            _log.warning("Closed a Bitswap stream from IPFS node %s because of a protocol violation: %s", peer, error)
        except (trio.TooSlowError, *CONNECTION_ERRORS) as error:
            _log.debug("A Bitswap stream from IPFS node %s ended: %r", peer, error)
        finally:
            state.streams -= 1
            self._forget_if_idle(peer, state)
            await close_stream(stream)

    async def _read_messages(self, stream: Stream, peer: str, state: _PeerOutboundQueue) -> None:
        reader = MessageReader(
            stream,
            lambda: MAX_MESSAGE_BYTES if state.asked else MAX_WANTLIST_BYTES,
            lambda data: self._offload(decode, data),
        )
        unsolicited_bytes = 0
        while True:
            with trio.fail_after(self.limits.idle_timeout):
                message = await reader.read()
            if message is None or self.closed:
                return
            self._update_wantlist(peer, state, message)
            for block_cid, have in message.presences:
                if not have:
                    self._handle_dont_have(peer, block_cid)
            unsolicited_bytes += await self._deliver_blocks(peer, [data for _, data in message.blocks])
            if unsolicited_bytes > self.limits.max_unsolicited_bytes:
                raise BadMessage("the node sent too many unrequested blocks")

    def _update_wantlist(self, peer: str, state: _PeerOutboundQueue, message: Message) -> None:
        if message.full:
            state.wants.clear()
        for want in message.wants:
            if want.cancel:
                state.wants.pop(want.cid, None)
            elif want.cid in state.wants or len(state.wants) < self.limits.max_wants:
                state.wants[want.cid] = want
        if state.wants:
            self._send_soon(peer, state)

    async def _deliver_blocks(self, peer: str, blocks: Sequence[bytes]) -> int:
        """Pass received blocks to their pending requests, and return the total size of the unrequested ones."""
        if not blocks:
            return 0
        unsolicited_bytes = 0
        digests = await self._offload(_hash_blocks, blocks)
        for digest, data in zip(digests, blocks, strict=True):
            requests = self._requests.pop(digest, [])
            unsolicited_bytes += 0 if requests else len(data)
            for request in requests:
                request.data, request.sender = data, peer
                request.done.set()
        return unsolicited_bytes

    def _handle_dont_have(self, peer: str, cid: bytes) -> None:
        parsed = parse_binary_cid(cid)
        for request in self._requests.get(parsed[1], ()) if parsed else ():
            if request.peer == peer:
                request.done.set()

    # Block requests

    async def request_block(self, peer: str, cid: bytes) -> bytes:
        """Request a block from a node, and return it once it is verified against the digest in its CID.

        Raises:
            ContentUnavailable: The node does not have the block, does not send it in time, or is unreachable.
        """
        parsed = parse_binary_cid(cid)
        if parsed is None:
            raise ContentUnavailable(f"{cid.hex()} is not a supported IPFS block CID.")
        try:
            state, request = self._get_or_add_peer(peer), _BlockRequest(peer)
        except BadMessage as error:
            raise ContentUnavailable(f"Cannot request a block from IPFS node {peer}: {error}.") from error
        self._requests[parsed[1]].append(request)
        try:
            state.asked = True
            state.entries[cid] = WantlistEntry(cid)
            self._send_soon(peer, state)
            with trio.move_on_after(self.limits.block_timeout) as stall:
                await request.done.wait()
            if request.data is not None:
                return request.data
            reason = (
                "the request timed out"
                if stall.cancelled_caught
                else "the node does not have the block or has disconnected"
            )
            raise ContentUnavailable(f"Could not fetch block {parsed[1].hex()} from IPFS node {peer}: {reason}.")
        finally:
            self._end_request(peer, cid, parsed[1], request)

    def _end_request(self, peer: str, cid: bytes, digest: Digest, request: _BlockRequest) -> None:
        requests = self._requests.get(digest, [])
        if request in requests:
            requests.remove(request)
        if not requests:
            self._requests.pop(digest, None)
        state = self._peers.get(peer)
        if state is None or request.sender == peer or any(other.peer == peer for other in requests):
            return
        # The block may still arrive from this node, but it is no longer wanted.
        if not request.done.is_set() or request.data is not None:
            state.entries[cid] = WantlistEntry(cid, cancel=True)
            self._send_soon(peer, state)

    # Outbound messages

    def _get_or_add_peer(self, peer: str) -> _PeerOutboundQueue:
        if peer not in self._peers:
            if len(self._peers) >= self.limits.max_peers:
                raise BadMessage(f"the limit of {self.limits.max_peers} connected Bitswap nodes has been reached")
            self._peers[peer] = _PeerOutboundQueue()
        return self._peers[peer]

    def _forget_if_idle(self, peer: str, state: _PeerOutboundQueue) -> None:
        if not (state.streams or state.sending or state.wants or state.entries) and self._peers.get(peer) is state:
            del self._peers[peer]

    def _send_soon(self, peer: str, state: _PeerOutboundQueue) -> None:
        state.wake_sender()
        if not state.sending:
            state.sending = True
            self._nursery.start_soon(self._send_loop, peer, state)

    async def _send_loop(self, peer: str, state: _PeerOutboundQueue) -> None:
        """Send pending messages to one node until there has been nothing to send for `linger` seconds."""
        stream: Stream | None = None
        try:
            while True:
                message = await self._next_message(peer, state)
                if message is not None:
                    stream = await self._send(peer, stream, encode(message))
                    continue
                wakeup = state.wakeup
                with trio.move_on_after(self.limits.linger) as linger_scope:
                    await wakeup.wait()
                if linger_scope.cancelled_caught:
                    return
        except (PeerUnreachable, trio.TooSlowError, *CONNECTION_ERRORS) as error:
            _log.info("Could not send blocks to IPFS node %s: %r", peer, error)
            self._handle_disconnect(peer, state)
        except Exception:  # Serving other nodes is optional, so a bug here must not stop the peer.
            _log.exception("Unexpected error while sending blocks to IPFS node %s", peer)
            self._handle_disconnect(peer, state)
        finally:
            state.sending = False
            self._forget_if_idle(peer, state)
            if stream is not None:
                await close_stream(stream)

    async def _send(self, peer: str, stream: Stream | None, data: bytes) -> Stream:
        """Send `data` and return the stream used. Open a new one if `stream` is None or was closed as idle."""
        with trio.fail_after(self.limits.send_timeout):
            if stream is not None:
                try:
                    await stream.send_all(data)
                    return stream
                except CONNECTION_ERRORS:
                    await close_stream(stream)
            stream = await self._open_stream(peer)
            try:
                await stream.send_all(data)
            except BaseException:
                await close_stream(stream)
                raise
            return stream

    def _handle_disconnect(self, peer: str, state: _PeerOutboundQueue) -> None:
        state.wants.clear()
        state.entries.clear()
        for requests in self._requests.values():
            for request in requests:
                if request.peer == peer:
                    request.done.set()

    async def _next_message(self, peer: str, state: _PeerOutboundQueue) -> Message | None:
        """Build the next message for a node, or return None if there is nothing to send.

        The message holds changes to our wantlist and answers to one batch of the node's wants. Batching ensures that no
        node waits until all the wants of another are served.
        """
        entries = tuple(state.entries.values())[:MAX_MESSAGE_ENTRIES]
        for entry in entries:
            del state.entries[entry.cid]
        answer = Message()
        while state.wants and not (answer.blocks or answer.presences):
            wants = sorted(state.wants.values(), key=lambda want: -want.priority)
            done, answer = await self._offload(self._answer_wants, wants, self._allowed_files(peer))
            for want in done:
                # A want that was canceled or changed in the meantime is left as it is.
                if state.wants.get(want.cid) == want:
                    del state.wants[want.cid]
        if not (entries or answer.blocks or answer.presences):
            return None
        self.bytes_sent += sum(len(data) for _, data in answer.blocks)
        return answer._replace(wants=entries)

    def _answer_wants(
        self, wants: Sequence[WantlistEntry], allowed_files: Collection[Digest] | None
    ) -> tuple[list[WantlistEntry], Message]:
        """Answer as many of `wants` as fit into one message, and return those wants and the message. Blocking."""
        answered, remaining_bytes = list[WantlistEntry](), self.limits.batch_bytes
        blocks, presences = list[tuple[bytes, bytes]](), list[tuple[bytes, bool]]()
        self._blocks.refresh()
        for want in wants:
            if remaining_bytes <= 0:
                break
            answered.append(want)
            parsed = parse_binary_cid(want.cid)
            if parsed is not None and want.have and self._blocks.has(parsed[1], allowed_files):
                presences.append((want.cid, True))
                remaining_bytes -= HAVE_ENTRY_ACCOUNTED_BYTES
                continue
            block = self._blocks.read(parsed[1], allowed_files) if parsed is not None and not want.have else None
            if block is not None and len(block) <= MAX_BLOCK_BYTES:
                blocks.append((block_cid_prefix(want.cid), block))
                remaining_bytes -= len(block)
            elif want.send_dont_have:
                presences.append((want.cid, False))
                remaining_bytes -= HAVE_ENTRY_ACCOUNTED_BYTES
        return answered, Message(blocks=tuple(blocks), presences=tuple(presences))


def _hash_blocks(blocks: Sequence[bytes]) -> list[Digest]:
    return [hashlib.sha256(block).digest() for block in blocks]


_EMPTY_DIGEST = hash_bytes(b"").digest

MAX_CHUNKS_IN_FLIGHT = 24
"""The number of chunks that are requested from one node at the same time (6 MiB)."""
MAX_CONSECUTIVE_BLOCK_FAILURES = 2
"""The number of consecutive blocks that a node may fail to send before it is no longer asked."""


class BitswapFetcher:
    """A client that downloads complete files from IPFS nodes into a content store.

    Store calls run through `offload`, in worker threads by default. Tests with a fake clock run them inline.
    """

    def __init__(self, bitswap: Bitswap, store: ContentStore, *, offload: BlockingCallRunner | None = None) -> None:
        self._bitswap = bitswap
        self._store = store
        self._offload = offload or make_worker_thread_runner(4)

    async def fetch(self, wanted: str | CID, peers: Sequence[str]) -> Hashed:
        """Fetch a file from whichever of `peers` have it, resuming any earlier attempt, and flush it to disk.

        Args:
            wanted: The file's CID, which must use the swarm's UnixFS profile.
            peers: The PeerIDs of connected nodes.

        Returns:
            The file's digest, size and chunk hashes (leaf list).

        Raises:
            ConfigError: `wanted` is not a CID of this profile.
            ContentUnavailable: The nodes together do not have the whole file.
            ContentCorrupt: The CID refers to a file of another profile, or not to a file.
            QuotaExceeded: The store has no space for the file.
        """
        digest = parse_cid(wanted)
        codec = wanted.codec.name if isinstance(wanted, CID) else CID.decode(wanted).codec.name
        if digest == _EMPTY_DIGEST:  # go-bitswap reports that it does not have the empty block.
            return await self._offload(self._store.put, b"")
        if codec == "raw":
            block = await self._fetch_block(cid_bytes(RAW_CODEC, digest), peers)
            if len(block) > CHUNK_SIZE:
                raise ContentCorrupt(
                    f"The IPFS file {wanted} has a block of {len(block)} bytes, which exceeds the chunk size of "
                    f"{CHUNK_SIZE} bytes."
                )
            return await self._offload(self._store.put, block)
        if await self._offload(self._store.has, digest):
            leaf_list = await self._offload(self._store.leaf_list, digest)
            return Hashed(digest, await self._offload(self._store.size, digest), leaf_list or b"")
        leaf_list, size = await self._fetch_tree(digest, peers)
        part = await self._offload(self._store.begin, digest, size, leaf_list)
        target = await self._offload(part.target, 0, leaf_list, digest)
        await self._fetch_chunks(target, peers)
        await self._offload(part.finish, digest)
        return Hashed(digest, size, leaf_list)

    async def _fetch_block(self, binary_cid: bytes, peers: Sequence[str]) -> bytes:
        """Fetch a block from the first node that has it."""
        reasons = []
        for peer in peers:
            try:
                return await self._bitswap.request_block(peer, binary_cid)
            except ContentUnavailable as error:
                reasons.append(str(error))
        raise ContentUnavailable(
            " ".join(reasons) or "No IPFS node is connected.", "Connect to an IPFS node that has the file."
        )

    async def _fetch_tree(self, digest: Digest, peers: Sequence[str]) -> tuple[bytes, int]:
        """Fetch the inner nodes of a file's DAG, and return the file's chunk hashes (leaf list) and size."""
        root_node = parse_dag_pb_node(await self._fetch_block(cid_bytes(DAG_PB_CODEC, digest), peers))
        level = list(root_node.children)
        while any(codec == DAG_PB_CODEC for codec, _ in level):
            next_level: list[tuple[int, Digest]] = []
            for codec, child in level:
                if codec != DAG_PB_CODEC:
                    raise ContentCorrupt(
                        "The IPFS file has an unsupported layout: the leaves of its Merkle tree are not all at "
                        "the same depth."
                    )
                next_level += parse_dag_pb_node(await self._fetch_block(cid_bytes(DAG_PB_CODEC, child), peers)).children
                if len(next_level) > MAX_CHUNKS_PER_FILE:
                    raise ContentCorrupt(f"The IPFS file is too large: it has more than {MAX_CHUNKS_PER_FILE} chunks.")
            level = next_level
        leaf_list = b"".join(leaf for _, leaf in level)
        if root(leaf_list, root_node.size).digest != digest:
            raise ContentCorrupt(
                f"The file {cid(digest, root_node.size)} was added to IPFS with chunking settings that swarmp2p "
                f"does not support.",
                "Add the file again with `ipfs add --cid-version=1 --raw-leaves --chunker=size-262144 --max-file-links=174`.",
            )
        return leaf_list, root_node.size

    async def _fetch_chunks(self, target: Target, peers: Sequence[str]) -> None:
        """Fetch all missing chunks of `target` from all nodes in parallel."""
        missing = await self._offload(target.missing)
        remaining = len(missing)
        failures: Counter[str] = Counter()
        reasons: dict[str, str] = {}
        send_channel, receive_channel = trio.open_memory_channel[int](math.inf)
        for index in missing:
            send_channel.send_nowait(index)

        async def fetch_from(peer: str) -> None:
            nonlocal remaining
            async for index in receive_channel:
                if failures[peer] >= MAX_CONSECUTIVE_BLOCK_FAILURES:
                    send_channel.send_nowait(index)
                    return
                try:
                    data = await self._bitswap.request_block(
                        peer, cid_bytes(RAW_CODEC, leaf_at(target.leaf_list, index))
                    )
                except ContentUnavailable as error:
                    failures[peer] += 1
                    reasons[peer] = str(error)
                    send_channel.send_nowait(index)
                    continue
                failures[peer] = 0
                # An error here comes from the local store, so trying another node would not help.
                await self._offload(target.write_chunks, index, data)
                remaining -= 1
                if not remaining:
                    send_channel.close()

        with unwrapped(), send_channel, receive_channel:
            async with trio.open_nursery() as nursery:
                for peer in peers:
                    for _ in range(min(MAX_CHUNKS_IN_FLIGHT, remaining)):
                        nursery.start_soon(fetch_from, peer)
        if remaining:
            details = " ".join(reasons.values()) or "No IPFS node is connected."
            raise ContentUnavailable(
                f"Could not download {remaining} of the chunks of the file {target.object.hex()} from IPFS. {details}",
                "Retry the download.",
            )
