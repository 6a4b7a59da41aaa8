"""Calls through a relay take turns."""

import trio

from swarmp2p import timeouts
from swarmp2p.dataplane.dialing.call_queue import CallQueue


async def test_two_calls_run_at_once_and_dead_callees_delay_the_rest_only_briefly(autojump_clock, monkeypatch):
    monkeypatch.setattr(timeouts, "load_factor", lambda: 1.0)
    queue = CallQueue()
    durations = [60, 60, 1, 1, 1]
    starts = []

    async def call():
        async with queue.turn():
            starts.append(trio.current_time())
            await trio.sleep(durations.pop(0))

    async with trio.open_nursery() as nursery:
        for _ in range(5):
            nursery.start_soon(call)
    assert starts == [0, 0, 3, 3, 4]
