"""Submissions, reports and closed rounds in the contract's Python model (docs/reference/protocol.md, sections 4 and 11)."""

import pytest

from swarmp2p.core.model_slices import shuffle_members
from swarmp2p.core.types import NO_ADDRESS, NO_DIGEST, Phase
from tests.core.contract_model_support import (
    MEMBERS,
    STRANGER,
    advance_after,
    finalize,
    join,
    keccak,
    one_round,
    refused,
    submit,
    swarm,
)

UPDATE = b"u" * 32


@pytest.mark.parametrize(
    ("round_", "digest", "weight", "flags", "error"),
    [
        (2, UPDATE, 1, 0, "WrongRound"),
        (1, NO_DIGEST, 1, 0, "NoDigest"),
        (1, UPDATE, 0, 0, "BadWeight"),
        (1, UPDATE, 11, 0, "BadWeight"),
        (1, UPDATE, 1, 1, "BadFlags"),
        (1, UPDATE, 1, 12, "BadFlags"),
    ],
)
def test_each_argument_of_a_submission_is_checked(round_, digest, weight, flags, error):
    with refused(error):
        swarm().submit_update(MEMBERS[1], round_, digest, weight, 0, flags)


def test_reports_are_added_up_by_weight():
    model = swarm()
    model.submit_update(MEMBERS[1], 1, UPDATE, 10, 3, 7)
    model.submit_update(MEMBERS[2], 1, UPDATE, 2, 5, 4)
    submit(model, 3)
    view = model.state()
    assert (view.reports, view.reached, view.improved, view.metric_sum, view.metric_weight) == (2, 1, 1, 40, 12)
    assert (view.reported, view.member_at(1).digest) == (0b110, UPDATE)
    assert "Activated" not in [event.name for event in model.events]


def test_a_report_in_the_last_round_does_not_count_for_the_final_model():
    model = swarm(max_rounds=1)
    submit(model, 0, 1, 2, 3, flags=4)
    finalize(model)
    with refused("BadFlags"):
        model.report(MEMBERS[1], 0, 0)
    model.report(MEMBERS[1], 0, 4)
    assert (model.state().reported, model.reports) == (0b10, 1)


@pytest.mark.parametrize(("contracts", "best_round"), [(1, 0), (2, 1)])
def test_the_best_model_before_any_report_depends_on_the_version(contracts, best_round):
    model = swarm(contracts=contracts)
    one_round(model, 0, 1, 2, 3)
    assert model.best_round == best_round


def test_a_first_judgment_against_the_head_makes_its_parent_the_best():
    model = swarm()
    one_round(model, 0, 1, 2, 3)
    one_round(model, 0, 1, 2, 3)
    submit(model, 0, 1, 2, 3, flags=4)
    assert model.best_round == 1


def test_a_member_becomes_idle_after_exactly_two_missed_rounds():
    model = swarm()
    one_round(model, 0, 1, 2, 3)
    for _ in range(2):
        with refused("NothingDue"):
            advance_after(model, 0, idle=[2])
        submit(model, 0, 1, 3)
        advance_after(model, 60)
        finalize(model)
    model.out = 0b100
    with refused("NothingDue"):  # A suspended member could not have submitted.
        advance_after(model, 0, idle=[2])
    model.out = 0
    advance_after(model, 0, idle=[2])
    assert model.voters == 0b1011


def test_a_merge_is_not_aborted_before_its_timeout():
    model = swarm()
    submit(model, 0, 1, 2, 3)
    with refused("NothingDue"):
        advance_after(model, 599)


def test_a_round_is_extended_only_once():
    model = swarm()
    submit(model, 0, 1)
    advance_after(model, 600)
    with refused("NothingDue"):
        advance_after(model, 59)


def test_only_a_merging_round_has_leaders():
    model = swarm()
    with refused("WrongPhase"):
        model.leaders(1)
    submit(model, 0, 1, 2, 3)
    first, _, third, _ = shuffle_members(0b1111, model.state().seed, keccak)
    assert model.leaders(1) == (MEMBERS[first], MEMBERS[third])


def finalize_with_third_signer(model, mask, signer):
    submit(model, 0, 1, 2, 3)
    signatures = [(0b11, MEMBERS[0]), (0b11, MEMBERS[1]), (mask, signer)]
    model.finalize(STRANGER, 1, 0, b"m" * 32, (b"s" * 32,) * 2, signatures)


