"""Read-only access to the directory of a content store, for audits. It modifies nothing and takes no lock."""

import hashlib
from functools import lru_cache
from os import PathLike
from pathlib import Path

from swarmp2p.core.errors import ContentUnavailable
from swarmp2p.core.types import CHUNK_SIZE, Digest
from swarmp2p.dataplane.content.partial_files import (
    CHUNK_DATA_FILENAME,
    StoredFileMetadata,
    find_circularly_shifted_data_file,
    metadata_path_for,
    offset_in_circularly_shifted_file,
)
from swarmp2p.dataplane.content.unixfs import chunk_range_size_in_bytes, hash_file, leaf_at


class StoreDirectoryReader:
    """A read-only view of the complete and partial files in an `EmbeddedStore` directory, by digest."""

    def __init__(self, folder: str | PathLike[str]) -> None:
        self._folder = Path(folder)
        self._cached_leaf_list = lru_cache(maxsize=1024)(self._read_leaf_list)
        self._partial_record = lru_cache(maxsize=1024)(
            lambda name: StoredFileMetadata.read(self._part_dir(name) / "record")
        )
        """A cached function that returns the record of a partial file, given its digest."""

    @property
    def is_empty(self) -> bool:
        """Whether the directory contains no complete file."""
        folder = self._folder / "objects"
        return not folder.is_dir() or not any(folder.iterdir())

    def has(self, name: Digest) -> bool:
        """Return whether the directory contains the complete file with the digest `name`."""
        return self.object_path(name).exists()

    def leaf_list(self, name: Digest) -> bytes | None:
        """Return a file's chunk hashes, or None if the file is absent.

        The hashes come from the file's stored metadata, or are computed from its content if there is none.
        """
        return self._cached_leaf_list(name)

    def read_chunk(self, name: Digest, index: int) -> bytes:
        """Read one chunk of a complete or partial file. Only chunks of partial files are verified.

        Raises:
            ContentUnavailable: The chunk is not in the directory.
        """
        chunk = _read_file_byte_range(self.object_path(name), index * CHUNK_SIZE, CHUNK_SIZE)
        if chunk is not None:
            return chunk
        leaves, partial_chunk = self.leaf_list(name), self._read_partial_chunk(name, index)
        # Where no chunk has arrived yet, a partial file contains zeros, stale data, or a half-written chunk.
        if leaves is None or partial_chunk is None or hashlib.sha256(partial_chunk).digest() != leaf_at(leaves, index):
            raise ContentUnavailable(f"Chunk {index} of the file {name.hex()} was not found in {self._folder}.")
        return partial_chunk

    def _read_partial_chunk(self, name: Digest, index: int) -> bytes | None:
        record = self._partial_record(name)
        if record is None:
            return None
        path, start = self._part_dir(name) / CHUNK_DATA_FILENAME, index * CHUNK_SIZE
        rotated = None if path.exists() else find_circularly_shifted_data_file(path)
        if rotated is not None:
            path, start = rotated, offset_in_circularly_shifted_file(rotated, index, record.size)
        return _read_file_byte_range(path, start, chunk_range_size_in_bytes(index, record.size))

    def object_path(self, name: Digest) -> Path:
        return self._folder / "objects" / name.hex()

    def _part_dir(self, name: Digest) -> Path:
        return self._folder / "parts" / f"f-{name.hex()}"

    def _read_leaf_list(self, name: Digest) -> bytes | None:
        path = self.object_path(name)
        exists = path.exists()
        for record in (
            StoredFileMetadata.read(metadata_path_for(path)) if exists else None,
            self._partial_record(name),
        ):
            for span in record.spans if record is not None else ():
                if span.name == name:
                    return span.leaf_list
        try:
            return hash_file(path).leaf_list if exists else None
        except FileNotFoundError:
            return None


def _read_file_byte_range(path: Path, start: int, length: int) -> bytes | None:
    try:
        with path.open("rb") as file:
            file.seek(start)
            return file.read(length)
    except FileNotFoundError:
        return None
