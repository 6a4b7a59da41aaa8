"""The privacy ledger, a file that records all private training on one dataset on this machine, in any swarm.

Each training interval is recorded before it begins. The module needs no privacy accounting package, so any node can
keep a ledger.
"""

import contextlib
import json
import math
import os
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from swarmp2p.common.files import (
    expand_user,
    fsync_directory,
    pread_all,
    pwrite_all,
    translate_disk_full_errors,
    write_atomically,
)
from swarmp2p.common.locks import open_locked
from swarmp2p.core.errors import ConfigError

DEFAULT_XDG_DATA_HOME = "~/.local/share"


@dataclass(frozen=True, slots=True)
class LedgerEntry:
    """A privacy ledger's record of DP-SGD steps that were granted and may have been trained."""

    noise: float
    rate: float
    """The probability that an example is sampled for a step."""
    steps: int
    swarm: str = ""
    """The address of the swarm's contract."""
    member: str = ""
    round: int = 0
    updates: int = 1
    """The maximum number of updates that the member submitted to the swarm after these steps."""

    def __post_init__(self) -> None:
        if not (self.noise > 0 and 0 < self.rate <= 1 and 0 <= self.steps < math.inf):
            raise ValueError("The privacy ledger entry has an invalid noise multiplier, sampling rate or step count")


class Ledger:
    """The privacy ledger file of one dataset, which any number of processes may share.

    Args:
        data: The name of the dataset.
        folder: The directory of the ledgers. The default is `swarmp2p/ledgers` in the user's XDG data directory.

    Raises:
        ConfigError: The directory cannot be created.
    """

    def __init__(self, data: str, folder: str | Path | None = None) -> None:
        if folder is None:
            folder = Path(os.environ.get("XDG_DATA_HOME") or DEFAULT_XDG_DATA_HOME) / "swarmp2p" / "ledgers"
        try:
            directory = expand_user(folder).absolute()
            directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        except (ConfigError, OSError) as error:
            raise ConfigError(
                f"Cannot use {folder} for the privacy ledger, which records the spent privacy budget: {error}.",
                "Pass a writable, persistent directory with PrivacyBudget(folder=…).",
            ) from None
        self.path = directory / f"{data}.jsonl"
        self.entries: list[LedgerEntry] = []
        """All entries, as of the last time that the file was open."""
        self._handle: int | None = None
        self._bytes_read = 0
        """The number of bytes of the file that `entries` covers."""

    @contextmanager
    def open(self) -> Iterator[None]:
        """Lock the ledger exclusively for the duration of the context, and load new entries into `entries`.

        Raises:
            ConfigError: The file cannot be opened, is damaged, or was replaced by an older copy.
        """
        try:
            handle = open_locked(self.path)
        except OSError as error:
            raise ConfigError(
                f"Could not open the privacy ledger {self.path}: {error.strerror}.",
                "Make sure that the current user can write to the file.",
            ) from None
        try:
            self._read_new_entries(handle)
            if not self.entries:
                fsync_directory(self.path.parent)
            self._handle = handle
            yield
        finally:
            self._handle = None
            os.close(handle)

    @property
    def is_open(self) -> bool:
        return self._handle is not None

    def write(self, entry: LedgerEntry) -> None:
        """Append an entry to the open ledger and flush it to disk.

        Raises:
            QuotaExceeded: There is not enough disk space.
            OSError: The file cannot be written.
        """
        assert self._handle is not None
        line = json.dumps(asdict(entry)).encode() + b"\n"
        with translate_disk_full_errors(self.path.parent):
            pwrite_all(self._handle, line, self._bytes_read)
            os.fsync(self._handle)
        self._bytes_read += len(line)
        self.entries.append(entry)

    def carry_over(self, other: "Ledger") -> None:
        """Add the spending that another ledger of the same data has and this one lacks. Neither may be open."""
        if not other.path.exists():
            return
        with other.open():  # `count_updates` reads all ledgers, so the copies must not count as updates again.
            spent = Counter(replace(entry, updates=0) for entry in other.entries if entry.steps)
        with self.open():
            for entry in (spent - Counter(replace(entry, updates=0) for entry in self.entries)).elements():
                self.write(entry)

    def request_share(self, **demand: float | None) -> tuple[float, int] | None:
        """Return the noise multiplier and the number of steps that a study allows this run, or None outside a study.

        Only a training script's proxy of the ledger can belong to a study. `demand` has the numeric fields of
        `run_share.PrivacyDemand`.
        """
        return None

    def record_example_hashes(self, hashes: frozenset[str]) -> list[str]:
        """Store hashes of some training examples beside this privacy ledger, and return the names of other ledgers that
        share any, which suggests the same data under another name.
        """
        write_atomically(self.path.with_suffix(".examples"), "\n".join(sorted(hashes)).encode())
        others = [path for path in self.path.parent.glob("*.examples") if path.stem != self.path.stem]
        return sorted(path.stem for path in others if hashes & set(path.read_text(encoding="utf-8").split()))

    def count_updates(self, swarm: str, member: str) -> int:
        """Count the model updates that a member has made for a swarm, as recorded in all privacy ledgers of this
        directory, regardless of their dataset.
        """
        total = 0
        for path in self.path.parent.glob("*.jsonl"):
            for line in path.read_bytes().splitlines():
                with contextlib.suppress(ValueError, TypeError):
                    entry = LedgerEntry(**json.loads(line))
                    total += entry.updates * ((entry.swarm.lower(), entry.member.lower()) == (swarm, member))
        return total

    def _read_new_entries(self, handle: int) -> None:
        """Load the entries that were appended since the last read, and truncate an incomplete last line."""
        size = os.fstat(handle).st_size
        if size < self._bytes_read:
            raise ConfigError(
                f"The privacy ledger {self.path} has been truncated since it was last read.",
                "Restore the ledger from a backup that records all of the privacy budget spent so far.",
            )
        new_bytes = pread_all(handle, size - self._bytes_read, self._bytes_read)
        if b"}" in new_bytes[new_bytes.rfind(b"\n") + 1 :]:
            with translate_disk_full_errors(self.path.parent):
                pwrite_all(handle, b"\n", size)
            new_bytes += b"\n"
        complete_lines = new_bytes[: new_bytes.rfind(b"\n") + 1]
        try:
            entries = [LedgerEntry(**json.loads(line)) for line in complete_lines.splitlines()]
        except (ValueError, TypeError):
            raise ConfigError(
                f"The privacy ledger {self.path} is corrupted.",
                "Restore the ledger from a backup that records all of the privacy budget spent so far.",
            ) from None
        if len(complete_lines) < len(new_bytes):
            os.ftruncate(handle, self._bytes_read + len(complete_lines))
        self.entries += entries
        self._bytes_read += len(complete_lines)


privacy_ledger_class: type[Ledger] = Ledger
"""The class that opens ledgers. A training script in its own process replaces it with a proxy that asks its peer."""
