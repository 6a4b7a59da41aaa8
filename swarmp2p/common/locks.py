"""File locks that end with the process that took them, and descriptors that forked processes do not keep.

A lock or a listening socket stays in use until every copy of its descriptor is closed. A forked child, such as a worker of
PyTorch's `DataLoader`, gets copies of all descriptors and can outlive a killed parent. `O_CLOEXEC` does not help, because
such a child never calls `exec`.
"""

import os
import socket
import stat
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from swarmp2p.common.platform_support import WINDOWS_ERROR
from swarmp2p.core.errors import ConfigError

try:
    import fcntl
except ModuleNotFoundError as error:
    raise ImportError(WINDOWS_ERROR) from error

_descriptors_excluded_from_forks: dict[int, tuple[int, object]] = {}
"""The descriptors that children must not keep, each with the identity of the file or socket behind it when it was added."""
_fork_lock = threading.RLock()
"""A lock held during a fork, so that no descriptor is copied between being opened and being registered as private."""


def open_locked(path: Path, *, wait: bool = True, directory: bool = False, shared: bool = False) -> int:
    """Open a file or directory and lock it. Closing the returned descriptor releases the lock.

    Args:
        path: The file, which is created if necessary and opened for reading and writing.
        wait: Whether to wait while somebody else holds the lock.
        directory: Whether `path` is an existing directory instead of a file.
        shared: Whether others may hold a shared lock at the same time. By default, the lock is exclusive.

    Raises:
        BlockingIOError: Somebody else holds the lock, and `wait` is false.
        OSError: `path` cannot be opened.
        ConfigError: The file system does not support locks.
    """
    flags = os.O_RDONLY | os.O_DIRECTORY if directory else os.O_RDWR | os.O_CREAT
    with _fork_lock:
        descriptor = os.open(path, flags | os.O_CLOEXEC, 0o600)
        exclude_descriptor_from_forks(descriptor)
    try:
        lock_descriptor(descriptor, path, wait=wait, shared=shared)
    except BaseException:
        os.close(descriptor)
        raise
    return descriptor


def lock_descriptor(descriptor: int, path: Path, *, wait: bool, shared: bool = False) -> None:
    """Lock the open file `path` until it is closed. The arguments and errors are those of `open_locked`."""
    try:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | (0 if wait else fcntl.LOCK_NB))
    except BlockingIOError:
        raise
    except OSError as error:
        raise ConfigError(
            f"{path} cannot be locked, because its file system does not support locks ({error.strerror}).",
            "Use a directory on a local disk, or mount the network share with locking enabled.",
        ) from None


@contextmanager
def locked(path: Path) -> Iterator[None]:
    """Hold the exclusive lock of a directory or lock file, to read, change and rewrite files that others also update.

    A file that is replaced atomically cannot carry its own lock, so lock its directory. The lock is not reentrant.
    """
    descriptor = open_locked(path, directory=path.is_dir())
    try:
        yield
    finally:
        os.close(descriptor)


def exclude_descriptor_from_forks(descriptor: int) -> None:
    """Make sure that processes forked from now on do not keep the file or socket behind `descriptor` open."""
    with _fork_lock:
        _descriptors_excluded_from_forks[descriptor] = _identify(descriptor)


def _identify(descriptor: int) -> tuple[int, object]:
    status = os.fstat(descriptor)
    if status.st_ino or not stat.S_ISSOCK(status.st_mode):
        return status.st_dev, status.st_ino
    # On macOS, every TCP socket has inode 0, so only its address tells it from a later one with the same descriptor.
    was_blocking = os.get_blocking(descriptor)
    sock = socket.socket(fileno=descriptor)
    try:
        return status.st_dev, sock.getsockname()
    finally:
        sock.detach()
        os.set_blocking(descriptor, was_blocking)  # A default timeout makes the constructor change the mode.


def _release_descriptors_after_fork() -> None:
    """In a forked child, redirect to /dev/null each file descriptor that children must not keep open.

    Its number stays taken, because the code that opened it may still close it.
    """
    try:
        for descriptor, identity in _descriptors_excluded_from_forks.items():
            with suppress(OSError):  # It was closed in the meantime.
                if _identify(descriptor) == identity:
                    null = os.open(os.devnull, os.O_RDONLY)
                    os.dup2(null, descriptor, inheritable=False)
                    os.close(null)
        _descriptors_excluded_from_forks.clear()
    finally:
        _fork_lock.release()


os.register_at_fork(
    before=_fork_lock.acquire, after_in_parent=_fork_lock.release, after_in_child=_release_descriptors_after_fork
)