def test_each_signer_must_have_recomputed_a_slice_from_version_3_on():
    finalize_with_third_signer(swarm(contracts=2), 0b100, MEMBERS[2])
    finalize_with_third_signer(swarm(), 0b001, MEMBERS[2])
    with refused("AttestsNothing"):
        finalize_with_third_signer(swarm(), 0b100, MEMBERS[2])


def test_an_observer_cannot_attest():
    model = swarm()
    join(model, STRANGER, max_weight=0)
    with refused("NotAuthorised"):
        finalize_with_third_signer(model, 0b11, STRANGER)


@pytest.mark.parametrize(("treasury", "attesters"), [(NO_ADDRESS, 0), (b"t" * 20, 0b1011)])
def test_attesters_and_inputs_are_stored_only_for_a_treasury(treasury, attesters):
    model = swarm(treasury=treasury)
    finalize_with_third_signer(model, 0b11, MEMBERS[3])
    assert model.results[1].attesters == attesters
    assert any(model.results[1].inputs) == bool(attesters)


def closed_round(members=4, mask_group=1):
    model = swarm(members, mask_group=mask_group, initial_members=members)
    submit(model, *range(members))
    return model


def test_a_closed_round_takes_updates_only_from_the_members_that_sent_mask_keys():
    model = closed_round()
    assert (model.round, model.closed, model.wait_for, model.threshold) == (2, True, 0b1111, 4)
    assert model.member_of(MEMBERS[1]).digest == NO_DIGEST != model.member_of(MEMBERS[1]).mask_key
    join(model, MEMBERS[4])
    with refused("SitsOut"):
        submit(model, 4)
    submit(model, 0, 1, 2, 3)
    assert model.phase is Phase.MERGING
    assert model.member_of(MEMBERS[1]).digest != NO_DIGEST
    advance_after(model, 600)
    assert (model.closed, model.out) == (False, 0)


def test_a_round_closes_only_with_enough_members_that_have_not_left():
    model = swarm(members=2, mask_group=1, initial_members=2)
    submit(model, 1)
    model.leave(MEMBERS[1])
    submit(model, 0)
    with refused("NothingDue"):
        advance_after(model, 60)
    join(model, MEMBERS[2])
    submit(model, 2)
    assert (model.closed, model.wait_for) == (True, 0b101)


def test_a_member_that_misses_a_closed_round_sits_out_for_the_collect_timeout():
    model = closed_round()
    submit(model, 0, 1, 3)
    with refused("NothingDue"):
        advance_after(model, 59)
    advance_after(model, 1)
    assert (model.round, model.out, model.wait_for) == (3, 0b100, 0b1011)
    model.block.timestamp += 599
    with refused("SitsOut"):
        submit(model, 2)
    model.block.timestamp += 1
    submit(model, 2)
    model.leave(MEMBERS[2])
    assert model.out == 0


@pytest.mark.parametrize(
    ("members", "updates", "phase"), [(4, 2, Phase.MERGING), (4, 1, Phase.COLLECTING), (3, 2, Phase.COLLECTING)]
)
def test_an_incomplete_closed_round_merges_only_if_it_has_several_groups(members, updates, phase):
    model = closed_round(members, mask_group=2)
    submit(model, *range(updates))
    advance_after(model, 60)
    assert model.phase is phase


def test_a_signed_abort_suspends_the_members_that_it_names():
    model = closed_round()
    submit(model, 0, 1, 2, 3)
    model.finalize(STRANGER, 2, 0b100, NO_DIGEST, (), [(0, MEMBERS[0]), (0, MEMBERS[1])])
    assert model.out == 0b100


def test_earlier_suspensions_end_when_too_few_members_would_be_left():
    model = swarm(mask_group=1)
    for disruptor, out in [(0b0010, 0b0010), (0b0100, 0b0110), (0b1000, 0b1000)]:
        model.abort(disruptor)
        assert model.out == out


@pytest.mark.parametrize(("round_", "out"), [(14, 0b100), (15, 0), (16, 0), (17, 0b100)])
def test_suspensions_end_every_sixteen_rounds(round_, out):
    model = swarm(mask_group=1)
    model.round = round_
    model.abort(0b100)
    assert model.out == out
