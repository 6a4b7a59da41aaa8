"""One lasting worker thread for each learner, so that its thread-local state survives from one call to the next.

The thread is one of trio's workers, so a learner can use `trio.from_thread`. It ends with the learner or the event loop.
"""

import queue
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any

import trio

from swarmp2p.peer.runtime.abandoned_calls import InterruptibleCall

_threads: trio.lowlevel.RunVar[dict[int, "LastingThread"]] = trio.lowlevel.RunVar("lasting threads")
"""The threads of the current event loop, by the `id` of their owner, which need not be hashable."""


class LastingThread:
    """A thread that runs functions in the order of their arrival. It keeps no reference to them afterward."""

    def __init__(self) -> None:
        self._jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self.awaited_calls = 0

    @classmethod
    def of(cls, owner: object) -> "LastingThread":
        """Return the thread of `owner`, and start it if necessary.

        Raises:
            TypeError: If `owner` allows no weak references.
        """
        threads = _threads.get({})
        _threads.set(threads)
        key = id(owner)
        if key not in threads:
            thread = cls()
            finalizer = weakref.finalize(owner, thread._stop, threads, key)
            finalizer.atexit = False
            threads[key] = thread
            trio.lowlevel.spawn_system_task(thread._serve, finalizer, name="learner thread")
        return threads[key]

    def _stop(self, threads: dict[int, "LastingThread"], key: int) -> None:
        """End the thread after its pending calls. The garbage collector may call this in any thread."""
        del threads[key]
        self._jobs.put(None)

    async def _serve(self, stop: Callable[[], object]) -> None:
        try:
            # The default limiter would lose a token for as long as the learner lives.
            await trio.to_thread.run_sync(self._run_jobs, abandon_on_cancel=True, limiter=trio.CapacityLimiter(1))
        finally:
            stop()

    def _run_jobs(self) -> None:
        while job := self._jobs.get():
            job()
            del job

    async def run[ResultT](self, function: Callable[[], ResultT], limiter: trio.CapacityLimiter) -> ResultT:
        """Return the result of `function`. If cancelled, leave it running until it returns or the program exits.

        The call holds a token of `limiter` until it has ended, even if it was abandoned.
        """
        call = InterruptibleCall(function)
        outcome: Future[Any] = Future()
        ended = trio.Event()
        token = trio.lowlevel.current_trio_token()

        def report() -> None:
            limiter.release_on_behalf_of(ended)
            ended.set()

        await limiter.acquire_on_behalf_of(ended)
        self._jobs.put(partial(_run_call, call, outcome, partial(token.run_sync_soon, report)))
        self.awaited_calls += 1
        try:
            await ended.wait()
        finally:
            self.awaited_calls -= 1
            call.abandoned = True
        result: ResultT = outcome.result()
        return result


def _run_call(call: InterruptibleCall[Any], outcome: Future[Any], report: Callable[[], object]) -> None:
    try:
        outcome.set_result(call.run())
    except BaseException as error:
        outcome.set_exception(error)
    with suppress(trio.RunFinishedError):
        report()


def count_idle_threads() -> int:
    """Return how many of trio's active threads are lasting ones for which no task is waiting."""
    return sum(not thread.awaited_calls for thread in [*_threads.get({}).values()])
