"""A lock that shows other processes that a node is running.

A process ID cannot show this, because containers reuse their IDs and do not see each other's processes. Probing the lock
that keeps a second node out could make a starting node fail, so this lock is a separate one.
"""

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from swarmp2p.common.locks import open_locked
from swarmp2p.core.errors import ConfigError

RUNNING_LOCK_FILE = "running.lock"


@contextmanager
def mark_running(directory: Path) -> Iterator[None]:
    """Make `running_since(directory)` answer during the block. Nothing is marked if `directory` cannot be written."""
    with ExitStack() as stack:
        with suppress(OSError, ConfigError):
            stack.callback(os.close, lock := open_locked(directory / RUNNING_LOCK_FILE, shared=True))
            os.utime(lock)
        yield


def running_since(directory: Path) -> float | None:
    """Return the Unix time at which a running process has marked `directory`, or None if there is no such process."""
    path = directory / RUNNING_LOCK_FILE
    try:
        if path.exists():
            os.close(open_locked(path, wait=False))
    except BlockingIOError:
        # Another reader's probe also blocks this one, but unlike a node's lock, it keeps out a shared lock too.
        with suppress(BlockingIOError):
            os.close(open_locked(path, wait=False, shared=True))
            return path.stat().st_mtime
        os.close(open_locked(path, shared=True))  # Wait for that probe to end.
        return running_since(directory)
    return None
