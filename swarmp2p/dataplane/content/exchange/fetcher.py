"""Downloading of files, chunk ranges and slices from the members that have them. Every chunk is verified."""

import logging
import random
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import TypeAlias
from weakref import WeakValueDictionary

import trio

from swarmp2p import timeouts
from swarmp2p.common.retries import RetryPolicy
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.core.config import MAX_PEERS_FOR_FULL_MESH
from swarmp2p.core.errors import ContentCorrupt, ContentUnavailable, NobodyAnswers, PeerUnreachable, SwarmError
from swarmp2p.core.model_slices import contiguous_ranges
from swarmp2p.core.types import CHUNK_SIZE, Address, Digest
from swarmp2p.dataplane.content.exchange.client import (
    ChunkDownloadScheduler,
    FetchLimits,
    Libp2pStreamConnection,
    SingleSourceDownloader,
    receive_chunks_as_produced,
    request_chunk_hashes,
)
from swarmp2p.dataplane.content.exchange.compression import ZSTD_ENCODING, ZSTD_ZEROS_ONLY_ENCODING
from swarmp2p.dataplane.content.exchange.delta import DeltaEncodingBaseFile
from swarmp2p.dataplane.content.exchange.forwarding import (
    MAX_REQUESTS_PER_FORWARDER,
    ForwarderQueue,
    HubPoller,
    forwarded_file_id,
)
from swarmp2p.dataplane.content.exchange.io import (
    CONNECTION_ERRORS,
    BadMessage,
    BlockingCallRunner,
    format_member_address,
    make_worker_thread_runner,
)
from swarmp2p.dataplane.content.exchange.messages import MAX_REQUEST_CHUNKS
from swarmp2p.dataplane.content.exchange.server import ArrivalTracker
from swarmp2p.dataplane.content.exchange.tls_client import TlsConnection, TlsConnectionPool
from swarmp2p.dataplane.content.interface import Carrier, ContentStore, Target
from swarmp2p.dataplane.content.unixfs import HASH_SIZE, chunk_count, root, slice_digest

MIN_SPEED_SAMPLE_BYTES = 2 * CHUNK_SIZE
"""The minimum size of a transfer that is used to measure a source's speed."""
SLOW_SOURCE_SPEED_RATIO = 8
"""The factor by which the fastest source must outpace another for that one to count as slow."""
MIN_SECONDS_TO_SPLIT_DOWNLOAD = 5.0
"""Seconds from which a transfer is worth splitting among its receivers, who may then have to wait for each other."""
CHUNKS_PER_DOWNLOAD_STRIPE = 2
"""The number of consecutive chunks that are assigned to one receiver when a transfer is split."""


