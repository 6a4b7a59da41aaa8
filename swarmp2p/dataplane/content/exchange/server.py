"""The server side of the content exchange. It serves stored content and objects that are still being produced."""

import logging
import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial

import trio

from swarmp2p import timeouts
from swarmp2p.common.caches import evict_oldest
from swarmp2p.core.errors import ContentCorrupt, ContentUnavailable
from swarmp2p.core.types import CHUNK_SIZE, Address, Digest
from swarmp2p.dataplane.content.exchange.compression import compress_chunk
from swarmp2p.dataplane.content.exchange.delta import DeltaCodec, DeltaEncodingBaseFile
from swarmp2p.dataplane.content.exchange.io import (
    CONNECTION_ERRORS,
    BadMessage,
    BlockingCallRunner,
    HttpByteStream,
    ThreadSafeNotifier,
    TrioHttpByteStream,
    close_stream,
    format_member_address,
    make_worker_thread_runner,
)
from swarmp2p.dataplane.content.exchange.messages import (
    CHUNK_COUNT_HTTP_HEADER,
    COMPRESSION_HEADERS,
    CONFIRM_HEADER,
    CONFIRMATION,
    DELTA_BASE_HEADER,
    MAX_HTTP_HEAD_BYTES,
    ContentExchangeRequest,
    IncomingRequest,
    RequestKind,
)
from swarmp2p.dataplane.content.exchange.upload_meter import TransferTimer
from swarmp2p.dataplane.content.gateway import BytesOrLazyBodyPart, Gateway, GatewayHttpResponse
from swarmp2p.dataplane.content.interface import ContentStore, Stream, store_with_fallback_methods
from swarmp2p.dataplane.content.unixfs import HASH_SIZE, chunk_count, chunk_range_size_in_bytes


class LiveObject:
    """Content, such as a model slice, that is served while its chunks are still being produced, in any order.
    Thread-safe.

    Args:
        size: The size of the finished object in bytes.
        read: A blocking function that returns one or more chunks from the start of a range, or None if the first is not
            ready.
    """

    def __init__(self, size: int, read: Callable[[range], bytes | None]) -> None:
        self._size = size
        self._read = read
        self._changed = ThreadSafeNotifier()

    @property
    def total(self) -> int:
        """The number of chunks in the object."""
        return chunk_count(self._size)

    def length(self, index: int) -> int:
        """Return the size in bytes of the chunk at `index`."""
        return chunk_range_size_in_bytes(index, self._size)

    def notify_ready(self) -> None:
        """Wake waiting readers because another chunk has become ready."""
        self._changed.send()

    def read_chunks(self, run: range, wait: float) -> bytes | None:
        """Return one or more chunks from the start of `run`, or None if the first is not ready within `wait` seconds."""
        return self._changed.wait_for(lambda: self._read(run), wait)


