"""Partial files in the rotated layout of earlier releases.

The file `data-N` starts with chunk N and wraps around. It was reused, so missing chunks may hold arbitrary bytes.
"""

from collections.abc import Collection
from pathlib import Path

import pytest

from swarmp2p.core.errors import ContentUnavailable
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.dataplane.content.partial_files import HashedChunkRange, StoredFileMetadata
from swarmp2p.dataplane.content.read_only_store import StoreDirectoryReader
from swarmp2p.dataplane.content.unixfs import hash_bytes
from tests.dataplane.content.wire import pattern

DATA = pattern(4 * CHUNK_SIZE + 321)
FILE = hash_bytes(DATA)
CHUNKS = [DATA[at : at + CHUNK_SIZE] for at in range(0, len(DATA), CHUNK_SIZE)]

circular = pytest.mark.parametrize(
    ("first", "held"), [(1, (1, 2)), (3, (3, 4, 0)), (4, (4,)), (4, (4, 0, 1)), (2, (0, 1, 2, 3, 4)), (1, ())]
)


def part_of_a_file(folder: Path, first: int, held: Collection[int], before: bytes = b"") -> Path:
    """A part that holds some chunks, in a data file that begins with `first`.

    Args:
        before: the byte that fills missing chunks. If empty, they are sparse holes.
    """
    part = folder / "parts" / f"f-{FILE.digest.hex()}"
    part.mkdir(parents=True)
    (part / "record").write_bytes(
        StoredFileMetadata(FILE.size, (HashedChunkRange(FILE.digest, 0, FILE.leaf_list),)).encode()
    )
    with (part / f"data-{first}").open("wb") as data:
        data.write(before * (len(CHUNKS) * CHUNK_SIZE))
        for index in held:
            data.seek((index - first) % len(CHUNKS) * CHUNK_SIZE)
            data.write(CHUNKS[index])
        data.truncate(len(CHUNKS) * CHUNK_SIZE)
    return part


@circular
@pytest.mark.parametrize("before", [b"", b"x"], ids=["holes", "another file"])
def test_rotated_part_is_resumed(tmp_path: Path, first: int, held: Collection[int], before: bytes) -> None:
    part_of_a_file(tmp_path, first, held, before)
    for _ in range(2):  # as it was left, and as this release leaves it
        store = EmbeddedStore(tmp_path)
        for index in held:
            assert store.read_chunk(FILE.digest, index) == CHUNKS[index]
        part = store.begin(FILE.digest, FILE.size, FILE.leaf_list)
        assert part.missing() == [index for index in range(len(CHUNKS)) if index not in held]
        store.close()
    store = EmbeddedStore(tmp_path)
    part = store.begin(FILE.digest, FILE.size, FILE.leaf_list)
    for index in part.missing():
        part.write_chunks(index, CHUNKS[index])
    part.finish(FILE.digest)
    assert store.path(FILE.digest).read_bytes() == DATA
    store.close()
    assert EmbeddedStore(tmp_path).read(FILE.digest) == DATA


@circular
def test_read_only_access_does_not_modify_a_rotated_part(tmp_path: Path, first: int, held: Collection[int]) -> None:
    part = part_of_a_file(tmp_path, first, held, b"x")
    there = {path.name: path.read_bytes() for path in part.iterdir()}
    archive = StoreDirectoryReader(tmp_path)
    for index, chunk in enumerate(CHUNKS):
        if index in held:
            assert archive.read_chunk(FILE.digest, index) == chunk
        else:
            with pytest.raises(ContentUnavailable):
                archive.read_chunk(FILE.digest, index)
    assert {path.name: path.read_bytes() for path in part.iterdir()} == there


@pytest.mark.parametrize(("name", "length"), [("copy", 2 * CHUNK_SIZE), ("data", len(DATA))])
def test_part_recovers_from_a_crash_during_reordering(tmp_path: Path, name: str, length: int) -> None:
    """Earlier releases copied the chunks in order to `copy`, renamed that to `data`, and then deleted `data-N`."""
    part = part_of_a_file(tmp_path, 3, range(len(CHUNKS)))
    (part / name).write_bytes(DATA[:length])
    assert [StoreDirectoryReader(tmp_path).read_chunk(FILE.digest, index) for index in range(len(CHUNKS))] == CHUNKS
    store = EmbeddedStore(tmp_path)
    store.begin(FILE.digest, FILE.size, FILE.leaf_list).finish(FILE.digest)
    assert store.path(FILE.digest).read_bytes() == DATA
    store.close()
