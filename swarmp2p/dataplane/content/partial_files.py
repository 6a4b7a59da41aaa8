"""The on-disk form of a content store's complete and partial files, and of the records of their leaf lists."""

import contextlib
import hashlib
import os
import struct
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TypeAlias

from swarmp2p.common.files import (
    is_sparse_file_hole,
    pread_all,
    pwrite_all,
    sync_file_range,
    translate_disk_full_errors,
    write_atomically,
)
from swarmp2p.core.errors import ContentCorrupt, ContentUnavailable
from swarmp2p.core.types import CHUNK_SIZE, Digest
from swarmp2p.dataplane.content.interface import ContentStore
from swarmp2p.dataplane.content.unixfs import (
    HASH_SIZE,
    chunk_count,
    chunk_range_size_in_bytes,
    hash_file,
    leaf_at,
    leaf_hashes,
    require_fit,
    root,
    slice_digest,
)

CHUNK_DATA_FILENAME = "data"


class SparseChunkFile:
    """The sparse file that holds the chunks of an incomplete file. An existing file in `folder` is reused.

    It is not thread-safe: if another thread closes it, its descriptor may be reused for a different file.

    Raises:
        QuotaExceeded: There is no space for a file of `size` bytes.
    """

    def __init__(self, folder: Path, size: int) -> None:
        self.path = folder / CHUNK_DATA_FILENAME
        self._size = size
        with translate_disk_full_errors(folder):
            rewrite_file_in_chunk_order(self.path, size)
            handle = os.open(self.path, os.O_RDWR | os.O_CREAT, 0o600)
            try:
                os.ftruncate(handle, size)
            except BaseException:
                os.close(handle)
                raise
        self._handle: int | None = handle

    @property
    def closed(self) -> bool:
        return self._handle is None

    def require_open(self) -> int:
        """Return the file descriptor, or raise `ContentUnavailable` if the file is closed."""
        if self._handle is None:
            raise ContentUnavailable(
                f"The partial download {self.path.parent.name} is no longer open because it was discarded or completed.",
                "Request the file again.",
            )
        return self._handle

    def read(self, index: int, count: int = 1) -> bytes:
        """Read `count` chunks starting at `index`, without checking whether they were ever written."""
        return pread_all(self.require_open(), chunk_range_size_in_bytes(index, self._size, count), index * CHUNK_SIZE)

    def write(self, first: int, data: bytes | memoryview) -> None:
        """Write consecutive chunks starting at index `first`. Any `OSError` is propagated."""
        pwrite_all(self.require_open(), data, first * CHUNK_SIZE)

    def flush(self, run: range) -> None:
        """Wait until the chunks in the index range `run` are on disk. Raise `FileNotFoundError` if the data has moved
        to another file.
        """
        handle = os.open(self.path, os.O_RDWR)  # After `switch_to`, the stored descriptor is read-only.
        try:
            sync_file_range(handle, run.start * CHUNK_SIZE, chunk_range_size_in_bytes(run.start, self._size, len(run)))
        finally:
            os.close(handle)

    def is_hole(self, index: int) -> bool:
        """Return whether the chunk at `index` has never been written."""
        return is_sparse_file_hole(
            self.require_open(), index * CHUNK_SIZE, chunk_range_size_in_bytes(index, self._size)
        )

    def switch_to(self, path: Path) -> None:
        """Read from another file with the same content from now on. Raise `FileNotFoundError` if it does not exist."""
        handle = os.open(path, os.O_RDONLY)
        self.close()
        self._handle = handle

    def close(self) -> None:
        """Close the file and leave it on disk. Idempotent."""
        if self._handle is not None:
            os.close(self._handle)
            self._handle = None


def _corrupt_chunk_error(path: Path, index: int) -> ContentCorrupt:
    return ContentCorrupt(
        f"Chunk {index} of {path} is corrupted on disk.",
        "The chunk will be downloaded again. If this happens repeatedly, check the disk for errors.",
    )


