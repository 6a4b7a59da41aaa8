"""The client side of the content exchange, over TLS or a libp2p stream.

It fetches leaf lists, and downloads the chunks of an object from several sources at the same time.
"""

import threading
import time
from bisect import bisect_left, insort
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import TypeAlias

from swarmp2p import timeouts
from swarmp2p.core.errors import ContentCorrupt
from swarmp2p.core.types import CHUNK_SIZE, Digest
from swarmp2p.dataplane.content.exchange import compression
from swarmp2p.dataplane.content.exchange.delta import DeltaEncodingBaseFile
from swarmp2p.dataplane.content.exchange.io import (
    BadMessage,
    BlockingCallRunner,
    HttpByteStream,
    RequestResponseRoutine,
    ThreadSafeNotifier,
    TrioHttpByteStream,
    close_stream,
)
from swarmp2p.dataplane.content.exchange.messages import (
    CONFIRMATION,
    MAX_CHUNKS_PER_FILE,
    MAX_HTTP_HEAD_BYTES,
    MAX_LONG_POLL_SECONDS,
    MAX_REQUEST_CHUNKS,
    OutgoingRequest,
    RequestKind,
    ResponseHead,
    format_post_message_request,
    parse_response_head,
)
from swarmp2p.dataplane.content.exchange.server import ArrivalTracker
from swarmp2p.dataplane.content.interface import Stream, Target
from swarmp2p.dataplane.content.unixfs import (
    CHUNKS_PER_HASH_BATCH,
    CHUNKS_PER_IO_BATCH,
    HASH_SIZE,
    chunk_count,
    each_chunk,
    split_chunk_range_into_batches,
)

SECOND_HEDGED_REQUEST_DELAY_FACTOR = 20
"""The multiple of `FetchLimits.hedge_delay` after which a chunk pending at two sources is requested from a third."""


@dataclass(frozen=True, slots=True)
class FetchLimits:
    """Timeouts and concurrency limits for fetching content. All times are in seconds."""

    stall_timeout: float = field(default_factory=lambda: timeouts.scale_for_latency(5.0))
    """Seconds after which a source is abandoned if it has sent no response head, or less than 16 KiB."""
    hedge_delay: float = field(default_factory=lambda: timeouts.scale_for_latency(1.0))
    """Seconds after which a request that is pending at one source is also sent to an idle source."""
    window: int = 32
    """The maximum number of chunks per source that are requested but not yet stored."""
    chunks_per_request: int = 8
    """The maximum number of chunks in one request."""
    max_sources: int = 4
    """The maximum number of sources that are used at the same time."""
    fan_out_interval: float = field(default_factory=lambda: timeouts.scale_for_latency(0.2))
    """Seconds between checks of whether to add sources. A fetch starts with one, because most fetches are small."""
    ban_duration: float = 600.0
    """Seconds for which a source that sent invalid data is not used."""


