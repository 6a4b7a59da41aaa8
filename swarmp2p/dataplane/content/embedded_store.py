"""The default content store, which keeps plain files in one directory and enforces a size quota."""

import contextlib
import errno
import logging
import os
import re
import shutil
import threading
import uuid
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from os import PathLike
from pathlib import Path

from swarmp2p.common.files import (
    copy_and_fsync,
    expand_user,
    fsync_directory,
    fsync_file,
    link_or_move,
    move_file,
    open_atomic_write,
    translate_disk_full_errors,
    write_atomically,
)
from swarmp2p.core.errors import ContentCorrupt, ContentUnavailable, QuotaExceeded
from swarmp2p.core.types import CHUNK_SIZE, Digest
from swarmp2p.dataplane.content.interface import Part
from swarmp2p.dataplane.content.partial_files import (
    CHUNK_DATA_FILENAME,
    FLUSHED_METADATA_FILENAME,
    CompleteFile,
    CompleteFileToPartialAdapter,
    CompleteOrPartialFile,
    HashedChunkRange,
    OnDiskPartialFile,
    StoredFileMetadata,
    metadata_path_for,
)
from swarmp2p.dataplane.content.unixfs import Hashed, chunk_count, hash_bytes, hash_file, root


class FileDeletionQueue:
    """A thread-safe queue of files and directories that are moved aside now and deleted later.

    A busy disk may take seconds to free a large file, so deleting it while holding a lock would block other threads.

    Args:
        new_path: Returns an unused path on the same disk, in a directory that is emptied at the next start.
    """

    def __init__(self, new_path: Callable[[], Path]) -> None:
        self._new_path = new_path
        self._pending: deque[Path] = deque()

    def move_aside(self, path: Path) -> None:
        """Move `path` out of the way and queue it for deletion. Do nothing if it does not exist."""
        new_path = self._new_path()
        with contextlib.suppress(FileNotFoundError):
            os.rename(path, new_path)
            self._pending.append(new_path)

    def delete_pending(self) -> None:
        """Delete everything that was moved aside."""
        with contextlib.suppress(IndexError):
            while True:
                path = self._pending.popleft()
                if path.is_dir():
                    shutil.rmtree(path, ignore_errors=True)
                else:
                    path.unlink(missing_ok=True)


