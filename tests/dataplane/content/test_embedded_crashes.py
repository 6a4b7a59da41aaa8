"""Recovery of the embedded store from crashes and disk corruption."""

import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from swarmp2p.core.errors import ContentCorrupt
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.dataplane.content.unixfs import hash_bytes
from tests.dataplane.content.stored_file import DATA, FILE, chunk, everything, tail_name


class Killed(BaseException):
    """Simulates the death of the process."""


class KillAt:
    """Raises `Killed` at the n-th system call that changes the disk. A write is left half done."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, at: int) -> None:
        self.left = at
        for name in ("pwrite", "replace", "rename", "link", "fsync", "ftruncate", "unlink", "rmdir"):
            monkeypatch.setattr(os, name, self._wrap(getattr(os, name), name))

    def _wrap(self, function: Callable[..., Any], name: str) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            if self.left < 0:
                raise Killed
            self.left -= 1
            if self.left < 0:
                if name == "pwrite":
                    function(args[0], bytes(args[1])[: len(args[1]) // 2], args[2])
                raise Killed
            return function(*args, **kwargs)

        return call


def run_store_round(folder: Path) -> None:
    store = EmbeddedStore(folder)
    store.put(b"own update")
    part = store.assemble("r1", len(DATA))
    for i in range(3):
        part.write_chunks(i, chunk(i))
    part.seal_slice(0, 3)
    target = part.target(3, FILE.leaf_list[3 * 32 :], tail_name(3))
    for i in target.missing():
        target.write_chunks(i, chunk(3 + i))
    part.finish(FILE.digest)
    store.collect([FILE.digest])
    store.close()


@pytest.mark.integration
def test_store_is_consistent_and_resumes_after_a_crash_at_any_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for step in range(1000):
        folder = tmp_path / str(step)
        with monkeypatch.context() as patched:
            KillAt(patched, step)
            try:
                run_store_round(folder)
            except Killed:
                finished = False
            else:
                finished = True
        again = EmbeddedStore(folder)
        for digest in (FILE.digest, hash_bytes(b"own update").digest):
            if again.has(digest):
                assert hash_bytes(again.read(digest)).digest == digest
        part = again.assemble("r1", len(DATA))
        for i in range(5):
            if i not in part.missing():
                assert part.read_chunk(i) == chunk(i)
        again.close()
        run_store_round(folder)
        last = EmbeddedStore(folder)
        assert last.read(FILE.digest) == DATA
        assert last.held(tail_name(3)) == b"\x03"
        assert last.used() == len(DATA)
        assert everything(folder) == {f"objects/{FILE.digest.hex()}", f"objects/{FILE.digest.hex()}.leaves"}
        last.close()
        shutil.rmtree(folder)
        if finished:
            assert step > 20
            return
    pytest.fail("it never ran to its end")


def test_an_assembly_resumes_with_what_was_sealed_or_fetched(tmp_path: Path) -> None:
    store = EmbeddedStore(tmp_path)
    part = store.assemble("r1", len(DATA))
    for i in range(3):
        part.write_chunks(i, chunk(i))
    name = part.seal_slice(0, 2)
    part.target(3, FILE.leaf_list[3 * 32 :], tail_name(3)).write_chunks(1, chunk(4))
    again = EmbeddedStore(tmp_path)
    part = again.assemble("r1", len(DATA))
    assert part.missing() == [2, 3], "chunk 2 was neither sealed nor expected, so nobody knows if it is right"
    assert again.held(name) == b"\x03"
    assert again.held(tail_name(3)) == b"\x02"
    assert again.used() == 2 * CHUNK_SIZE + 321


def test_torn_chunk_counts_as_missing_after_a_restart(tmp_path: Path) -> None:
    store = EmbeddedStore(tmp_path)
    part = store.begin(FILE.digest, FILE.size, FILE.leaf_list)
    part.write_chunks(1, chunk(1))
    part.write_chunks(2, chunk(2))
    with next(tmp_path.glob("parts/*/data")).open("r+b") as raw:
        raw.seek(2 * CHUNK_SIZE + 100)
        raw.write(bytes(100))
    again = EmbeddedStore(tmp_path)
    assert again.begin(FILE.digest, FILE.size, FILE.leaf_list).missing() == [0, 2, 3, 4]


@pytest.mark.parametrize("damage", ["flip", "truncate", "lengthen", "leaves", "no leaves"])
def test_file_corruption_is_detected_and_intact_chunks_are_kept(tmp_path: Path, damage: str) -> None:
    store = EmbeddedStore(tmp_path)
    store.put(DATA)
    path = store.path(FILE.digest)
    leaves = path.with_name(path.name + ".leaves")
    store.close()
    if damage == "flip":
        with path.open("r+b") as raw:
            raw.seek(CHUNK_SIZE + 5)
            raw.write(b"flipped")
    elif damage == "truncate":
        os.truncate(path, 3 * CHUNK_SIZE + 10)
    elif damage == "lengthen":
        os.truncate(path, len(DATA) + 1)
    elif damage == "leaves":
        leaves.write_bytes(leaves.read_bytes()[:-50])
    else:
        leaves.unlink()
    again = EmbeddedStore(tmp_path)
    if damage == "flip":
        with pytest.raises(ContentCorrupt, match="Chunk 1 of"):
            again.read(FILE.digest)
    part = again.begin(FILE.digest, FILE.size, FILE.leaf_list)
    missing = {"flip": [1], "truncate": [3, 4]}.get(damage, [])
    assert part.missing() == missing
    for i in missing:
        part.write_chunks(i, chunk(i))
    part.finish(FILE.digest)
    assert again.read(FILE.digest) == DATA
    assert again.used() == len(DATA)


def test_a_file_whose_leaf_list_and_data_are_damaged_is_dropped(tmp_path: Path) -> None:
    store = EmbeddedStore(tmp_path)
    store.put(DATA)
    path = store.path(FILE.digest)
    path.write_bytes(b"something else")
    path.with_name(path.name + ".leaves").unlink()
    again = EmbeddedStore(tmp_path)
    assert not again.has(FILE.digest)
    assert everything(tmp_path) == set()
