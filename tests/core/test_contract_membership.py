"""Joining, leaving and changing keys in the contract's Python model (docs/reference/protocol.md, sections 3 and 4)."""

from dataclasses import asdict, replace

import pytest

from swarmp2p.core.chain_view import Member
from swarmp2p.core.types import NO_ADDRESS, NO_DIGEST, Phase, Status, VoteKind
from tests.core.contract_model_support import (
    KEY,
    MEMBERS,
    START,
    STRANGER,
    advance_after,
    finalize,
    join,
    one_round,
    refused,
    submit,
    swarm,
    vote,
)

NEWCOMER = MEMBERS[4]
TREASURY = b"t" * 20


def test_a_new_swarm_has_counted_nothing():
    view = swarm(members=0).state()
    assert {name: value for name, value in asdict(view).items() if value and isinstance(value, int)} == {
        "round": 1,
        "threshold": 4,
        "max_rounds": 10,
        "opened_at": START,
        "quiet_since": START,
        "block_number": 1,
        "block_timestamp": START,
    }


def test_enrolling_turns_an_empty_record_into_an_active_member():
    model = swarm()
    assert model.member_of(NEWCOMER) == Member(0, NEWCOMER, Status.NONE, 0, 0, 0, 0, 0, 0, NO_DIGEST)
    join(model, NEWCOMER, expires=START, deadline=START, addresses=bytes(256))
    assert model.member_of(NEWCOMER) == Member(4, NEWCOMER, Status.ACTIVE, 0, 10, START, 0, 0, 1, NO_DIGEST)
    assert model.active == model.voters == model.wait_for == 0b11111


@pytest.mark.parametrize(
    ("changes", "error"),
    [
        ({"invitee": STRANGER}, "NotInvitee"),
        ({"term": 1}, "WrongTerm"),
        ({"deadline": START - 1}, "InvitationExpired"),
        ({"expires": START - 1}, "InvitationExpired"),
        ({"purpose": b"p" * 32}, "WrongPurpose"),
        ({"stake": 1}, "StakeNotAccepted"),
        ({"signers": [STRANGER]}, "TooFewInviters"),
        ({"addresses": bytes(257)}, "AddressesTooLong"),
    ],
)
def test_each_condition_of_an_invitation_is_checked(changes, error):
    with refused(error):
        join(swarm(), NEWCOMER, **changes)


def test_a_majority_of_members_can_invite_without_a_founder():
    model = swarm()
    model.config = replace(model.config, founders=())
    with refused("TooFewInviters"):
        join(model, NEWCOMER, MEMBERS[:2])
    join(model, NEWCOMER, MEMBERS[:3])


@pytest.mark.parametrize(("min_stake", "invited_stake"), [(1, 0), (0, 1)])
def test_the_larger_of_the_two_stakes_must_be_paid(min_stake, invited_stake):
    model = swarm(members=0, treasury=TREASURY, min_stake=min_stake)
    with refused("StakeMissing"):
        join(model, NEWCOMER, stake=invited_stake)
    model.stakes[NEWCOMER] = 1
    join(model, NEWCOMER, stake=invited_stake)


def test_a_full_swarm_still_renews_its_members():
    model = swarm()
    model.held = 2**255 - 1
    join(model, NEWCOMER)
    assert model.member_of(NEWCOMER).index == 255
    with refused("SwarmFull"):
        join(model, STRANGER)
    join(model, NEWCOMER, term=1)
    submit(model, 2)
    with refused("SwarmFull"):
        model.name_key(MEMBERS[2], KEY, KEY)


def test_a_trainer_must_leave_before_it_observes():
    model = swarm()
    with refused("BadWeight"):
        join(model, MEMBERS[2], term=1, max_weight=0)
    model.leave(MEMBERS[2])
    join(model, MEMBERS[2], term=1, max_weight=0)
    join(model, MEMBERS[2], term=2, max_weight=0)
    assert model.active == model.voters == model.wait_for == 0b1011
    with refused("OnlyObserves"):
        submit(model, 2)


def test_an_index_is_reserved_for_a_leaving_member_until_the_next_round():
    model = swarm()
    model.leave(MEMBERS[2])
    model.leave(MEMBERS[3])
    join(model, NEWCOMER)
    join(model, MEMBERS[3], term=1)
    one_round(model, 0, 1, 3, 4)
    assert [each.index for each in model.state().members] == [0, 1, 3, 4]
    join(model, STRANGER)
    assert model.member_of(STRANGER).index == 2
    model.leave(STRANGER)
    join(model, MEMBERS[2], term=1)
    assert model.member_of(MEMBERS[2]).index == 5


def test_a_member_that_returns_in_a_later_round_is_listed_again():
    model = swarm(members=5)
    model.leave(MEMBERS[2])
    one_round(model, 0, 1, 3, 4)
    join(model, MEMBERS[2], term=1)
    assert model.state().member_at(2).address == MEMBERS[2]


def test_a_round_seals_when_the_last_awaited_member_leaves():
    model = swarm(members=5)
    submit(model, 0, 1, 2, 3)
    model.leave(NEWCOMER)
    assert model.phase is Phase.MERGING
    with refused("NotAMember"):
        model.leave(NEWCOMER)