class ChunkDownloadScheduler:
    """A thread-safe scheduler that assigns the missing chunks of one download to its sources.

    Args:
        target: The destination of the chunks.
        indexes: The chunks to fetch, counted from the object's first chunk.
        clock: A monotonic clock in seconds.
        delta_base: A local file against which chunks may be sent as deltas.
        accept_encoding: The `Accept-Encoding` value to send, or "" for no compression.
    """

    def __init__(
        self,
        target: Target,
        indexes: list[int],
        clock: Callable[[], float],
        delta_base: DeltaEncodingBaseFile | None = None,
        *,
        accept_encoding: str = "",
    ) -> None:
        self.accept_encoding = accept_encoding
        self.target = target
        self.delta_base = delta_base
        self.total = len(target.leaf_list) // HASH_SIZE
        self.changed = ThreadSafeNotifier()
        """A signal that is sent when a chunk is stored or released."""
        self.clock = clock
        self._lock = threading.Lock()
        self._unassigned = sorted(indexes)
        """The chunks that are not requested from any source, in ascending order."""
        self._request_times: dict[int, list[float]] = {}
        self._wanted = set(indexes)

    @property
    def finished(self) -> bool:
        return not self._wanted

    @property
    def remaining(self) -> int:
        """The number of chunks that are still missing."""
        return len(self._wanted)

    def wants_any_of(self, available: set[int]) -> bool:
        """Return whether any of the `available` chunks is still missing."""
        with self._lock:
            return not self._wanted.isdisjoint(available)

    def assign(self, available: set[int], in_flight: set[int], max_chunks: int, hedge_delay: float) -> range:
        """Choose the next consecutive chunks to request from a source, or an empty range if there are none.

        Unassigned chunks come first. Otherwise, one chunk that is overdue at another source is chosen.

        Args:
            available: The chunks that the source has.
            in_flight: The chunks that are already requested from this source.
            max_chunks: The maximum length of the range.
            hedge_delay: Seconds after which a chunk counts as overdue.
        """
        with self._lock:
            run = self._next_run(available, max_chunks)
            if run:
                position = bisect_left(self._unassigned, run[0])
                del self._unassigned[position : position + len(run)]
            else:
                run = self._pick_overdue(available, in_flight, hedge_delay)
            now = self.clock()
            for index in run:
                self._request_times.setdefault(index, []).append(now)
        return range(run[0], run[-1] + 1) if run else range(0)

    def _next_run(self, available: set[int], max_chunks: int) -> list[int]:
        run: list[int] = []
        for index in self._unassigned:
            if run and (index != run[-1] + 1 or len(run) == max_chunks):
                break
            if index in available:
                run.append(index)
        return run

    def _pick_overdue(self, available: set[int], in_flight: set[int], hedge_delay: float) -> list[int]:
        """Pick at most one chunk that another source is late in delivering, to request it again.

        A second source is tried soon, but a third only if both barely send anything.
        """
        now = self.clock()
        overdue = (
            i
            for i, times in self._request_times.items()
            if now - times[-1] >= hedge_delay * SECOND_HEDGED_REQUEST_DELAY_FACTOR ** (len(times) - 1)
        )
        return sorted(i for i in overdue if i in available and i not in in_flight)[:1]

    def release(self, index: int) -> None:
        """Record that a source will not deliver a chunk, so that it can be requested elsewhere."""
        with self._lock:
            times = self._request_times.get(index)
            if times is None:
                return
            times.pop()
            if not times:
                del self._request_times[index]
                insort(self._unassigned, index)
        self.changed.send()

    def mark_done(self, chunks: Iterable[int]) -> None:
        """Record that `chunks` have been stored."""
        with self._lock:
            for index in chunks:
                self._wanted.discard(index)
                if self._request_times.pop(index, None) is None:  # The chunk was released before it arrived.
                    position = bisect_left(self._unassigned, index)
                    if self._unassigned[position : position + 1] == [index]:
                        del self._unassigned[position]
        self.changed.send()


_REQUEST_PIPELINE_DEPTH = 2
"""The number of outstanding requests for a live object, so that the server always has one to answer."""
_MIN_BYTES_TO_COUNT_AS_PROGRESS = 16 * 1024
"""The number of bytes that even a congested link delivers within the stall timeout."""
_MAX_BATCHING_DELAY = 0.5
"""Seconds after which received chunks are stored without waiting for a full batch. Others may be waiting for them."""
ChunkWriter: TypeAlias = Callable[[int, memoryview], Awaitable[None]]
"""An async function that stores consecutive chunks, given the index of the first and their bytes."""


async def _read_response_head(pipe: HttpByteStream, timeout: float) -> ResponseHead:
    head = await pipe.read_head(MAX_HTTP_HEAD_BYTES, timeout)
    if not head:
        raise ConnectionError("the remote peer closed the connection without responding")
    response = parse_response_head(head)
    if not response.found:
        await _read_body(pipe, response.length, CHUNK_SIZE, timeout)
    return response


async def _read_body(pipe: HttpByteStream, length: int, max_length: int, timeout: float) -> bytes:
    if length > max_length:
        raise BadMessage(f"the response body has {length} bytes, but at most {max_length} were expected")
    body = bytearray(length)
    for offset in range(0, length, CHUNK_SIZE):
        await pipe.fill(memoryview(body)[offset : offset + CHUNK_SIZE], timeout)
    return bytes(body)


