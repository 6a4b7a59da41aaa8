"""Racing staggered connection attempts (Happy Eyeballs)."""

import trio
from trio.testing import MockClock

from swarmp2p.common.happy_eyeballs import CONNECTION_ATTEMPT_DELAY, race_connection_attempts

LONG = 10 * CONNECTION_ATTEMPT_DELAY


class Attempts:
    """Fake attempts, given as (result, seconds). Records their start times and the discarded results."""

    def __init__(self, *ways: tuple[str | None, float]) -> None:
        self.ways = ways
        self.begun: list[float] = []
        self.dropped: list[str] = []

    async def _go(self, what: str | None, seconds: float) -> str | None:
        self.begun.append(trio.current_time())
        await trio.sleep(seconds)
        return what

    async def first(self) -> str | None:
        ways = [lambda way=way: self._go(*way) for way in self.ways]
        return await race_connection_attempts(ways, self.dropped.append)


async def test_next_attempt_starts_when_one_fails_or_is_slow(autojump_clock: MockClock) -> None:
    ways, since = Attempts((None, 0), ("slow", LONG), ("right", 0), ("needless", 0)), trio.current_time()
    assert await ways.first() == "right"
    assert [begun - since for begun in ways.begun] == [0, 0, CONNECTION_ATTEMPT_DELAY]


async def test_slow_attempt_wins_if_all_others_fail(autojump_clock: MockClock) -> None:
    assert await Attempts(("slow", LONG), (None, 0), (None, LONG / 2)).first() == "slow"
    assert await Attempts((None, 0), (None, LONG)).first() is None
    assert await Attempts().first() is None


async def test_only_one_of_two_simultaneous_results_is_kept(autojump_clock: MockClock) -> None:
    ways = Attempts(("one", 2 * CONNECTION_ATTEMPT_DELAY), ("two", CONNECTION_ATTEMPT_DELAY))
    found = await ways.first()
    assert {found, *ways.dropped} == {"one", "two"} or (found in ("one", "two") and not ways.dropped)
    assert len(ways.dropped) < 2
