"""Real hosts that keep sessions only with a hub and a ring."""

from collections import Counter
from contextlib import asynccontextmanager

import pytest
import trio

from swarmp2p.dataplane.network.interface import MAX_MESSAGE
from swarmp2p.dataplane.network.neighbor_notices import NEIGHBORS_PROTOCOL_ID
from tests.dataplane.network.host_support import TOPIC, hosts

pytestmark = pytest.mark.integration
HUB_AND_RING = [[1, 2, 3, 4], [0, 2], [0, 1, 3], [0, 2, 4], [0, 3]]


async def until(condition):
    while not condition():
        await trio.sleep(0.25)


def sessions(members):
    return [[index for index, other in enumerate(members) if other.address in host.connected()] for host in members]


def introduce(members):
    for host in members:
        host.notices.forwards_calls = True
        host.set_members(frozenset(other.address for other in members))
        host.know(other.multiaddrs()[0] for other in members)


def make_sparse(members, without=None):
    for host in members:
        if host is not without:
            host.set_order([other.address for other in members])


@asynccontextmanager
async def sparse_hosts():
    async with hosts(5) as members:
        make_sparse(members)
        introduce(members)
        await until(lambda: sessions(members) == HUB_AND_RING)
        yield members


@pytest.mark.parametrize("hub_forwards", [True, False])
async def test_burst_of_gossip_reaches_everybody_even_if_the_hub_withholds_it(autojump_clock, hub_forwards):
    async with sparse_hosts() as members:
        hub, author, *others = members
        hub.subscribe(TOPIC, lambda *_: hub_forwards)
        _, *inboxes = [host.subscribe(TOPIC, lambda *_: True) for host in (author, *others)]
        for host in members:
            await host.wait_subscribers(TOPIC, host.connected())
        sent = [(author.address, bytes([number])) for number in range(80)]
        for _, data in sent:
            await author.publish(TOPIC, data)
        for inbox in inboxes:
            assert [await inbox.receive() for _ in sent] == sent


async def test_withheld_messages_arrive_despite_their_size_and_two_lost_offers(autojump_clock, monkeypatch):
    async with sparse_hosts() as members:
        hub, author, neighbor, *_ = members
        hub.subscribe(TOPIC, lambda *_: False)
        _, inbox = [host.subscribe(TOPIC, lambda *_: True) for host in (author, neighbor)]
        await author.wait_subscribers(TOPIC, author.connected())
        router = neighbor._gossip.router
        offers = Counter()

        async def lose_two_offers(offer, sender, handle=router.handle_ihave):
            offers.update(offer.messageIDs)
            offer.messageIDs[:] = [each for each in offer.messageIDs if offers[each] > 2]
            await handle(offer, sender)

        monkeypatch.setattr(router, "handle_ihave", lose_two_offers)
        sent = [(author.address, bytes([number]) * MAX_MESSAGE) for number in range(20)]
        for _, data in sent:
            await author.publish(TOPIC, data)
        assert sorted([await inbox.receive() for _ in sent]) == sent


async def test_next_member_replaces_the_hub_and_hands_back_its_sessions(autojump_clock):
    async with sparse_hosts() as members:
        founder, second, *_, last = members
        founder.set_members(frozenset())
        while last.neighborhood.hub != second.address:
            assert second.address in last.neighborhood.listed
            await trio.sleep(0.25)
        await until(lambda: founder.address not in last.neighborhood.listed)
        introduce(members)
        await until(lambda: sessions(members) == HUB_AND_RING)
        assert last.neighborhood.hub == founder.address


async def test_everybody_dials_a_client_without_notices(autojump_clock):
    async with hosts(5) as members:
        *current, older = members
        older._host.remove_stream_handler(NEIGHBORS_PROTOCOL_ID)
        make_sparse(members, without=older)
        for host in current:
            host.notices.forwards_calls = True
            host.know(other.multiaddrs()[0] for other in members)
        await older.wait_connected([host.address for host in current])
        assert members[3].address not in members[1].connected()
