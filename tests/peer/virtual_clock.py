"""Exact virtual time, for tests that compare times, last for hours, or run more than an in-memory swarm."""

import sys
import time
from contextlib import suppress
from contextvars import copy_context

import trio

from swarmp2p.core.errors import ContentUnavailable
from swarmp2p.peer import startup
from swarmp2p.peer.learner import LearnerThread
from swarmp2p.peer.round.merge import ValidatingUpdateReader
from swarmp2p.peer.runtime.waiting_threads import reporting_waiting_threads
from swarmp2p.peer.state.clock import ChainCorrectedClock
from swarmp2p.testing.virtual_time import VirtualTime

LOCAL_TIMERS = [
    "documents.POLL_INTERVAL",
    "votes.proposals.PROPOSAL_DIRECTORY_POLL_INTERVAL",
    "status.snapshot.STATUS_POLL_INTERVAL",
    "main_loop.OBSERVATION_INTERVAL",
]
"""The timers with which a peer looks at its own files, clock and log. They play no part in a round."""
MODULES_THAT_NEED_THREADS = ("swarmp2p.peer.round.merge", "swarmp2p.peer.hosting.ticket_server")
"""Their blocking calls wait for the event loop."""
CHUNK_POLL_INTERVAL = 0.05


def run_on_exact_time(function, clock):
    """Call `trio.run` on virtual time that stands still for as long as a thread runs, even one that sleeps."""

    async def main():
        virtual = VirtualTime.of(clock)
        virtual.follows_real_time = False
        with virtual.running():
            return await function()

    return trio.run(main, clock=clock)


def use_virtual_time(clock, patch):
    """Prepare peers for `run_on_exact_time`: `time.time` follows `clock`, and idle hours cost little."""
    read_chunk = ValidatingUpdateReader._read

    async def sleep_for_thread():
        with reporting_waiting_threads(lambda: 1):
            await trio.sleep(CHUNK_POLL_INTERVAL)

    def read_with_running_clock(reader, digest, index):
        """A merge waits for its downloads in a thread, and they may need a timeout to end."""
        while not reader.downloads_done.is_set():
            with suppress(ContentUnavailable):
                return reader._serve_chunk(digest, index)
            trio.from_thread.run(sleep_for_thread)
        return read_chunk(reader, digest, index)

    def now():
        return 1_800_000_000 + clock.current_time()

    patch.setattr(ValidatingUpdateReader, "_read", read_with_running_clock)
    patch.setattr(time, "time", now)
    patch.setattr(startup, "ChainCorrectedClock", lambda *_: ChainCorrectedClock(now, now))
    for timer in LOCAL_TIMERS:
        patch.setattr(f"swarmp2p.peer.{timer}", 3600)


class CurrentThread:
    """A replacement for a learner's `LastingThread`."""

    async def run(self, function, limiter):
        await trio.lowlevel.checkpoint()
        return function()


def avoid_threads(patch):
    """Run blocking calls in the event loop, which is faster and fixes their order. Learners must never wait.

    The frequent samples of where a round's time goes then mean nothing, and are left out.
    """
    run_in_thread = trio.to_thread.run_sync

    async def run_sync(function, *arguments, **options):
        if sys._getframe(1).f_globals["__name__"] in MODULES_THAT_NEED_THREADS:
            return await run_in_thread(function, *arguments, **options)
        await trio.lowlevel.checkpoint()
        return copy_context().run(function, *arguments)

    patch.setattr(trio.to_thread, "run_sync", run_sync)
    patch.setattr(LearnerThread, "_find_thread", lambda _: CurrentThread())
    patch.setattr("swarmp2p.peer.status.round_times.SAMPLE_INTERVAL", 3600)
