"""Repeating timers, computed from their start so that they need no state."""

MIN_TIMER_INTERVAL = 1e-3
"""The shortest timer interval in seconds. Shorter ones are lost in the resolution of Unix time as a float."""


def count_elapsed_intervals(since: float, interval: float, now: float) -> tuple[int, float]:
    """Count the complete intervals that have elapsed between `since` and `now`.

    Returns:
        The count, which is 0 if `since` is in the future, and the time at which the next interval ends, which is always
        later than `now`.
    """
    interval = max(interval, MIN_TIMER_INTERVAL)
    count = max(0, int((now - since) / interval))
    while count and since + count * interval > now:
        count -= 1
    while since + (count + 1) * interval <= now:
        count += 1
    return count, since + (count + 1) * interval


def current_backoff_attempt(since: float, unit: float, now: float) -> tuple[int, float]:
    """Return the attempt that is due under exponential backoff, and the time at which the next one begins.

    Attempts are numbered from 1. Attempt a begins at `since + (2 ** (a - 1) - 1) * unit`.
    """
    count, _ = count_elapsed_intervals(since, unit, now)
    attempt = (count + 1).bit_length()
    return attempt, since + ((1 << attempt) - 1) * max(unit, MIN_TIMER_INTERVAL)
