"""The test of whether a standing connection still works. It needs no help from the operating system.

Silence alone proves little, because the other process may be short of CPU time, or the link may be full. An overdue
answer therefore only starts a probe on a new connection. A probe takes several round trips and a handshake, so whatever
delays the answer delays the probe more. If the probe succeeds and the answer still does not come, the old path is dead.

For example, a laptop changes networks at 0 s. It pings at 3 s, probes from 5 s to 5.2 s, and gives up the connection at
6.4 s. A member that is frozen for 40 s answers no probe either, and so keeps its connection.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio

from swarmp2p import timeouts
from swarmp2p.common.retries import Backoff
from swarmp2p.dataplane.network.activity import Activity

PING_INTERVAL = 5.0
"""Seconds of silence in either direction after which a peer that is not idle sends a ping."""
MIN_ANSWER_TIMEOUT = 2.0
MAX_ANSWER_TIMEOUT = 15.0
"""The range of seconds after which an answer is overdue. Within it, the timeout is twice the slowest recent answer."""
GRACE_AFTER_PROBE = 1.0
"""Seconds that an answer may still take after a successful probe, in addition to the probe's duration."""
MIN_PROBE_DELAY = 1.0
MAX_PROBE_DELAY = 4.0
MAX_SILENCE = 60.0
"""Seconds without an answer after which a connection is given up although no probe has succeeded."""
_SLOWEST_ANSWER_DECAY = 0.9
_STEPS_PER_WAIT = 4


class Heartbeat:
    """The pings of one connection. Any incoming byte counts as an answer.

    Attributes:
        received_at: The trio time at which the other side was last heard.
        is_overdue: Whether an answer should have arrived by now.
    """

    def __init__(self, activity: Activity) -> None:
        self.received_at = trio.current_time()
        self.is_overdue = False
        self._sent_at = self.received_at
        self._activity = activity
        self._check_due = trio.Event()
        self._awaiting_answer = trio.CancelScope()
        self._doubted = trio.Event()
        self._slowest_answer = 0.0

    def record_received(self) -> None:
        self.received_at = trio.current_time()
        self.is_overdue = False
        self._awaiting_answer.cancel()

    def record_sent(self) -> None:
        self._sent_at = trio.current_time()

    def check(self) -> None:
        """Ping now, or as soon as the last ping has been answered."""
        self._check_due.set()

    def doubt(self) -> None:
        """Ping, and need no probe to give up on a ping that is already waiting, because either side has moved."""
        self._doubted.set()
        self.check()

    async def run(
        self,
        ping: Callable[[], Awaitable[None]],
        interval: Callable[[], float],
        probe: Callable[[], Awaitable[bool]],
        on_lost: Callable[[float], object],
    ) -> None:
        """Watch the connection until it is lost.

        Args:
            ping: Sends a ping. It may block.
            interval: Returns the current seconds between pings.
            probe: Returns whether the other side answers on another connection.
            on_lost: Receives the trio time of the unanswered ping, and closes the connection.
        """
        request_ping, requested_pings = trio.open_memory_channel[None](1)

        async def send_pings() -> None:
            async for _ in requested_pings:
                await ping()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(send_pings)
            nursery.start_soon(self._follow_activity)
            while True:
                await self._wait_until_due(interval)
                asked_at = self._sent_at = trio.current_time()
                self._doubted = trio.Event()
                with suppress(trio.WouldBlock):
                    request_ping.send_nowait(None)
                with trio.CancelScope() as self._awaiting_answer:
                    await self._confirm_loss(probe)
                if not self._awaiting_answer.cancel_called:
                    break
                self._slowest_answer = max(self.received_at - asked_at, _SLOWEST_ANSWER_DECAY * self._slowest_answer)
            on_lost(asked_at)
            nursery.cancel_scope.cancel()

    async def _follow_activity(self) -> None:
        while True:
            await self._activity.check_due.wait()
            self.check()

    async def _wait_until_due(self, interval: Callable[[], float]) -> None:
        # A side that only receives pings too, because the sender's own pings wait behind its data.
        while not self._check_due.is_set():
            due_at = min(self.received_at, self._sent_at) + interval()
            if trio.current_time() >= due_at:
                return
            with trio.move_on_at(due_at):
                await self._check_due.wait()
        self._check_due = trio.Event()

    async def _confirm_loss(self, probe: Callable[[], Awaitable[bool]]) -> None:
        async def probe_until_answered() -> None:
            backoff = Backoff(MIN_PROBE_DELAY, MAX_PROBE_DELAY)
            started_at = trio.current_time()
            while not await probe():
                await trio.sleep(timeouts.scale_for_latency(backoff.next_delay()))
                started_at = trio.current_time()
            probe_seconds = trio.current_time() - started_at
            await _wait_while_running(probe_seconds + _grace_after_probe())
            nursery.cancel_scope.cancel()

        async def wait_for_doubt() -> None:
            await self._doubted.wait()
            await _wait_while_running(_grace_after_probe())
            nursery.cancel_scope.cancel()

        # The load factor is not applied, because the recent answers and the probe already measure the load at both ends.
        shortest = timeouts.scale_for_latency(MIN_ANSWER_TIMEOUT)
        await _wait_while_running(max(shortest, min(2 * self._slowest_answer, MAX_ANSWER_TIMEOUT)))
        self.is_overdue = not self._awaiting_answer.cancel_called
        async with trio.open_nursery() as nursery:
            nursery.start_soon(probe_until_answered)
            nursery.start_soon(wait_for_doubt)
            await _wait_while_running(timeouts.adapt(MAX_SILENCE - MIN_ANSWER_TIMEOUT))
            nursery.cancel_scope.cancel()


def _grace_after_probe() -> float:
    # A busy hub answers a probe in a thread, but a ping only after the work of all other members.
    return timeouts.scale_for_latency(GRACE_AFTER_PROBE) * (timeouts.QUEUE_FACTOR if timeouts.expects_queues() else 1)


async def _wait_while_running(seconds: float) -> None:
    """Sleep in steps, so that a pause of this process, during which it reads no answer, uses up only one of them."""
    for _ in range(_STEPS_PER_WAIT):
        await trio.sleep(seconds / _STEPS_PER_WAIT)
