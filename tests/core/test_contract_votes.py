"""The members' votes in the contract's Python model (docs/reference/protocol.md, section 4)."""

from dataclasses import replace

import pytest

from swarmp2p.core.contract_state import Event, Expulsion
from swarmp2p.core.messages import Vote
from swarmp2p.core.types import NO_ADDRESS, Phase, Status, StopReason, VoteKind
from tests.core.contract_model_support import (
    CONFIG,
    MEMBERS,
    START,
    STRANGER,
    finalize,
    join,
    one_round,
    refused,
    submit,
    swarm,
    vote,
)


def test_a_vote_needs_its_ballot_its_deadline_and_a_majority():
    model = swarm()
    stop = Vote(VoteKind.STOP, NO_ADDRESS, 0, 0, START)
    for changes, error in [
        ({"ballot": 1}, "WrongBallot"),
        ({"deadline": START - 1}, "VoteExpired"),
        ({"kind": 7}, "BadVote"),
        ({"arg": 1}, "BadVote"),
    ]:
        with refused(error):
            model.execute(STRANGER, replace(stop, **changes), MEMBERS)
    with refused("TooFewVotes"):
        model.execute(STRANGER, stop, MEMBERS[:2])
    model.execute(STRANGER, stop, MEMBERS[:3])
    assert (model.phase, model.stop_reason, model.ballot, model.k) == (Phase.STOPPED, StopReason.VOTE, 1, 0)
    with refused("WrongPhase"):
        vote(model, VoteKind.STOP)


def test_the_last_voter_cannot_decide_alone_from_version_2_on():
    assert swarm(members=1, contracts=1).decides(0b1)
    assert not swarm(members=1, contracts=2).decides(0b1)
    assert swarm(members=2, contracts=2).decides(0b11)


def test_the_target_of_a_vote_has_no_say():
    assert swarm().voters_among(MEMBERS, MEMBERS[2]) == 0b1011


def test_an_expelled_founder_neither_joins_nor_invites_until_it_is_acquitted():
    model = swarm(contracts=2)
    with refused("NotExpelled"):
        vote(model, VoteKind.ACQUIT, MEMBERS[2])
    vote(model, VoteKind.EXPEL, MEMBERS[2])
    assert model.events[-1] == Event("Expelled", (MEMBERS[2], 1, False, False))
    assert (model.member_of(MEMBERS[2]).status, model.active) == (Status.BARRED, 0b1011)
    with refused("MemberBarred"):
        join(model, MEMBERS[2], term=1)
    with refused("TooFewInviters"):
        join(model, STRANGER, [MEMBERS[2]])
    vote(model, VoteKind.ACQUIT, MEMBERS[2])
    join(model, MEMBERS[2], term=1)
    assert model.active == 0b1111


def test_version_1_cannot_acquit():
    with refused("BadVote"):
        vote(swarm(contracts=1), VoteKind.ACQUIT, MEMBERS[2])


def test_an_expulsion_can_be_repeated_only_to_slash_once():
    model = swarm()
    vote(model, VoteKind.EXPEL, MEMBERS[2])
    with refused("MemberBarred"):
        vote(model, VoteKind.EXPEL, MEMBERS[2])
    vote(model, VoteKind.EXPEL_AND_SLASH, MEMBERS[2])
    assert model.expulsions[MEMBERS[2]] == Expulsion(1, START)
    assert model.events[-1] == Event("Expelled", (MEMBERS[2], 1, True, False))
    with refused("MemberBarred"):
        vote(model, VoteKind.EXPEL_AND_SLASH, MEMBERS[2])


def test_an_expulsion_after_the_stop_spares_the_last_round():
    model = swarm()
    vote(model, VoteKind.STOP)
    vote(model, VoteKind.EXPEL, MEMBERS[2])
    assert model.expulsions[MEMBERS[2]].round == 2


