"""A member's account of its privacy budget: a file to which each interval is written before it begins, for all that was
trained on a data set on this machine, in any swarm.
"""

import contextlib
import fcntl
import json
import logging
import math
import os
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TypedDict

from swarmp2p.core.errors import ConfigError
from swarmp2p.files import expanded, read_all, room, sync_folder, write_all, write_atomically
from swarmp2p.privacy.budget import Budget
from swarmp2p.privacy.epsilon import Steps, epsilon, least_noise, most_steps

FOLDER = "~/.local/share"


@dataclass(frozen=True, slots=True)
class Entry:
    """Steps that may have been trained."""

    noise: float
    rate: float
    """The chance of an example to be drawn for a step."""
    steps: int
    swarm: str = ""
    """The address of its contract."""
    member: str = ""
    round: int = 0
    updates: int = 1
    """Which the member gave the swarm after these steps, at most."""

    def __post_init__(self) -> None:
        if not (self.noise > 0 and 0 < self.rate <= 1 and 0 <= self.steps < math.inf):
            raise ValueError("no steps that can have been trained")


class Ledger:
    """The file of one data set, in this folder or among what programs keep for this user. Any number of processes may
    use it. Raises ConfigError if there can be no such file."""

    def __init__(self, data: str, folder: str | Path | None = None) -> None:
        if folder is None:
            folder = Path(os.environ.get("XDG_DATA_HOME") or FOLDER) / "swarmp2p" / "ledgers"
        try:
            place = expanded(folder)
            place.mkdir(parents=True, exist_ok=True, mode=0o700)
        except (ConfigError, OSError) as error:
            raise ConfigError(
                f"The privacy ledger cannot be in {folder}: {error}.", "Name a folder that stays: Budget(folder=…)."
            ) from None
        self.path = place / f"{data}.jsonl"
        self.entries: list[Entry] = []
        """All of them, as they were when the file was last open."""
        self._handle: int | None = None
        self._read = 0
        """Bytes of the file that `entries` are."""

    @contextmanager
    def open(self) -> Iterator[None]:
        """Nobody else writes meanwhile, and `entries` has all that others wrote. Raises ConfigError if the file cannot
        be opened, is damaged, or was replaced by an older copy."""
        try:
            handle = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise ConfigError(
                f"The privacy ledger {self.path} cannot be opened: {error.strerror}.", "Let this user write to it."
            ) from None
        try:
            fcntl.flock(handle, fcntl.LOCK_EX)
            self._take(handle)
            if not self.entries:
                sync_folder(self.path.parent)
            self._handle = handle
            yield
        finally:
            self._handle = None
            os.close(handle)

    @property
    def is_open(self) -> bool:
        return self._handle is not None

    def write(self, entry: Entry) -> None:
        """Add an entry to the open file. It is on the disk when this returns. Raises QuotaExceeded, OSError."""
        assert self._handle is not None
        line = json.dumps(asdict(entry)).encode() + b"\n"
        with room(self.path.parent):
            write_all(self._handle, line, self._read)
            os.fsync(self._handle)
        self._read += len(line)
        self.entries.append(entry)

    def note_examples(self, hashes: frozenset[str]) -> list[str]:
        """Keep hashes of some examples beside the ledger. Returns the names of other ledgers that have some of them."""
        write_atomically(self.path.with_suffix(".examples"), "\n".join(sorted(hashes)).encode())
        others = [path for path in self.path.parent.glob("*.examples") if path.stem != self.path.stem]
        return sorted(path.stem for path in others if hashes & set(path.read_text(encoding="utf-8").split()))

    def updates(self, swarm: str, member: str) -> int:
        """How many updates of a member to a swarm the ledgers in this folder know of, whatever they were trained on."""
        found = 0
        for path in self.path.parent.glob("*.jsonl"):
            for line in path.read_bytes().splitlines():
                with contextlib.suppress(ValueError, TypeError):
                    entry = Entry(**json.loads(line))
                    found += entry.updates * ((entry.swarm.lower(), entry.member.lower()) == (swarm, member))
        return found

    def _take(self, handle: int) -> None:
        """Read what is new, and cut off what is no whole line."""
        size = os.fstat(handle).st_size
        if size < self._read:
            raise ConfigError(
                f"The privacy ledger {self.path} is shorter than it was.",
                "Put its newest copy back: nothing may be lost.",
            )
        new = read_all(handle, size - self._read, self._read)
        if b"}" in new[new.rfind(b"\n") + 1 :]:
            with room(self.path.parent):
                write_all(handle, b"\n", size)
            new += b"\n"
        whole = new[: new.rfind(b"\n") + 1]
        try:
            entries = [Entry(**json.loads(line)) for line in whole.splitlines()]
        except (ValueError, TypeError):
            raise ConfigError(
                f"The privacy ledger {self.path} is damaged.", "Put its newest copy back: nothing may be lost."
            ) from None
        if len(whole) < len(new):
            os.ftruncate(handle, self._read + len(whole))
        self.entries += entries
        self._read += len(whole)


ledger_of: type[Ledger] = Ledger
"""A program in a process of its own puts here what asks its peer."""

_log = logging.getLogger(__name__)

NOTHING = 0.99
"""Of a budget: who has spent so much can train with nothing but noise."""


class Told(TypedDict):
    """What a member tells of a budget."""

    data: str | None
    epsilon: float
    """Spent so far."""
    budget: float
    delta: float