class LiveRegistry:
    """A peer's thread-safe registry of model slices that it serves while producing them, with its upload statistics."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._last_served_at = -math.inf
        self.bytes_sent = 0
        """The number of content bytes sent to other peers, from both stored and live objects."""
        self.codec: Callable[[], DeltaCodec | None] = lambda: None
        """A function that returns the delta codec for merged models, or None if there is none or it is not known yet."""
        self._lock = threading.Lock()
        self._objects: dict[Digest, LiveObject] = {}
        self._published = ThreadSafeNotifier()

    def publish(self, name: Digest, live_object: LiveObject) -> None:
        """Start serving `live_object`, such as a model slice that is still being merged, to other peers under `name`."""
        with self._lock:
            self._objects[name] = live_object
        self._published.send()

    def withdraw(self, name: Digest) -> None:
        """Stop serving the in-progress object (such as a model slice) called `name`. Idempotent."""
        with self._lock:
            self._objects.pop(name, None)

    def get(self, name: Digest, wait: float = 0.0) -> LiveObject | None:
        """Return the in-progress object called `name`, or None if it is not published within `wait` seconds."""
        return self._published.wait_for(lambda: self._objects.get(name), wait)

    def mark_served(self) -> None:
        """Record that a stored chunk is being served now."""
        self._last_served_at = self._clock()

    def count_sent(self, size: int) -> None:
        """Add `size` to the number of bytes sent."""
        with self._lock:
            self.bytes_sent += size

    def idle_time(self) -> float:
        """Return the seconds since a stored chunk was last served. A peer checks this for active downloads before it
        exits.
        """
        return self._clock() - self._last_served_at


class LowPriorityResponseBlocker:
    """A thread-safe gate at which low-priority responses wait while high-priority responses are being sent."""

    def __init__(self) -> None:
        self._condition = threading.Condition()
        self._active = 0

    @contextmanager
    def high_priority(self) -> Iterator[None]:
        """Mark a high-priority response as being sent for the duration of a `with` block."""
        with self._condition:
            self._active += 1
        try:
            yield
        finally:
            with self._condition:
                self._active -= 1
                if not self._active:
                    self._condition.notify_all()

    def wait_until_clear(self, timeout: float) -> None:
        """Block while high-priority responses are being sent, for at most `timeout` seconds."""
        if self._active:
            with self._condition:
                self._condition.wait_for(lambda: not self._active, timeout)


_log = logging.getLogger(__name__)

_OCTET_STREAM_HEADER = "Content-Type", "application/octet-stream"
_WELL_KNOWN_PROTOCOLS_JSON = b'{"protocols": {"/ipfs/gateway": {"path": "/"}}}'


ACCEPTED = GatewayHttpResponse(202)
FORBIDDEN = GatewayHttpResponse(403)
NOT_FOUND = GatewayHttpResponse(404)
BAD_REQUEST = GatewayHttpResponse(400)


class ContentResponseBuilder:
    """A builder of a peer's responses to content requests.

    Args:
        store: The store to serve.
        live: The objects that are still being produced. It also records upload statistics.
        batch_size: The maximum number of chunks that are read and sent in one piece.
    """

    def __init__(self, store: ContentStore, live: LiveRegistry, batch_size: int = 1) -> None:
        self._store = store_with_fallback_methods(store)
        self.batch_size = batch_size
        self._live = live
        self._gateway = Gateway(store)
        self._encoded_cache: dict[object, bytes] = {}
        self._cache_lock = threading.Lock()
        self.priority_gate = LowPriorityResponseBlocker()
        self.count_sent = live.count_sent
        """A callback that receives the number of content bytes that were sent."""

    def respond(self, request: ContentExchangeRequest) -> GatewayHttpResponse:
        """Build the response to a request, waiting for chunks that are still being produced if the request allows it."""
        match request.kind:
            case RequestKind.IPFS if request.ipfs is not None:
                return self._gateway.respond(request.ipfs)
            case RequestKind.PROTOCOLS:
                return GatewayHttpResponse(
                    200,
                    (("Content-Type", "application/json"),),
                    len(_WELL_KNOWN_PROTOCOLS_JSON),
                    (_WELL_KNOWN_PROTOCOLS_JSON,),
                )
            case RequestKind.LEAVES | RequestKind.HELD:
                return _build_chunk_hashes_or_bitmap_response(self._store, request.name, request.kind)
            case RequestKind.CHUNKS:
                live_object = self._live.get(request.name, request.wait)
                encoder = _ChunkEncoder(
                    request.name,
                    self._find_delta_base(request),
                    request.accept_encoding,
                    self._encoded_cache,
                    self._cache_lock,
                )
                if live_object is not None:
                    return _in_progress_chunks_response(live_object, request, self.batch_size, encoder)
                return _stored_chunks_response(
                    self._store, request, partial(self._read_chunks, request.recheck), encoder
                )
        return BAD_REQUEST

    def _find_delta_base(self, request: ContentExchangeRequest) -> DeltaEncodingBaseFile | None:
        """Return the base file that the request names for delta encoding, or None if it is not stored or not usable."""
        base_ref, codec = request.base_ref, self._live.codec()
        if base_ref is None or codec is None or base_ref.first + request.last >= codec.chunks:
            return None
        return (
            DeltaEncodingBaseFile(base_ref, codec, self._store.serve_chunk) if self._store.has(base_ref.file) else None
        )

    def _read_chunks(self, recheck: bool, name: Digest, run: range) -> bytes:
        """Read one or more stored chunks from the start of `run`."""
        self._live.mark_served()
        store = self._store
        return store.read_chunk(name, run.start) if recheck else store.serve_chunks(name, run[: self.batch_size])


def _build_chunk_hashes_or_bitmap_response(store: ContentStore, name: Digest, kind: RequestKind) -> GatewayHttpResponse:
    """Build the response with the chunk hashes of a file or model slice, or with the bitmap of its stored chunks."""
    leaf_list = store.leaf_list(name)
    body = leaf_list if kind is RequestKind.LEAVES else store.held(name)
    if leaf_list is None or body is None:
        return NOT_FOUND
    return GatewayHttpResponse(
        200, (_OCTET_STREAM_HEADER, (CHUNK_COUNT_HTTP_HEADER, str(len(leaf_list) // HASH_SIZE))), len(body), (body,)
    )


def _stored_chunks_response(
    store: ContentStore,
    request: ContentExchangeRequest,
    read: Callable[[Digest, range], bytes],
    encoder: "_ChunkEncoder",
) -> GatewayHttpResponse:
    """Build a response with as many of the requested chunks as are stored, starting with the first.

    The first chunk is read immediately, so that damage to it results in a 404 instead of a broken connection.
    """
    bitmap, leaf_list = store.held(request.name), store.leaf_list(request.name)
    if bitmap is None or leaf_list is None:
        return NOT_FOUND
    total, stop = len(leaf_list) // HASH_SIZE, request.first
    while stop < min(request.last + 1, total) and bitmap[stop // 8] >> stop % 8 & 1:
        stop += 1
    if stop == request.first:
        return NOT_FOUND
    try:
        run = range(request.first, stop)
        first = read(request.name, run if encoder.is_identity else run[:1])
        all_read = len(run) == chunk_count(len(first))
        # Only the last chunk of an object can be shorter than the others.
        needs_last_size = encoder.is_identity and stop == total and not all_read
        last_size = len(read(request.name, run[-1:])) if needs_last_size else CHUNK_SIZE
    except (ContentUnavailable, ContentCorrupt):
        return NOT_FOUND
    except OSError as error:
        _log.error("Could not read chunk %d of the stored file %s: %s", request.first, request.name.hex(), error)
        return NOT_FOUND
    length = len(first) if all_read else CHUNK_SIZE * (len(run) - 1) + last_size
    return _chunks_response(run, total, length, first, partial(read, request.name), encoder)


def _chunks_response(
    run: range, total: int, length: int, first: bytes, read: Callable[[range], bytes], encoder: "_ChunkEncoder"
) -> GatewayHttpResponse:
    """Build a 206 response for the chunks in `run`.

    Args:
        run: The chunks to send.
        total: The number of chunks in the object.
        length: The unencoded size of the chunks in bytes. An encoded body is shorter.
        first: The leading chunks, which have already been read.
        read: A blocking function that reads one or more chunks from the start of a range.
        encoder: The encoding of the chunks.
    """
    fields = _OCTET_STREAM_HEADER, ("Content-Range", f"chunks {run.start}-{run.stop - 1}/{total}")
    if encoder.is_identity:
        return GatewayHttpResponse(206, fields, length, _iter_body(first, run, read))

    def read_chunk(index: int) -> bytes:
        return first if index == run.start else read(range(index, index + 1))

    delta_base, body = encoder.delta_base, tuple(partial(encoder.encode, index, read_chunk) for index in run)
    base_headers = () if delta_base is None else ((DELTA_BASE_HEADER, str(delta_base.ref)),)
    if delta_base is None or encoder.accept_encoding:
        return GatewayHttpResponse(206, (*fields, *base_headers, *COMPRESSION_HEADERS), None, body)
    return GatewayHttpResponse(206, (*fields, *base_headers), delta_base.encoded_size(run), body)


ENCODED_CHUNK_CACHE_SIZE = 32
"""The number of deltas and compressed chunks to cache. Members request the same ones at about the same time."""


@dataclass(frozen=True, slots=True)
class _ChunkEncoder:
    """The delta encoding and compression of one response. All responses share `cache`, which `cache_lock` guards."""

    name: Digest
    delta_base: DeltaEncodingBaseFile | None
    accept_encoding: str
    cache: dict[object, bytes]
    cache_lock: threading.Lock

    @property
    def is_identity(self) -> bool:
        return self.delta_base is None and not self.accept_encoding

    def encode(self, index: int, read_chunk: Callable[[int], bytes]) -> bytes:
        """Return the delta-encoded or compressed form of the chunk at `index`. Blocking."""
        key = self.name, index, self.delta_base and self.delta_base.ref, self.accept_encoding
        if cached := self.cache.get(key):
            return cached
        data = read_chunk(index)  # This may wait until the chunk is produced, so it runs outside the lock.
        with self.cache_lock:
            if key not in self.cache:
                data = data if self.delta_base is None else self.delta_base.encode(index, data)
                self.cache[key] = compress_chunk(data, self.accept_encoding) if self.accept_encoding else data
                evict_oldest(self.cache, ENCODED_CHUNK_CACHE_SIZE)
            return self.cache[key]


def _iter_body(first: bytes, run: range, read: Callable[[range], bytes]) -> Iterator[BytesOrLazyBodyPart]:
    """Yield the chunks that are already read (`first`), then blocking callables that read the rest of `run`."""
    yield first
    remaining = run[chunk_count(len(first)) :]

    def read_next() -> bytes:
        nonlocal remaining
        data = read(remaining)
        remaining = remaining[chunk_count(len(data)) :]
        return data

    while remaining:
        yield read_next


def _in_progress_chunks_response(
    live_object: LiveObject, request: ContentExchangeRequest, batch_size: int, encoder: _ChunkEncoder
) -> GatewayHttpResponse:
    """Build a response that sends each requested chunk of an in-progress model slice as soon as it is ready.

    One request per chunk would cost as much as the chunk itself. If a chunk is not ready in time, the connection is
    closed in the middle of the response.
    """
    run = range(request.first, min(request.last + 1, live_object.total))
    max_chunks = batch_size if encoder.is_identity else 1
    first = _read_in_progress_chunks(live_object, run[:max_chunks], request.wait) if run else None
    if first is None:
        return NOT_FOUND

    def read_next(remaining: range) -> bytes:
        data = _read_in_progress_chunks(live_object, remaining[:max_chunks], request.wait)
        if data is None:
            raise ContentUnavailable(
                f"Chunk {remaining.start} of the model slice {request.name.hex()} has not been computed yet.",
                "Retry the request later.",
            )
        return data

    response = _chunks_response(run, live_object.total, sum(map(live_object.length, run)), first, read_next, encoder)
    return replace(response, low_priority=True)


def _read_in_progress_chunks(live_object: LiveObject, run: range, wait: float) -> bytes | None:
    """Return one or more chunks from the start of `run`, or None if the first is not produced within `wait` seconds."""
    data = live_object.read_chunks(run, wait)
    if data is not None and len(data) != sum(map(live_object.length, run[: chunk_count(len(data))])):
        raise ContentUnavailable(
            f"Chunk {run.start} of the model slice has an unexpected length.",
            "Request the chunk from another member.",
        )
    return data


MAX_LOW_PRIORITY_SEND_DELAY = 1.0
"""The maximum number of seconds that a merged chunk waits while updates are being sent."""


@dataclass(frozen=True, slots=True)
class ServerLimits:
    """Timeouts and connection limits of the content server."""

    idle_timeout: float = field(default_factory=lambda: timeouts.scale_for_latency(120.0))
    """Seconds that a connection may be silent between two requests."""
    send_timeout: float = field(default_factory=lambda: timeouts.scale_for_latency(60.0))
    """Seconds that the client may take to accept a chunk."""
    connections_per_peer: int = 32
    """The maximum number of simultaneous connections from one peer. Further ones are closed immediately."""
    connections: int = 512
    """The maximum number of simultaneous connections from all peers together, besides a few for each member."""


async def serve_requests(
    pipe: HttpByteStream,
    responder: ContentResponseBuilder,
    limits: ServerLimits,
    *,
    allow_wait: bool,
    on_message: Callable[[str, bytes], bool] | None = None,
    timer: TransferTimer | None = None,
) -> None:
    """Respond to requests on a connection until the client closes it.

    Args:
        pipe: The connection.
        responder: Builds the responses.
        limits: The timeouts to apply.
        allow_wait: Whether a response may be delayed until a chunk is produced, which occupies a thread.
        on_message: A blocking function that receives the topic and body of a posted message and returns whether it is
            accepted. If None, messages are rejected.
        timer: Times the transfers of stored chunks. Those that are still being produced say nothing about the link.

    Raises:
        BadMessage: The client sent something other than HTTP.
        ContentUnavailable: A chunk disappeared in the middle of a response. The connection cannot be used further.
        ContentCorrupt: A chunk turned out to be damaged in the middle of a response, with the same consequence.
    """
    while True:
        head = await pipe.read_head(MAX_HTTP_HEAD_BYTES, limits.idle_timeout)
        if not head:
            return
        if timer is not None and head == CONFIRMATION:
            timer.confirm()
            continue
        incoming = IncomingRequest(head)
        request = incoming.request
        if request is not None and request.wait and not allow_wait:
            request = replace(request, wait=0.0)
        if request is not None and request.kind is RequestKind.MESSAGE:
            response = await _handle_posted_message(pipe, incoming, request, limits, on_message)
        else:
            response = BAD_REQUEST if request is None else await pipe.run_blocking(responder.respond, request)
        has_body = response.length != 0 and not (request is not None and request.head_only)
        is_timed = timer is not None and has_body and request is not None and request.can_confirm
        headers = (*response.headers, CONFIRM_HEADER) if is_timed else response.headers
        response_head = incoming.format_response_head(response.status, response.length, headers)
        await pipe.send(response_head, limits.send_timeout, more=has_body and not response.low_priority)
        if has_body:
            with nullcontext() if response.low_priority else responder.priority_gate.high_priority():
                await _send_body(pipe, incoming, response, responder, limits.send_timeout, timer if is_timed else None)
        if not incoming.keep_alive:
            return


async def _send_body(
    pipe: HttpByteStream,
    incoming: IncomingRequest,
    response: GatewayHttpResponse,
    responder: ContentResponseBuilder,
    timeout: float,
    timer: TransferTimer | None,
) -> None:
    sent = 0
    for piece in response.body:
        data = piece if isinstance(piece, bytes) else await pipe.run_blocking(piece)
        if response.low_priority:
            await pipe.run_blocking(responder.priority_gate.wait_until_clear, MAX_LOW_PRIORITY_SEND_DELAY)
        if timer is not None:
            timer.count(len(data))
        if response.length is None:
            await pipe.send(incoming.format_body_piece(data), timeout, more=not response.low_priority)
        else:
            sent += len(data)
            await pipe.send(data, timeout, more=not response.low_priority and sent < response.length)
        responder.count_sent(len(data))
    if response.length is None:
        await pipe.send(incoming.format_body_end(), timeout)


async def _handle_posted_message(
    pipe: HttpByteStream,
    incoming: IncomingRequest,
    request: ContentExchangeRequest,
    limits: ServerLimits,
    on_message: Callable[[str, bytes], bool] | None,
) -> GatewayHttpResponse:
    body = bytearray(request.body_length)
    await pipe.fill(memoryview(body), limits.send_timeout)
    incoming.feed_body(body)
    if on_message is None:
        return BAD_REQUEST
    return ACCEPTED if await pipe.run_blocking(on_message, request.topic, bytes(body)) else FORBIDDEN


class ContentServer:
    """A server that provides a store's complete and partial files over libp2p streams.

    It serves any stream that it is given, because the network layer admits only members. The store is read through
    `offload`, in worker threads by default. Tests with a fake clock read it inline.
    """

    def __init__(
        self,
        store: ContentStore,
        *,
        limits: ServerLimits | None = None,
        live: LiveRegistry | None = None,
        offload: BlockingCallRunner | None = None,
    ) -> None:
        self._responder = ContentResponseBuilder(store, live or LiveRegistry())
        self._limits = limits or ServerLimits()
        self._offload = offload or make_worker_thread_runner(8)
        self._streams: Counter[Address] = Counter()

    async def serve(self, stream: Stream, peer: Address) -> None:
        """Respond to requests on one inbound stream until it ends, then close it.

        Misbehavior of the client never raises. Invalid data, silence or a broken stream ends only this stream and is
        logged.
        """
        self._streams[peer] += 1
        try:
            if self._streams[peer] > self._limits.connections_per_peer:
                raise BadMessage(f"the member opened more than {self._limits.connections_per_peer} concurrent streams")
            await serve_requests(
                TrioHttpByteStream(stream, self._offload), self._responder, self._limits, allow_wait=False
            )
        except BadMessage as error:
            _log.warning("Refused a file transfer stream from member %s: %s", format_member_address(peer), error)
        except trio.TooSlowError:
            _log.info("Closed an idle or stalled file transfer stream from member %s", format_member_address(peer))
        except (ContentUnavailable, ContentCorrupt) as error:
            _log.info(
                "Closed a file transfer stream from member %s in the middle of a response: %s",
                format_member_address(peer),
                error,
            )
        except CONNECTION_ERRORS as error:
            _log.debug("A file transfer stream from member %s failed: %s", format_member_address(peer), error)
        finally:
            self._streams[peer] -= 1
            if not self._streams[peer]:
                del self._streams[peer]
            await close_stream(stream)


class ArrivalTracker:
    """A thread-safe tracker that counts the chunks received by all downloads and wakes threads that wait for them."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._awaited: dict[tuple[Digest, int], set[threading.Event]] = {}
        self.chunks_received = 0
        """The number of chunks that have arrived."""
        self.bytes_transferred = 0
        """The number of bytes in which the chunks arrived, after any delta encoding and compression."""

    def count_bytes(self, size: int) -> None:
        """Add `size` to the number of bytes transferred."""
        with self._lock:
            self.bytes_transferred += size

    def mark_arrived(self, name: Digest, chunks: range) -> None:
        """Record that `chunks` of the object `name` are stored, and wake the threads that wait for them."""
        with self._lock:
            self.chunks_received += len(chunks)
            awaited = [self._awaited.pop((name, index), ()) for index in chunks]
        for events in awaited:
            for event in events:
                event.set()

    @contextmanager
    def watch_chunk(self, name: Digest, index: int) -> Iterator[threading.Event]:
        """Yield an event that is set if the given chunk arrives during the `with` block.

        Enter the block before checking whether the chunk is already stored.
        """
        event = threading.Event()
        with self._lock:
            self._awaited.setdefault((name, index), set()).add(event)
        try:
            yield event
        finally:
            with self._lock:
                events = self._awaited.get((name, index), set())
                events.discard(event)
                if not events:
                    self._awaited.pop((name, index), None)
