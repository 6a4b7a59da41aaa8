"""Read-only access to a store's directory."""

import hashlib
from pathlib import Path

import pytest

from swarmp2p.core.errors import ContentUnavailable
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.dataplane.content.read_only_store import StoreDirectoryReader
from swarmp2p.dataplane.content.unixfs import Hashed, hash_bytes

DATA = b"".join(bytes([number]) * CHUNK_SIZE for number in range(1, 4)) + b"tail"
CHUNKS = [DATA[at : at + CHUNK_SIZE] for at in range(0, len(DATA), CHUNK_SIZE)]


def store_complete_file(folder: Path) -> Hashed:
    store = EmbeddedStore(folder)
    hashed = store.put(DATA)
    store.close()
    return hashed


def test_complete_file_is_readable(tmp_path: Path) -> None:
    hashed = store_complete_file(tmp_path)
    archive = StoreDirectoryReader(tmp_path)
    assert archive.leaf_list(hashed.digest) == hashed.leaf_list
    assert [archive.read_chunk(hashed.digest, index) for index in range(4)] == CHUNKS


@pytest.mark.parametrize("held", [(0, 2), (3,), (0, 1, 2, 3)])
def test_only_stored_chunks_of_a_partial_file_are_readable(tmp_path: Path, held: tuple[int, ...]) -> None:
    hashed, store = hash_bytes(DATA), EmbeddedStore(tmp_path)
    part = store.begin(hashed.digest, hashed.size, hashed.leaf_list)
    for index in held:
        part.write_chunks(index, CHUNKS[index])
    archive = StoreDirectoryReader(tmp_path)  # while the store is open
    assert archive.leaf_list(hashed.digest) == hashed.leaf_list
    for index in range(4):
        if index in held:
            assert archive.read_chunk(hashed.digest, index) == CHUNKS[index]
        else:
            with pytest.raises(ContentUnavailable):
                archive.read_chunk(hashed.digest, index)
    store.close()


def test_all_zero_chunk_is_not_mistaken_for_a_missing_one(tmp_path: Path) -> None:
    zeros = bytes(CHUNK_SIZE + 1)
    hashed, store = hash_bytes(zeros), EmbeddedStore(tmp_path)
    store.begin(hashed.digest, hashed.size, hashed.leaf_list).write_chunks(0, zeros[:CHUNK_SIZE])
    assert StoreDirectoryReader(tmp_path).read_chunk(hashed.digest, 0) == zeros[:CHUNK_SIZE]
    store.close()


def test_unknown_file_is_unavailable(tmp_path: Path) -> None:
    store_complete_file(tmp_path)
    archive, other = StoreDirectoryReader(tmp_path), hashlib.sha256(b"other").digest()
    assert archive.leaf_list(other) is None
    with pytest.raises(ContentUnavailable):
        archive.read_chunk(other, 0)
    assert StoreDirectoryReader(tmp_path / "nowhere").leaf_list(other) is None


def test_corrupt_file_is_returned_unverified_and_not_removed(tmp_path: Path) -> None:
    hashed = store_complete_file(tmp_path)
    path = tmp_path / "objects" / hashed.digest.hex()
    path.write_bytes(DATA[:-1] + b"!")
    archive = StoreDirectoryReader(tmp_path)
    assert archive.read_chunk(hashed.digest, 3) == b"tai!"
    assert archive.leaf_list(hashed.digest) == hashed.leaf_list
    assert sorted(each.name for each in path.parent.iterdir()) == [path.name, path.name + ".leaves"]


@pytest.mark.parametrize("record", [None, b"nonsense"])
def test_leaf_list_is_recomputed_if_the_record_is_missing_or_corrupt(tmp_path: Path, record: bytes | None) -> None:
    hashed = store_complete_file(tmp_path)
    path = tmp_path / "objects" / f"{hashed.digest.hex()}.leaves"
    path.unlink() if record is None else path.write_bytes(record)
    assert StoreDirectoryReader(tmp_path).leaf_list(hashed.digest) == hashed.leaf_list
    changed = b"!" + DATA[1:]
    path.with_suffix("").write_bytes(changed)
    assert StoreDirectoryReader(tmp_path).leaf_list(hashed.digest) == hash_bytes(changed).leaf_list
