"""Slow file deletion does not block the store."""

import os
import threading
from pathlib import Path
from typing import Any

import pytest

from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.dataplane.content.partial_files import HashedChunkRange, RewritableMetadataFile, StoredFileMetadata
from tests.dataplane.content.stored_file import DATA, FILE, chunk, everything

TIMEOUT = 30


def test_store_stays_usable_while_collected_files_are_deleted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = EmbeddedStore(tmp_path)
    store.put(DATA)
    store.assemble("old", len(DATA)).write_chunks(0, chunk(0))
    busy, free = threading.Event(), threading.Event()
    unlink = os.unlink

    def slow(*args: Any, **kwargs: Any) -> None:
        busy.set()
        assert free.wait(TIMEOUT)
        unlink(*args, **kwargs)

    with monkeypatch.context() as patched:
        patched.setattr(os, "unlink", slow)
        removing = threading.Thread(target=store.collect, args=([],))
        removing.start()
        assert busy.wait(TIMEOUT)
        assert not store.has(FILE.digest)
        part = store.assemble("new", len(DATA))
        part.write_chunks(0, DATA)
        assert part.seal_slice(0, 5)
        free.set()
        removing.join()
    part.finish(FILE.digest)
    assert store.read(FILE.digest) == DATA
    assert everything(tmp_path) == {f"objects/{FILE.digest.hex()}", f"objects/{FILE.digest.hex()}.leaves"}


def test_replaced_metadata_file_is_freed_on_close(tmp_path: Path) -> None:
    path = tmp_path / "record"
    record = RewritableMetadataFile(path)
    first = StoredFileMetadata(FILE.size, ())
    record.write(first)
    before = path.stat().st_ino
    whole = StoredFileMetadata(FILE.size, (HashedChunkRange(FILE.digest, 0, FILE.leaf_list),))
    record.write(whole)
    assert StoredFileMetadata.decode(path.read_bytes()) == whole

    def is_open(inode: int) -> bool:
        return any(entry.exists() and entry.stat().st_ino == inode for entry in Path("/proc/self/fd").iterdir())

    assert is_open(before)
    record.close()
    assert not is_open(before)
