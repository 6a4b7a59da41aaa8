"""Walks and removes directory trees that a script controls and may be changing, without ever following a link."""

import errno
import os
import stat
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path


def _open_subdirectory(parent: int, name: str, *, unlock: bool = False) -> int:
    """Open a subdirectory. With `unlock`, first restore the owner's permissions, which a script may have removed."""
    if not hasattr(os, "O_PATH"):  # macOS lacks it, but can change the permissions of a link instead of its target.
        if unlock and os.lstat(name, dir_fd=parent).st_mode & stat.S_IRWXU != stat.S_IRWXU:
            os.chmod(name, stat.S_IRWXU, dir_fd=parent, follow_symlinks=False)
        return os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)
    handle = os.open(name, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)
    try:
        if unlock and os.fstat(handle).st_mode & stat.S_IRWXU != stat.S_IRWXU:
            os.chmod(f"/proc/self/fd/{handle}", stat.S_IRWXU)
        return os.open(".", os.O_RDONLY | os.O_DIRECTORY, dir_fd=handle)
    finally:
        os.close(handle)


@contextmanager
def open_directory(root: Path, parts: Sequence[str], *, create: bool = False) -> Iterator[int]:
    """Open the directory `parts` below `root` and yield its descriptor. Raises OSError if any of `parts` is a link."""
    handle = os.open(root, os.O_RDONLY | os.O_DIRECTORY)
    try:
        for name in parts:
            if create:
                with suppress(FileExistsError):
                    os.mkdir(name, 0o755, dir_fd=handle)
            parent, handle = handle, _open_subdirectory(handle, name)
            os.close(parent)
        yield handle
    finally:
        os.close(handle)


def walk_tree(root: Path, *, unlock: bool = True) -> Iterator[tuple[int, list[str], str, os.stat_result]]:
    """Yield every entry below `root`, each directory after its contents. Any depth needs only one file descriptor.

    Args:
        root: The directory to walk.
        unlock: Whether to restore the owner's permissions on directories. Otherwise, unreadable ones appear empty.

    Yields:
        The descriptor and relative path of the parent, both valid until the next step, and the entry's name and status.

    Raises:
        OSError: `root` cannot be read, or a directory was moved during the walk.
    """
    if unlock and os.stat(root).st_mode & stat.S_IRWXU != stat.S_IRWXU:
        os.chmod(root, stat.S_IRWXU)
    handle, parts = os.open(root, os.O_RDONLY | os.O_DIRECTORY), list[str]()
    try:
        levels = [(os.fstat(handle), os.listdir(handle))]
        while levels[-1][1] or parts:
            if not levels[-1][1]:
                child, handle = handle, os.open("..", os.O_RDONLY | os.O_DIRECTORY, dir_fd=handle)
                os.close(child)
                status, name = levels.pop()[0], parts.pop()
                if not os.path.samestat(os.fstat(handle), levels[-1][0]):
                    raise OSError(errno.ESTALE, "A directory was moved while its contents were being listed")
                yield handle, parts, name, status
                continue
            name = levels[-1][1].pop()
            try:
                status = os.lstat(name, dir_fd=handle)
                child = _open_subdirectory(handle, name, unlock=unlock) if stat.S_ISDIR(status.st_mode) else -1
            except (FileNotFoundError, NotADirectoryError, PermissionError):
                continue
            if child < 0:
                yield handle, parts, name, status
                continue
            parent, handle = handle, child
            os.close(parent)
            levels.append((os.fstat(handle), os.listdir(handle)))
            parts.append(name)
    finally:
        os.close(handle)


def remove_tree(folder: Path) -> None:
    """Remove a directory, however deep it is and whatever its permissions are. Errors are ignored."""
    with suppress(OSError):
        for parent, _, name, status in () if folder.is_symlink() else walk_tree(folder):
            with suppress(OSError):
                (os.rmdir if stat.S_ISDIR(status.st_mode) else os.unlink)(name, dir_fd=parent)
        folder.rmdir()
