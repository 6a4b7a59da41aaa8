"""`ChainCorrectedClock` under clock skew, clock changes and system suspend."""

import logging
from dataclasses import replace

import pytest
import trio
from trio.testing import MockClock

from swarmp2p import timeouts
from swarmp2p.core.chain_view import View
from swarmp2p.peer.state.clock import ChainCorrectedClock
from tests.core.builders import T0, collecting

HOUR, DAY = 3600.0, 86_400.0


class Machine:
    """A machine with a clock that can be set, and that can sleep."""

    def __init__(self, ahead: float = 0.0) -> None:
        self.ahead, self.slept = ahead, 0.0

    def wall(self) -> float:
        return T0 + self.ahead + self.slept + trio.current_time()

    def clock(self) -> ChainCorrectedClock:
        return ChainCorrectedClock(self.wall, trio.current_time)


def block(number: int, age: float = 0.0, slept: float = 0.0) -> View:
    """Return a chain view whose latest block is `age` seconds old in true time."""
    return replace(collecting(), block_number=number, block_timestamp=int(T0 + trio.current_time() + slept - age))


async def test_monotonic_time_ignores_suspend_and_clock_changes(autojump_clock: MockClock) -> None:
    machine = Machine()
    clock = machine.clock()
    assert clock() == clock.monotonic() == T0
    await trio.sleep(5)
    machine.slept = 8 * HOUR
    assert (clock.monotonic(), clock()) == (T0 + 5, T0 + 5 + 8 * HOUR)
    machine.ahead = -HOUR
    assert (clock.monotonic(), clock()) == (T0 + 5, T0 + 5 + 7 * HOUR)
    assert clock.unix_offset == 7 * HOUR


@pytest.mark.parametrize(
    ("off", "said"), [(DAY, "24 h ahead of"), (-DAY, "24 h behind"), (HOUR, "60 min ahead of"), (20.0, ""), (-20.0, "")]
)
async def test_skewed_clock_warns_once_and_follows_chain_time(
    off: float, said: str, autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    clock = Machine(ahead=off).clock()
    for number in range(5):
        clock.sync_with_chain(block(number))
        await trio.sleep(3)
    warnings = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    assert len(warnings) == bool(said)
    assert said in "".join(warnings)
    right = T0 + trio.current_time()
    assert abs(clock() - right) <= (3 if said else 20), "at most as wrong as the time between two blocks"


async def test_old_block_is_not_mistaken_for_clock_skew(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    """A chain may be idle for days, and a peer that was offline cannot know when the last block arrived."""
    machine = Machine()
    clock = machine.clock()
    clock.sync_with_chain(block(1, age=DAY))
    await trio.sleep(10 * HOUR)
    clock.sync_with_chain(block(2, age=9 * HOUR))
    machine.slept = DAY
    clock.sync_with_chain(block(3, age=DAY, slept=DAY))
    clock.sync_with_chain(block(3, age=DAY, slept=DAY))
    assert not caplog.records
    assert clock() == T0 + 10 * HOUR + DAY


async def test_high_latency_is_not_mistaken_for_clock_skew(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    clock = Machine().clock()
    with timeouts.assume_round_trip_time(4800):
        for number in range(3):
            clock.sync_with_chain(block(number, age=2400))
    assert not caplog.records
    assert clock() == T0


async def test_local_clock_is_used_again_once_corrected(autojump_clock: MockClock) -> None:
    machine = Machine(ahead=DAY)
    clock = machine.clock()
    for number in range(3):
        clock.sync_with_chain(block(number))
    machine.ahead = 0.0
    assert clock() == T0
    clock.sync_with_chain(block(4))
    assert clock() == T0
