"""A member serves a file onward while it is still receiving it."""

from contextlib import closing

import pytest
import trio

from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content.exchange import ArrivalTracker, Fetcher, FetchLimits, LiveObject, client
from swarmp2p.dataplane.content.exchange.forwarding import ArrivingFile, ForwarderQueue, forwarded_file_id
from tests.dataplane.content.stored_file import DATA, FILE, chunk
from tests.dataplane.content.tls import Nowhere

TOTAL = 5


def begin(member):
    return member.store.begin(FILE.digest, FILE.size, FILE.leaf_list).target(0, FILE.leaf_list, FILE.digest)


@pytest.fixture
def pair(join):
    hub, member = join("hub"), join("member")
    with closing(member.links_to(hub)) as links:
        yield hub, member, Fetcher(member.store, Nowhere(hub), direct=links, limits=FetchLimits(stall_timeout=60))


async def test_each_chunk_is_served_before_the_next_has_arrived(pair, monkeypatch):
    monkeypatch.setattr(client, "_MAX_BATCHING_DELAY", -1.0)
    hub, member, fetcher = pair
    arrivals, at_hub, target = ArrivalTracker(), begin(hub), begin(member)
    hub.live.publish(forwarded_file_id(FILE.digest), ArrivingFile(hub.store, arrivals, FILE.digest, FILE.size))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(fetcher.fetch_forwarded, target, 1, TOTAL, hub.address)
        for index in range(1, TOTAL):
            with fetcher.arrivals.watch_chunk(FILE.digest, index) as forwarded:
                at_hub.write_chunks(index, memoryview(chunk(index)))
                arrivals.mark_arrived(FILE.digest, range(index, index + 1))
                await trio.to_thread.run_sync(forwarded.wait, abandon_on_cancel=True)
    assert target.missing(0, TOTAL) == [0]
    assert fetcher.received[hub.address] == len(DATA) - CHUNK_SIZE


async def test_forwarder_of_wrong_bytes_is_banned_and_nothing_is_stored(pair):
    hub, member, fetcher = pair
    hub.live.publish(forwarded_file_id(FILE.digest), LiveObject(FILE.size, lambda run: bytes(len(chunk(run.start)))))
    target = begin(member)
    assert not await fetcher.fetch_forwarded(target, 0, TOTAL, hub.address)
    assert fetcher.banned_peers() == {hub.address}
    assert target.missing(0, TOTAL) == [*range(TOTAL)]


async def test_receiver_gives_up_on_a_forwarder_that_withholds(pair):
    class Withheld(LiveObject):
        def read_chunks(self, run, wait):
            return None

    hub, member, fetcher = pair
    hub.live.publish(forwarded_file_id(FILE.digest), Withheld(FILE.size, lambda run: None))
    assert not await fetcher.fetch_forwarded(begin(member), 0, TOTAL, hub.address)
    assert not fetcher.banned_peers()


async def test_three_requests_wait_at_a_forwarder_and_earlier_chunks_go_first(autojump_clock):
    queue = ForwarderQueue()
    started = {}

    async def request(index, patience):
        with trio.move_on_after(patience):
            async with queue.turn(index):
                started[index] = trio.current_time()
                await trio.sleep(10)

    async with trio.open_nursery() as nursery:
        for index, patience in [(9, 99), (8, 99), (7, 99), (6, 99), (0, 1), (5, 99)]:
            nursery.start_soon(request, index, patience)
            await trio.sleep(1)
    assert started == {9: 0, 8: 1, 7: 2, 5: 10, 6: 11}
