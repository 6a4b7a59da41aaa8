"""Unflushed files in the embedded store, and recovery from power failures."""

import contextlib
import errno
import os
from pathlib import Path

import pytest

from swarmp2p.core.errors import ContentCorrupt, ContentUnavailable, QuotaExceeded
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content import partial_files as part_module
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.dataplane.content.interface import PartFinishesUnflushed, PartFlushesChunks
from swarmp2p.dataplane.content.unixfs import slice_digest
from tests.dataplane.content.stored_file import DATA, FILE, chunk, everything, nothing_without_a_name

SLICE = slice_digest(FILE.leaf_list[32:96])
NAME = FILE.digest.hex()


def test_put_unflushed_defers_fsync_until_flush(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store, path = EmbeddedStore(tmp_path / "store"), tmp_path / "update"
    path.write_bytes(DATA)
    flushed: list[str] = []
    fsync = os.fsync

    def noted(handle: int) -> None:
        flushed.append(Path(os.readlink(f"/proc/self/fd/{handle}")).name)
        fsync(handle)

    monkeypatch.setattr(os, "fsync", noted)
    assert store.put_unflushed(path) == FILE
    assert flushed == []
    store.flush(FILE.digest)
    name = FILE.digest.hex()
    assert flushed == [name, name + ".leaves", "objects"]


@pytest.mark.parametrize("lost", ["nothing", "record", "chunk", "end", "data", "all"])
def test_unflushed_file_is_intact_or_repairable_after_a_power_failure(tmp_path: Path, lost: str) -> None:
    store, path = EmbeddedStore(tmp_path / "store"), tmp_path / "update"
    path.write_bytes(DATA)
    store.put_unflushed(path)
    store.close()
    data = tmp_path / "store" / "objects" / FILE.digest.hex()
    if lost in ("record", "all"):
        os.truncate(data.with_name(data.name + ".leaves"), 0)
    if lost in ("data", "all"):
        os.truncate(data, 0)
    if lost == "end":
        os.truncate(data, len(DATA) - 400)
    if lost == "chunk":
        data.write_bytes(DATA[:CHUNK_SIZE] + bytes(CHUNK_SIZE) + DATA[2 * CHUNK_SIZE :])
    store = EmbeddedStore(tmp_path / "store")
    missing = {"nothing": [], "record": [], "chunk": [1], "end": [3, 4], "data": [*range(5)], "all": [*range(5)]}[lost]
    with contextlib.suppress(ContentCorrupt, ContentUnavailable):
        assert store.read(FILE.digest) == DATA
    part = store.begin(FILE.digest, FILE.size, FILE.leaf_list)
    assert part.missing() == missing
    for index in missing:
        part.write_chunks(index, chunk(index))
    part.finish(FILE.digest)
    assert store.read(FILE.digest) == DATA


def finished_unflushed(folder: Path) -> EmbeddedStore:
    """Return a store with a finished assembly of which only the slice of chunks 1 and 2 is flushed."""
    store = EmbeddedStore(folder)
    part = store.assemble("a", len(DATA))
    for index in (1, 2):
        part.write_chunks(index, chunk(index))
    assert part.seal_slice(1, 3) == SLICE
    assert isinstance(part, PartFlushesChunks)
    part.flush_chunks(range(1, 3))
    for index in (0, 3, 4):
        part.write_chunks(index, chunk(index))
    part.seal_slice(0, 1)
    part.seal_slice(3, 5)
    assert isinstance(part, PartFinishesUnflushed)
    part.finish_unflushed(FILE.digest)
    return store


def test_finished_file_is_readable_before_it_is_flushed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    flushed: list[int] = []
    store = finished_unflushed(tmp_path)
    monkeypatch.setattr(os, "fsync", flushed.append)
    assert store.read(FILE.digest) == DATA
    assert store.path(FILE.digest).read_bytes() == DATA
    assert store.used() == len(DATA)
    part = store.assemble("a", len(DATA))
    part.finish(FILE.digest)
    assert flushed
    assert everything(tmp_path) == {f"objects/{NAME}", f"objects/{NAME}.leaves"}
    assert store.held(SLICE) == b"\x03"
    assert [part.read_chunk(i) for i in range(5)] == [chunk(i) for i in range(5)]


LOST: dict[str, list[int]] = {
    "nothing": [],
    "leaves": [],
    "name": [],
    "record": [0, 3, 4],
    "chunk": [0],
    "both": [0, 3, 4],
}


@pytest.mark.parametrize("lost", LOST)
def test_flushed_slice_survives_a_power_failure(tmp_path: Path, lost: str) -> None:
    finished_unflushed(tmp_path).close()
    data, folder = tmp_path / "objects" / NAME, tmp_path / "parts" / "a-a"
    if lost in ("leaves", "both"):
        os.truncate(data.with_name(NAME + ".leaves"), 0)
    if lost == "name":
        data.unlink()
    if lost in ("record", "both"):
        os.truncate(folder / "record", 0)
    if lost == "chunk":
        with data.open("r+b") as file:
            file.write(bytes(CHUNK_SIZE))
    store = EmbeddedStore(tmp_path)
    assert [store.read_chunk(SLICE, i) for i in range(2)] == [chunk(1), chunk(2)]
    assert store.has(FILE.digest) == (not LOST[lost] and lost != "name")
    part = store.assemble("a", len(DATA)) if lost == "name" else store.begin(FILE.digest, FILE.size, FILE.leaf_list)
    assert part.missing() == LOST[lost]
    for index in LOST[lost]:
        part.write_chunks(index, chunk(index))
    part.finish(FILE.digest)
    assert store.read(FILE.digest) == DATA
    store.collect([FILE.digest])
    assert everything(tmp_path) == {f"objects/{NAME}", f"objects/{NAME}.leaves"}


def test_flush_chunks_syncs_only_the_given_range(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Other members' slices arrive meanwhile and must not delay the flush."""
    flushed: list[tuple[int, int]] = []
    monkeypatch.setattr(part_module, "sync_file_range", lambda _, start, length: flushed.append((start, length)))
    store = finished_unflushed(tmp_path)
    part = store.assemble("a", len(DATA))
    assert isinstance(part, PartFlushesChunks)
    part.flush_chunks(range(3, 5))
    part.flush_chunks(range(0))
    assert flushed == [(CHUNK_SIZE, 2 * CHUNK_SIZE), (3 * CHUNK_SIZE, len(DATA) - 3 * CHUNK_SIZE), (0, 0)]
    store.close()
    for record in (tmp_path / "parts" / "a-a" / "record", tmp_path / "objects" / f"{NAME}.leaves"):
        os.truncate(record, 0)  # by a power failure
    assert EmbeddedStore(tmp_path).read(FILE.digest) == DATA


def test_finished_file_reverts_to_a_part_if_the_flush_hits_a_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = finished_unflushed(tmp_path)
    part = store.assemble("a", len(DATA))
    with monkeypatch.context() as full:

        def refuse(handle: int) -> None:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

        full.setattr(os, "fsync", refuse)
        with pytest.raises(QuotaExceeded):
            part.flush()
    assert not store.has(FILE.digest)
    assert store.assemblies() == {"a"}
    assert store.used() == len(DATA)
    assert store.read_chunk(SLICE, 0) == chunk(1)
    part.finish(FILE.digest)
    assert store.read(FILE.digest) == DATA
    assert everything(tmp_path) == {f"objects/{NAME}", f"objects/{NAME}.leaves"}


def test_finish_unflushed_works_without_hard_links(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr(os, "link", refuse)
    finished_unflushed(tmp_path).close()
    assert EmbeddedStore(tmp_path).read(FILE.digest) == DATA


def test_a_finished_file_that_is_collected_before_it_is_flushed_leaves_nothing(tmp_path: Path) -> None:
    store = finished_unflushed(tmp_path)
    part = store.assemble("a", len(DATA))
    store.collect([])
    assert (store.used(), everything(tmp_path)) == (0, set())
    with pytest.raises(ContentUnavailable):
        store.flush(FILE.digest)
    part.flush()
    assert nothing_without_a_name(tmp_path)


@pytest.mark.parametrize("is_damaged", [False, True])
def test_an_unflushed_file_is_verified_before_its_path_is_used_again(tmp_path: Path, is_damaged: bool) -> None:
    """A merged model can equal the member's own update, and the peer maps it without `read`."""
    store, path = EmbeddedStore(tmp_path / "store"), tmp_path / "update"
    path.write_bytes(DATA)
    store.put_unflushed(path)
    if is_damaged:
        store.path(FILE.digest).write_bytes(bytes(len(DATA)))
    store.close()
    store = EmbeddedStore(tmp_path / "store")
    assert store.verify(FILE.digest) != is_damaged
    assert store.has(FILE.digest) != is_damaged
    store.close()
