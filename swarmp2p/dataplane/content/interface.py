"""Interfaces of a content store and of the connections that transfer content (protocol sections 5 and 6).

A *leaf list* is the concatenation of the SHA-256 hashes of consecutive chunks. An *object* is a file or a slice that is
served under its own digest. Some capabilities of a store are optional, and `store_with_fallback_methods` supplies the
missing ones.
"""

from collections.abc import Callable, Collection
from functools import partial
from os import PathLike
from pathlib import Path
from typing import Any, Protocol, TypeAlias, cast, runtime_checkable

from swarmp2p.core.errors import ContentCorrupt, ContentUnavailable
from swarmp2p.core.types import Address, Digest
from swarmp2p.dataplane.content.unixfs import Hashed, chunk_count


class Target(Protocol):
    """The destination of a download: a range of an incomplete file (a `Part`) whose expected chunk hashes are known.

    Chunk indices count from the first chunk of the file or file slice that is being fetched.
    """

    @property
    def object(self) -> Digest:
        """The digest under which other peers serve the file, or the slice of a file, that is being downloaded."""

    @property
    def leaf_list(self) -> bytes:
        """The expected chunk hashes of the download, 32 bytes each, already verified against its digest `object`."""

    def missing(self, first: int = 0, end: int | None = None) -> list[int]:
        """List the chunks that are still missing. This must not block, because it is also called in the trio thread.

        Args:
            first: The index of the first chunk to consider.
            end: The index after the last chunk to consider, or None for the end of the object.

        Returns:
            The indices in ascending order.
        """

    def write_chunks(self, first: int, data: bytes | memoryview) -> None:
        """Verify consecutive chunks against their expected hashes, and store them.

        Args:
            first: The index of the first chunk.
            data: One or more chunks. Only the last may be shorter than `CHUNK_SIZE`.

        Raises:
            ContentCorrupt: A chunk does not match its hash. Nothing was written.
            ContentUnavailable: The incomplete file has been garbage-collected or discarded.
            QuotaExceeded: There is no space.
        """


class Part(Protocol):
    """An incomplete file that is filled chunk by chunk. Its chunks can already be served, and survive a restart.

    There are two kinds. A *partial file* has a known digest (`ContentStore.begin`). An *assembly* is a merged model
    whose digest is not known yet and whose slices become known one by one (`ContentStore.assemble`).
    """

    @property
    def size(self) -> int:
        """The size of the finished file in bytes."""

    @property
    def chunks(self) -> int:
        """The number of chunks in the finished file."""

    def write_chunks(self, first: int, data: bytes | memoryview) -> bytes:
        """Store consecutive chunks that this peer has computed.

        Args:
            first: The index of the first chunk.
            data: One or more chunks. Only the last may be shorter than `CHUNK_SIZE`.

        Returns:
            The hashes of the chunks, 32 bytes each.

        Raises:
            ValueError: The length of `data` does not match the chunks at this position.
            ContentUnavailable: This incomplete file has been garbage-collected or discarded.
            QuotaExceeded: There is no space.
        """

    def read_chunk(self, index: int) -> bytes:
        """Read and verify the chunk at `index`.

        Raises:
            ContentUnavailable: The chunk is not stored.
            ContentCorrupt: The chunk is damaged on disk.
        """

    def missing(self, first: int = 0, end: int | None = None) -> list[int]:
        """List the missing chunks in [first, end). This must not block, because it is also called in the trio thread."""

    def leaf_list(self, first: int, end: int) -> bytes | None:
        """Return the hashes of the chunks in [first, end), 32 bytes each, or None if any of those chunks is missing."""

    def seal_slice(self, first: int, end: int) -> Digest:
        """Start serving a range of stored chunks to other peers as a slice with its own digest, also after a restart.

        A peer names the slice in its signature on the merged model (an attestation) only after calling `flush`
        (protocol section 7).

        Args:
            first: The index of the slice's first chunk.
            end: The index after its last chunk.

        Returns:
            The slice's digest.

        Raises:
            ContentUnavailable: A chunk is missing.
        """

    def target(self, first: int, leaf_list: bytes, name: Digest) -> Target:
        """Prepare to download an object, which is a slice (a range of chunks) or the whole file, into this incomplete
        file.

        Args:
            first: The index in this file of the object's first chunk.
            leaf_list: The object's chunk hashes.
            name: The object's digest.

        Returns:
            The destination for the downloaded chunks.

        Raises:
            ContentCorrupt: `leaf_list` produces `name` neither as a slice digest nor as the file's root digest.
            ValueError: The object's chunks do not fit into the file at `first`.
        """

    def flush(self) -> None:
        """Wait until everything written so far is on disk."""

    def finish(self, digest: Digest) -> None:
        """Turn this incomplete file into the complete file `digest` by flushing and renaming it. Idempotent.

        Its slices (chunk ranges with their own digests) are still served to peers, and this object can be read as
        before.

        Raises:
            ContentUnavailable: A chunk is missing, or this incomplete file has been garbage-collected or discarded.
            ContentCorrupt: The chunks produce a different digest.
        """

    def discard(self) -> None:
        """Delete this incomplete file and its data. This is idempotent, and has no effect once the file is finished."""


