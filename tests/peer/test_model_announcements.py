"""Announcements of merged models wake a peer, but only the contract is believed."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from swarmp2p import timeouts
from swarmp2p.core.types import Phase
from swarmp2p.dataplane.content.unixfs import cid_text
from swarmp2p.dataplane.network.messages import encode_cbor_list, encode_model_announcement
from swarmp2p.peer.notices.model_announcements import ModelAnnouncer
from tests.core import builders

ME, ANN, BOB = MEMBERS = [bytes([number]) * 20 for number in (1, 2, 3)]
MERGED = b"m" * 32
CID = cid_text(MERGED, 1)
TRUE = encode_model_announcement(5, CID)
FALSE = encode_model_announcement(5, cid_text(b"f" * 32, 1))


class Peer:
    """The context and the message delivery of a peer in round 5."""

    def __init__(self, nursery):
        members = tuple(builders.member(index, address=address) for index, address in enumerate(MEMBERS))
        self.view = replace(builders.collecting(), members=members, round=5, head_round=4, merged_rounds=4)
        self.store = SimpleNamespace(me=ME)
        self.config = SimpleNamespace(size=1)
        self.contract = Mock()
        self.emit = Mock()
        self.gossip = AsyncMock()
        self.subscribe = AsyncMock()
        self.announcer = ModelAnnouncer(
            self, self, SimpleNamespace(start=nursery.start_soon), self.contract.look, self.emit
        )

    def receive(self, author, data):
        _, is_valid, on_message = self.subscribe.call_args.args
        if valid := is_valid(author, data):
            on_message(author, data)
        return valid

    async def see_merge(self, leader):
        self.view = replace(self.view, round=6, head_round=5, merged_rounds=5, head=MERGED)
        self.announcer.refresh({5: (leader,)})
        await wait_all_tasks_blocked()


@pytest.fixture
async def peer(nursery):
    peer = Peer(nursery)
    nursery.start_soon(peer.announcer.run)
    await wait_all_tasks_blocked()
    return peer


async def test_the_leader_announces_at_once(peer):
    await peer.see_merge(leader=ME)
    peer.gossip.assert_awaited_once_with("models", TRUE)


async def test_a_member_announces_the_final_model_without_waiting_for_the_leader(peer, mock_clock):
    peer.view = replace(peer.view, phase=Phase.STOPPED)
    await peer.see_merge(leader=ANN)
    peer.gossip.assert_awaited_once_with("models", TRUE)


async def test_an_announcement_polls_the_chain_and_is_reported_once_it_is_confirmed(peer, autojump_clock):
    assert peer.receive(ANN, TRUE)
    peer.contract.look.assert_called_once()
    peer.emit.assert_not_called()
    await peer.see_merge(leader=ANN)
    assert peer.receive(BOB, TRUE)
    await trio.sleep(3600)
    peer.emit.assert_called_once_with("announced", 5, cid=CID, author=f"0x{ANN.hex()}")
    peer.gossip.assert_not_awaited()


async def test_a_false_announcement_is_not_reported_and_does_not_suppress_the_true_one(peer, autojump_clock):
    peer.receive(ANN, FALSE)
    await peer.see_merge(leader=ANN)
    assert not peer.receive(ANN, FALSE)
    peer.gossip.assert_not_awaited()
    await trio.sleep(2 * timeouts.adapt(timeouts.MESSAGE))
    peer.gossip.assert_awaited_once_with("models", TRUE)
    peer.emit.assert_not_called()


async def test_each_author_causes_one_poll_per_round(peer):
    for round_ in range(100):
        for author in (ANN, BOB):
            peer.receive(author, encode_model_announcement(round_, CID))
    assert peer.contract.look.call_count == 2


async def test_malformed_outdated_and_foreign_announcements_are_refused(peer):
    for fields in ([], [5], [5, MERGED], [5, CID + "\n"], [-1, CID], ["5", CID], [5, CID, 0], [3, CID]):
        assert not peer.receive(ANN, encode_cbor_list(["model", *fields]))
    assert not peer.receive(b"x" * 20, TRUE)
    peer.contract.look.assert_not_called()
