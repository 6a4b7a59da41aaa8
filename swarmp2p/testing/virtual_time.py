"""Virtual time for in-memory swarms, so that what happens in them does not depend on the machine's speed or load.

trio's `MockClock` jumps to the next deadline as soon as all tasks wait. Peers train and merge in threads, so on its own it
would reach every timeout before their work is done. `VirtualTime` therefore steers it:

* While no worker thread runs, or only merges that wait for a download, the clock jumps. A minute takes milliseconds.
* While anything computes or waits for a CPU or the disk, the clock stands still. A slow machine misses no deadline.
* While the worker threads only sleep, the clock follows real time. A learner that calls `time.sleep(3)` is three seconds
  late, and one that blocks forever is left behind.
"""

import math
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import trio
import trio.testing

from swarmp2p.cpu_load import ignore_load, is_another_thread_runnable
from swarmp2p.peer.learner import LearnerThread
from swarmp2p.peer.runtime.lasting_threads import count_idle_threads
from swarmp2p.peer.runtime.waiting_threads import count_waiting_threads
from swarmp2p.testing.learner_turns import LearnerTurns

SAMPLE_INTERVAL = 0.02
"""The real seconds between two checks of whether the process computes or sleeps."""
MAX_CPU_SHARE_WHILE_ASLEEP = 0.2
"""The share of a core that still counts as sleeping, which allows for threads that poll."""
MAX_STANDSTILL = 1.0
"""The seconds of computing after which the clock advances by `STEP_AFTER_STANDSTILL`.

Rounds can follow each other without any pause. A test that sleeps meanwhile must still wake up.
"""
STEP_AFTER_STANDSTILL = 0.1

_current: trio.lowlevel.RunVar["VirtualTime | None"] = trio.lowlevel.RunVar("virtual_time", default=None)


class VirtualTime(trio.abc.Instrument):
    """The controller of an event loop's mock clock, which all swarms in that loop share.

    Attributes:
        follows_real_time: Whether sleeping threads and long computations advance the clock. Without that, all times are
            exactly reproducible, but a thread that waits for a timer must be among `count_waiting_threads`.
        turns: The turns in which the learners run.
    """

    def __init__(self, clock: trio.testing.MockClock) -> None:
        self.follows_real_time = True
        self.turns = LearnerTurns()
        self._clock = clock
        self._unix_offset = time.time() - clock.current_time()
        self._learners: list[LearnerThread] = []
        self._limits: list[trio.CancelScope] = []
        self._users = 0
        self._cleanup = ExitStack()
        self._sampled_at = clock.current_time()
        self._standstill = 0.0

    @classmethod
    def of(cls, clock: trio.testing.MockClock) -> "VirtualTime":
        """Return the controller of the current event loop, whose clock is `clock`."""
        virtual = _current.get()
        if virtual is None:
            virtual = cls(clock)
            _current.set(virtual)
        return virtual

    @staticmethod
    def current() -> "VirtualTime | None":
        """Return the controller that steers the current event loop's clock, if there is one."""
        virtual = _current.get()
        return virtual if virtual is not None and virtual._users else None

    def now(self) -> float:
        """Return the virtual Unix time. This works in any thread."""
        return self._unix_offset + self._clock.current_time()

    @contextmanager
    def running(self) -> Iterator["VirtualTime"]:
        """Steer the clock during the block. Several such blocks may overlap."""
        if not self._users:
            self._cleanup.enter_context(_set_clock(self._clock, rate=0))
            self._cleanup.enter_context(ignore_load())
            self.turns = LearnerTurns()
            self._cleanup.callback(self.turns.close)
            self._cleanup.enter_context(self._sampling())
            trio.lowlevel.add_instrument(self)
            self._cleanup.callback(trio.lowlevel.remove_instrument, self)
        self._users += 1
        try:
            yield self
        finally:
            self._users -= 1
            if not self._users:
                self._cleanup.close()

    @contextmanager
    def waiting_for(self, learner: LearnerThread) -> Iterator[None]:
        """Also wait for the calls of `learner` whose caller was cancelled, which trio no longer counts as its threads."""
        self._learners.append(learner)
        try:
            yield
        finally:
            self._learners.remove(learner)

    @contextmanager
    def charging_computation(self, scope: trio.CancelScope) -> Iterator[None]:
        """Bring the deadline of `scope` forward by the time for which the process computes."""
        self._limits.append(scope)
        try:
            yield
        finally:
            self._limits.remove(scope)

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        """Allow or forbid the next jump. trio calls this method."""
        threshold = math.inf if self._has_workers() else 0
        if threshold != self._clock.autojump_threshold:  # Setting it takes longer than most steps of a task.
            self._clock.autojump_threshold = threshold

    def _has_workers(self) -> bool:
        if trio.testing.active_thread_count() > count_waiting_threads() + count_idle_threads():
            return True
        return any(learner.has_running_calls for learner in self._learners)

    @contextmanager
    def _sampling(self) -> Iterator[None]:
        if not self.follows_real_time:
            yield
            return
        stopped = threading.Event()
        arguments = (trio.lowlevel.current_trio_token(), stopped)
        thread = threading.Thread(target=self._sample_until, args=arguments, name="virtual time", daemon=True)
        thread.start()
        try:
            yield
        finally:
            stopped.set()
            thread.join()

    def _sample_until(self, token: trio.lowlevel.TrioToken, stopped: threading.Event) -> None:
        while True:
            started_at = time.monotonic()
            cpu_before = time.process_time()
            if stopped.wait(SAMPLE_INTERVAL):
                return
            # Work on several cores at once counts only once.
            computed = min(time.process_time() - cpu_before, time.monotonic() - started_at)
            is_asleep = computed < MAX_CPU_SHARE_WHILE_ASLEEP * SAMPLE_INTERVAL and not is_another_thread_runnable()
            try:
                token.run_sync_soon(self._apply_sample, computed, is_asleep)
            except trio.RunFinishedError:
                return

    def _apply_sample(self, computed: float, is_asleep: bool) -> None:
        if not self._users:
            return
        if is_asleep:
            self.turns.note_sleep(SAMPLE_INTERVAL)
            self._clock.jump(SAMPLE_INTERVAL)
            return
        for scope in self._limits:
            scope.deadline -= computed
        if self._sampled_at != self._clock.current_time():
            self._sampled_at = self._clock.current_time()
            self._standstill = 0.0
        self._standstill += computed
        if self._standstill >= MAX_STANDSTILL:
            self._clock.jump(STEP_AFTER_STANDSTILL)