def test_only_members_record_addresses_of_at_most_256_bytes():
    model = swarm()
    model.set_addresses(MEMBERS[1], bytes(256))
    assert model.addresses[MEMBERS[1]] == bytes(256)
    with refused("AddressesTooLong"):
        model.set_addresses(MEMBERS[1], bytes(257))
    with refused("NotAMember"):
        model.set_addresses(STRANGER, b"")


def test_a_membership_includes_its_last_second():
    model = swarm()
    join(model, MEMBERS[1], term=1, expires=START)
    one_round(model, 0, 1, 2, 3)
    submit(model, 0, 1, 2, 3)
    assert model.voters_among(MEMBERS) == 0b1111
    with refused("NothingDue"):
        advance_after(model, 0, idle=[1])
    model.block.timestamp += 1
    assert model.voters_among([STRANGER, *MEMBERS]) == 0b1101
    with refused("NotAuthorised"):
        finalize(model)
    with refused("MemberExpired"):
        model.ready(MEMBERS[1])
    advance_after(model, 0, idle=[9, 0, 1])
    assert model.active == model.voters == 0b1101


@pytest.mark.parametrize("comes_back", [lambda model: model.ready(MEMBERS[2]), lambda model: submit(model, 2)])
def test_an_idle_member_regains_its_vote_when_it_comes_back(comes_back):
    model = swarm()
    with refused("AlreadyActive"):
        model.ready(MEMBERS[2])
    model.active = model.voters = 0b1011
    assert [each.status.name for each in model.state().members] == ["ACTIVE", "ACTIVE", "IDLE", "ACTIVE"]
    comes_back(model)
    assert model.state().active == model.state().voters == 0b1111


def test_a_node_key_trains_and_its_owner_votes():
    model = swarm()
    model.name_key(MEMBERS[2], KEY, KEY)
    entry = model.state().member_at(2)
    assert (entry.address, entry.owner, entry.status) == (KEY, MEMBERS[2], Status.ACTIVE)
    assert (model.voters_among([KEY]), model.voters_among([MEMBERS[2]])) == (0, 0b100)
    with refused("NotAMember"):
        submit(model, 2)
    with refused("NotAnOwner"):
        model.leave(KEY)


@pytest.mark.parametrize(
    ("key", "signer", "error"),
    [
        (MEMBERS[0], MEMBERS[0], "KeyTaken"),
        (MEMBERS[3], MEMBERS[3], "KeyTaken"),
        (KEY, KEY, "KeyTaken"),
        (NEWCOMER, NEWCOMER, "KeyTaken"),
        (STRANGER, STRANGER, "KeyTaken"),
        (MEMBERS[5], STRANGER, "NoConsent"),
        (NO_ADDRESS, NO_ADDRESS, "NoConsent"),
    ],
    ids=["member", "former member", "node key", "owner", "sender", "another signer", "nobody"],
)
def test_a_node_key_must_be_unused_and_consent(key, signer, error):
    model = swarm()
    model.leave(MEMBERS[3])
    model.name_key(NEWCOMER, KEY, KEY)
    with refused(error):
        model.name_key(STRANGER, key, signer)


def test_a_key_that_is_named_before_joining_becomes_the_member():
    model = swarm()
    model.name_key(NEWCOMER, KEY, KEY)
    assert model.member_of(NEWCOMER) == Member(0, KEY, Status.NONE, 0, 0, 0, 0, 0, 0, NO_DIGEST, NEWCOMER)
    join(model, NEWCOMER)
    assert model.state().member_at(4).address == KEY


def test_a_new_key_cannot_submit_a_second_update():
    model = swarm()
    submit(model, 2)
    model.name_key(MEMBERS[2], KEY, KEY)
    assert (model.active, model.voters, model.submitted, model.out) == (0b11011, 0b11011, 0b100, 0)
    with refused("AlreadySubmitted"):
        model.submit_update(KEY, 1, b"u" * 32, 1, 0, 0)


@pytest.mark.parametrize(("contracts", "submitted", "out"), [(2, [], 0b10000), (2, [2], 0), (3, [2], 0b10000)])
def test_a_member_that_changes_its_key_in_a_closed_round_sits_out(contracts, submitted, out):
    model = swarm(mask_group=1, contracts=contracts)
    submit(model, 0, 1, 2, 3)
    submit(model, *submitted)
    model.name_key(MEMBERS[2], KEY, KEY)
    assert (model.wait_for, model.out) == (0b1111, out)


def test_every_call_counts_as_one_change_and_refreshes_the_view():
    model = swarm(members=5)
    for call in (
        lambda: join(model, STRANGER),
        lambda: model.set_addresses(STRANGER, b""),
        lambda: model.name_key(STRANGER, KEY, KEY),
        lambda: model.leave(STRANGER),
        lambda: submit(model, 0),
        lambda: submit(model, 1),
        lambda: advance_after(model, 600),
        lambda: advance_after(model, 60),
        lambda: finalize(model, excluded=0b10),
        lambda: model.ready(MEMBERS[1]),
        lambda: vote(model, VoteKind.STOP),
        lambda: model.report(MEMBERS[0], 0, 4),
    ):
        view = model.state()
        version = model.version
        call()
        assert model.version == version + 1
        assert model.state() is not view
