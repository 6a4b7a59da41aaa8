"""Partial files and assemblies in the embedded store, its quota, and full disks."""

import errno
import os
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from swarmp2p.core.errors import ContentUnavailable, QuotaExceeded
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.dataplane.content.unixfs import slice_digest
from tests.dataplane.content.stored_file import DATA, FILE, chunk, everything, nothing_without_a_name


@pytest.mark.parametrize("has_copy", [False, True])
@pytest.mark.parametrize("kind", ["download", "assembly"])
def test_a_file_that_is_collected_after_its_last_chunk_is_unavailable(
    tmp_path: Path, kind: str, has_copy: bool
) -> None:
    store = EmbeddedStore(tmp_path)
    part = store.begin(FILE.digest, len(DATA), FILE.leaf_list) if kind == "download" else store.assemble("a", len(DATA))
    part.write_chunks(0, DATA)
    store.collect(())
    if has_copy:
        store.put(DATA)
    with pytest.raises(ContentUnavailable):
        part.finish(FILE.digest)
    assert store.used() == (len(DATA) if has_copy else 0)
    assert nothing_without_a_name(tmp_path)


def test_two_assemblies_of_one_file_are_deduplicated(tmp_path: Path) -> None:
    store = EmbeddedStore(tmp_path)
    parts = [store.assemble(name, len(DATA)) for name in ("a", "b")]
    for part in parts:
        for i in range(5):
            part.write_chunks(i, chunk(i))
    names = [part.seal_slice(i, i + 2) for i, part in enumerate(parts)]
    for part in parts:
        part.finish(FILE.digest)
    assert store.used() == len(DATA)
    assert nothing_without_a_name(tmp_path)
    assert [part.read_chunk(1) for part in parts] == [chunk(1)] * 2
    assert [store.held(name) for name in names] == [b"\x03", b"\x03"]
    assert [store.held(name) for name in names] == [EmbeddedStore(tmp_path).held(name) for name in names]


@pytest.mark.parametrize("how", ["assembly", "put"])
def test_put_or_assembly_completes_a_partial_download_of_the_same_file(tmp_path: Path, how: str) -> None:
    store = EmbeddedStore(tmp_path)
    partial = store.begin(FILE.digest, FILE.size, FILE.leaf_list)
    target = partial.target(0, FILE.leaf_list, FILE.digest)
    sealed = FILE.leaf_list[32:96]
    partial.target(1, sealed, slice_digest(sealed))
    for i in range(2):
        target.write_chunks(i, chunk(i))
    if how == "put":
        store.put(DATA)
    else:
        assembly = store.assemble("a", len(DATA))
        for i in range(5):
            assembly.write_chunks(i, chunk(i))
        assembly.finish(FILE.digest)
    target.write_chunks(2, chunk(2))  # a chunk that was still in flight
    assert target.missing() == []
    partial.finish(FILE.digest)
    assert [partial.read_chunk(i) for i in range(5)] == [chunk(i) for i in range(5)]
    assert store.held(slice_digest(sealed)) == b"\x03"
    assert store.used() == len(DATA)
    assert everything(tmp_path) == {f"objects/{FILE.digest.hex()}", f"objects/{FILE.digest.hex()}.leaves"}
    assert nothing_without_a_name(tmp_path)
    store.collect(())
    assert (store.used(), everything(tmp_path)) == (0, set())
    assert nothing_without_a_name(tmp_path)
    store.close()


def test_a_finished_assembly_cannot_be_changed(tmp_path: Path) -> None:
    store = EmbeddedStore(tmp_path)
    part = store.assemble("a", len(DATA))
    for i in range(5):
        part.write_chunks(i, chunk(i))
    part.finish(FILE.digest)
    assert part.write_chunks(0, chunk(0)) == FILE.leaf_list[:32]
    with pytest.raises(ContentUnavailable, match="is already complete"):
        part.write_chunks(0, chunk(1))
    assert store.read(FILE.digest) == DATA
    store.collect([])
    with pytest.raises(ContentUnavailable):
        part.read_chunk(0)
    assert store.assemble("a", len(DATA)).missing() == [0, 1, 2, 3, 4]


