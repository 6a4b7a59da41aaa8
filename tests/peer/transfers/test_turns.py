"""`TransferScheduler`: queueing on fast links, concurrency on slow ones, and link speed detection."""

from functools import partial

import pytest
import trio
import trio.testing
from trio.testing import MockClock

from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.peer.state.transfer_scheduling import (
    FAST_LINK_BYTES_PER_SECOND,
    MAX_CONCURRENT_TRANSFERS,
    MIN_CHUNKS_TO_DETECT_FAST_LINK,
    MIN_CHUNKS_TO_DETECT_SLOW_LINK,
    SLOW_DOWNLOADS_TO_JUSTIFY_COMPRESSION,
    UNKNOWN_TRANSFER_QUEUE_POSITION,
    VERY_SLOW_LINK_RATE,
    TransferScheduler,
    ring_distance,
)

PATIENCE = 0.5


class SimulatedLink:
    """Runs scheduled transfers at a given rate, and logs when they begin and end."""

    def __init__(self) -> None:
        self.turns = TransferScheduler()
        self.came = 0
        self.log: list[str] = []

    async def transfer(
        self, name: str, place: int, chunks: int = 8, rate: float = 2 * FAST_LINK_BYTES_PER_SECOND, last: bool = False
    ) -> None:
        async with self.turns.turn(place, lambda: self.came, PATIENCE, low_priority=last):
            self.log.append(f"{name} begins")
            for _ in range(chunks):
                await trio.sleep(CHUNK_SIZE / rate)
                self.came += 1
            self.log.append(f"{name} ends")


@pytest.fixture
def line() -> SimulatedLink:
    return SimulatedLink()


async def test_concurrency_is_limited_and_the_queue_is_ordered_by_position(
    line: SimulatedLink, autojump_clock: MockClock
) -> None:
    async with trio.open_nursery() as nursery:
        for place in (*range(1, MAX_CONCURRENT_TRANSFERS + 1), 9, 8):
            nursery.start_soon(line.transfer, str(place), place, 8 * place)
            await trio.testing.wait_all_tasks_blocked()
    assert line.log[: MAX_CONCURRENT_TRANSFERS + 4] == [
        *(f"{place} begins" for place in range(1, MAX_CONCURRENT_TRANSFERS + 1)), "1 ends", "8 begins", "2 ends", "9 begins",
    ]  # fmt: skip
    assert line.turns.links_fast


@pytest.mark.parametrize(("is_limited", "expected"), [(True, 5), (False, 11)])
async def test_a_slow_link_is_not_flooded_with_transfers(is_limited, expected, nursery, autojump_clock):
    scheduler = TransferScheduler()
    scheduler.links_fast = False
    running = []

    async def transfer(position):
        async with scheduler.turn(position, trio.current_time, PATIENCE, limits_slow_links=is_limited):
            running.append(position)
            await trio.sleep_forever()

    for position in range(1, 12):
        nursery.start_soon(transfer, position)
    await trio.sleep(10 * PATIENCE)
    assert len(running) == expected


async def test_only_very_slow_links_justify_compression(line: SimulatedLink, autojump_clock: MockClock) -> None:
    found = []
    for rate, chunks in (
        (VERY_SLOW_LINK_RATE / 2, 1),
        (VERY_SLOW_LINK_RATE / 2, 4),
        (2 * FAST_LINK_BYTES_PER_SECOND, 1),
        (1.1 * VERY_SLOW_LINK_RATE, 4),
    ):
        await line.transfer("all", 1, chunks, rate)
        found.append(line.turns.links_very_slow)
    assert found == [False, True, True, False]
    for _ in range(SLOW_DOWNLOADS_TO_JUSTIFY_COMPRESSION):
        assert not line.turns.links_very_slow
        await line.transfer("a slice, which waits for its leader", 1, rate=VERY_SLOW_LINK_RATE / 2, last=True)
        await line.transfer("an update", 1, rate=VERY_SLOW_LINK_RATE / 2)
    assert line.turns.links_very_slow


@pytest.mark.parametrize("place", [1, 2])
async def test_transfer_cancelled_before_starting_releases_its_turn(
    line: SimulatedLink, autojump_clock: MockClock, place: int
) -> None:
    with trio.CancelScope() as scope:
        scope.cancel()
        await line.transfer("cancelled", place)
    with trio.fail_after(10):
        await line.transfer("next", 1)
    assert line.log == ["next begins", "next ends"]


async def test_slow_links_download_from_all_members_concurrently(
    line: SimulatedLink, autojump_clock: MockClock
) -> None:
    async with trio.open_nursery() as nursery:
        await line.transfer("first", 1, rate=FAST_LINK_BYTES_PER_SECOND / 2)
        for place in range(2, MAX_CONCURRENT_TRANSFERS + 3):
            nursery.start_soon(partial(line.transfer, f"at {place}", place, rate=FAST_LINK_BYTES_PER_SECOND / 8))
    assert not line.turns.links_fast
    assert line.log[:2] == ["first begins", "first ends"]
    assert all(each.endswith("begins") for each in line.log[2 : MAX_CONCURRENT_TRANSFERS + 3])


