"""The file in a member's home directory that says whether the training script's cluster job is queued or running.

It holds one line of text, which counts only while the node holds the file's lock.
"""

import os
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from swarmp2p.common.locks import open_locked
from swarmp2p.core.errors import ConfigError

JOB_STATUS_FILE, JOB_OWNER_LOCK_FILE = "job.txt", "job.lock"


class JobStatusFile:
    """The writer of one job's state. Call `close` when the job has ended.

    Raises:
        ConfigError: If another process has a job for the home directory `home`.
    """

    def __init__(self, home: Path) -> None:
        try:  # Readers never touch this lock, so they cannot be mistaken for another node.
            self._owner_lock = open_locked(home / JOB_OWNER_LOCK_FILE, wait=False)
        except BlockingIOError:
            raise ConfigError(
                f"Another swarmp2p process has already submitted a job for {home}.", "Stop that process first."
            ) from None
        self._file = open_locked(home / JOB_STATUS_FILE)
        os.ftruncate(self._file, 0)

    def publish(self, state: str) -> None:
        """Record that the job is in `state`, such as "queued", from now on. Nothing depends on it, so errors are ignored."""
        line = f"The training script's job has been {state} since {datetime.now(UTC):%Y-%m-%d %H:%M} UTC.\n"
        with suppress(OSError):
            os.pwrite(self._file, line.encode(), 0)

    def close(self) -> None:
        """Withdraw the state."""
        os.close(self._file)
        os.close(self._owner_lock)


def read_job_status(home: Path) -> str | None:
    """Return a sentence about the job of the node that uses `home`, or None if it has no job."""
    path = home / JOB_STATUS_FILE
    with suppress(OSError, ConfigError):
        if path.exists():
            try:
                os.close(open_locked(path, wait=False, shared=True))
            except BlockingIOError:
                return path.read_text(errors="replace").partition("\n")[0] or None
    return None