class ContentStore(Protocol):
    """A thread-safe store of files that are addressed by their digests."""

    def put(self, source: str | PathLike[str] | bytes, *, move: bool = False) -> Hashed:
        """Add a file and flush it to disk. After a crash, it is either stored completely or not at all.

        Args:
            source: The path of a file, or its content.
            move: Whether to move the file into the store. It is renamed on the same disk, and otherwise copied and
                removed.

        Returns:
            The file's digest, size and leaf list (its chunk hashes).

        Raises:
            QuotaExceeded: There is no space. Nothing was stored, and the source is still in place.
        """

    def scratch(self) -> Path:
        """Return an unused path on the store's disk, for a file that will be passed to `put` with `move=True`.

        Files that are left there are removed at the next start.
        """

    def has(self, digest: Digest) -> bool:
        """Return whether the complete file is stored. This must not block, because it is also called in the trio thread."""

    def size(self, digest: Digest) -> int:
        """Return the size of a file in bytes.

        Raises:
            ContentUnavailable: The complete file is not stored.
        """

    def read(self, digest: Digest, offset: int = 0, length: int | None = None) -> bytes:
        """Read a byte range of a complete file, verifying every chunk that the range touches.

        Args:
            digest: The file's digest.
            offset: The position of the first byte.
            length: The maximum number of bytes, or None to read to the end.

        Returns:
            The bytes in the range. They are fewer than `length` if the file ends first.

        Raises:
            ContentUnavailable: The complete file is not stored.
            ContentCorrupt: A chunk is damaged on disk.
        """

    def path(self, digest: Digest) -> Path:
        """Return the path of a plain file with this content. It may only be read, and only until the next garbage
        collection (`collect`).

        Raises:
            ContentUnavailable: The complete file is not stored.
        """

    def export(self, digest: Digest, destination: str | PathLike[str]) -> None:
        """Write a verified copy of a file to `destination`, atomically.

        Raises:
            ContentUnavailable: The complete file is not stored.
            ContentCorrupt: A chunk is damaged on disk.
            QuotaExceeded: The destination's disk is full.
        """

    def leaf_list(self, name: Digest) -> bytes | None:
        """Return the chunk hashes of the file, partial file or slice with the digest `name`, or None if it is unknown.

        This must not block, because it is also called in the trio thread.
        """

    def held(self, name: Digest) -> bytes | None:
        """Return a bitmap of the stored chunks of the file or file slice with the digest `name`, or None if it is
        unknown. This must not block.

        Bit i stands for chunk i, starting with the lowest bit of the first byte.
        """

    def read_chunk(self, name: Digest, index: int) -> bytes:
        """Read and verify chunk `index` of the file or slice with the digest `name`.

        Raises:
            ContentUnavailable: The chunk is not stored.
            ContentCorrupt: The chunk is damaged on disk. It now counts as missing and can be fetched again.
        """

    def begin(self, digest: Digest, size: int, leaf_list: bytes) -> Part:
        """Start or resume the download of a file whose leaf list (its chunk hashes) is known.

        The leaf list is on disk when this returns. Chunks that are already in a merged model being assembled locally
        are copied. The file may already be complete.

        Args:
            digest: The file's digest.
            size: The file's size in bytes.
            leaf_list: The hashes of the file's chunks.

        Returns:
            The incomplete file to write the chunks to.

        Raises:
            ContentCorrupt: `leaf_list` and `size` do not produce `digest`.
        """

    def assemble(self, name: str, size: int) -> Part:
        """Start or resume an assembly: the file of a merged model that is built slice by slice before its digest is
        known.

        Slices from before a restart are preserved.

        Args:
            name: The assembly's name: up to 64 lowercase letters, digits and hyphens.
            size: The size of the finished file in bytes.

        Returns:
            The incomplete file to write the chunks to.

        Raises:
            ValueError: The name is invalid, or an assembly with this name has a different size.
        """

    def digests(self) -> set[Digest]:
        """Return the digests of all complete and partial files."""

    def assemblies(self) -> set[str]:
        """Return the names of the stored assemblies: merged model files that are built slice by slice."""

    def collect(self, keep: Collection[Digest], assemblies: Collection[str] = ()) -> int:
        """Remove all content except the given files and assemblies (merged models that are still being built).

        Reads that have already started still succeed.

        Args:
            keep: The digests of the complete and partial files to keep.
            assemblies: The names of the unfinished assemblies to keep.

        Returns:
            The number of bytes freed.
        """

    def used(self) -> int:
        """Return the number of content bytes that count against the quota."""

    def close(self) -> None:
        """Release files and locks. Idempotent."""


