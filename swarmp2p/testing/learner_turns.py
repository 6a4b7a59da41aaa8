"""The turns in which the learners of in-memory swarms run, each with its own random numbers.

The global random number generators belong to the process, so learners that run at once would draw from them in an order
that the operating system chooses. One learner therefore runs at a time, with its own state in the generators.

A learner that blocks, perhaps to wait for another one, is overtaken. If it wakes up while the other still runs, both draw
from the same generators. A learner that uses them is therefore given much longer.
"""

import logging
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from swarmp2p.ml.rng import IsolatedRng, fingerprint_global_rngs

_log = logging.getLogger(__name__)

MAX_BLOCKED_SECONDS = 0.04
"""The time for which a call may block in total, before another learner runs."""
MAX_BLOCKED_SECONDS_WITH_RANDOM_NUMBERS = 2.0
"""The same limit for a learner that has drawn random numbers. It allows for a data loader's worker processes."""


@dataclass(eq=False)
class _Call:
    rng: IsolatedRng
    blocked_seconds: float = 0.0
    is_overtaken: bool = False


class LearnerTurns:
    """A lock for the calls of all learners in one event loop, which a blocked call loses."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._calls: list[_Call] = []
        """The running calls. The generators have the state of the last one, and all others have been overtaken."""
        self._activation = ExitStack()
        self._fingerprint: object = None
        self._used_rngs: set[IsolatedRng] = set()
        self._has_warned = False
        self._is_closed = False

    @contextmanager
    def take(self, rng: IsolatedRng) -> Iterator[None]:
        """Wait for a turn, and run the block with the random numbers of `rng`. Call this in the learner's thread."""
        call = _Call(rng)
        with self._changed:
            self._changed.wait_for(lambda: self._is_closed or all(each.is_overtaken for each in self._calls))
            self._deactivate()
            self._calls.append(call)
            self._activate()
        try:
            yield
        finally:
            with self._changed:
                self._deactivate()
                if call is not self._calls[-1]:
                    self._warn_if_random_numbers_were_mixed()
                self._calls.remove(call)
                self._activate()
                self._changed.notify_all()

    def note_sleep(self, seconds: float) -> None:
        """Record that no thread has computed for `seconds`, which means that the running call is blocked."""
        with self._changed:
            if not self._calls or self._calls[-1].is_overtaken:
                return
            self._note_draws()
            call = self._calls[-1]
            call.blocked_seconds += seconds
            limit = MAX_BLOCKED_SECONDS_WITH_RANDOM_NUMBERS if call.rng in self._used_rngs else MAX_BLOCKED_SECONDS
            if call.blocked_seconds >= limit:
                call.is_overtaken = True
                self._changed.notify_all()

    def close(self) -> None:
        """Give the program its generators back, even if an abandoned call is still running."""
        with self._changed:
            self._deactivate()
            self._is_closed = True
            self._changed.notify_all()

    def _activate(self) -> None:
        if self._calls and not self._is_closed:
            self._activation.enter_context(self._calls[-1].rng.activate())
            self._fingerprint = fingerprint_global_rngs()

    def _deactivate(self) -> None:
        self._note_draws()
        self._activation.close()

    def _note_draws(self) -> None:
        if self._calls and not self._is_closed and fingerprint_global_rngs() != self._fingerprint:
            self._used_rngs.add(self._calls[-1].rng)

    def _warn_if_random_numbers_were_mixed(self) -> None:
        if self._used_rngs and not (self._has_warned or self._is_closed):
            self._has_warned = True
            _log.warning(
                "A learner blocked, and then ran at the same time as another one. They shared the global random number "
                "generators, so another run may give another model. Give each learner a generator of its own."
            )