async def test_speed_change_callback_fires_only_on_changes(line: SimulatedLink, autojump_clock: MockClock) -> None:
    learned: list[bool] = []
    line.turns.on_speed_change = learned.append
    for rate in (
        2 * FAST_LINK_BYTES_PER_SECOND,
        FAST_LINK_BYTES_PER_SECOND / 2,
        FAST_LINK_BYTES_PER_SECOND / 2,
        2 * FAST_LINK_BYTES_PER_SECOND,
    ):
        await line.transfer("all", 1, chunks=MIN_CHUNKS_TO_DETECT_FAST_LINK, rate=rate)
    assert learned == [False, True]


async def test_slow_links_serialize_transfers_per_member_by_priority(
    line: SimulatedLink, autojump_clock: MockClock
) -> None:
    slow = partial(line.transfer, rate=FAST_LINK_BYTES_PER_SECOND / 8)
    await slow("first", 1)
    async with trio.open_nursery() as nursery:
        for name, place, last in (("a", 2, False), ("slice of a", 2, True), ("more of a", 2, False), ("b", 3, True)):
            nursery.start_soon(partial(slow, name, place, last=last))
            await trio.testing.wait_all_tasks_blocked()
    assert line.log[2:4] == ["a begins", "b begins"]
    order = [each for each in line.log if each.endswith("of a begins")]
    assert order == ["more of a begins", "slice of a begins"]
    assert line.log.index("a ends") < line.log.index("more of a begins")
    assert line.log.index("more of a ends") < line.log.index("slice of a begins")


async def test_short_burst_does_not_mark_links_as_fast(line: SimulatedLink, autojump_clock: MockClock) -> None:
    await line.transfer("slow", 1, rate=FAST_LINK_BYTES_PER_SECOND / 8)
    assert not line.turns.links_fast
    await line.transfer("burst", 1, chunks=MIN_CHUNKS_TO_DETECT_FAST_LINK - 1, rate=100 * FAST_LINK_BYTES_PER_SECOND)
    assert not line.turns.links_fast
    await line.transfer("fast", 1, chunks=MIN_CHUNKS_TO_DETECT_FAST_LINK)
    assert line.turns.links_fast


async def test_stalled_transfer_releases_its_turn_but_continues(line: SimulatedLink, autojump_clock: MockClock) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(line.transfer, "stuck", 1, chunks=1, rate=CHUNK_SIZE / 10))
        await trio.testing.wait_all_tasks_blocked()
        nursery.start_soon(line.transfer, "next", 1)
    assert line.log == ["stuck begins", "next begins", "next ends", "stuck ends"]


async def test_short_transfer_does_not_mark_links_as_slow(line: SimulatedLink, autojump_clock: MockClock) -> None:
    await line.transfer("short", 1, chunks=MIN_CHUNKS_TO_DETECT_SLOW_LINK - 1, rate=FAST_LINK_BYTES_PER_SECOND / 100)
    assert line.turns.links_fast


async def test_cancelling_a_queued_transfer_does_not_block_the_queue(
    line: SimulatedLink, autojump_clock: MockClock
) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(line.transfer, "one", 1)
        await trio.testing.wait_all_tasks_blocked()
        async with trio.open_nursery() as doomed:
            doomed.start_soon(line.transfer, "two", 1)
            await trio.testing.wait_all_tasks_blocked()
            doomed.cancel_scope.cancel()
        nursery.start_soon(line.transfer, "three", 1)
    assert line.log == ["one begins", "one ends", "three begins", "three ends"]
    await line.transfer("four", 1)
    assert line.log[-1] == "four ends"


def test_ring_distance_wraps_around() -> None:
    assert [ring_distance(2, other, 4) for other in (3, 0, 1)] == [1, 2, 3]
    assert (
        ring_distance(None, 1, 4)
        == ring_distance(1, None, 4)
        == ring_distance(None, None, 0)
        == UNKNOWN_TRANSFER_QUEUE_POSITION
    )


@pytest.mark.parametrize(("links_fast", "leaders"), [(False, 1), (True, 1), (True, MAX_CONCURRENT_TRANSFERS)])
async def test_waiting_for_a_slice_does_not_block_the_updates_that_the_merge_needs(
    line: SimulatedLink, links_fast: bool, leaders: int
) -> None:
    line.turns.links_fast, merged = links_fast, trio.Event()

    async def stream_slice(position: int) -> None:
        async with line.turns.turn(position, lambda: 0, float("inf"), low_priority=True):
            await merged.wait()

    async def fetch_update(position: int) -> None:
        async with line.turns.turn(position, lambda: 0, float("inf")):
            line.log.append(f"update {position}")

    async with trio.open_nursery() as nursery:
        for task, count in ((stream_slice, leaders), (fetch_update, leaders + 1)):
            for position in range(1, count + 1):
                nursery.start_soon(task, position)
            await trio.testing.wait_all_tasks_blocked()
        assert len(line.log) == leaders + 1
        merged.set()
