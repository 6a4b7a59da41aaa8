"""The virtual clock on which whole peers run."""

import math
import time

import pytest
import trio

from swarmp2p.peer import startup
from swarmp2p.peer.context import ChainCorrectedClock

LOCAL_TIMERS = [
    "proposals.PROPOSAL_DIRECTORY_POLL_INTERVAL",
    "status.STATUS_POLL_INTERVAL",
    "status_text.FIRST_WAIT_REMINDER_DELAY",
    "round_log.LOG_MESSAGE_POLL_INTERVAL",
    "main_loop.CLOCK_JUMP_CHECK_INTERVAL",
    "evaluation.statement_sync.EVALUATION_SYNC_IDLE_POLL_INTERVAL",
]
"""The timers with which a peer looks at its own files, clock and log. They play no part in a round."""


@pytest.fixture
def virtual_time(autojump_clock, monkeypatch):
    run_sync = trio.to_thread.run_sync
    busy_threads = 0

    async def run_with_stopped_clock(*arguments, **options):
        nonlocal busy_threads
        busy_threads += 1
        autojump_clock.autojump_threshold = math.inf
        try:
            return await run_sync(*arguments, **options)
        finally:
            busy_threads -= 1
            if not busy_threads:
                autojump_clock.autojump_threshold = 0

    def now():
        return 1_800_000_000 + autojump_clock.current_time()

    monkeypatch.setattr(trio.to_thread, "run_sync", run_with_stopped_clock)
    monkeypatch.setattr(time, "time", now)
    monkeypatch.setattr(startup, "ChainCorrectedClock", lambda _: ChainCorrectedClock(now, now))
    for timer in LOCAL_TIMERS:
        monkeypatch.setattr(f"swarmp2p.peer.{timer}", 3600)
    return autojump_clock
