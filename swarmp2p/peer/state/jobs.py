"""Short tasks that a plain call starts, so that no task has to wait for work that is rarely due."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial

import trio

type Job = Callable[[], Awaitable[object]]


class Jobs:
    """The starter of jobs. One that is started before `open` waits for that, and one that comes afterward is dropped."""

    def __init__(self) -> None:
        self._nursery: trio.Nursery | None = None
        self._early: list[Job] | None = []
        self._running: set[Job] = set()
        self._requested: set[Job] = set()

    @asynccontextmanager
    async def open(self) -> AsyncIterator[trio.Nursery]:
        """Run the jobs in the yielded nursery, which a job's error cancels."""
        async with trio.open_nursery() as nursery:
            early = self._early or []
            self._nursery = nursery
            self._early = None
            for job in early:
                nursery.start_soon(job)
            try:
                yield nursery
            finally:
                self._nursery = None

    def start[*Args](self, work: Callable[[*Args], Awaitable[object]], *args: *Args) -> None:
        if self._nursery is not None:
            self._nursery.start_soon(work, *args)
        elif self._early is not None:
            self._early.append(partial(work, *args))

    def request(self, job: Job) -> None:
        """Start `job`. If it is running, run it once more afterward, however often it is requested meanwhile."""
        self._requested.add(job)
        if job not in self._running:
            self._running.add(job)
            self.start(self._run_while_requested, job)

    async def _run_while_requested(self, job: Job) -> None:
        try:
            while job in self._requested:
                self._requested.remove(job)
                await job()
        finally:
            self._running.remove(job)