def remove_file_from_store(store: ContentStore, digest: Digest, arriving: Collection[Digest] = ()) -> None:
    """Remove one file from any content store, and keep all other files, including merged models still being assembled.

    Args:
        store: The store to remove the file from.
        digest: The file's digest.
        arriving: Other files that may be added during the call, which must not be removed either.
    """
    store.collect({*store.digests(), *arriving} - {digest}, store.assemblies())


OpenStore: TypeAlias = Callable[[Path], ContentStore]
"""A function that opens a store in a directory of the peer's home. It may block. The peer closes the store."""


@runtime_checkable
class ServesUnchecked(Protocol):
    """An optional store capability: reading a chunk without rehashing it, for receivers that verify it anyway."""

    def serve_chunk(self, name: Digest, index: int) -> bytes:
        """Read a chunk like `ContentStore.read_chunk`, but skip verification if this process has hashed it before."""


@runtime_checkable
class ServesSeveral(Protocol):
    """An optional store capability: reading several chunks in one call, without rehashing them."""

    def serve_chunks(self, name: Digest, run: range) -> bytes:
        """Read one or more chunks from the start of a range, as one byte string.

        Args:
            name: The digest of the file or slice.
            run: The indices of the requested chunks.

        Returns:
            The first chunk, possibly followed by further chunks of `run`.

        Raises:
            ContentUnavailable: The first chunk is not stored.
            ContentCorrupt: The first chunk is damaged on disk.
        """


@runtime_checkable
class Verifies(Protocol):
    """An optional store capability: checking a whole file without reading it chunk by chunk."""

    def verify(self, digest: Digest) -> bool:
        """Return whether a complete file is stored and intact. Its damaged chunks count as missing afterward."""