def test_part_is_thread_safe(tmp_path: Path) -> None:
    store = EmbeddedStore(tmp_path)
    part = store.begin(FILE.digest, FILE.size, FILE.leaf_list)
    target = part.target(0, FILE.leaf_list, FILE.digest)
    failures: list[BaseException] = []

    def work(first: int) -> None:
        try:
            for i in range(5):
                target.write_chunks((first + i) % 5, chunk((first + i) % 5))
                assert store.read_chunk(FILE.digest, (first + i) % 5) == chunk((first + i) % 5)
            part.finish(FILE.digest)
        except BaseException as error:
            failures.append(error)

    threads = [threading.Thread(target=work, args=(i,)) for i in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert failures == []
    assert store.read(FILE.digest) == DATA
    assert store.used() == len(DATA)


def test_writes_beyond_the_size_limit_are_rejected(tmp_path: Path) -> None:
    store = EmbeddedStore(tmp_path, quota=len(DATA) + CHUNK_SIZE)
    source = tmp_path / "source"
    source.write_bytes(DATA)
    store.put(source)
    with pytest.raises(QuotaExceeded, match="quota"):
        store.put(DATA[1:])
    moved = store.scratch()
    moved.write_bytes(DATA[1:])
    with pytest.raises(QuotaExceeded):
        store.put(moved, move=True)
    assert moved.exists()
    part = store.assemble("r1", len(DATA))
    part.write_chunks(0, bytes(CHUNK_SIZE))
    part.write_chunks(0, chunk(0))
    with pytest.raises(QuotaExceeded):
        part.write_chunks(1, chunk(1))
    assert part.missing() == [1, 2, 3, 4]
    assert store.used() == len(DATA) + CHUNK_SIZE
    part.discard()
    assert store.used() == len(DATA)


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT])
@pytest.mark.parametrize("act", ["put", "begin", "assemble", "write", "export"])
def test_full_disk_raises_quota_exceeded_and_leaves_no_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, act: str, code: int
) -> None:
    store = EmbeddedStore(tmp_path / "store")
    kept = store.put(b"kept")
    part = store.assemble("r0", len(DATA))
    before = everything(tmp_path)

    def full(*args: object) -> int:
        raise OSError(code, os.strerror(code))

    with monkeypatch.context() as patched:
        patched.setattr(os, "pwrite", full)
        patched.setattr(os, "fsync", full)
        acts: dict[str, Callable[[], object]] = {
            "put": lambda: store.put(DATA),
            "begin": lambda: store.begin(FILE.digest, FILE.size, FILE.leaf_list),
            "assemble": lambda: store.assemble("r1", 10),
            "write": lambda: part.write_chunks(1, chunk(1)),
            "export": lambda: store.export(kept.digest, tmp_path / "copy"),
        }
        with pytest.raises(QuotaExceeded, match=r"The disk that holds .* is full") as caught:
            acts[act]()
    assert "Free up disk space" in caught.value.hint
    assert everything(tmp_path) == before
    assert store.used() == 4
    assert part.missing() == [0, 1, 2, 3, 4]
    store.put(DATA)
    assert EmbeddedStore(tmp_path / "store").read(FILE.digest) == DATA


def test_consecutive_chunks_are_read_together(tmp_path: Path) -> None:
    store = EmbeddedStore(tmp_path)
    part = store.begin(FILE.digest, FILE.size, FILE.leaf_list)
    target = part.target(0, FILE.leaf_list, FILE.digest)
    for index in (0, 1, 3, 4):
        target.write_chunks(index, chunk(index))
    assert store.serve_chunks(FILE.digest, range(5)) == chunk(0) + chunk(1)
    assert store.serve_chunks(FILE.digest, range(3, 5)) == chunk(3) + chunk(4)
    for missing in (range(2, 5), range(5, 6), range(-1, 2)):
        with pytest.raises(ContentUnavailable):
            store.serve_chunks(FILE.digest, missing)
    target.write_chunks(2, chunk(2))
    part.finish(FILE.digest)
    assert store.serve_chunks(FILE.digest, range(1, 5)) == DATA[CHUNK_SIZE:]


def test_unverified_chunks_are_served_singly_after_a_restart(tmp_path: Path) -> None:
    EmbeddedStore(tmp_path).put(DATA)
    store = EmbeddedStore(tmp_path)
    assert [store.serve_chunks(FILE.digest, range(i, 5)) for i in range(5)] == [chunk(i) for i in range(5)]
    assert store.serve_chunks(FILE.digest, range(5)) == DATA