class StoredFileIndex:
    """The index of the complete and partial files in a content store's directory.

    It also tracks the objects (whole files, or slices of a model file) that each of them can serve.

    It is thread-safe, but a caller that creates a complete or partial file must ensure that no other thread creates the
    same one.

    Args:
        folder: The store's directory. It is created if necessary.
        quota: The maximum size of the content in bytes, or None for no limit.
    """

    def __init__(self, folder: Path, quota: int | None) -> None:
        self._folder = folder
        self._quota, self._used = quota, 0
        self._usage_lock = threading.Lock()
        self._objects_dir, self._parts_dir, self._scratch_dir = (
            folder / name for name in ("objects", "parts", "scratch")
        )
        self._lock = threading.RLock()
        self._files: dict[Digest, CompleteFile] = {}
        self._parts: dict[str, OnDiskPartialFile] = {}
        self._finished_parts: dict[str, OnDiskPartialFile] = {}
        """Parts that became files, by their former name. An assembly stays accessible by name until it is collected."""
        self._unflushed: dict[Digest, OnDiskPartialFile] = {}
        """Finished parts whose data has two paths until it is flushed. After a power failure they become parts again."""
        self._locations: dict[Digest, list[tuple[CompleteOrPartialFile, HashedChunkRange]]] = {}
        """The files and parts that serve each object. It is never modified in place, so readers need no lock."""
        self._deletions = FileDeletionQueue(self.scratch)
        shutil.rmtree(self._scratch_dir, ignore_errors=True)
        for directory in (self._objects_dir, self._parts_dir, self._scratch_dir):
            directory.mkdir(parents=True, exist_ok=True, mode=0o700)

    def scratch(self) -> Path:
        """Return an unused path on the store's disk. Files left there are removed at the next start."""
        return self._scratch_dir / uuid.uuid4().hex

    def used(self) -> int:
        """Return the number of content bytes that count against the quota."""
        return self._used

    def _add_usage(self, size: int, enforce: bool) -> None:
        """Add `size` bytes, which may be negative, to the usage. With `enforce`, raise `QuotaExceeded` if they do not
        fit.
        """
        with self._usage_lock:
            if enforce:
                self._check_quota(size)
            self._used += size

    def _check_quota(self, size: int) -> None:
        """Raise `QuotaExceeded` if `size` more bytes would not fit."""
        if size > 0 and self._quota is not None and self._used + size > self._quota:
            raise QuotaExceeded(
                f"Cannot store {size} more bytes in {self._folder}: {self._used} bytes of its "
                f"{self._quota}-byte quota are in use.",
                "Increase the storage quota, or wait until the files of older rounds are deleted automatically.",
            )

    # Lookup of files and parts

    def has(self, digest: Digest) -> bool:
        """Return whether the store has the complete file with this digest."""
        with self._lock:
            return digest in self._files

    def _get_file(self, digest: Digest) -> CompleteFile:
        """Return the complete file with this digest, or raise `ContentUnavailable`."""
        with self._lock:
            file = self._files.get(digest)
        if file is None:
            raise ContentUnavailable(
                f"The file {digest.hex()} is missing from the local store or is incomplete.", "Download the file first."
            )
        return file

    def _get_partial(self, digest: Digest) -> OnDiskPartialFile | None:
        return self._parts.get("f-" + digest.hex())

    def _get_assembly(self, name: str) -> OnDiskPartialFile | None:
        """Return the assembly (a merged model written slice by slice) with this name.

        A finished one is returned too, as long as the resulting file is still stored.
        """
        with self._lock:
            part = self._parts.get("a-" + name) or self._finished_parts.get("a-" + name)
            return (
                None
                if part is None or (part.final_digest is not None and part.final_digest not in self._files)
                else part
            )

    def _unfinished_assemblies(self) -> dict[str, OnDiskPartialFile]:
        with self._lock:
            return {name[2:]: part for name, part in self._parts.items() if name.startswith("a-")}

    def digests(self) -> set[Digest]:
        """Return the digests of all complete and partial files."""
        with self._lock:
            return {*self._files, *(bytes.fromhex(name[2:]) for name in self._parts if name.startswith("f-"))}

    # Index of served objects

    def leaf_list(self, name: Digest) -> bytes | None:
        """Return the chunk hashes of the file or slice with the digest `name`, or None if it is unknown."""
        locations = self._locations.get(name)
        return locations[0][1].leaf_list if locations else None

    def held(self, name: Digest) -> bytes | None:
        """Return a bitmap of the stored chunks of the file or model slice with the digest `name`, or None if unknown."""
        locations = self._locations.get(name)
        if not locations:
            return None
        count = locations[0][1].count
        if any(isinstance(holder, CompleteFile) for holder, _ in locations):
            return ((1 << count) - 1).to_bytes(-(-count // 8), "little")
        bits = bytearray(-(-count // 8))
        for holder, span in locations:
            for index in range(span.count):
                if holder.holds(span, index):
                    bits[index // 8] |= 1 << index % 8
        return bytes(bits)

    def _find_holders(self, name: Digest, run: range) -> Iterator[tuple[CompleteOrPartialFile, range]]:
        """Yield each complete or partial file that has the first chunk in `run`, with its range that continues `run`."""
        for holder, span in self._locations.get(name, []):
            end = run.start
            while 0 <= end < min(run.stop, span.count) and holder.holds(span, end):
                end += 1
            if end > run.start:
                yield holder, range(span.first + run.start, span.first + end)

    def _reindex(self) -> None:
        """Rebuild the map from digests to the complete or partial files that serve them. The caller holds the lock.

        Call this after files, or the chunk ranges (spans) that they serve, have changed.
        """
        locations: dict[Digest, list[tuple[CompleteOrPartialFile, HashedChunkRange]]] = {}
        holders: list[CompleteOrPartialFile] = [*self._files.values(), *self._parts.values()]
        for holder in holders:
            for span in holder.spans:
                locations.setdefault(span.name, []).append((holder, span))
        self._locations = locations

    def _register_span(self, part: OnDiskPartialFile, span: HashedChunkRange) -> None:
        with self._lock:
            if part.final_digest is not None:
                file = self._files.get(part.final_digest)
                if file is not None:
                    self._add_slices(file, [span])
                return
            known = self._locations.get(span.name, [])
            if (part, span) not in known:
                self._locations = {**self._locations, span.name: [*known, (part, span)]}

    def _add_slices(self, file: CompleteFile, slices: Iterable[HashedChunkRange]) -> None:
        """Also serve chunk ranges (`slices`) of a complete file under their own digests. The caller holds the lock."""
        spans = {span.name: span for span in (*file.record.spans, *slices)}
        if len(spans) > len(file.record.spans):
            record = StoredFileMetadata(file.record.size, tuple(spans.values()))
            write_atomically(metadata_path_for(file.path), record.encode())
            self._files[file.file_span.name] = file.with_record(record)
            self._reindex()

    # Adding files and parts

    def _add_file(self, file: CompleteFile) -> None:
        """Register a file that is already on disk with its metadata record, and already counts against the quota."""
        with self._lock:
            self._files[file.file_span.name] = file
            self._reindex()

    def _open_part(self, name: str, record: StoredFileMetadata) -> OnDiskPartialFile:
        """Open and register the incomplete file in the existing directory `name`. Raise `QuotaExceeded` if out of space."""
        part = OnDiskPartialFile(
            self._parts_dir / name,
            record,
            add_usage=self._add_usage,
            on_span=self._register_span,
            on_finished=self._promote_part,
            flush_file=self._flush_file,
            on_discarded=self._drop_part,
        )
        with self._lock:
            self._parts[name] = part
            self._reindex()
        return part

    def _new_partial(self, record: StoredFileMetadata) -> OnDiskPartialFile:
        """Create an empty file to download into, as described by the first chunk range (span) in the metadata `record`.

        Raise `QuotaExceeded` if there is no space.
        """
        return self._new_part("f-" + record.spans[0].name.hex(), record)

    def _new_assembly(self, name: str, size: int) -> OnDiskPartialFile:
        """Create an empty file of `size` bytes in which a merged model is assembled slice by slice.

        Raise `QuotaExceeded` if there is no space.
        """
        return self._new_part("a-" + name, StoredFileMetadata(size, ()))

    def _new_part(self, name: str, record: StoredFileMetadata) -> OnDiskPartialFile:
        folder = self._parts_dir / name
        try:
            folder.mkdir(mode=0o700, exist_ok=True)
            write_atomically(folder / "record", record.encode(), flush=False)
            return self._open_part(name, record)
        except BaseException:
            shutil.rmtree(folder, ignore_errors=True)
            raise

    # Promotion of parts to complete files

    def _promote_part(self, part: OnDiskPartialFile, record: StoredFileMetadata) -> None:
        """Register a partial file (`part`) that now has all its chunks as a complete file, without flushing it."""
        digest = record.spans[0].name
        path = self._objects_dir / digest.hex()
        with self._lock:
            existing = self._files.get(digest)
            if existing is None:
                # Write the record first, because the file counts as stored once its data has the final name.
                write_atomically(metadata_path_for(path), record.encode(), flush=False)
                link_or_move(part.data_path, path, self.scratch())
                self._files[digest] = CompleteFile(path, record, hashed=True)
                self._unflushed[digest] = self._parts.pop(part.folder.name)
                self._reindex()
            else:
                part.switch_to(existing.path)
                self._add_slices(existing, record.spans[1:])
                self._add_usage(-record.size, False)
                self._unregister_part(part)
            self._finished_parts[part.folder.name] = part
        self._supersede_partial(record, path)

    def _supersede_partial(self, record: StoredFileMetadata, path: Path) -> None:
        """End the partial download of a file that has arrived complete by another route, and any fetches into it."""
        digest = record.spans[0].name
        partial = self._get_partial(digest)
        if partial is None:
            return
        try:
            if not partial.supersede(record, path):
                return
        except FileNotFoundError:
            partial.discard()
            return
        slices = [span for span in partial.spans if all(partial.holds(span, i) for i in range(span.count))]
        with self._lock:
            if digest in self._files:
                self._add_slices(self._files[digest], slices)
            self._finished_parts[partial.folder.name] = partial
            self._unregister_part(partial)
        self._deletions.delete_pending()

    def _flush_file(self, digest: Digest) -> None:
        """Flush a complete file to disk.

        Raises:
            ContentUnavailable: The file is not stored.
            QuotaExceeded: The disk is full. The store no longer has the complete file.
        """
        path = self._get_file(digest).path
        try:
            with translate_disk_full_errors(self._folder):
                fsync_file(path)
                fsync_file(metadata_path_for(path))
                fsync_directory(self._objects_dir)
        except FileNotFoundError as error:
            raise ContentUnavailable(
                f"The file {digest.hex()} was removed from the local store before it could be flushed to disk.",
                "Download the file again.",
            ) from error
        except BaseException:
            if not self._revert_to_part(digest):
                self._drop_files([digest])
                self._deletions.delete_pending()
            raise
        with self._lock:
            self._drop_unflushed_part(digest)
        self._deletions.delete_pending()

    def _drop_unflushed_part(self, digest: Digest) -> None:
        """Remove the partial file's directory that still shares its data with the completed file.

        The caller holds the lock.
        """
        part = self._unflushed.pop(digest, None)
        if part is not None:
            self._deletions.move_aside(part.folder)

    # Demotion of complete files to parts

    def _revert_to_part(self, digest: Digest) -> bool:
        """Turn a completed file that cannot be flushed to disk back into the partial file that it came from.

        Return False if it never was a partial file or is already flushed.
        """
        with self._lock:
            part = self._unflushed.pop(digest, None)
            if part is None:
                return False
            file = self._files.pop(digest)
            file.path.unlink(missing_ok=True)
            metadata_path_for(file.path).unlink(missing_ok=True)
            part.reopen()
            del self._finished_parts[part.folder.name]
            self._parts[part.folder.name] = part
            self._reindex()
        return True

    def _demote(self, file: CompleteFile) -> None:
        """Turn a damaged file into a partial file without the bad chunks, so that they can be fetched again."""
        name = "f-" + file.file_span.name.hex()
        with self._lock:
            if self._files.get(file.file_span.name) is not file:
                return
            folder = self._parts_dir / name
            folder.mkdir(mode=0o700, exist_ok=True)
            write_atomically(folder / "record", file.record.encode())
            os.replace(file.path, folder / CHUNK_DATA_FILENAME)
            fsync_directory(self._objects_dir)
            del self._files[file.file_span.name]
            self._drop_unflushed_part(file.file_span.name)
        self._add_usage(-file.record.size, False)
        self._open_part(name, file.record).rescan()

    # Removal

    def collect(self, keep: Collection[Digest], assemblies: Collection[str] = ()) -> int:
        """Remove all content except the given files and assemblies (merged models that are still being written).

        Args:
            keep: The digests of the complete and partial files to keep.
            assemblies: The names of the unfinished assemblies to keep.

        Returns:
            The number of bytes freed.
        """
        before = self._used
        kept = {"f-" + digest.hex() for digest in keep} | {"a-" + name for name in assemblies}
        with self._lock:
            parts = [part for name, part in self._parts.items() if name not in kept]
            files = self._files.keys() - set(keep)
        self._drop_files(files)
        for part in parts:
            part.discard()
        self._deletions.delete_pending()
        return before - self._used

    def _drop_files(self, digests: Iterable[Digest]) -> None:
        """Unregister complete files and close the partial files that they came from. Unknown digests are ignored."""
        with self._lock:
            for digest in digests:
                file = self._files.pop(digest, None)
                if file is not None:
                    self._queue_deletion(file)
            orphaned = self._pop_orphaned_parts()
            self._reindex()
        for part in orphaned:
            part.close()

    def _queue_deletion(self, file: CompleteFile) -> None:
        """Queue a file and its metadata record for deletion and release its quota. The caller holds the lock."""
        self._drop_unflushed_part(file.file_span.name)
        self._deletions.move_aside(file.path)
        self._deletions.move_aside(metadata_path_for(file.path))
        self._add_usage(-file.record.size, False)

    def _pop_orphaned_parts(self) -> list[OnDiskPartialFile]:
        """Remove and return the finished partial files whose resulting complete files are no longer stored.

        The caller holds the lock, and closes them after releasing it.
        """
        # A part that is finishing in another thread has no digest yet. If it were forgotten, its name could be opened again,
        # and unverified chunks would be written into the data that it shares with the finished file.
        orphaned = [
            name
            for name, part in self._finished_parts.items()
            if part.final_digest is not None and part.final_digest not in self._files
        ]
        return [self._finished_parts.pop(name) for name in orphaned]

    def _drop_part(self, part: OnDiskPartialFile) -> None:
        self._add_usage(-part.bytes_held, False)
        with self._lock:
            self._unregister_part(part)
        self._deletions.delete_pending()

    def _unregister_part(self, part: OnDiskPartialFile) -> None:
        """Unregister a partial file and queue its whole directory for deletion. The caller holds the lock."""
        if self._parts.get(part.folder.name) is part:
            del self._parts[part.folder.name]
            self._deletions.move_aside(part.folder)
        self._reindex()

    def close(self) -> None:
        """Close the open file handles of all partially written files."""
        with self._lock:
            parts = [*self._parts.values(), *self._finished_parts.values()]
        for part in parts:
            part.close()


_log = logging.getLogger(__name__)
_PARTIAL_FILE_NAME_PATTERN = re.compile(r"[a-z0-9-]{1,64}")
_HEX_DIGEST_PATTERN = re.compile(r"[0-9a-f]{64}")


class EmbeddedStore(StoredFileIndex):
    """A `ContentStore` that keeps plain files in a directory owned by one process.

    Args:
        folder: The directory. It is created if necessary.
        quota: The maximum size of the content in bytes, or None to use as much as the disk allows.

    Example:
        ```python
        store = EmbeddedStore("content")
        digest = store.put(b"hello").digest
        assert store.read(digest) == b"hello"
        store.close()
        ```
    """

    def __init__(self, folder: str | PathLike[str], *, quota: int | None = None) -> None:
        super().__init__(Path(folder).absolute(), quota)
        self._creation_lock = threading.Lock()
        """A lock that ensures each file or part is created only once. Acquire it before a part's lock and the index
        lock.
        """
        self._is_closed = False
        self._load()

    # Startup

    def _load(self) -> None:
        parts: dict[tuple[int, int], OnDiskPartialFile] = {}
        for path in sorted(self._parts_dir.iterdir()):
            record = StoredFileMetadata.read(path / "record") or StoredFileMetadata.read(
                path / FLUSHED_METADATA_FILENAME
            )
            if record is None or not any(path.glob(CHUNK_DATA_FILENAME + "*")):
                shutil.rmtree(path)
                continue
            part = self._open_part(path.name, record)
            part.rescan()
            parts[_inode_key(part.data_path)] = part
        for path in sorted(self._objects_dir.iterdir()):
            if _HEX_DIGEST_PATTERN.fullmatch(path.name):
                unflushed = parts.get(_inode_key(path))
                if unflushed is None:
                    self._load_file(path)
                else:
                    self._recover_unflushed(unflushed, path)
            elif path.suffix != ".leaves" or not path.with_suffix("").exists():
                path.unlink(missing_ok=True)  # This also removes the record of a damaged file.

    def _recover_unflushed(self, part: OnDiskPartialFile, path: Path) -> None:
        """Recover a file that was completed but never flushed, by completing its partial file again if no chunk was
        lost.
        """
        path.unlink()
        with contextlib.suppress(ContentUnavailable, ContentCorrupt, QuotaExceeded):
            part.finish(bytes.fromhex(path.name))

    def _load_file(self, path: Path) -> None:
        digest = bytes.fromhex(path.name)
        record_path = metadata_path_for(path)
        record = StoredFileMetadata.read(record_path)
        if record is None or not record.spans or root(record.spans[0].leaf_list, record.size).digest != digest:
            hashed = hash_file(path)
            if hashed.digest != digest:
                _log.warning("Removed the corrupted file %s. It will be downloaded again.", path)
                path.unlink()
                record_path.unlink(missing_ok=True)
                return
            record = StoredFileMetadata(hashed.size, (HashedChunkRange(digest, 0, hashed.leaf_list),))
            write_atomically(record_path, record.encode())
        file = CompleteFile(path, record, hashed=False)
        self._add_usage(record.size, False)
        self._add_file(file)
        if path.stat().st_size != record.size:
            self._demote(file)

    # Complete files

    def put(self, source: str | PathLike[str] | bytes, *, move: bool = False) -> Hashed:
        """Add a file and flush it to disk. After a crash, it is either stored completely or not at all.

        Args:
            source: The path of a file, or its content.
            move: Whether to move the file at `source` into the store instead of copying it.

        Returns:
            The file's digest, size and chunk hashes (leaf list).

        Raises:
            QuotaExceeded: There is no space. Nothing was stored, and the source is still in place.
        """
        if move and not isinstance(source, bytes):
            path = Path(source)
            with translate_disk_full_errors(self._folder):
                fsync_file(path)
            return self._move_into_store(path, hash_file(path), original=path)
        copy = self.scratch()
        try:
            if isinstance(source, bytes):
                self._check_quota(len(source))
                write_atomically(copy, source, flush=False)
                with translate_disk_full_errors(self._folder):
                    fsync_file(copy)
                return self._move_into_store(copy, hash_bytes(source))
            # Hash the copy, because the source may change while it is being read.
            self._check_quota(Path(source).stat().st_size)
            copy_and_fsync(Path(source), copy)
            return self._move_into_store(copy, hash_file(copy))
        finally:
            copy.unlink(missing_ok=True)

    def put_unflushed(self, path: str | Path, hashed: Hashed | None = None) -> Hashed:
        """Move a file into the store without waiting for the disk.

        Args:
            path: The file to move.
            hashed: The file's hashes, if the caller has already computed them.

        Returns:
            The file's digest, size and chunk hashes (leaf list).

        Raises:
            QuotaExceeded: There is no space.
        """
        path = expand_user(path)
        return self._move_into_store(path, hashed or hash_file(path), original=path, flush=False)

    def flush(self, digest: Digest) -> None:
        """Wait until the complete file with this digest is on disk.

        Raises:
            ContentUnavailable: The file is not stored.
            QuotaExceeded: The disk is full. The store no longer has the complete file.
        """
        self._flush_file(digest)

    def _move_into_store(
        self, path: Path, hashed: Hashed, *, original: Path | None = None, flush: bool = True
    ) -> Hashed:
        """Add a file to the store by renaming it. If it is already stored, remove `original` instead.

        Without `flush`, this never waits for the disk, which other writers may keep busy. Damage from a power failure
        is then detected before the file's next use.
        """
        self.verify(hashed.digest)  # A damaged copy must not make the new one redundant.
        with self._creation_lock:
            if self.has(hashed.digest):
                if original is not None:
                    original.unlink()
                return hashed
            self._add_usage(hashed.size, True)
            final_path = self._objects_dir / hashed.digest.hex()
            record = StoredFileMetadata(hashed.size, (HashedChunkRange(hashed.digest, 0, hashed.leaf_list),))
            record_path = metadata_path_for(final_path)
            try:
                write_atomically(record_path, record.encode(), flush=flush)
                move_file(path, final_path, self.scratch())
                if flush:
                    fsync_directory(self._objects_dir)
            except BaseException:
                self._add_usage(-hashed.size, False)
                record_path.unlink(missing_ok=True)
                raise
            self._add_file(CompleteFile(final_path, record, hashed=True))
        self._supersede_partial(record, final_path)
        return hashed

    def size(self, digest: Digest) -> int:
        """Return the size in bytes of a complete file, or raise `ContentUnavailable` if it is not stored."""
        return self._get_file(digest).record.size

    def verify(self, digest: Digest) -> bool:
        """Return whether a complete file is stored and intact. The damaged chunks of a file count as missing afterward.

        A file is hashed on its first use in a process, after a change, and when its last check is ten minutes old.
        """
        try:
            file = self._get_file(digest)
            if file.is_intact():
                return True
        except ContentUnavailable:
            return False
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.EIO):
                raise
            self._discard_damaged(digest, is_readable=False)
            return False
        self._discard_damaged(digest, is_readable=True)
        return False

    def _discard_damaged(self, digest: Digest, *, is_readable: bool) -> None:
        if self._is_closed:  # Another process may own the directory by now.
            return
        with self._creation_lock, contextlib.suppress(ContentUnavailable):
            file = self._get_file(digest)
            _log.warning(
                "The file %s is damaged, and will be fetched again. If this recurs, check the disk.", file.path
            )
            if is_readable:
                self._demote(file)
            else:
                self._drop_files([digest])
        self._deletions.delete_pending()

    def path(self, digest: Digest) -> Path:
        """Return the path of a complete file, for reading only, after checking it with `verify`.

        Raises:
            ContentUnavailable: The complete file is not stored, or is damaged.
        """
        path = self._get_file(digest).path
        if not self.verify(digest):
            raise ContentUnavailable(f"The file {path} is damaged.", "A running peer fetches it again.")
        return path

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
        size = self.size(digest)
        end = size if length is None else min(size, offset + length)
        if not 0 <= offset <= end:
            return b""
        first = offset // CHUNK_SIZE
        pieces = [self.read_chunk(digest, i) for i in range(first, -(-end // CHUNK_SIZE))]
        start = offset - first * CHUNK_SIZE
        return b"".join(pieces)[start : start + end - offset]

    def export(self, digest: Digest, destination: str | PathLike[str]) -> None:
        """Write a verified copy of a complete file to `destination`, atomically.

        Raises:
            ContentUnavailable: The complete file is not stored.
            ContentCorrupt: A chunk is damaged on disk.
            QuotaExceeded: The destination's disk is full.
        """
        chunks = range(chunk_count(self.size(digest)))
        with open_atomic_write(Path(destination), mode=0o666) as file:
            file.writelines(self.read_chunk(digest, index) for index in chunks)

    # Chunks of files and slices

    def read_chunk(self, name: Digest, index: int) -> bytes:
        """Read and verify chunk `index` of the file or slice with the digest `name`.

        Raises:
            ContentUnavailable: The chunk is not stored.
            ContentCorrupt: The chunk is damaged on disk. It now counts as missing and can be fetched again.
        """
        return self._read_from_holder(
            name, range(index, index + 1), lambda holder, indices: holder.read_chunk(indices.start)
        )

    def serve_chunk(self, name: Digest, index: int) -> bytes:
        """Read a chunk like `read_chunk`, but skip verification if this process has hashed the chunk before.

        Raises:
            ContentUnavailable: The chunk is not stored.
            ContentCorrupt: The chunk had to be verified and is damaged on disk.
        """
        return self.serve_chunks(name, range(index, index + 1))

    def serve_chunks(self, name: Digest, run: range) -> bytes:
        """Read one or more chunks from the start of `run` as one byte string, verifying them like `serve_chunk`.

        Args:
            name: The digest of the file or slice.
            run: The indices of the requested chunks.

        Returns:
            The first chunk, possibly followed by further chunks of `run`.

        Raises:
            ContentUnavailable: The first chunk is not stored.
            ContentCorrupt: The first chunk had to be verified and is damaged on disk.
        """
        return self._read_from_holder(name, run, lambda holder, indices: holder.serve_chunks(indices))

    def _read_from_holder(
        self, name: Digest, run: range, read: Callable[[CompleteOrPartialFile, range], bytes]
    ) -> bytes:
        for holder, indices in self._find_holders(name, run):
            try:
                return read(holder, indices)
            except ContentCorrupt as error:
                _log.warning("%s", error)
                if isinstance(holder, CompleteFile):
                    with self._creation_lock:
                        self._demote(holder)
                raise
            except FileNotFoundError:
                continue
        raise ContentUnavailable(
            f"Chunk {run.start} of the file {name.hex()} is not in the local store.", "Download the chunk first."
        )

    # Parts

    def begin(self, digest: Digest, size: int, leaf_list: bytes) -> Part:
        """Start or resume the download of a file, reusing matching chunks of merged models that are being assembled.

        Args:
            digest: The file's digest.
            size: The file's size in bytes.
            leaf_list: The hashes of the file's chunks.

        Returns:
            The partial file to write the chunks to. It is already complete if the file is stored.

        Raises:
            ContentCorrupt: `leaf_list` and `size` do not produce `digest`.
        """
        actual_digest = root(leaf_list, size).digest
        if actual_digest != digest:
            raise ContentCorrupt(
                f"The chunk hashes do not match the file {digest.hex()} ({size} bytes): they yield the digest "
                f"{actual_digest.hex()}."
            )
        span = HashedChunkRange(digest, 0, leaf_list)
        with self._creation_lock:
            part = self._get_partial(digest)
            if part is not None:
                return part
            with contextlib.suppress(ContentUnavailable):
                file = self._get_file(digest)
                return CompleteFileToPartialAdapter(self, file.file_span, file.record.size)
            donors = [donor for donor in self._unfinished_assemblies().values() if donor.size == size]
            part = self._new_partial(StoredFileMetadata(size, (span,)))
        self._copy_matching_chunks(donors, part, span)
        return part

    def _copy_matching_chunks(
        self, donors: list[OnDiskPartialFile], part: OnDiskPartialFile, span: HashedChunkRange
    ) -> None:
        for donor in donors:
            for index in range(span.count):
                if donor.holds(span, index) and not part.holds(span, index):
                    try:
                        part.write_chunks(index, donor.read_chunk(index))
                    except (ContentCorrupt, ContentUnavailable):
                        continue

    def assemble(self, name: str, size: int) -> Part:
        """Start or resume assembling a merged model whose digest is not known yet.

        Args:
            name: The assembly's name: up to 64 lowercase letters, digits and hyphens.
            size: The size of the finished file in bytes.

        Returns:
            The partial file to write the chunks to.

        Raises:
            ValueError: The name is invalid, or an assembly with this name has a different size.
        """
        if not _PARTIAL_FILE_NAME_PATTERN.fullmatch(name):
            raise ValueError(f"Invalid name for a partially assembled model file: {name!r}")
        with self._creation_lock:
            part = self._get_assembly(name)
            if part is None:
                return self._new_assembly(name, size)
        if part.size != size:
            raise ValueError(
                f"The partially assembled model file {name} already exists with a size of {part.size} bytes, not {size}"
            )
        return part

    def assemblies(self) -> set[str]:
        """Return the names of the merged models that are still being assembled slice by slice."""
        return set(self._unfinished_assemblies())

    def spans(self, digest: Digest) -> tuple[HashedChunkRange, ...]:
        """Return the chunk ranges (spans) of a complete file that are served under a digest of their own.

        The whole file comes first, followed by the model slices within it.

        Raises:
            ContentUnavailable: The complete file is not stored.
        """
        return self._get_file(digest).record.spans

    def close(self) -> None:
        """Close the open file handles of all partially written files."""
        self._is_closed = True
        super().close()


def _inode_key(path: Path) -> tuple[int, int]:
    """Return the device and inode of a file, which are equal for all its hard links."""
    stat = path.stat()
    return stat.st_dev, stat.st_ino