@runtime_checkable
class PutsUnflushed(Protocol):
    """An optional store capability: adding files without waiting for the disk."""

    def put_unflushed(self, path: Path, hashed: Hashed | None = None) -> Hashed:
        """Move a file into the store without flushing it.

        A power failure soon afterward may leave a file that turns out to be damaged when it is read.

        Args:
            path: The file to move.
            hashed: The file's hashes, if the caller computed them while writing it.

        Returns:
            The file's digest, size and leaf list (its chunk hashes).

        Raises:
            QuotaExceeded: There is no space. Nothing was stored, and the source is still in place.
        """

    def flush(self, digest: Digest) -> None:
        """Wait until the complete file with this digest is on disk.

        Raises:
            ContentUnavailable: The file is not stored.
            QuotaExceeded: The disk is full. The store no longer has the file.
        """


@runtime_checkable
class Publishes(Protocol):
    """An optional store capability: making files available to the public, including non-members.

    Each of the two methods is called by one thread at a time. A call may still be running when the store is closed.
    """

    def publish(self, files: Collection[Digest]) -> None:
        """Make `files` the set of public files, replacing the previous set. Files that are not stored are skipped.

        Nothing in the local store is lost if this fails.

        Raises:
            StoreUnreachable: The publishing service cannot be reached.
            QuotaExceeded: The publishing service has no space.
        """

    def withdraw(self) -> bool:
        """Remove the public copy of one file that is no longer published. This may take a long time.

        Returns:
            False if there was no such file.

        Raises:
            StoreUnreachable: The copy cannot be removed at present.
        """


@runtime_checkable
class PublishesPerSwarm(Protocol):
    """An optional capability of a store that publishes, and that several swarms use one after the other."""

    def publish_for(self, swarm: str, is_successor: bool) -> None:
        """Make `publish` replace only the files of `swarm`. With `is_successor`, it has published none so far."""


@runtime_checkable
class ReportsPublishingProgress(Protocol):
    """An optional capability of a store that publishes, with which a closing peer detects a frozen service early."""

    def publishing_progress(self) -> int:
        """Return a number that grows while `publish` makes progress. This must not block."""


@runtime_checkable
class PartServesUnchecked(Protocol):
    """An optional capability of an incomplete file (`Part`): reading a chunk without rehashing it."""

    def serve_chunk(self, index: int) -> bytes:
        """Read a chunk like `Part.read_chunk`, but skip verification if this process has hashed it before."""


@runtime_checkable
class PartServesSeveral(Protocol):
    """An optional capability of an incomplete file (`Part`): reading several chunks in one call, without rehashing them."""

    def serve_chunks(self, run: range) -> bytes:
        """Read one or more chunks from the start of the index range `run`, as one byte string. All chunks in `run` must
        be stored.

        Raises:
            ContentUnavailable: A chunk is not stored.
            ContentCorrupt: A chunk is damaged on disk.
        """


@runtime_checkable
class PartFinishesUnflushed(Protocol):
    """An optional capability of an incomplete file (`Part`): completing it without waiting for the disk."""

    def finish_unflushed(self, digest: Digest) -> None:
        """Turn this incomplete file into the complete file `digest` without flushing it.

        After a power failure soon afterward, it may be incomplete again, with the chunks that had been flushed.

        Raises:
            ContentUnavailable: A chunk is missing.
            ContentCorrupt: The chunks produce a different digest.
        """


@runtime_checkable
class PartFlushesChunks(Protocol):
    """An optional capability of an incomplete file (`Part`): flushing some chunks to disk without waiting for the
    others.
    """

    def flush_chunks(self, run: range) -> None:
        """Wait until the chunks in `run`, which must all be stored, are on disk and would survive a power failure."""


class Stream(Protocol):
    """A byte stream to one peer, with the methods that the file transfer protocol (the content exchange) needs.

    If the stream is broken or reset, its methods raise `OSError` (typically `ConnectionError`),
    `trio.BrokenResourceError` or `trio.ClosedResourceError`.
    """

    async def send_all(self, data: bytes) -> None:
        """Send all of `data`, in order."""

    async def receive_some(self, max_bytes: int) -> bytes:
        """Receive between 1 and `max_bytes` bytes, or b"" at the end of the stream."""

    async def aclose(self) -> None:
        """Close both directions, possibly by a reset. This never raises, and also works during cancellation."""