def striped_chunks_for_receiver(chunks: Iterable[int], position: int, count: int) -> list[int]:
    """Return the chunks that the receiver at `position` fetches when `count` receivers split a transfer."""
    return [index for index in chunks if index // CHUNKS_PER_DOWNLOAD_STRIPE % count == position]


class DownloadRatesBySource:
    """The most recently measured transfer rate of each source."""

    def __init__(self) -> None:
        self._rates: dict[Address, float] = {}

    def record(self, source: Address, size: int, seconds: float) -> None:
        """Record that `source` delivered `size` bytes in `seconds`. Small transfers are ignored."""
        if size >= MIN_SPEED_SAMPLE_BYTES:
            self._rates[source] = size / max(seconds, 1e-3)

    def is_slow(self, source: Address, size: int) -> bool:
        """Return whether `source` is much slower than the fastest source and would take long to send `size` bytes."""
        rate = self._rates.get(source)
        return (
            rate is not None
            and SLOW_SOURCE_SPEED_RATIO * rate < max(self._rates.values())
            and size > MIN_SECONDS_TO_SPLIT_DOWNLOAD * rate
        )


_log = logging.getLogger(__name__)
ContentExchangeConnection: TypeAlias = TlsConnection | Libp2pStreamConnection
AssignedDownloadChunksGetter: TypeAlias = Callable[[], Awaitable[Collection[int]]]
"""An async function that returns the chunks that this peer fetches from a slow source on behalf of all receivers."""

CONNECTION_DRAIN_TIMEOUT = 0.02
"""Seconds that connections get to become idle after a download completes, before those with pending requests are cut."""
_SOURCE_FAILURE_LABELS = _SOURCE_LACKS_CONTENT_LABEL, _SOURCE_HAS_SOME_CHUNKS_LABEL, _SOURCE_CORRUPT_LABEL = (
    "does not have the data",
    "has only part of the data",
    "sent invalid data",
)
"""The possible outcomes for a source that responded, as shown in error messages."""
MAX_FALLBACK_SOURCES = 2
"""The number of members that a sparse swarm tries after the preferred sources. Others rarely have what those lack."""
MIN_INTERVALS_LEFT_TO_ADD_SOURCES = 5
"""The estimated remaining time, in multiples of `FetchLimits.fan_out_interval`, above which more sources are added."""
MAX_UNANSWERED_FORWARDING_REQUESTS = 3
"""The number of consecutive requests during which a forwarder may send nothing at all. Each waits for a chunk."""
STALL_TIMEOUTS_PER_CHUNK = 4
"""The stall timeouts without a whole chunk after which a planned source that trickles gets company."""
MAX_SINGLE_SOURCE_SECONDS = 60.0
"""Seconds after which it gets company on fast links in any case, so that it cannot keep a member from the next round."""


class Fetcher:
    """A client that downloads content from other members into a store.

    Fetches may run concurrently, and a chunk that two of them need is requested only once. Every `fetch_*` method can
    be canceled at any point without losing the chunks that have arrived.

    Each call makes one pass over the possible sources: first `prefer` in order, who are expected to have everything,
    then the reachable peers, or a random sample of them in a sparse swarm. If these do not have the content together,
    the call raises `ContentUnavailable` with the outcome for each source, and retrying is up to the caller. Any fetch
    may also raise `QuotaExceeded`.

    Args:
        store: The destination. Calls that may block run in worker threads.
        carrier: Opens libp2p streams to members.
        direct: Faster TLS connections to the members that can be dialed, if any.
        limits: Timeouts and window sizes.
        offload: Runs blocking calls. Tests with a fake clock run them inline.
    """

    def __init__(
        self,
        store: ContentStore,
        carrier: Carrier,
        *,
        direct: TlsConnectionPool | None = None,
        limits: FetchLimits | None = None,
        offload: BlockingCallRunner | None = None,
    ) -> None:
        self._store = store
        self._limits = limits or FetchLimits()
        self._offload = offload or make_worker_thread_runner(8)
        self._carrier = carrier
        self._direct = direct
        self._leaf_list_locks: WeakValueDictionary[Digest, trio.Lock] = WeakValueDictionary()
        """One lock per object, held while its leaf list is being requested."""
        self._in_flight: dict[tuple[Digest, int], trio.Event] = {}
        self._banned_until: dict[Address, float] = {}
        self._stalled: set[Address] = set()
        self._policies: defaultdict[Address, RetryPolicy] = defaultdict(RetryPolicy)
        self._speeds = DownloadRatesBySource()
        self.arrivals = ArrivalTracker()
        """The tracker that is notified of each received chunk, also from worker threads."""
        self.received: defaultdict[Address, int] = defaultdict(int)
        """The total size in bytes of the verified chunks from each source."""
        self.should_compress: Callable[[], bool] = lambda: False
        """A function that returns whether the links are slow enough to make compressing every chunk worthwhile."""
        self.find_hub: Callable[[], Address | None] = lambda: None
        """A function that returns another member through which all content passes. It follows the preferred sources."""
        self.seconds_left_for_hub: Callable[[Digest], float] = lambda name: 0.0
        """A function that returns for how much longer the hub is the only source of an object."""
        self.avoids_probing: Callable[[], bool] = lambda: False
        """A function that returns whether a slow source is awaited, because asking further members only adds load."""
        self.patience_on_slow_links: Callable[[], float] = lambda: 0.0
        """A function that returns for how long a preferred source that delivers stays the only one, or 0 on fast links."""
        self.name_of: Callable[[Address], str] = format_member_address
        """A function that returns a member's name for messages."""
        self._forwarders: defaultdict[Address, ForwarderQueue] = defaultdict(ForwarderQueue)
        self._hub_poller = HubPoller(self._usable_hub)

    def banned_peers(self) -> set[Address]:
        """Return the peers that are not used at present because they recently sent invalid data."""
        now = trio.current_time()
        return {peer for peer, until in self._banned_until.items() if until > now}

    # Public interface

    async def fetch_leaf_list(
        self, name: Digest, size: int | None = None, *, prefer: Sequence[Address] = (), awaits_hub: bool = False
    ) -> bytes:
        """Fetch and verify the chunk hashes of a file or model slice (its leaf list), 32 bytes per chunk.

        A file's leaf list is stored and served from then on. A slice's is stored once it is passed to `Part.target`.

        Args:
            name: The digest of the file or slice.
            size: The file's size in bytes, or None for a slice.
            prefer: The members to try first.
            awaits_hub: Whether the hub, if there is one, is getting the file right now, and is worth a short wait.
        """

        def digest_of(leaves: bytes) -> Digest:
            return slice_digest(leaves) if size is None else root(leaves, size).digest

        await trio.lowlevel.checkpoint()
        if size is not None and chunk_count(size) == 1:
            return name  # The digest of a single-chunk file is its only leaf, so no request is needed.

        async with self._leaf_list_locks.setdefault(name, trio.Lock()):
            leaf_list = self._store.leaf_list(name)
            if leaf_list is None:
                leaf_list = await self._request_leaf_list(
                    name, None if size is None else chunk_count(size), digest_of, prefer, awaits_hub=awaits_hub
                )
                if size is not None:
                    await self._offload(self._store.begin, name, size, leaf_list)
            return leaf_list

    async def fetch_file(
        self,
        digest: Digest,
        size: int,
        *,
        prefer: Sequence[Address] = (),
        delta_base: DeltaEncodingBaseFile | None = None,
    ) -> None:
        """Fetch a complete file of `size` bytes and flush it to disk, resuming any earlier attempt.

        `prefer` and `delta_base` are passed to `fetch_chunks`.
        """
        if await self._offload(self._store.has, digest):
            return
        leaf_list = await self.fetch_leaf_list(digest, size, prefer=prefer)
        part = await self._offload(self._store.begin, digest, size, leaf_list)
        target = await self._offload(part.target, 0, leaf_list, digest)
        await self.fetch_chunks(target, prefer=prefer, delta_base=delta_base)
        await self._offload(part.finish, digest)

    async def fetch_chunks(
        self,
        target: Target,
        first: int = 0,
        end: int | None = None,
        *,
        prefer: Sequence[Address] = (),
        get_share: AssignedDownloadChunksGetter | None = None,
        delta_base: DeltaEncodingBaseFile | None = None,
        padded: bool = False,
    ) -> None:
        """Fetch the missing chunks in [first, end) into `target`.

        Args:
            target: The destination, which also identifies the object.
            first: The index of the first chunk, counted from the start of the object.
            end: The index after the last chunk, or None for the end of the object.
            prefer: The members to try first.
            get_share: Pass this if other members are fetching the same chunks from `prefer[0]`. If that source is much
                slower than the others, this peer fetches only the returned chunks from it, and the rest from the other
                members.
            delta_base: A local file against which chunks may be sent as deltas.
            padded: Whether the data is largely zeros, which are worth compressing on any link.
        """
        await trio.lowlevel.checkpoint()
        while missing := target.missing(first, end):
            keys = [(target.object, index) for index in missing]
            other_fetches = [self._in_flight[key] for key in keys if key in self._in_flight]
            unclaimed = [key for key in keys if key not in self._in_flight]
            if not unclaimed:
                await other_fetches[0].wait()
                continue
            indexes = [index for _, index in unclaimed]
            with self._claim_chunks(unclaimed):
                clock = trio.lowlevel.current_clock().current_time
                scheduler = ChunkDownloadScheduler(
                    target,
                    indexes,
                    clock,
                    delta_base,
                    accept_encoding=self._accept_encoding(delta_base, padded=padded),
                )
                if (
                    get_share is not None
                    and not self.avoids_probing()
                    and self._speeds.is_slow(prefer[0], len(indexes) * CHUNK_SIZE)
                ):
                    await self._download_cooperatively(scheduler, prefer[0], await get_share())
                await self._download_from_hub(scheduler)
                if not scheduler.finished:
                    await self._download(scheduler, prefer)
            if not other_fetches:
                return

    async def fetch_forwarded(
        self, target: Target, first: int, end: int, forwarder: Address, *, padded: bool = False
    ) -> bool:
        """Fetch the missing chunks in [first, end) from a member that is still downloading them itself.

        Unlike the other methods, this tries no other source, and returns whether all chunks have arrived.
        """
        await trio.lowlevel.checkpoint()
        name, total = forwarded_file_id(target.object), len(target.leaf_list) // HASH_SIZE

        def write_chunks(index: int, data: memoryview) -> None:
            target.write_chunks(index, data)
            self.received[forwarder] += len(data)
            self.arrivals.mark_arrived(target.object, range(index, index + chunk_count(len(data))))

        queue = self._forwarders[forwarder]
        received = -1
        own_unanswered = unanswered_before = 0

        def is_silent() -> bool:
            nonlocal received, own_unanswered, unanswered_before
            if (
                self.received[forwarder] > received
            ):  # A forwarder that is sending other chunks has not reached these yet.
                received = self.received[forwarder]
                own_unanswered = 0
                unanswered_before = queue.unanswered
            shared = (queue.unanswered - unanswered_before) // MAX_REQUESTS_PER_FORWARDER
            return max(own_unanswered, shared) >= MAX_UNANSWERED_FORWARDING_REQUESTS

        while missing := target.missing(first, end):
            if is_silent() or forwarder in self.banned_peers():
                return False
            unclaimed = [index for index in missing if (target.object, index) not in self._in_flight]
            if not unclaimed:
                await self._in_flight[target.object, missing[0]].wait()
                continue
            wanted = range(*next(contiguous_ranges(unclaimed)))[: self._limits.chunks_per_request]
            with self._claim_chunks([(target.object, index) for index in wanted]):
                async with queue.turn(wanted.start):
                    if is_silent():
                        return False
                    await self.stream_live(name, total, forwarder, write_chunks, wanted, padded=padded)
                    own_unanswered += 1
                    queue.unanswered += self.received[forwarder] == received
        return True

    @contextmanager
    def _claim_chunks(self, chunks: Collection[tuple[Digest, int]]) -> Iterator[None]:
        """Make concurrent downloads that need any of `chunks` wait until the `with` block ends, to avoid duplicates."""
        event = trio.Event()
        self._in_flight.update(dict.fromkeys(chunks, event))
        try:
            yield
        finally:
            for chunk in chunks:
                del self._in_flight[chunk]
            event.set()

    def _accept_encoding(self, delta_base: DeltaEncodingBaseFile | None, *, padded: bool = False) -> str:
        """Return the compression to request: full on slow links, and otherwise only that of padding."""
        if self.should_compress():
            return ZSTD_ENCODING
        return ZSTD_ZEROS_ONLY_ENCODING if padded or (delta_base is not None and delta_base.padded) else ""

    async def stream_live(
        self,
        name: Digest,
        total: int,
        peer: Address,
        write_chunks: Callable[[int, memoryview], object],
        wanted: range,
        delta_base: DeltaEncodingBaseFile | None = None,
        *,
        padded: bool = False,
    ) -> int:
        """Stream the chunks of an object, such as a model slice, from the peer that is still producing it (a
        `LiveObject`).

        Only a direct TLS connection is used, because waiting for chunks occupies the connection. Misbehavior of the
        peer never raises.

        Args:
            name: The object's name.
            total: The number of chunks in the object.
            peer: The producer.
            write_chunks: Called in a worker thread with the index of a chunk and the unverified bytes of consecutive
                chunks, in ascending order. It is responsible for counting them in `received`.
            wanted: The chunks to receive.
            delta_base: A local file against which chunks may be sent as deltas.
            padded: Whether the data is largely zeros, which are worth compressing on any link.

        Returns:
            The index of the first chunk that did not arrive, or `wanted.stop` if all did.
        """
        next_index = wanted.start

        def write_and_advance(first: int, data: memoryview) -> None:
            nonlocal next_index
            write_chunks(first, data)
            next_index = first + chunk_count(len(data))

        async def receive(connection: ContentExchangeConnection, timeout: float) -> tuple[int, bool]:
            stream = partial(
                receive_chunks_as_produced,
                delta_base=delta_base,
                accept_encoding=self._accept_encoding(delta_base, padded=padded),
                count_bytes=self.arrivals.count_bytes,
            )
            reached = await connection.run(lambda pipe: stream(pipe, name, total, write_and_advance, wanted, timeout))
            return reached, wanted.stop - reached <= MAX_REQUEST_CHUNKS  # No further request is then pending.

        await self._with_connection(peer, receive, direct=True)
        return next_index

    # Internals

    def _usable_hub(self) -> Address | None:
        hub = self.find_hub()
        return None if hub in self.banned_peers() else hub

    def _rank_sources(self, prefer: Sequence[Address]) -> list[Address]:
        """List the preferred and then the reachable peers, with stalled peers last and banned peers omitted."""
        banned, now = self.banned_peers(), trio.current_time()
        others = [peer for peer in self._carrier.reachable() if self._policies[peer].ready_at <= now]
        if (hub := self.find_hub()) is not None:
            prefer = [*prefer, hub]
        others = [peer for peer in others if peer not in prefer]
        limit = MAX_FALLBACK_SOURCES if prefer and self._is_frugal() else MAX_PEERS_FOR_FULL_MESH
        if len(others) > limit:
            others = random.SystemRandom().sample(others, limit)
        order = [peer for peer in dict.fromkeys((*prefer, *others)) if peer not in banned]
        return sorted(order, key=self._stalled.__contains__)

    def _fan_out_delay(self, small_swarm_delay: float) -> float:
        """Return the seconds to wait for one source before also trying others.

        The wait is longer in a sparse swarm, where most members lack the content and have no content connection yet.
        """
        return timeouts.scale_for_load(self._limits.stall_timeout if self._is_frugal() else small_swarm_delay)

    def _is_frugal(self) -> bool:
        return self.avoids_probing() or len(self._carrier.reachable()) > MAX_PEERS_FOR_FULL_MESH

    async def _connect(self, peer: Address, *, direct: bool) -> ContentExchangeConnection:
        """Connect to a member over TLS if possible, or else over a libp2p stream unless `direct` is set.

        Raises `OSError` or `PeerUnreachable` on failure.
        """
        connection = None if self._direct is None else await self._direct.connect(peer)
        if connection is not None:
            return connection
        if direct:
            raise ConnectionError("could not open a direct TLS connection to the member")
        return Libp2pStreamConnection(await self._carrier.open(peer), self._offload)

    async def _with_connection[ResultT](
        self,
        peer: Address,
        use: Callable[[ContentExchangeConnection, float], Awaitable[tuple[ResultT, bool]]],
        *,
        direct: bool = False,
        is_preferred: bool = False,
    ) -> ResultT | str:
        """Connect to `peer` and return the result of `use`, or a string that describes how the peer failed.

        `use` receives the stall timeout, and returns its result and whether the connection can be reused. Only a
        preferred source gets more time for being slow, so that a frozen bystander does not prolong every pass. If a reused
        connection gives no answer at all, `use` runs once more on a new one.
        """
        policy, minimum = self._policies[peer], self._limits.stall_timeout
        timeout = policy.timeout(minimum) if is_preferred else timeouts.scale_for_load(minimum)
        started_at, received_before = trio.current_time(), self.received.get(peer, 0)
        connection: ContentExchangeConnection | None = None
        reusable = False
        is_queued = (is_preferred or direct) and timeouts.expects_queues()
        try:
            with trio.fail_after(max(timeout, timeouts.allow_for_queues(minimum)) if is_queued else timeout):
                connection = await self._connect(peer, direct=direct)
            try:
                result, reusable = await use(connection, timeout)
            except (trio.TooSlowError, *CONNECTION_ERRORS):
                if self._direct is None or not (isinstance(connection, TlsConnection) and connection.is_stale):
                    raise
                self._direct.discard_stale(peer)
                await connection.release(reusable=False)
                started_at = trio.current_time()
                with trio.fail_after(timeout):
                    connection = await self._connect(peer, direct=direct)
                result, reusable = await use(connection, timeout)
            chunks = max(1, (self.received.get(peer, 0) - received_before) // CHUNK_SIZE)
            policy.record_response((trio.current_time() - started_at) / chunks if is_preferred else None)
            self._stalled.discard(peer)
            return result
        except (BadMessage, ContentCorrupt) as error:
            _log.warning("Member %s sent invalid data, so other members will be tried: %s", self.name_of(peer), error)
            self._banned_until[peer] = trio.current_time() + self._limits.ban_duration
            return f"{_SOURCE_CORRUPT_LABEL} ({error})"
        except (trio.TooSlowError, TimeoutError):
            self._stalled.add(peer)
            policy.record_timeout(timeout)
            return f"no answer within {timeout:.3g} s"
        except PeerUnreachable as error:
            return str(error.args[0]).rstrip(".")
        except CONNECTION_ERRORS as error:
            return str(error) or type(error).__name__
        finally:
            if connection is not None:
                await connection.release(reusable=reusable)

    async def _request_leaf_list(
        self,
        name: Digest,
        chunks: int | None,
        digest_of: Callable[[bytes], Digest],
        prefer: Sequence[Address],
        *,
        awaits_hub: bool,
    ) -> bytes:
        """Request the chunk hashes of a file or model slice from one source after another.

        The next request starts early if a source is slow to answer.
        """
        results: list[bytes] = []
        outcomes: dict[Address, str] = {}
        short_wait = timeouts.scale_for_load(self._limits.stall_timeout) if awaits_hub else 0.0
        short_wait_until = trio.current_time() + short_wait

        async def read(connection: ContentExchangeConnection, timeout: float) -> tuple[bytes | None, bool]:
            return await connection.run(lambda pipe: request_chunk_hashes(pipe, name, chunks, digest_of, timeout)), True

        async def try_source(peer: Address, done: trio.Event, scope: trio.CancelScope) -> None:
            outcomes[peer] = "the request was still pending"
            result = await self._with_connection(peer, read, is_preferred=peer in prefer)
            if isinstance(result, bytes):
                results.append(result)
                scope.cancel()
            else:
                outcomes[peer] = result or _SOURCE_LACKS_CONTENT_LABEL
            done.set()

        async def ask_hub(hub: Address) -> bool:
            nonlocal short_wait_until
            answer = await self._with_connection(hub, read, is_preferred=True)
            if isinstance(answer, bytes):
                results.append(answer)
            elif answer is not None:
                short_wait_until = trio.current_time()
            return bool(results)

        def seconds_left() -> float:
            is_stalled = self.find_hub() in self._stalled
            return max(self.seconds_left_for_hub(name), 0.0 if is_stalled else short_wait_until - trio.current_time())

        await self._hub_poller.poll(ask_hub, seconds_left)
        if results:
            return results[0]

        async with trio.open_nursery() as nursery:
            for peer in self._rank_sources(prefer):
                done = trio.Event()
                nursery.start_soon(try_source, peer, done, nursery.cancel_scope)
                with trio.move_on_after(self._fan_out_delay(self._limits.hedge_delay)):
                    await done.wait()
        if not results:
            raise self._unavailable_error(f"the chunk hashes of the file {name.hex()}", outcomes)
        return results[0]

    async def _download_from_hub(self, scheduler: ChunkDownloadScheduler) -> None:
        """Ask only the hub for the scheduler's chunks, for as long as `seconds_left_for_hub` allows."""

        async def ask(hub: Address) -> bool:
            await self._download_from(scheduler, hub, range(scheduler.total))
            return scheduler.finished

        await self._hub_poller.poll(ask, partial(self.seconds_left_for_hub, scheduler.target.object))

    async def _download(self, scheduler: ChunkDownloadScheduler, prefer: Sequence[Address]) -> None:
        """Make one pass over all sources for the scheduler's chunks, using several at a time if one is not enough."""
        outcomes: dict[Address, str] = {}
        source_done = trio.Event()
        sources = iter(self._rank_sources(prefer))
        store_errors: list[Exception] = []

        async def worker(scope: trio.CancelScope) -> None:
            for peer in sources:
                outcomes[peer] = "the request was still pending"
                try:
                    result = await self._download_from(
                        scheduler, peer, range(scheduler.total) if peer in prefer else None
                    )
                except SwarmError as error:  # The error comes from the local store, so no other source would help.
                    store_errors.append(error)
                    scope.cancel()
                    return
                outcomes[peer] = (
                    result
                    if isinstance(result, str)
                    else _SOURCE_HAS_SOME_CHUNKS_LABEL
                    if result
                    else _SOURCE_LACKS_CONTENT_LABEL
                )
                if not self.avoids_probing():
                    source_done.set()
                if scheduler.finished:
                    # A worker without pending requests ends by itself and keeps its connection.
                    scope.deadline = min(scope.deadline, trio.current_time() + CONNECTION_DRAIN_TIMEOUT)
                    break
            source_done.set()  # This also covers the case that there are no sources.

        async with trio.open_nursery() as nursery:
            nursery.start_soon(worker, nursery.cancel_scope)
            await self._wait_for_fan_out(scheduler, prefer, source_done)
            for _ in range(0 if scheduler.finished else self._limits.max_sources - 1):
                nursery.start_soon(worker, nursery.cancel_scope)
        if store_errors:
            raise store_errors[0]
        if not scheduler.finished:
            chunks = "1 chunk" if scheduler.remaining == 1 else f"{scheduler.remaining} chunks"
            raise self._unavailable_error(f"{chunks} of the file {scheduler.target.object.hex()}", outcomes)

    def _patience(self, scheduler: ChunkDownloadScheduler, prefer: Sequence[Address]) -> float:
        """Return for how long the first source stays the only one if chunks keep arriving, however slowly."""
        # Where all links are slow, a second source is no faster. It would only send the pending chunks a second time.
        has_usual_source = bool(prefer) and not self._speeds.is_slow(prefer[0], scheduler.remaining * CHUNK_SIZE)
        return max(
            self.patience_on_slow_links() if has_usual_source else 0.0,
            timeouts.adapt(MAX_SINGLE_SOURCE_SECONDS) if self.avoids_probing() else 0.0,
        )

    async def _wait_for_fan_out(
        self, scheduler: ChunkDownloadScheduler, prefer: Sequence[Address], source_done: trio.Event
    ) -> None:
        """Wait until more download sources are needed: the first has no more chunks, or would take too long for the
        rest.
        """
        if patience := self._patience(scheduler, prefer):  # The first worker turns to the next source if one fails.
            remaining = scheduler.remaining + 1
            with trio.move_on_after(patience):
                while not source_done.is_set() and scheduler.remaining < remaining:
                    remaining = scheduler.remaining
                    with trio.move_on_after(
                        STALL_TIMEOUTS_PER_CHUNK * timeouts.scale_for_load(self._limits.stall_timeout)
                    ):
                        await source_done.wait()
            return
        while not source_done.is_set():
            before = scheduler.remaining
            with trio.move_on_after(self._fan_out_delay(self._limits.fan_out_interval)):
                await source_done.wait()
            if scheduler.remaining > MIN_INTERVALS_LEFT_TO_ADD_SOURCES * (before - scheduler.remaining):
                return

    async def _download_cooperatively(
        self, scheduler: ChunkDownloadScheduler, source: Address, share: Collection[int]
    ) -> None:
        """Fetch only the chunks in `share` from a slow source, and the rest from other peers that download from it.

        This continues for as long as chunks keep arriving.
        """

        async def fetch_from_others() -> None:
            while True:
                for peer in self._rank_sources(()):
                    if peer != source:
                        await self._download_from(scheduler, peer, None)
                await trio.sleep(self._limits.hedge_delay)

        with unwrapped():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(fetch_from_others)
                await self._download_from(scheduler, source, share)
                remaining, last_progress = scheduler.remaining, trio.current_time()
                while remaining and trio.current_time() < last_progress + self._limits.stall_timeout:
                    await scheduler.changed.wait_async(self._limits.hedge_delay)
                    if scheduler.remaining < remaining:
                        remaining, last_progress = scheduler.remaining, trio.current_time()
                nursery.cancel_scope.cancel()

    async def _download_from(
        self, scheduler: ChunkDownloadScheduler, peer: Address, available: Iterable[int] | None
    ) -> bool | str:
        """Download from one source, reconnecting if the connection breaks after some data has arrived.

        Such a break happens when the source restarts or finds a damaged chunk on its disk.
        """
        while True:
            before = self.received[peer]
            result = await self._with_connection(
                peer, partial(self._run_downloader, scheduler, peer, available), is_preferred=available is not None
            )
            if not isinstance(result, str) or self.received[peer] == before or scheduler.finished:
                return result
            if peer in self.banned_peers() or peer in self._stalled:
                return result

    async def _run_downloader(
        self,
        scheduler: ChunkDownloadScheduler,
        peer: Address,
        available: Iterable[int] | None,
        connection: ContentExchangeConnection,
        timeout: float,
    ) -> tuple[bool, bool]:
        limits = replace(
            self._limits, stall_timeout=timeout, hedge_delay=timeouts.scale_for_load(self._limits.hedge_delay)
        )
        downloader, started = (
            SingleSourceDownloader(scheduler, limits, self.arrivals, available),
            scheduler.clock(),
        )
        try:
            return await connection.run(downloader.run), downloader.is_idle
        finally:
            self.received[peer] += downloader.bytes_received
            # Without `available`, the source may itself be waiting for chunks. Deltas say nothing about the link's
            # speed.
            if available is not None and scheduler.delta_base is None:
                self._speeds.record(peer, downloader.bytes_received, scheduler.clock() - started)

    def _unavailable_error(self, description: str, outcomes: dict[Address, str]) -> ContentUnavailable:
        details = (
            "; ".join(f"{self.name_of(peer)}: {outcome}" for peer, outcome in outcomes.items())
            or "none, because no member is connected"
        )
        error_type = (
            ContentUnavailable
            if any(outcome.startswith(_SOURCE_FAILURE_LABELS) for outcome in outcomes.values())
            else NobodyAnswers
        )
        return error_type(
            f"Could not download {description}. Members tried: {details}.",
            "The download will be retried automatically.",
        )
