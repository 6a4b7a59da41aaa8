"""The policy for waiting for other machines and for retrying, so that an overloaded server gets fewer requests."""

import logging
import math
import random
from collections.abc import Awaitable, Callable

import trio

from swarmp2p import timeouts

MAX_TIMEOUT_FACTOR = 6
"""The most by which a server can lengthen its timeout by being slow."""
RETRY_BUDGET, BUDGET_PER_RESPONSE = 3.0, 0.1
"""The number of timeouts that may be retried at once, and the part of one that each response earns back."""
INITIAL_PAUSE, MAX_PAUSE = 0.5, 16.0
"""The range of seconds for which an overloaded server is left alone if it names no delay."""
MAX_RETRY_AFTER_SECONDS = 60.0
MAX_WINDOW = 100
_rng = random.SystemRandom()
"""The source of jitter. The global generator belongs to the user, whose seeded training must be repeatable."""


def add_jitter(seconds: float) -> float:
    """Shorten a delay by up to half, so that clients that failed together do not retry together."""
    return _rng.uniform(seconds / 2, seconds)


class Backoff:
    """Delays that grow by `factor` from `initial` to `maximum` seconds, with jitter."""

    def __init__(self, initial: float, maximum: float, factor: float = 2.0) -> None:
        self._initial = self._delay = initial
        self._maximum = maximum
        self._factor = factor

    def next_delay(self) -> float:
        """Return the seconds to wait after another failure. A process that is short of CPU time starts higher."""
        delay = min(self._maximum, timeouts.scale_for_load(self._delay))
        self._delay = min(self._maximum, self._factor * self._delay)
        return add_jitter(delay)

    def reset(self) -> None:
        self._delay = self._initial


async def keep_trying[ResultT, ErrorT: Exception](
    step: Callable[[], Awaitable[ResultT]],
    on: type[ErrorT] | tuple[type[ErrorT], ...],
    backoff: Backoff,
    explain: Callable[[ErrorT], None],
) -> ResultT:
    """Run `step` until it no longer raises `on`. `explain` gets each such error, and may raise to give up."""
    while True:
        try:
            return await step()
        except on as error:
            explain(error)
        await trio.sleep(backoff.next_delay())


async def retry[ResultT](
    step: Callable[[], Awaitable[ResultT]],
    on: type[Exception],
    backoff: Backoff,
    log: logging.Logger,
    limit: float = math.inf,
) -> ResultT:
    """Run `step` until it no longer raises `on`, for up to `limit` seconds. Warn whenever the error changes."""
    last_warning, deadline = "", trio.current_time() + limit

    def warn(error: Exception) -> None:
        nonlocal last_warning
        if trio.current_time() >= deadline:
            raise error
        if str(error) != last_warning:
            last_warning = str(error)
            log.warning("%s (retrying)", last_warning)

    return await keep_trying(step, on, backoff, warn)


class RetryPolicy:
    """The timeout and the retry budget that all requests to one server share.

    The timeout follows the response times, like TCP's retransmission timer (RFC 6298). Timeouts draw on a budget that
    responses refill, like gRPC's retry throttling. Once it is spent, each timeout pauses all requests.
    """

    def __init__(self) -> None:
        self.ready_at = -math.inf
        """The time on trio's clock before which the server should get no request."""
        self.window = trio.CapacityLimiter(MAX_WINDOW)
        """The concurrent requests, which a timeout reduces to one. Otherwise all that waited would be sent at once."""
        self._mean = self._deviation = self._after_timeout = 0.0
        self._budget = RETRY_BUDGET
        self._backoff = Backoff(INITIAL_PAUSE, MAX_PAUSE)

    def timeout(self, minimum: float) -> float:
        """Return the seconds to wait for a response, where `minimum` suits machines that are not overloaded."""
        measured = max(self._mean + max(self._mean, 4 * self._deviation), self._after_timeout)
        return max(timeouts.scale_for_load(minimum), min(measured, MAX_TIMEOUT_FACTOR * minimum))

    def record_response(self, seconds: float | None) -> None:
        """Record a response time, or None for a response that the server was meant to delay."""
        self._budget = min(RETRY_BUDGET, self._budget + BUDGET_PER_RESPONSE)
        self._backoff.reset()
        if seconds is not None:
            if seconds <= self._mean + self._deviation:  # The server's queue is not growing.
                self.window.total_tokens = min(MAX_WINDOW, self.window.total_tokens + 1)
            self._deviation += (abs(seconds - self._mean) - self._deviation) / 4
            self._mean += (seconds - self._mean) / 8
            self._after_timeout = min(
                self._after_timeout, 2 * seconds
            )  # The averages need several samples to catch up.

    def record_timeout(self, seconds: float) -> None:
        """Record that a request got no response within `seconds`. The next one gets twice as long."""
        self._after_timeout = max(self._after_timeout, 2 * seconds)
        self.window.total_tokens = 1
        if self._budget >= 1:
            self._budget -= 1
        else:
            self.pause()

    def pause(self, retry_after: float | None = None) -> None:
        """Leave the server alone for the seconds that it has asked for, or else for a growing time.

        An earlier pause is never shortened.
        """
        delay = min(retry_after or self._backoff.next_delay(), MAX_RETRY_AFTER_SECONDS)
        self.ready_at = max(self.ready_at, trio.current_time() + delay)