@contextmanager
def swarm_time(*, has_real_io: bool) -> Iterator[VirtualTime | None]:
    """Use virtual time during the block if the event loop has a jumping mock clock, and yield its controller or None.

    Args:
        has_real_io: Whether tasks may wait for sockets or other programs. They would look idle, so time is real instead.
    """
    clock = trio.lowlevel.current_clock()
    if not isinstance(clock, trio.testing.MockClock) or (
        VirtualTime.current() is None and clock.autojump_threshold == math.inf
    ):
        yield None
    elif has_real_io:
        with real_time():
            yield None
    else:
        with VirtualTime.of(clock).running() as virtual:
            yield virtual


@contextmanager
def real_time() -> Iterator[None]:
    """Let a test's mock clock follow the real one, unless `VirtualTime` steers it."""
    clock = trio.lowlevel.current_clock()
    with ExitStack() as stack:
        if isinstance(clock, trio.testing.MockClock) and VirtualTime.current() is None:
            stack.enter_context(_set_clock(clock, rate=1))
        yield


@contextmanager
def time_limit(deadline: float) -> Iterator[trio.CancelScope]:
    """Cancel the block at `deadline`. Computing takes no virtual time, but counts here, so that endless work ends too."""
    with trio.move_on_at(deadline) as scope, ExitStack() as stack:
        if virtual := VirtualTime.current():
            stack.enter_context(virtual.charging_computation(scope))
        yield scope


@contextmanager
def _set_clock(clock: trio.testing.MockClock, *, rate: float) -> Iterator[None]:
    """Run `clock` at `rate` and without jumps, and restore its settings afterward."""
    old_rate = clock.rate
    old_threshold = clock.autojump_threshold
    clock.rate = rate
    clock.autojump_threshold = math.inf
    try:
        yield
    finally:
        clock.rate = old_rate
        clock.autojump_threshold = old_threshold
