"""Detection of a directory that was restored from a backup or copied, and whose records may therefore be outdated.

A copy of a file has another inode and another change time. Either can also change alone, through `chown` or on a network
file system. Rolling back a snapshot of the whole disk changes neither, so the operator must then delete the marker.
"""

import fcntl
import os
import sys
from contextlib import suppress
from pathlib import Path

from swarmp2p.common.state_files import read_saved_command_state, save_command_state

MARKER_FILE, _IDENTITY_FILE = "original", "original.json"
_FS_IOC_GETVERSION = 0x80087601


def mark_as_original(directory: Path) -> None:
    """Declare the directory's records current, so that only later copies count as restored."""
    marker = directory / MARKER_FILE
    if was_restored(directory) or not (directory / _IDENTITY_FILE).exists():
        marker.touch()
        save_command_state(directory / _IDENTITY_FILE, _identify(marker))


def was_restored(directory: Path) -> bool:
    """Return whether the directory is a copy of one that was marked as original."""
    recorded, marker = read_saved_command_state(directory / _IDENTITY_FILE), directory / MARKER_FILE
    return bool(recorded) and not (marker.exists() and recorded.items() & _identify(marker).items())


def _identify(path: Path) -> dict[str, str]:
    with path.open("rb") as file:
        status, generation = os.fstat(file.fileno()), b""
        if sys.platform == "linux":  # File systems reuse an inode's number, but with another generation.
            with suppress(OSError):
                generation = fcntl.ioctl(file, _FS_IOC_GETVERSION, bytes(8))
    return {"inode": f"{status.st_ino}:{generation.hex()}", "changed": str(status.st_ctime_ns)}