@pytest.mark.parametrize(("contracts", "target"), [(2, MEMBERS[3]), (3, STRANGER)], ids=["founder", "stranger"])
def test_later_versions_can_bar_accounts_that_never_joined(contracts, target):
    with refused("NotAMember"):
        vote(swarm(members=3, contracts=contracts - 1), VoteKind.EXPEL, target)
    model = swarm(members=3, contracts=contracts)
    vote(model, VoteKind.EXPEL, target)
    assert (model.member_of(target).status, model.active) == (Status.BARRED, 0b111)
    with refused("KeyTaken"):
        model.name_key(MEMBERS[0], target, target)


def test_an_account_that_never_joined_cannot_be_slashed():
    model = swarm()
    vote(model, VoteKind.EXPEL, STRANGER)
    with refused("NotAMember"):
        vote(model, VoteKind.EXPEL_AND_SLASH, STRANGER)


def test_an_expelled_members_update_must_be_excluded_unless_the_round_was_sealed():
    model = swarm(members=5)
    submit(model, 2)
    vote(model, VoteKind.EXPEL, MEMBERS[2])
    submit(model, 0, 1, 3, 4)
    vote(model, VoteKind.EXPEL, MEMBERS[3])
    assert (model.banned, model.roster) == (0b100, 0b11011)
    with refused("BannedIncluded"):
        finalize(model)
    finalize(model, excluded=0b100)


@pytest.mark.parametrize(("updates", "seal_at", "extend_at"), [(4, START + 60, 0), (3, 0, START + 600), (2, 0, 0)])
def test_a_banned_update_no_longer_counts_toward_the_deadlines(updates, seal_at, extend_at):
    model = swarm(members=5, initial_members=3)
    submit(model, *range(updates))
    vote(model, VoteKind.EXPEL, MEMBERS[1])
    assert (model.seal_at, model.extend_at) == (seal_at, extend_at)


def test_a_rollback_restores_only_an_ancestor_of_the_head():
    model = swarm()
    for flags, merged in [(0, b"1"), (6, b"2"), (6, b"3"), (4, b"4")]:
        submit(model, 0, 1, 2, 3, flags=flags)
        finalize(model, merged=merged * 32)
    assert (model.best_round, model.stale) == (2, 1)
    vote(model, VoteKind.ROLLBACK, arg=1)
    assert (model.round, model.head, model.best_round, model.stale) == (6, b"1" * 32, 1, 0)
    for round_ in (1, 2):
        with refused("NotAnAncestor"):
            vote(model, VoteKind.ROLLBACK, arg=round_)
    vote(model, VoteKind.ROLLBACK, arg=0)
    assert model.head == CONFIG.genesis


def test_a_stopped_swarm_reopens_from_its_best_model_with_more_rounds():
    model = swarm(max_rounds=2)
    one_round(model, 0, 1, 2, 3)
    with refused("WrongPhase"):
        vote(model, VoteKind.REOPEN, arg=3)
    submit(model, 0, 1, 2, 3, flags=6)
    finalize(model, merged=b"n" * 32)
    with refused("BadVote"):
        vote(model, VoteKind.REOPEN, arg=2)
    vote(model, VoteKind.REOPEN, arg=3)
    assert (model.phase, model.head, model.max_rounds, model.reopenings) == (Phase.COLLECTING, b"m" * 32, 3, [3])


@pytest.mark.parametrize(("contracts", "quiet_since"), [(1, START), (2, START + 86_400)])
def test_anyone_can_stop_a_swarm_after_a_day_without_a_merge(contracts, quiet_since):
    model = swarm(contracts=contracts)
    model.block.timestamp += 86_399
    with refused("NotAbandoned"):
        model.stop_abandoned(STRANGER)
    model.block.timestamp += 1
    assert model.state().phase is Phase.COLLECTING
    model.stop_abandoned(STRANGER)
    assert (model.state().stop_reason, model.quiet_since) == (StopReason.ABANDONED, quiet_since)
