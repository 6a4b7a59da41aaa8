"""A round's message counts only if it is current, and if a member has both sent and signed it."""

from unittest.mock import AsyncMock, Mock

import pytest

from swarmp2p.common.identity import Key, keccak256
from swarmp2p.core.eip712 import signing_digest
from swarmp2p.core.messages import Claim, Hint
from swarmp2p.core.types import Status
from swarmp2p.dataplane.network.messages import encode_change_notification, encode_signed_round_message
from swarmp2p.peer.round.attestations import RoundMessenger
from tests.core.builders import INPUTS, member, merging, slice_of

ALICE, BOB, EXPELLED, STRANGER = map(Key.from_seed, ["alice", "bob", "expelled", "stranger"])
DOMAIN = b"d" * 32
MEMBERS = (
    member(0, address=ALICE.address),
    member(1, address=BOB.address),
    member(2, address=EXPELLED.address, status=Status.BARRED),
)


@pytest.fixture
async def is_valid():
    """The check with which a peer in round 3 subscribes to the round's messages."""
    delivery = AsyncMock()
    await RoundMessenger(Mock(view=merging(members=MEMBERS), domain=DOMAIN), delivery, Mock()).run()
    _, check, _ = delivery.subscribe.call_args.args
    return check


def signed_claim(key, round_=3, domain=DOMAIN):
    body = Claim(round_, INPUTS, 0, 0, slice_of(0))
    return encode_signed_round_message(body, key.sign(signing_digest(body, domain, keccak256)), b"")


async def test_a_message_needs_its_senders_signature_for_this_swarm(is_valid):
    assert is_valid(ALICE.address, signed_claim(ALICE))
    assert not is_valid(ALICE.address, signed_claim(BOB))
    assert not is_valid(ALICE.address, signed_claim(ALICE, domain=b"x" * 32))
    assert not is_valid(ALICE.address, signed_claim(ALICE)[:-1])


async def test_only_current_members_are_heard(is_valid):
    assert not is_valid(EXPELLED.address, signed_claim(EXPELLED))
    assert not is_valid(STRANGER.address, signed_claim(STRANGER))


async def test_a_message_must_be_for_this_round_or_the_next(is_valid):
    assert [round_ for round_ in range(7) if is_valid(ALICE.address, signed_claim(ALICE, round_))] == [3, 4]


async def test_a_hint_about_an_earlier_round_is_dropped(is_valid):
    assert is_valid(ALICE.address, encode_change_notification(Hint(3)))
    assert not is_valid(ALICE.address, encode_change_notification(Hint(2)))


async def test_an_update_is_announced_only_for_this_round(is_valid):
    hints = {round_: encode_change_notification(Hint(round_, slice_of(0))) for round_ in (2, 3, 4)}
    assert [round_ for round_, hint in hints.items() if is_valid(ALICE.address, hint)] == [3]
