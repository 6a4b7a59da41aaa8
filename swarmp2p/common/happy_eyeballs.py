"""Staggered racing of alternative connection attempts ("Happy Eyeballs", RFC 8305).

The most likely route is tried first, and the next one starts when it fails or takes too long.
"""

from collections.abc import Awaitable, Callable, Iterable

import trio

from swarmp2p import timeouts

CONNECTION_ATTEMPT_DELAY = 0.25
"""The seconds for which an attempt runs before the next one starts in parallel."""


async def race_connection_attempts[AttemptResultT](
    attempts: Iterable[Callable[[], Awaitable[AttemptResultT | None]]],
    discard: Callable[[AttemptResultT], object],
    stagger_delay: float = CONNECTION_ATTEMPT_DELAY,
) -> AttemptResultT | None:
    """Start the attempts one after another, return the first successful result, and cancel the rest.

    Args:
        attempts: Async functions in order of preference. Each returns None if it fails.
        discard: A function that disposes of a result that arrived too late.
        stagger_delay: The seconds after which the next attempt starts even though the previous one is still running.

    Returns:
        The first result, or None if all attempts fail.
    """
    results: list[AttemptResultT] = []

    async def run_attempt(attempt: Callable[[], Awaitable[AttemptResultT | None]], finished: trio.Event) -> None:
        result = await attempt()
        if result is not None:
            results.append(result)
            nursery.cancel_scope.cancel()
        finished.set()

    try:
        async with trio.open_nursery() as nursery:
            for attempt in attempts:
                finished = trio.Event()
                nursery.start_soon(run_attempt, attempt, finished)
                with trio.move_on_after(timeouts.scale_for_load(stagger_delay)):
                    await finished.wait()
    except BaseException:
        for unused in results:
            discard(unused)
        raise
    for unused in results[1:]:
        discard(unused)
    return results[0] if results else None
