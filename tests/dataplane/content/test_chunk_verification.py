"""A store accepts, serves and completes only chunks that match their hashes."""

from contextlib import closing
from hashlib import sha256
from unittest.mock import Mock

import pytest

from swarmp2p.core.errors import ContentCorrupt, ContentUnavailable
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content.partial_files import (
    CompleteFile,
    CompleteFileToPartialAdapter,
    HashedChunkRange,
    OnDiskPartialFile,
    StoredFileMetadata,
)
from swarmp2p.dataplane.content.unixfs import each_chunk, hash_bytes, require_fit, root

CHUNKS = [b"a" * CHUNK_SIZE, b"b" * CHUNK_SIZE, b"end"]
DATA = b"".join(CHUNKS)
LEAVES = b"".join(sha256(chunk).digest() for chunk in CHUNKS)
DIGEST = hash_bytes(DATA).digest
TAIL = LEAVES[32:]
TAIL_DIGEST = sha256(TAIL).digest()
WHOLE = HashedChunkRange(DIGEST, 0, LEAVES)


def open_part(folder, spans=(), **callbacks):
    unused = {name: Mock() for name in ("add_usage", "on_span", "on_finished", "flush_file", "on_discarded")}
    return closing(OnDiskPartialFile(folder, StoredFileMetadata(len(DATA), spans), **(unused | callbacks)))


@pytest.fixture
def part(tmp_path):
    with open_part(tmp_path) as part:
        yield part


@pytest.mark.parametrize(
    ("first", "length", "size"), [(0, 0, 0), (0, 3, 3), (0, CHUNK_SIZE, 300_000), (1, 1, CHUNK_SIZE + 1)]
)
def test_whole_chunks_fit(first, length, size):
    require_fit(first, bytes(length), size)


@pytest.mark.parametrize(("first", "length", "size"), [(0, 0, 3), (0, 2, 3), (0, CHUNK_SIZE, 3), (-1, CHUNK_SIZE, 3)])
def test_incomplete_or_misplaced_chunks_do_not_fit(first, length, size):
    with pytest.raises(ValueError, match="Cannot write"):
        require_fit(first, bytes(length), size)


def test_data_is_split_into_numbered_chunks():
    assert [(index, len(chunk)) for index, chunk in each_chunk(5, DATA)] == [(5, 262_144), (6, 262_144), (7, 3)]


def test_a_file_needs_one_hash_for_each_chunk():
    with pytest.raises(ContentCorrupt, match="Expected 3"):
        root(TAIL, len(DATA))


@pytest.mark.parametrize(
    ("first", "leaves", "name"),
    [
        (0, LEAVES[::-1], DIGEST),
        (1, LEAVES, DIGEST),
        (1, TAIL, DIGEST),
        (0, b"", sha256(b"").digest()),
        (0, bytes(33), sha256(bytes(33)).digest()),
    ],
    ids=["other hashes", "shifted file", "other name", "empty", "incomplete hash"],
)
def test_a_list_of_hashes_must_match_its_digest(part, first, leaves, name):
    with pytest.raises(ContentCorrupt):
        part.target(first, leaves, name)


@pytest.mark.parametrize("first", [-1, 2])
def test_a_slice_must_lie_inside_the_file(part, first):
    with pytest.raises(ValueError, match="out of range"):
        part.target(first, TAIL, TAIL_DIGEST)


@pytest.mark.parametrize(("index", "data"), [(2, b"End"), (0, CHUNKS[1]), (-1, b"end"), (3, b"end")], ids=range(4))
def test_a_changed_or_misplaced_chunk_is_not_stored(part, index, data):
    with pytest.raises(ContentCorrupt, match="expected hash"):
        part.target(0, LEAVES, DIGEST).write_chunks(index, data)
    assert part.missing() == [0, 1, 2]