_METADATA_FILE_MAGIC = b"swarmp2p-leaves-1\n"
_METADATA_HEADER_STRUCT = struct.Struct(">QI")
_CHUNK_RANGE_HEADER_STRUCT = struct.Struct(">32sII")


def metadata_path_for(path: Path) -> Path:
    """Return the path of the metadata file (size and chunk hashes) that belongs to the complete file at `path`."""
    return path.with_name(path.name + ".leaves")


@dataclass(frozen=True, slots=True)
class HashedChunkRange:
    """A range of a file's chunks that peers can download under the digest `name`.

    It starts at chunk `first`, and has one hash (a leaf) per chunk.
    """

    name: Digest
    first: int
    leaf_list: bytes

    @property
    def count(self) -> int:
        """The number of file chunks in this range."""
        return len(self.leaf_list) // HASH_SIZE

    def leaf(self, index: int) -> bytes:
        """Return the expected hash of the chunk at `index`, counted from the start of this chunk range."""
        return leaf_at(self.leaf_list, index)


@dataclass(frozen=True, slots=True)
class StoredFileMetadata:
    """The metadata that is stored beside a file: its size in bytes, and the chunk ranges (spans) that peers can
    download from it, with their hashes.
    """

    size: int
    spans: tuple[HashedChunkRange, ...]

    def encode(self) -> bytes:
        """Serialize this file metadata to bytes, with a checksum at the end."""
        out = bytearray(_METADATA_FILE_MAGIC + _METADATA_HEADER_STRUCT.pack(self.size, len(self.spans)))
        for span in self.spans:
            out += _CHUNK_RANGE_HEADER_STRUCT.pack(span.name, span.first, span.count) + span.leaf_list
        return bytes(out + hashlib.sha256(out).digest())

    @staticmethod
    def read(path: Path) -> "StoredFileMetadata | None":
        """Load a stored file's metadata from `path`, or return None if it is missing, truncated or corrupt."""
        try:
            return StoredFileMetadata.decode(path.read_bytes())
        except FileNotFoundError:
            return None

    @staticmethod
    def decode(data: bytes) -> "StoredFileMetadata | None":
        """Parse a stored file's serialized metadata, or return None if it is truncated or corrupt."""
        body, checksum = data[:-HASH_SIZE], data[-HASH_SIZE:]
        if not body.startswith(_METADATA_FILE_MAGIC) or hashlib.sha256(body).digest() != checksum:
            return None
        offset = len(_METADATA_FILE_MAGIC)
        size, count = _METADATA_HEADER_STRUCT.unpack_from(body, offset)
        offset += _METADATA_HEADER_STRUCT.size
        spans = []
        for _ in range(count):
            name, first, chunks = _CHUNK_RANGE_HEADER_STRUCT.unpack_from(body, offset)
            offset += _CHUNK_RANGE_HEADER_STRUCT.size
            spans.append(HashedChunkRange(name, first, body[offset : offset + HASH_SIZE * chunks]))
            offset += HASH_SIZE * chunks
            if first + chunks > chunk_count(size):
                return None
        return StoredFileMetadata(size, tuple(spans))


class RewritableMetadataFile:
    """A metadata file that is atomically replaced many times, while a training round waits for it and model writes keep
    the disk busy.

    A file system may wait for the disk when it frees a replaced file, so replaced versions are kept open until `close`.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._replaced: list[int] = []

    def write(self, record: StoredFileMetadata) -> None:
        """Replace the metadata file's content with `record` atomically, without flushing. Raise `QuotaExceeded` if the
        disk is full.
        """
        with contextlib.suppress(FileNotFoundError):
            self._replaced.append(os.open(self._path, os.O_RDONLY))
        write_atomically(self._path, record.encode(), flush=False)

    def close(self) -> None:
        """Close the replaced versions of the file. Idempotent."""
        while self._replaced:
            os.close(self._replaced.pop())


FLUSHED_METADATA_FILENAME = "flushed"
"""The name of the durable copy of a part's record.

