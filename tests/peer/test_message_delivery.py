"""Direct message delivery, with gossip as the fallback for unreachable members."""

import tracemalloc
from dataclasses import replace
from types import SimpleNamespace
from typing import cast

import pytest
import trio
import trio.testing
from trio.testing import MockClock

from swarmp2p import timeouts
from swarmp2p.common.identity import Key
from swarmp2p.core.config import MAX_FULLY_CONNECTED_MEMBERS, PeerSettings
from swarmp2p.core.types import Address
from swarmp2p.dataplane.network.activity import Activity
from swarmp2p.dataplane.network.interface import topic_name
from swarmp2p.peer.context import Context
from swarmp2p.peer.notices.message_delivery import (
    DIRECT_SEND_TIMEOUT,
    MAX_MESSAGES_TRACKED_FOR_DELIVERY,
    MessageDelivery,
)
from tests.core import builders

HANGS = "hangs"
Answer = bool | None | str


class FakeMembers:
    """Members with scripted responses. Records direct and gossiped messages."""

    def __init__(self, *answers: Answer, gossip: bool = False) -> None:
        self.keys = [Key.from_seed(f"member {number}") for number in range(len(answers) + 1)]
        self.answers = {key.address: answer for key, answer in zip(self.keys[1:], answers, strict=True)}
        self.told: list[tuple[Address, str, bytes]] = []
        self.gossip: list[tuple[str, bytes]] = []
        self.gossips, incoming = trio.open_memory_channel[tuple[Address, bytes]](1)
        self.tls = SimpleNamespace(links=SimpleNamespace(send_message=self._tell), on_message=None)
        self.jobs = SimpleNamespace()
        members = tuple(builders.member(index, address=key.address) for index, key in enumerate(self.keys))
        context = SimpleNamespace(
            view=replace(builders.collecting(), members=members), store=SimpleNamespace(me=self.keys[0].address),
            clock=lambda: 0.0, host=SimpleNamespace(publish=self._publish, subscribe=lambda *_: incoming), tls=self.tls,
            manifest=SimpleNamespace(chain_id=1, contract=bytes(20)), settings=PeerSettings(gossip=gossip),
            activity=Activity(), jobs=self.jobs, is_sparse_swarm=len(members) > MAX_FULLY_CONNECTED_MEMBERS,
            reachable_members=lambda: frozenset(address for address, answer in self.answers.items() if answer),
        )  # fmt: skip
        self.delivery = MessageDelivery(cast(Context, context))

    async def _tell(self, peer: Address, topic: str, message: bytes, timeout: float) -> bool | None:
        self.told.append((peer, topic, message))
        await trio.sleep(timeout if self.answers[peer] == HANGS else 0)
        answer = self.answers[peer]
        return answer if isinstance(answer, bool) else None

    async def _publish(self, topic: str, message: bytes) -> None:
        await trio.lowlevel.checkpoint()
        self.gossip.append((topic, message))


async def settled() -> None:
    await trio.testing.wait_all_tasks_blocked()
    await trio.sleep(timeouts.MESSAGE)
    await trio.testing.wait_all_tasks_blocked()


async def test_the_gossip_setting_leaves_only_addressed_messages_direct(nursery, autojump_clock) -> None:
    others = FakeMembers(True, True, gossip=True)
    recipient = others.keys[1].address
    others.jobs.start = nursery.start_soon
    others.delivery.send("round", b"attestation", [recipient])
    others.delivery.send_transient("round", b"hint")
    others.delivery.send_direct("round", b"update")
    others.delivery.send_direct("receipts", b"receipt", [recipient])
    await settled()
    assert sorted(data for _, data in others.gossip) == [b"attestation", b"hint", b"update"]
    assert others.told == [(recipient, "receipts", b"receipt")]