async def request_chunk_hashes(
    pipe: HttpByteStream, name: Digest, chunks: int | None, digest_of: Callable[[bytes], Digest], timeout: float
) -> bytes | None:
    """Fetch and verify the chunk hashes (leaf list) of a file or model slice, or return None if the source lacks it.

    Args:
        pipe: The connection to the source.
        name: The object's digest.
        chunks: The number of chunks in the object, or None if it is not known in advance.
        digest_of: A blocking function that computes a leaf list's digest, which must equal `name`.
        timeout: Seconds to wait for each step of the response.

    Raises:
        BadMessage: The response violates the protocol.
        ContentCorrupt: The leaf list does not match `name`.
    """
    await pipe.send(OutgoingRequest(name, RequestKind.LEAVES).head, timeout)
    response = await _read_response_head(pipe, timeout)
    if not response.found:
        return None
    expected = HASH_SIZE * (MAX_CHUNKS_PER_FILE if chunks is None else chunks)
    if response.length % HASH_SIZE or not response.length or (chunks is not None and response.length != expected):
        raise BadMessage(
            f"the list of chunk hashes has an invalid length of {response.length} bytes (expected chunks: "
            f"{chunks or 'any number'})"
        )
    leaf_list = await _read_body(pipe, response.length, expected, timeout)
    if await pipe.run_blocking(digest_of, leaf_list) != name:
        raise ContentCorrupt(f"The received chunk hashes do not match the digest {name.hex()}.")
    return leaf_list


async def receive_chunks_as_produced(
    pipe: HttpByteStream,
    name: Digest,
    total: int,
    write_chunks: Callable[[int, memoryview], object],
    wanted: range,
    timeout: float,
    delta_base: DeltaEncodingBaseFile | None = None,
    *,
    accept_encoding: str = "",
    count_bytes: Callable[[int], None] = lambda size: None,
) -> int:
    """Receive the chunks of an object, such as a model slice, in order while the remote peer is still producing them.

    Args:
        pipe: The connection to the producer.
        name: The object's name.
        total: The number of chunks in the object.
        write_chunks: A blocking function that stores consecutive chunks. It raises `ValueError` if their length is
            wrong.
        wanted: The chunks to receive.
        timeout: Seconds without a chunk after which the transfer is abandoned.
        delta_base: A local file against which chunks may be sent as deltas.
        accept_encoding: The `Accept-Encoding` value to send, or "" for no compression.
        count_bytes: Called with the number of bytes that were transferred.

    Returns:
        The index of the first chunk that the producer did not provide, or `wanted.stop`.

    Raises:
        BadMessage: The producer violates the protocol.
    """
    runs = deque(
        range(start, min(start + MAX_REQUEST_CHUNKS, wanted.stop))
        for start in range(wanted.start, wanted.stop, MAX_REQUEST_CHUNKS)
    )
    requests: deque[OutgoingRequest] = deque()
    base_ref = None if delta_base is None else delta_base.ref

    async def write(first: int, data: memoryview) -> None:
        try:
            await pipe.run_blocking(write_chunks, first, data)
        except ValueError as error:
            raise BadMessage(str(error)) from error

    reader, wait = (
        _ChunkReader(pipe, timeout + 1, delta_base, count_bytes),
        max(1, int(min(timeout, MAX_LONG_POLL_SECONDS))),
    )
    while runs or requests:
        while runs and len(requests) < _REQUEST_PIPELINE_DEPTH:
            requests.append(
                OutgoingRequest(
                    name,
                    RequestKind.CHUNKS,
                    runs.popleft(),
                    wait=wait,
                    base_ref=base_ref,
                    accept_encoding=accept_encoding,
                )
            )
            await pipe.send(requests[-1].head, timeout)
        run = requests.popleft().run
        response = await _read_response_head(pipe, 2 * timeout + 1)
        if not response.found:
            return run.start
        if (response.first, response.last, response.total) != (run.start, run.stop - 1, total):
            expected = f"{run.start} to {run.stop - 1} of {total}"
            raise BadMessage(
                f"received chunks {response.first} to {response.last} of {response.total}, but requested {expected}"
            )
        await reader.read(response, run, write)
    return wanted.stop


