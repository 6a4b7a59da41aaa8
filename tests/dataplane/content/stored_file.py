"""A sample file for the embedded store's tests, and helpers that inspect the store's directory."""

import contextlib
import os
from pathlib import Path

from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content.unixfs import hash_bytes, slice_digest
from tests.dataplane.content.wire import pattern

DATA = pattern(4 * CHUNK_SIZE + 321)
FILE = hash_bytes(DATA)


def chunk(index: int) -> bytes:
    return DATA[index * CHUNK_SIZE : (index + 1) * CHUNK_SIZE]


def tail_name(first: int) -> bytes:
    """Slice digest of the chunks from `first` on."""
    return slice_digest(FILE.leaf_list[first * 32 :])


def everything(folder: Path) -> set[str]:
    return {str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file()}


def nothing_without_a_name(folder: Path) -> bool:
    """Return whether no deleted file in `folder` is still open and using disk space."""
    nameless = []
    for link in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            if link.stat().st_nlink == 0:
                nameless.append(os.readlink(link))
    return not [target for target in nameless if target.startswith(str(folder))]