The main record may be lost in a power failure, but the slices that were attested must not be.
"""


class OnDiskPartialFile:
    """An incomplete file (a `Part`) that is stored in its own directory, in the files `data` (chunks), `record`
    (metadata) and `flushed` (a durable copy of the metadata).

    The content store creates it and owns its name.

    Args:
        folder: An existing directory that belongs only to this part.
        record: The size and the chunk hashes that are known so far.
        add_usage: Called with the size of a new chunk (negative if one is released), and whether it may raise
            `QuotaExceeded`.
        on_span: Called with the part and a chunk range that peers can now download.
        on_finished: Called with the part and its record when all chunks are stored, to give the file its final name.
        flush_file: Called with the digest of the finished file, to flush all of it.
        on_discarded: Called with the part when it is discarded.
    """

    def __init__(
        self,
        folder: Path,
        record: StoredFileMetadata,
        *,
        add_usage: Callable[[int, bool], None],
        on_span: Callable[["OnDiskPartialFile", HashedChunkRange], None],
        on_finished: Callable[["OnDiskPartialFile", StoredFileMetadata], None],
        flush_file: Callable[[Digest], None],
        on_discarded: Callable[["OnDiskPartialFile"], None],
    ) -> None:
        self.folder = folder
        self.size = record.size
        # The key includes the position, because slices with equal content have the same digest, as in a layer of all
        # zeros.
        self._spans: dict[tuple[Digest, int], HashedChunkRange] = {
            (span.name, span.first): span for span in record.spans
        }
        self._add_usage, self._on_span, self._on_discarded = add_usage, on_span, on_discarded
        self._on_finished, self._flush_file = on_finished, flush_file
        self._leaves: list[bytes | None] = [None] * chunk_count(record.size)
        self._lock = threading.RLock()
        self.final_digest: Digest | None = None
        """The digest of the file that this part has become, or None. The part can still be read afterward."""
        self._data = SparseChunkFile(folder, record.size)
        self._record = RewritableMetadataFile(folder / "record")

    @property
    def data_path(self) -> Path:
        """The path of the file that holds the chunks."""
        return self._data.path

    @property
    def chunks(self) -> int:
        return len(self._leaves)

    @property
    def record(self) -> StoredFileMetadata:
        """This incomplete file's metadata as stored on disk: its size, and the chunk ranges whose hashes are known."""
        return StoredFileMetadata(self.size, tuple(self._spans.values()))

    @property
    def spans(self) -> list[HashedChunkRange]:
        """The chunk ranges (spans) of this file that can be served to other peers, including the one for the whole
        file.

        No lock is needed, as the dict is never modified in place.
        """
        return list(self._spans.values())

    @property
    def bytes_held(self) -> int:
        """The total size of the stored chunks."""
        with self._lock:
            return sum(
                chunk_range_size_in_bytes(i, self.size) for i, leaf in enumerate(self._leaves) if leaf is not None
            )

    def rescan(self) -> None:
        """Determine which chunks are on disk, by hashing each chunk whose expected hash is in the file's metadata."""
        expected: dict[int, set[bytes]] = {}
        for span in self.spans:
            for i in range(span.count):
                expected.setdefault(span.first + i, set()).add(span.leaf(i))
        for index in sorted(expected):
            if self.size and self._data.is_hole(index):
                continue
            leaf = hashlib.sha256(self._data.read(index)).digest()
            if leaf in expected[index]:
                self._set_leaf(index, leaf, enforce=False)

    def _set_leaf(self, index: int, leaf: bytes | None, *, enforce: bool = True) -> None:
        """Record a chunk as stored with the hash `leaf`, or as missing if that is None, and update the quota usage."""
        with self._lock:
            before = self._leaves[index]
            if (before is None) != (leaf is None):
                length = chunk_range_size_in_bytes(index, self.size)
                self._add_usage(length if leaf is not None else -length, enforce)
            self._leaves[index] = leaf

    def write_chunks(self, first: int, data: bytes | memoryview) -> bytes:
        leaves = leaf_hashes(data)
        self.store_chunks(first, data, leaves)
        return leaves

    def store_chunks(self, first: int, data: bytes | memoryview, leaves: bytes) -> None:
        """Write consecutive chunks whose hashes, `leaves`, the caller has just computed."""
        require_fit(first, data, self.size)
        with self._lock:
            self._data.require_open()
            incoming = {first + i: leaf_at(leaves, i) for i in range(len(leaves) // HASH_SIZE)}
            changed = {index: leaf for index, leaf in incoming.items() if self._leaves[index] != leaf}
            if not changed:
                return
            if self.final_digest is not None:
                raise ContentUnavailable(
                    f"Cannot write to the file {self.final_digest.hex()} because it is already complete."
                )
            try:
                for index, leaf in changed.items():
                    if self._leaves[index] is not None:
                        self._set_leaf(index, None)
                    self._set_leaf(index, leaf)
                self._data.write(first, data)
            except BaseException:
                for index in changed:
                    self._set_leaf(index, None)
                # Enter this context only on failure, because it costs as much per chunk as the rest of this method.
                with translate_disk_full_errors(self.folder):
                    raise

    def read_chunk(self, index: int) -> bytes:
        with self._lock:
            leaf = self._leaves[index] if 0 <= index < self.chunks else None
            if leaf is None:
                raise ContentUnavailable(
                    f"Chunk {index} of the partial file {self.folder.name} is not in the local store.",
                    "Download the chunk first.",
                )
            data = self._data.read(index)
        if hashlib.sha256(data).digest() != leaf:
            with self._lock:
                if self._leaves[index] == leaf:
                    self._set_leaf(index, None)
            raise _corrupt_chunk_error(self.data_path, index)
        return data

    def serve_chunks(self, run: range) -> bytes:
        """Read chunks without hashing them again: they were hashed when they were written, or when this incomplete file
        was opened.
        """
        with self._lock:
            if run.start < 0 or run.stop > self.chunks or None in self._leaves[run.start : run.stop]:
                raise ContentUnavailable(
                    f"Chunk {run.start} of the partial file {self.folder.name} is not in the local store.",
                    "Download the chunk first.",
                )
            return self._data.read(run.start, len(run))

    def holds(self, span: HashedChunkRange, index: int) -> bool:
        """Return whether chunk `index` of the chunk range `span` is stored, and has the hash that `span` lists for it."""
        leaf = self._leaves[span.first + index]
        return leaf is not None and leaf == span.leaf(index)

    def missing(self, first: int = 0, end: int | None = None) -> list[int]:
        # This does not take the lock, which is held while chunks are being written.
        stop = self.chunks if end is None else min(end, self.chunks)
        return [i for i in range(first, stop) if self._leaves[i] is None]

    def leaf_list(self, first: int, end: int) -> bytes | None:
        with self._lock:
            leaves = [leaf for leaf in self._leaves[first:end] if leaf is not None]
        return b"".join(leaves) if len(leaves) == end - first else None

    def seal_slice(self, first: int, end: int) -> Digest:
        leaf_list = self.leaf_list(first, end)
        if leaf_list is None or first >= end:
            raise ContentUnavailable(
                f"The partial file {self.folder.name} is missing some chunks in the range {first} to {end}."
            )
        span = HashedChunkRange(slice_digest(leaf_list), first, leaf_list)
        self._add_span(span)
        return span.name

    def target(self, first: int, leaf_list: bytes, name: Digest) -> "PartialFileDownloadTarget":
        is_whole_file = (
            first == 0 and len(leaf_list) == HASH_SIZE * self.chunks and root(leaf_list, self.size).digest == name
        )
        if not is_whole_file and (not leaf_list or len(leaf_list) % HASH_SIZE or slice_digest(leaf_list) != name):
            raise ContentCorrupt(
                f"The list of chunk hashes ({len(leaf_list)} bytes) does not match the digest {name.hex()}."
            )
        span = HashedChunkRange(name, first, leaf_list)
        if not 0 <= first <= self.chunks - span.count:
            raise ValueError(
                f"The {span.count} chunks starting at index {first} are out of range for a file of {self.chunks} chunks"
            )
        self._add_span(span)
        return PartialFileDownloadTarget(self, span)

    def _add_span(self, span: HashedChunkRange) -> None:
        """Save a new chunk range and its hashes in the file's metadata, and start serving the range to other peers."""
        with self._lock:
            self._data.require_open()
            if (span.name, span.first) not in self._spans:
                new_spans = {**self._spans, (span.name, span.first): span}
                # A finished part is one of the store's files, for which the store writes the record.
                if self.final_digest is None:
                    # `flush` writes a durable copy. An fsync here would wait for everything else that is being flushed.
                    self._record.write(StoredFileMetadata(self.size, tuple(new_spans.values())))
                self._spans = new_spans
        self._on_span(self, span)

    def flush(self) -> None:
        with self._lock:
            if self._data.closed:
                return
            final_digest = self.final_digest
            if final_digest is None:
                # Duplicate the descriptor, so that the lock is not held while the disk is busy.
                handle, encoded = os.dup(self._data.require_open()), self.record.encode()
        if final_digest is not None:
            self._flush_file(final_digest)
            self._record.close()
            return
        try:
            with translate_disk_full_errors(self.folder):
                os.fsync(handle)
                # The part may have become a file in the meantime, which has its own record.
                with contextlib.suppress(FileNotFoundError):
                    write_atomically(self.folder / FLUSHED_METADATA_FILENAME, encoded)
        finally:
            os.close(handle)

    def flush_chunks(self, run: range) -> None:
        with self._lock:
            if self._data.closed:
                return
            encoded = self.record.encode()
        try:
            with translate_disk_full_errors(self.folder):
                self._data.flush(run)
                write_atomically(self.folder / FLUSHED_METADATA_FILENAME, encoded)
        except FileNotFoundError:  # The part has become a file in the meantime and no longer has its own data.
            self.flush()

    def finish(self, digest: Digest) -> None:
        self.finish_unflushed(digest)
        self.flush()

    def finish_unflushed(self, digest: Digest) -> None:
        with self._lock:
            if self.final_digest == digest:
                return
            self._data.require_open()  # A garbage collection may have come after the last chunk.
            leaf_list = self.leaf_list(0, self.chunks)
            if leaf_list is None:
                raise ContentUnavailable(
                    f"Cannot complete the file {digest.hex()}: {len(self.missing())} of its {self.chunks} chunks are missing."
                )
            actual_digest = root(leaf_list, self.size).digest
            if actual_digest != digest:
                raise ContentCorrupt(
                    f"The assembled file {self.folder.name} has the digest {actual_digest.hex()}, but "
                    f"{digest.hex()} was expected."
                )
            slices = [s for s in self.spans if s.name != digest and all(self.holds(s, i) for i in range(s.count))]
            self._on_finished(self, StoredFileMetadata(self.size, (HashedChunkRange(digest, 0, leaf_list), *slices)))
            self.final_digest = digest

    def reopen(self) -> None:
        """Mark this partial file as unfinished again, after the complete file that it had become was removed."""
        self.final_digest = None

    def switch_to(self, path: Path) -> None:
        """Read from another file with the same content from now on.

        The previous data file would occupy disk space for as long as it is open, even after being unlinked.
        """
        with self._lock:
            self._data.switch_to(path)

    def supersede(self, record: StoredFileMetadata, path: Path) -> bool:
        """Finish this incomplete file by switching to a complete copy at `path` that the store has obtained in another
        way.

        Returns:
            False if this file was already finished or discarded.

        Raises:
            FileNotFoundError: The complete file has been removed again.
        """
        with self._lock:
            if self._data.closed or self.final_digest is not None:
                return False
            held_bytes, file_span = self.bytes_held, record.spans[0]
            self.switch_to(path)
            self._add_usage(-held_bytes, False)
            self._leaves = [file_span.leaf(i) for i in range(file_span.count)]
            self.final_digest = file_span.name
            self._record.close()
            return True

    def discard(self) -> None:
        with self._lock:
            if not self._data.closed and self.final_digest is None:
                self.close()
                self._on_discarded(self)

    def close(self) -> None:
        """Close the open data and metadata files, and leave them on disk."""
        with self._lock:
            self._data.close()
            self._record.close()


class PartialFileDownloadTarget:
    """A download destination (`Target`) that verifies chunks and writes them into one chunk range of an incomplete file."""

    def __init__(self, part: "OnDiskPartialFile | CompleteFileToPartialAdapter", span: HashedChunkRange) -> None:
        self._part = part
        self._span = span
        self.object, self.leaf_list = span.name, span.leaf_list

    def missing(self, first: int = 0, end: int | None = None) -> list[int]:
        stop = self._span.count if end is None else min(end, self._span.count)
        return [i for i in range(first, stop) if not self._part.holds(self._span, i)]

    def write_chunks(self, first: int, data: bytes | memoryview) -> None:
        leaves = leaf_hashes(data)
        if first < 0 or self.leaf_list[HASH_SIZE * first :][: len(leaves)] != leaves:
            raise ContentCorrupt(
                f"A chunk of the file {self.object.hex()} (at index {first} or later) does not match its expected hash."
            )
        try:
            self._part.store_chunks(self._span.first + first, data, leaves)
        except ValueError as error:
            # The leaf list itself describes a chunk that cannot occur at this position in a file of this size.
            raise ContentCorrupt(f"{self.object.hex()}: {error}.") from error


def find_circularly_shifted_data_file(data: Path) -> Path | None:
    """Return the file that holds the chunks of the file `data` in circularly shifted order, or None if there is none.

    Such a file stands in for `data` and is named `data-<n>`. It stores chunk n first and wraps around to chunk 0.
    """
    return next(iter(sorted(data.parent.glob(f"{data.name}-*"))), None)


def offset_in_circularly_shifted_file(rotated: Path, index: int, size: int) -> int:
    """Return the byte offset of chunk `index` in a file of `size` bytes whose chunks are circularly shifted.

    The file `rotated` is named `data-<n>`. It stores chunk n first and wraps around to chunk 0.
    """
    return (index - int(rotated.name.rpartition("-")[2])) % chunk_count(size) * CHUNK_SIZE


def rewrite_file_in_chunk_order(data: Path, size: int) -> None:
    """Rewrite an incomplete file's data in normal chunk order, if it is stored circularly shifted in a file `data-<n>`.

    The shifted file is removed only after the new file is complete. Any `OSError` is propagated.
    """
    rotated = find_circularly_shifted_data_file(data)
    if rotated is None:
        return
    if not data.exists():  # An existing data file is already a complete copy.
        copy = data.with_name("copy")
        with rotated.open("rb") as old, copy.open("wb") as new:
            for index in range(chunk_count(size)):
                offset, length = (
                    offset_in_circularly_shifted_file(rotated, index, size),
                    chunk_range_size_in_bytes(index, size),
                )
                if not is_sparse_file_hole(old.fileno(), offset, length):
                    pwrite_all(new.fileno(), pread_all(old.fileno(), length, offset), index * CHUNK_SIZE)
        os.replace(copy, data)
    rotated.unlink()


MAX_VERIFICATION_AGE = 600.0
"""Seconds after which a complete file is hashed again before it is used, because a disk can decay at any time."""


class CompleteFile:
    """A complete file in the content store, on disk. The first chunk range in its metadata covers the whole file.

    `hashed` indicates that this process has already hashed the data.
    """

    def __init__(self, path: Path, record: StoredFileMetadata, *, hashed: bool) -> None:
        self.path = path
        self.record = record
        self.file_span = record.spans[0]
        self._hashed = bytearray([hashed]) * self.file_span.count
        self._verified = (time.monotonic(), self._stamp()) if hashed else None
        """When the whole file was last hashed, and its size and modification time then."""

    def with_record(self, record: StoredFileMetadata) -> "CompleteFile":
        """Return an object for the same file with the metadata `record`. Both objects share the set of verified chunks."""
        other = CompleteFile(self.path, record, hashed=False)
        other._hashed = self._hashed
        other._verified = self._verified
        return other

    def _stamp(self) -> tuple[int, int]:
        status = self.path.stat()
        return status.st_size, status.st_mtime_ns

    def is_intact(self) -> bool:
        """Return whether the file matches its digest, and hash it unless that was done recently and it is unchanged.

        Raises:
            OSError: The file cannot be read.
        """
        now, stamp = time.monotonic(), self._stamp()
        if self._verified is not None:
            verified_at, verified_stamp = self._verified
            if stamp == verified_stamp and now - verified_at < MAX_VERIFICATION_AGE:
                return True
        if hash_file(self.path).digest != self.file_span.name:
            return False
        self._verified = now, stamp
        self._hashed[:] = bytes([True]) * len(self._hashed)
        return True

    @property
    def spans(self) -> list[HashedChunkRange]:
        return list(self.record.spans)

    def holds(self, span: HashedChunkRange, index: int) -> bool:
        return True

    def read_chunk(self, index: int) -> bytes:
        """Read and verify the chunk at `index`.

        Raises:
            ContentCorrupt: The chunk is damaged.
            OSError: The file cannot be read. `FileNotFoundError` means that it has been garbage-collected.
        """
        data = self._read(range(index, index + 1))
        if hashlib.sha256(data).digest() != self.file_span.leaf(index):
            raise _corrupt_chunk_error(self.path, index)
        self._hashed[index] = True
        return data

    def serve_chunks(self, run: range) -> bytes:
        """Read the chunks in the index range `run` if all were verified before. Otherwise read and verify only the
        first.
        """
        return self._read(run) if all(self._hashed[run.start : run.stop]) else self.read_chunk(run.start)

    def _read(self, run: range) -> bytes:
        handle = os.open(self.path, os.O_RDONLY)
        try:
            return pread_all(
                handle, chunk_range_size_in_bytes(run.start, self.record.size, len(run)), run.start * CHUNK_SIZE
            )
        finally:
            os.close(handle)


CompleteOrPartialFile: TypeAlias = CompleteFile | OnDiskPartialFile
"""A complete or partial file from which a span's chunks can be read. Indices count from the start of the file."""


class CompleteFileToPartialAdapter:
    """A read-only adapter that gives a complete file the interface of an incomplete one (`Part`). It reads chunks
    through the store.
    """

    def __init__(self, store: ContentStore, file_span: HashedChunkRange, size: int) -> None:
        self._store = store
        self._file_span = file_span
        self.size = size

    @property
    def chunks(self) -> int:
        return chunk_count(self.size)

    def write_chunks(self, first: int, data: bytes | memoryview) -> bytes:
        raise ContentUnavailable(
            f"Cannot write to the file {self._file_span.name.hex()} because it is already complete."
        )

    def read_chunk(self, index: int) -> bytes:
        return self._store.read_chunk(self._file_span.name, index)

    def missing(self, first: int = 0, end: int | None = None) -> list[int]:
        return []

    def leaf_list(self, first: int, end: int) -> bytes | None:
        return self._file_span.leaf_list[HASH_SIZE * first : HASH_SIZE * end]

    def seal_slice(self, first: int, end: int) -> Digest:
        return slice_digest(self._file_span.leaf_list[HASH_SIZE * first : HASH_SIZE * end])

    def target(self, first: int, leaf_list: bytes, name: Digest) -> PartialFileDownloadTarget:
        if self._file_span.leaf_list[HASH_SIZE * first : HASH_SIZE * first + len(leaf_list)] != leaf_list:
            raise ContentCorrupt(
                f"The chunk hashes of {name.hex()} do not match those of the stored file {self._file_span.name.hex()}."
            )
        return PartialFileDownloadTarget(self, HashedChunkRange(name, first, leaf_list))

    def holds(self, span: HashedChunkRange, index: int) -> bool:
        return True

    def store_chunks(self, first: int, data: bytes | memoryview, leaves: bytes) -> None:
        return

    def flush(self) -> None:
        return

    def finish(self, digest: Digest) -> None:
        if digest != self._file_span.name:
            raise ContentCorrupt(
                f"The stored file has the digest {self._file_span.name.hex()}, but {digest.hex()} was expected."
            )

    def discard(self) -> None:
        return