class Account:
    """What is left of a budget.

    Args:
        examples: in the data set.
        rate: the chance of each to be drawn for a step.
        steps: that are planned, unless the budget says so.
        hashes: of some of the examples.

    Raises:
        ConfigError: the ledger cannot be used.
    """

    def __init__(
        self, budget: Budget, *, examples: int, rate: float, steps: int, hashes: frozenset[str] = frozenset()
    ) -> None:
        if budget.epsilon is None:
            raise ConfigError("How much the training may tell is not known.", "Give it: Budget(…, epsilon=8).")
        self._budget, self._rate = budget, rate
        self._name = budget.data or "the data"
        self._epsilon = budget.epsilon
        self._place = "", ""
        """Addresses of the swarm's contract and of the member."""
        self._delta = budget.delta_of(examples)
        if self._delta * examples >= 1:
            _log.warning(
                "delta is %g, so the privacy budget of %s lets all be told of one of its %d examples. Leave delta out of"
                " Budget(…), or give much less than %.2g",
                self._delta, self._name, examples, 1 / examples,
            )  # fmt: skip
        self._ledger = None if budget.data is None else ledger_of(budget.data, budget.folder)
        if self._ledger is not None and hashes and (others := self._ledger.note_examples(hashes)):
            _log.warning(
                "the privacy ledgers %s and %s are of the same examples, at least of some: what all spend adds up, and no"
                " budget counts it. Give the data one name: Budget(%r, …)",
                ", ".join(others), self._name, others[0],
            )  # fmt: skip
        self._spent: Counter[tuple[float, float]] = Counter()
        self._seen = 0
        """Entries of the ledger that are in `_spent`."""
        self._room = 0
        """Steps for which there is room, as far as was found out: until they are trained, asking costs nothing."""
        self._ahead = 1
        """So many times what is asked for is found out the next time."""
        self._has_entry = False
        """The next update has one in the ledger."""
        self.is_spent = False
        """There is no room for another step."""
        with self._open():
            self.noise = budget.noise or self._quiet(math.ceil(budget.steps or steps))

    def _quiet(self, steps: int) -> float:
        """The least noise with which the planned steps have room."""
        budget, delta = self._epsilon, self._delta
        nothing_left = epsilon(self._steps(), delta) > NOTHING * budget
        noise = None if nothing_left else least_noise(self._steps(), self._rate, steps, budget, delta)
        if noise is None:
            self._end()
            return 1.0
        self._room = steps
        return noise

    @contextmanager
    def _open(self) -> Iterator[None]:
        """The ledger, with what others wrote meanwhile."""
        if self._ledger is None:
            yield
            return
        with self._ledger.open():
            if new := self._ledger.entries[self._seen :]:
                self._room, self._ahead = 0, 1
            for entry in new:
                self._count(entry)
            yield

    def _steps(self) -> Steps:
        return frozenset(self._spent.items())

    def _count(self, entry: Entry) -> None:
        self._spent[entry.noise, entry.rate] += math.ceil(entry.steps)
        self._seen += 1

    def spend(self, steps: int, round_: int = 0) -> int:
        """How many of so many steps may be trained. They count from now on, also if nobody trains them. Raises as
        `Ledger.open` and `Ledger.write`."""
        if self.is_spent:
            return 0
        with self._open():
            if steps > self._room:
                budget, delta = self._epsilon, self._delta
                self._room = most_steps(self._steps(), self.noise, self._rate, steps * self._ahead, budget, delta)
                self._ahead *= 2
            granted = min(steps, self._room)
            if granted:
                self._write(granted, round_)
                self._room -= granted
        if not granted:
            self._end()
        return granted

    def note_update(self, round_: int) -> None:
        """An update is about to be given to the swarm. The ledger has an entry for each: so an old copy of it can be told.
        Raises as `spend`."""
        if not self._has_entry:
            with self._open():
                self._write(0, round_)
        self._has_entry = False

    def _write(self, steps: int, round_: int) -> None:
        entry = Entry(self.noise, self._rate, steps, *self._place, round_)
        if self._ledger is not None:
            self._ledger.write(entry)
        self._count(entry)
        self._has_entry = True

    def _end(self) -> None:
        self.is_spent = True
        if self._budget.noise is not None and epsilon(self._steps(), self._delta) <= NOTHING * self._epsilon:
            _log.warning(
                "with noise=%g the privacy budget of %s has no room for another batch: this member trains no more on it, and"
                " goes on merging. Give Budget(…) more noise, or leave it out",
                self._budget.noise, self._name,
            )  # fmt: skip
            return
        _log.warning(
            "the privacy budget of %s is spent: this member trains no more on it, and goes on merging", self._name
        )

    def belongs_to(self, swarm: str, member: str, given: int) -> None:
        """Entries are of this member's training for this swarm from now on. Raises ConfigError: it has given the swarm more
        updates than ledgers know of."""
        self._place = swarm, member
        known = given if self._ledger is None else self._ledger.updates(*self._place)
        if self._ledger is not None and known < given:
            raise ConfigError(
                f"This member gave the swarm {given} updates, and the privacy ledgers in {self._ledger.path.parent} know of"
                f" {known}: they are old copies, or it trained without a budget.",
                "Put the newest ones back; docs/privacy.md says how to count what is missing.",
            )

    def told(self) -> Told:
        """What is shown to people. It may take a second. Any thread may call it."""
        spent = epsilon(self._steps(), self._delta)
        return {"data": self._budget.data, "epsilon": spent, "budget": self._epsilon, "delta": self._delta}