class Carrier(Protocol):
    """A transport that opens byte streams to other swarm members, over which they exchange file chunks."""

    async def open(self, peer: Address) -> Stream:
        """Open a new stream to the member `peer`. An implementation may dial the member if it is not connected.

        Raises:
            PeerUnreachable: The member is not connected, or does not support the file transfer protocol.
            OSError: The member cannot be reached. An implementation may raise either of these errors.
        """

    def reachable(self) -> list[Address]:
        """Return the members that are currently connected."""


class PartialFileWithOptionalMethods(Part, PartServesSeveral, PartFinishesUnflushed, PartFlushesChunks, Protocol):
    """An incomplete file (`Part`) with the optional methods to read chunks in batches, finish without flushing to disk,
    and flush selected chunks.
    """


class StoreWithOptionalMethods(ContentStore, ServesUnchecked, ServesSeveral, Verifies, PutsUnflushed, Protocol):
    """A `ContentStore` with the optional capabilities for unverified and batched reads, checks and unflushed writes."""

    def assemble(self, name: str, size: int) -> PartialFileWithOptionalMethods: ...


class _MissingMethodFallbackProxy:
    """A proxy for a content store or one of its incomplete files that adds fallbacks for its missing optional methods."""

    def __init__(self, wrapped: ContentStore | Part, fallbacks: dict[str, Callable[..., Any]]) -> None:
        self._wrapped = wrapped
        self.__dict__.update(fallbacks)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._wrapped, name)


def _partial_file_with_fallbacks(part: Part) -> PartialFileWithOptionalMethods:
    fallbacks: dict[str, Callable[..., Any]] = {}
    if not isinstance(part, PartServesSeveral):
        serve_chunk = part.serve_chunk if isinstance(part, PartServesUnchecked) else part.read_chunk
        fallbacks["serve_chunks"] = lambda run: serve_chunk(run.start)
    if not isinstance(part, PartFinishesUnflushed):
        fallbacks["finish_unflushed"] = part.finish
    if not isinstance(part, PartFlushesChunks):
        fallbacks["flush_chunks"] = lambda run: part.flush()
    return cast(PartialFileWithOptionalMethods, _MissingMethodFallbackProxy(part, fallbacks) if fallbacks else part)


def _verify_by_chunks(store: ContentStore, verified: set[Digest], digest: Digest) -> bool:
    """Read every chunk of a file, unless it is among those that were `verified` before."""
    if not store.has(digest):
        return False
    if digest not in verified:
        try:
            for index in range(chunk_count(store.size(digest))):
                store.read_chunk(digest, index)
        except (ContentCorrupt, ContentUnavailable):
            return False
        verified.intersection_update(store.digests())
        verified.add(digest)
    return True


def store_with_fallback_methods(store: ContentStore) -> StoreWithOptionalMethods:
    """Wrap a store so that it has the optional read and write methods, using basic ones where it lacks them."""
    if isinstance(store, _MissingMethodFallbackProxy):
        return cast(StoreWithOptionalMethods, store)
    serve_chunk = store.serve_chunk if isinstance(store, ServesUnchecked) else store.read_chunk
    fallbacks: dict[str, Callable[..., Any]] = {
        "serve_chunk": serve_chunk,
        "assemble": lambda name, size: _partial_file_with_fallbacks(store.assemble(name, size)),
    }
    if not isinstance(store, ServesSeveral):
        fallbacks["serve_chunks"] = lambda name, run: serve_chunk(name, run.start)
    if not isinstance(store, Verifies):
        fallbacks["verify"] = partial(_verify_by_chunks, store, set())
    if not isinstance(store, PutsUnflushed):
        fallbacks["put_unflushed"] = lambda path, hashed=None: store.put(path, move=True)
        fallbacks["flush"] = lambda digest: None  # `put` has already flushed the file.
    return cast(StoreWithOptionalMethods, _MissingMethodFallbackProxy(store, fallbacks))