def test_a_short_chunk_is_refused_in_the_middle_of_a_file_despite_its_hash(part):
    with pytest.raises(ContentCorrupt, match="Cannot write"):
        part.target(0, TAIL, TAIL_DIGEST).write_chunks(1, b"end")


def test_a_slice_lacks_the_chunks_that_are_absent_or_have_other_content(part):
    target = part.target(1, TAIL, TAIL_DIGEST)
    part.write_chunks(2, b"old")
    assert (target.missing(), target.missing(0, 1)) == ([0, 1], [0])
    target.write_chunks(1, b"end")
    assert target.missing() == [0]
    target.write_chunks(0, CHUNKS[1])
    assert part.serve_chunks(range(1, 3)) == CHUNKS[1] + b"end"


@pytest.mark.parametrize("index", [-1, 1, 3])
def test_only_stored_chunks_are_read(part, index):
    part.write_chunks(0, CHUNKS[0])
    part.write_chunks(2, b"end")
    assert part.read_chunk(0) == part.serve_chunks(range(1)) == CHUNKS[0]
    with pytest.raises(ContentUnavailable):
        part.read_chunk(index)
    with pytest.raises(ContentUnavailable):
        part.serve_chunks(range(index, index + 1))


def test_a_chunk_that_was_damaged_on_disk_is_missing_again(part):
    part.write_chunks(0, DATA)
    part.data_path.write_bytes(DATA[:-1] + b"!")
    with pytest.raises(ContentCorrupt, match="Chunk 2"):
        part.read_chunk(2)
    assert part.missing() == [2]


def test_a_restart_keeps_only_intact_chunks_whatever_the_quota(part):
    part.write_chunks(1, CHUNKS[1] + b"End")
    add_usage = Mock()
    with open_part(part.folder, (WHOLE,), add_usage=add_usage) as reopened:
        reopened.rescan()
        assert reopened.missing() == [0, 2]
    add_usage.assert_called_once_with(CHUNK_SIZE, False)


def test_a_file_is_completed_only_with_all_of_the_right_chunks(tmp_path):
    on_finished = Mock()
    with open_part(tmp_path, (WHOLE,), on_finished=on_finished) as part:
        with pytest.raises(ContentUnavailable):
            part.finish(DIGEST)
        part.write_chunks(0, DATA[:-1] + b"!")
        part.seal_slice(1, 3)
        with pytest.raises(ContentCorrupt):
            part.finish(DIGEST)
        part.target(1, TAIL, TAIL_DIGEST).write_chunks(1, b"end")
        part.finish(DIGEST)
    spans = (WHOLE, HashedChunkRange(TAIL_DIGEST, 1, TAIL))
    on_finished.assert_called_once_with(part, StoredFileMetadata(len(DATA), spans))


def test_a_complete_file_is_verified_chunk_by_chunk_before_it_is_served(tmp_path):
    (tmp_path / "file").write_bytes(DATA[:-1] + b"!")
    file = CompleteFile(tmp_path / "file", StoredFileMetadata(len(DATA), (WHOLE,)), hashed=False)
    assert file.holds(WHOLE, 0)
    assert file.serve_chunks(range(3)) == CHUNKS[0]
    assert file.serve_chunks(range(1, 3)) == CHUNKS[1]
    assert file.serve_chunks(range(2)) == CHUNKS[0] + CHUNKS[1]
    with pytest.raises(ContentCorrupt, match="Chunk 2"):
        file.serve_chunks(range(2, 3))


def test_a_complete_file_satisfies_only_downloads_of_its_own_content():
    part = CompleteFileToPartialAdapter(Mock(), WHOLE, len(DATA))
    assert part.target(1, TAIL, TAIL_DIGEST).missing() == []
    part.finish(DIGEST)
    with pytest.raises(ContentCorrupt):
        part.target(0, TAIL, TAIL_DIGEST)
    with pytest.raises(ContentCorrupt):
        part.finish(TAIL_DIGEST)