async def test_no_gossip_if_all_members_accept_direct_delivery(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    others = FakeMembers(True, True)
    others.jobs.start = nursery.start_soon
    for _ in range(2):  # the second send is deduplicated
        others.delivery.send("round", b"claim")
        await settled()
    assert sorted(others.told) == sorted((key.address, "round", b"claim") for key in others.keys[1:])
    assert others.gossip == []


@pytest.mark.parametrize("answer", [None, False, HANGS])
async def test_failed_delivery_is_retried_and_gossiped_unless_rejected(
    nursery: trio.Nursery, autojump_clock: MockClock, answer: Answer
) -> None:
    others = FakeMembers(True, answer)
    others.jobs.start = nursery.start_soon
    others.delivery.send("round", b"claim")
    await settled()
    gossip = [(topic_name(1, bytes(20), "round"), b"claim")] * (answer is not False)  # gossip would be rejected too
    assert others.gossip == gossip
    await trio.sleep(DIRECT_SEND_TIMEOUT)
    others.told.clear()
    others.answers[others.keys[2].address] = True
    others.delivery.send("round", b"claim")
    await settled()
    assert others.told == [(others.keys[2].address, "round", b"claim")]
    assert others.gossip == gossip


@pytest.mark.parametrize("answer", [True, False, None, HANGS])
async def test_low_priority_recipients_are_deferred_unless_a_delivery_fails(
    nursery: trio.Nursery, autojump_clock: MockClock, answer: Answer
) -> None:
    others = FakeMembers(True, True, answer)
    others.jobs.start = nursery.start_soon
    _, late, *first = (key.address for key in others.keys)
    others.delivery.send("round", b"attestation", first)
    await settled()
    await settled()
    assert (late in {member for member, _, _ in others.told}) == (answer is not True)
    assert bool(others.gossip) == (answer in (None, HANGS))
    await trio.sleep(DIRECT_SEND_TIMEOUT)
    others.told.clear()
    others.delivery.send("round", b"attestation")
    await settled()
    assert {member for member, _, _ in others.told} == ({late} if answer is True else {first[1]})


async def test_pending_delivery_is_not_duplicated(nursery: trio.Nursery, autojump_clock: MockClock) -> None:
    others = FakeMembers(HANGS, True)
    others.jobs.start = nursery.start_soon
    for _ in range(3):
        others.delivery.send("round", b"claim")
        await settled()
    assert len(others.told) == 2
    assert len(others.gossip) == 1


async def test_gossip_repeats_with_exponential_backoff(nursery: trio.Nursery, autojump_clock: MockClock) -> None:
    others = FakeMembers(True, None)
    others.jobs.start = nursery.start_soon
    gossiped = []
    for _ in range(9):
        others.delivery.send("round", b"claim")
        await settled()
        gossiped.append(len(others.gossip))
    assert gossiped == [1, 2, 2, 3, 3, 3, 3, 4, 4]


async def test_transient_message_is_always_sent_and_gossiped_only_if_undeliverable(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    others = FakeMembers(True, False)
    others.jobs.start = nursery.start_soon
    for _ in range(2):
        others.delivery.send_transient("round", b"hint")
        await settled()
    assert len(others.told) == 4
    assert others.gossip == []
    others.answers[others.keys[2].address] = None
    others.delivery.send_transient("round", b"hint")
    others.delivery.send_direct("round", b"soon")
    await settled()
    assert others.gossip == [(topic_name(1, bytes(20), "round"), b"hint")]


async def test_sparse_swarm_gossips_broadcasts_and_sends_addressed_messages_directly(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    others = FakeMembers(*[True] * MAX_FULLY_CONNECTED_MEMBERS)
    others.jobs.start = nursery.start_soon
    others.delivery.send("status", b"hint")
    others.delivery.send_direct("round", b"soon", [key.address for key in others.keys[:2]])
    await settled()
    assert others.told == [(others.keys[1].address, "round", b"soon")]
    assert others.gossip == [(topic_name(1, bytes(20), "status"), b"hint")]


async def test_sparse_swarm_repeats_gossip_for_a_newcomer_and_otherwise_rarely(nursery, autojump_clock):
    others = FakeMembers(None, *[True] * MAX_FULLY_CONNECTED_MEMBERS)
    others.jobs.start = nursery.start_soon
    counts = []
    for is_online, pause in (None, 0.1), (None, 0.1), (True, 0.1), (True, 600), (True, 0.1):
        others.answers[others.keys[1].address] = is_online
        others.delivery.send("status", b"notice")
        await trio.sleep(pause)
        counts.append(len(others.gossip))
    assert counts == [1, 1, 2, 2, 3]


@pytest.mark.integration
async def test_delivery_tracking_does_not_retain_message_bodies(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    others = FakeMembers(True)
    others.jobs.start = nursery.start_soon
    tracemalloc.start()
    try:
        for number in range(MAX_MESSAGES_TRACKED_FOR_DELIVERY):
            others.delivery.send("round", number.to_bytes(2, "big") * 15_000)
            await trio.testing.wait_all_tasks_blocked()
            others.told.clear()
        assert tracemalloc.get_traced_memory()[0] < 1e6
    finally:
        tracemalloc.stop()


async def test_direct_messages_use_the_gossip_validator_and_handler(nursery: trio.Nursery) -> None:
    others, taken = FakeMembers(True), list[bytes]()
    member = others.keys[1].address
    others.jobs.start = nursery.start_soon
    nursery.start_soon(
        others.delivery.subscribe, "round", lambda _, data: data != b"bad", lambda _, data: taken.append(data)
    )
    await trio.testing.wait_all_tasks_blocked()
    said = [await trio.to_thread.run_sync(others.tls.on_message, member, "round", data) for data in (b"good", b"bad")]
    assert said == [True, False]
    await others.gossips.send((member, b"heard"))
    await trio.testing.wait_all_tasks_blocked()
    assert taken == [b"good", b"heard"]