class _ChunkReader:
    """A reader of response bodies that decodes their chunks and stores several at a time.

    Each read may take `timeout` seconds. If one fails, the chunks that arrived before it are still stored.
    `count_bytes` is called with the number of bytes that were transferred.
    """

    def __init__(
        self,
        pipe: HttpByteStream,
        timeout: float,
        delta_base: DeltaEncodingBaseFile | None,
        count_bytes: Callable[[int], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._pipe = pipe
        self._timeout = timeout
        self._delta_base = delta_base
        self._count_bytes = count_bytes
        self._clock = clock
        self._read_size = _MIN_BYTES_TO_COUNT_AS_PROGRESS
        """The number of bytes to wait for in one read.

        It is small while the source may be slow, so that it is not mistaken for a dead one. For a fast source it is a
        whole chunk, which saves calls.
        """
        self._buffer = memoryview(bytearray())

    def _grow_buffer(self, body_bytes: int) -> None:
        """Make room for one batch of a body, and no more, because each source has a buffer and many send little."""
        if len(self._buffer) < (size := min(body_bytes, CHUNKS_PER_IO_BATCH * CHUNK_SIZE)):
            self._buffer = memoryview(bytearray(size))

    async def read(self, response: ResponseHead, run: range, write: ChunkWriter) -> None:
        """Read a body with the chunks in `run` and pass them to `write`. Raise `BadMessage` if its length is wrong."""
        delta_base = self._delta_base if response.is_delta else None
        if response.is_delta and (
            delta_base is None or not (response.is_compressed or response.length == delta_base.encoded_size(run))
        ):
            raise BadMessage(
                f"received an unexpected delta-encoded response of {response.length} bytes for {len(run)} chunks"
            )
        if response.is_delta or response.is_compressed:
            self._grow_buffer(len(run) * CHUNK_SIZE)
            # Either batch size transfers about the same number of bytes.
            for batch in split_chunk_range_into_batches(
                run, CHUNKS_PER_IO_BATCH if response.is_delta else CHUNKS_PER_HASH_BATCH
            ):
                await self._read_encoded(batch, write, delta_base, response)
            if (
                response.is_compressed
                and await _read_body(self._pipe, len(compression.CHUNKED_BODY_TERMINATOR), CHUNK_SIZE, self._timeout)
                != compression.CHUNKED_BODY_TERMINATOR
            ):
                raise BadMessage(f"the response contains more than the {len(run)} expected chunks")
            return
        if not CHUNK_SIZE * (len(run) - 1) + (len(run) > 1) <= response.length <= CHUNK_SIZE * len(run):
            raise BadMessage(f"the response has {response.length} bytes, which is the wrong size for {len(run)} chunks")
        self._grow_buffer(response.length)
        for batch in split_chunk_range_into_batches(run, CHUNKS_PER_IO_BATCH):
            remaining = response.length - CHUNK_SIZE * (batch.start - run.start)
            await self._read_plain(batch.start, self._buffer[: min(remaining, CHUNK_SIZE * len(batch))], write)

    async def _read_some(self, view: memoryview, max_wait_bytes: int) -> int:
        """Wait for up to `max_wait_bytes` bytes, also read whatever else has arrived, and return the total count."""
        started = self._clock()
        received = await self._pipe.fill(view, self._timeout, min(self._read_size, max_wait_bytes))
        seconds_per_chunk = (self._clock() - started) * CHUNK_SIZE / max(received, _MIN_BYTES_TO_COUNT_AS_PROGRESS)
        self._read_size = CHUNK_SIZE if seconds_per_chunk < self._timeout / 5 else _MIN_BYTES_TO_COUNT_AS_PROGRESS
        return received

    async def _read_plain(self, first: int, data: memoryview, write: ChunkWriter) -> None:
        """Fill `data` with unencoded chunks, and store them in batches of the size that hashes fastest."""
        received = stored = 0
        stored_at = self._clock()
        if not data:  # An empty file has one empty chunk.
            await write(first, data)
        while stored < len(data):
            chunk_end = min(len(data), received - received % CHUNK_SIZE + CHUNK_SIZE)
            try:
                received += await self._read_some(data[received:], chunk_end - received)
            except Exception:
                if received - stored >= CHUNK_SIZE:
                    await write(first + stored // CHUNK_SIZE, data[stored : received - received % CHUNK_SIZE])
                raise
            complete_end = received if received == len(data) else received - received % CHUNK_SIZE
            batch_size = 1 if self._clock() - stored_at > _MAX_BATCHING_DELAY else CHUNKS_PER_HASH_BATCH
            if received == len(data) or complete_end - stored >= batch_size * CHUNK_SIZE:
                self._count_bytes(complete_end - stored)
                await write(first + stored // CHUNK_SIZE, data[stored:complete_end])
                stored = complete_end
                stored_at = self._clock()

    async def _read_encoded(
        self, run: range, write: ChunkWriter, delta_base: DeltaEncodingBaseFile | None, response: ResponseHead
    ) -> None:
        """Read, decode and store chunks that arrive compressed, as deltas against `delta_base`, or both."""
        first, compressed = run.start, response.is_compressed
        received = 0
        stored_at = self._clock()
        try:
            for index in run:
                data = await self._read_piece(
                    None if compressed or delta_base is None else delta_base.encoded_size(range(index, index + 1))
                )
                size = await self._pipe.run_blocking(
                    _decode_chunk, index, data, compressed, delta_base, self._buffer[received:]
                )
                if size < (CHUNK_SIZE if index + 1 < response.total else min(index, 1)):
                    raise BadMessage(f"chunk {index} of {response.total} is too short ({size} bytes)")
                received += size
                if index == run[-1] or self._clock() - stored_at > _MAX_BATCHING_DELAY:
                    batch = self._buffer[:received]
                    received = 0
                    await write(first, batch)
                    first = index + 1
                    stored_at = self._clock()
        except Exception:
            if received:
                await write(first, self._buffer[:received])
            raise

    async def _read_piece(self, length: int | None) -> memoryview:
        """Read `length` bytes, or a compressed chunk with its own length prefix if `length` is None."""
        if length is None:
            length = compression.parse_length_prefix(
                await _read_body(
                    self._pipe,
                    compression.CHUNK_LENGTH_PREFIX_BYTES,
                    compression.CHUNK_LENGTH_PREFIX_BYTES,
                    self._timeout,
                )
            )
        piece, offset = memoryview(bytearray(length)), 0
        while offset < length:
            offset += await self._read_some(piece[offset:], length - offset)
        self._count_bytes(length)
        return piece


def _decode_chunk(
    index: int, data: memoryview, compressed: bool, delta_base: DeltaEncodingBaseFile | None, out: memoryview
) -> int:
    """Decompress a received chunk and apply its delta as needed, write it to `out`, and return its size. Blocking."""
    if compressed:
        data = memoryview(compression.decompress_chunk(data))
    if delta_base is None:
        out[: len(data)] = data
        return len(data)
    chunk = range(index, index + 1)
    if len(data) != delta_base.encoded_size(chunk):
        raise BadMessage(f"the delta-encoded chunk {index} has the wrong size ({len(data)} bytes)")
    delta_base.decode(index, data, out[: delta_base.decoded_size(chunk)])
    return delta_base.decoded_size(chunk)


async def post_message(pipe: HttpByteStream, topic: str, message: bytes, timeout: float) -> bool:
    """Send a message to the remote peer and return whether it was accepted.

    Raises:
        BadMessage: The response violates the protocol.
    """
    await pipe.send(format_post_message_request(topic, message), timeout)
    response = await _read_response_head(pipe, timeout)
    await _read_body(pipe, response.length, CHUNK_SIZE, timeout)
    return response.found


class SingleSourceDownloader:
    """A downloader that fetches chunks from one source, as assigned by a shared `ChunkDownloadScheduler`.

    Args:
        scheduler: The scheduler of the download.
        limits: Timeouts and window sizes.
        arrivals: The tracker to notify of stored chunks.
        available: The chunks that the source should have, or None to ask the source.
    """

    def __init__(
        self,
        scheduler: ChunkDownloadScheduler,
        limits: FetchLimits,
        arrivals: ArrivalTracker,
        available: Iterable[int] | None = None,
    ) -> None:
        self._scheduler = scheduler
        self._arrivals = arrivals
        self._limits = limits
        self._availability_known = available is not None
        self._available = set(available or ())
        self._requests: deque[OutgoingRequest] = deque()
        self._in_flight: set[int] = set()
        self._owes_confirmation = False
        self.bytes_received = 0
        """The total size of the chunks that were received and verified."""

    @property
    def is_idle(self) -> bool:
        """Whether every request has been answered, so that the connection can be reused."""
        return not self._requests

    async def run(self, pipe: HttpByteStream) -> bool:
        """Fetch chunks until the source has no more that are needed, and return whether it delivered any.

        Errors of the destination file, such as `QuotaExceeded` and `ContentUnavailable`, are propagated.

        Raises:
            BadMessage: The source violates the protocol.
            ContentCorrupt: The source sent wrong data.
            TimeoutError: The source stalls. A trio stream raises `trio.TooSlowError` instead.
            OSError: The connection broke. A trio stream may raise trio's stream errors instead.
        """
        if not self._availability_known:
            await self._request_bitmap(pipe)
        reader = _ChunkReader(
            pipe,
            self._limits.stall_timeout,
            self._scheduler.delta_base,
            self._arrivals.count_bytes,
            self._scheduler.clock,
        )
        try:
            while self._scheduler.wants_any_of(self._available):
                await self._send_requests(pipe)
                if self._requests:
                    await self._read_response(pipe, reader, self._requests.popleft())
                else:
                    await pipe.wait_for_signal(self._scheduler.changed, self._limits.hedge_delay)
        finally:
            for index in self._in_flight:
                self._scheduler.release(index)
        return self.bytes_received > 0

    async def _request_bitmap(self, pipe: HttpByteStream) -> None:
        await pipe.send(
            OutgoingRequest(self._scheduler.target.object, RequestKind.HELD).head, self._limits.stall_timeout
        )
        response = await _read_response_head(pipe, self._limits.stall_timeout)
        if not response.found:
            return
        total, expected = self._scheduler.total, -(-self._scheduler.total // 8)
        if response.total != total or response.length != expected:
            raise BadMessage(
                f"the bitmap of available chunks ({response.length} bytes) does not match a file of {total} chunks"
            )
        bitmap = await _read_body(pipe, response.length, expected, self._limits.stall_timeout)
        self._available = {i for i in range(total) if bitmap[i // 8] >> i % 8 & 1}

    async def _send_requests(self, pipe: HttpByteStream) -> None:
        base_ref = None if self._scheduler.delta_base is None else self._scheduler.delta_base.ref
        while (free := self._limits.window - len(self._in_flight)) > 0:
            run = self._scheduler.assign(
                self._available, self._in_flight, min(free, self._limits.chunks_per_request), self._limits.hedge_delay
            )
            if not run:
                return
            self._in_flight.update(run)
            self._requests.append(
                OutgoingRequest(
                    self._scheduler.target.object,
                    RequestKind.CHUNKS,
                    run,
                    base_ref=base_ref,
                    accept_encoding=self._scheduler.accept_encoding,
                    can_confirm=True,
                )
            )
            await pipe.send(self._requests[-1].head, self._limits.stall_timeout)

    async def _read_response(self, pipe: HttpByteStream, reader: _ChunkReader, request: OutgoingRequest) -> None:
        """Read one response, which holds as many of the requested chunks as the source has, starting with the first."""
        response = await _read_response_head(pipe, self._limits.stall_timeout)
        run = request.run
        count = 0
        if response.found:
            count = response.last + 1 - run.start
            if response.first != run.start or not 1 <= count <= len(run) or response.total != self._scheduler.total:
                raise BadMessage(
                    f"received chunks {response.first} to {response.last}, but requested {run.start} to {run.stop - 1}"
                )
            await reader.read(response, run[:count], partial(self._store_chunks, pipe, request))
        for index in run[count:]:
            self._in_flight.discard(index)
            self._available.discard(index)
            self._scheduler.release(index)
        self._owes_confirmation |= response.wants_confirmation
        if self._owes_confirmation and not self._requests:
            self._owes_confirmation = False
            await pipe.send(CONFIRMATION, self._limits.stall_timeout)

    async def _store_chunks(self, pipe: HttpByteStream, request: OutgoingRequest, first: int, data: memoryview) -> None:
        """Verify received chunks and write them to the destination file. One that fails is requested once more."""
        target, chunks = self._scheduler.target, range(first, first + chunk_count(len(data)))
        try:
            await pipe.run_blocking(target.write_chunks, first, data)
        except ValueError as error:
            raise ContentCorrupt(str(error)) from error
        except ContentCorrupt:
            if len(chunks) > 1:
                for index, chunk in each_chunk(first, data):
                    await self._store_chunks(pipe, request, index, chunk)
                return
            # The source's disk may be damaged. It counts as dishonest only if the chunk is still wrong after a recheck.
            if request.recheck:
                raise
            self._requests.append(OutgoingRequest(target.object, RequestKind.CHUNKS, chunks, recheck=True))
            await pipe.send(self._requests[-1].head, self._limits.stall_timeout)
            return
        self.bytes_received += len(data)
        self._in_flight.difference_update(chunks)
        self._scheduler.mark_done(chunks)
        self._arrivals.mark_arrived(target.object, chunks)


class Libp2pStreamConnection:
    """A content exchange connection over a libp2p stream. It is closed after use instead of being pooled."""

    def __init__(self, stream: Stream, offload: BlockingCallRunner) -> None:
        self._stream = stream
        self._pipe = TrioHttpByteStream(stream, offload)

    async def run[ResultT](self, conversation: RequestResponseRoutine[ResultT]) -> ResultT:
        """Run `conversation`, an async function that exchanges HTTP messages, over the stream and return its result."""
        return await conversation(self._pipe)

    async def release(self, *, reusable: bool) -> None:
        """Close the stream, whether or not it is reusable."""
        await close_stream(self._stream)
