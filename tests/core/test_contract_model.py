"""Each rule of the contract's Python model (docs/reference/protocol.md, section 4)."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmp2p.core.types import NO_DIGEST, Phase, StopReason
from tests.core.builders import contract
from tests.core.contract_model_support import (
    CONFIG,
    MEMBERS,
    START,
    STRANGER,
    enrol,
    finalize,
    one_round,
    refused,
    submit,
    swarm,
)


def test_a_round_goes_from_collecting_to_the_next_head() -> None:
    model = swarm()
    submit(model, 0, 1, 2)
    assert model.phase is Phase.COLLECTING
    submit(model, 3)
    assert (model.phase, model.k) == (Phase.MERGING, 2)
    finalize(model)
    assert (model.phase, model.round, model.head, model.head_round) == (Phase.COLLECTING, 2, b"m" * 32, 1)
    assert model.results[1].included == 0b1111


def test_round_1_waits_for_all_initial_members() -> None:
    model = swarm(members=3)
    submit(model, 0, 1, 2)
    assert model.phase is Phase.COLLECTING


def test_newcomers_update_does_not_replace_an_awaited_one() -> None:
    model = swarm(frac_bps=10_000)
    one_round(model, 0, 1, 2, 3)
    enrol(model, MEMBERS[4])  # waited for from the next round on
    submit(model, 0, 1, 2, 4)
    assert (model.count, model.wait_for.bit_count(), model.phase) == (4, 4, Phase.COLLECTING)
    submit(model, 3)
    assert model.phase is Phase.MERGING


def test_round_seals_one_grace_period_after_the_threshold() -> None:
    model = swarm()
    one_round(model, 0, 1, 2, 3)
    submit(model, 0, 1)
    assert model.seal_at == START + 60
    with refused("NothingDue"):
        model.advance(STRANGER, ())
    model.block.timestamp += 60
    model.advance(STRANGER, ())
    assert (model.phase, model.state().roster) == (Phase.MERGING, 0b11)


def test_an_extension_lowers_the_threshold_and_waits_for_the_same_members() -> None:
    model = swarm()
    submit(model, 0, 1)
    model.block.timestamp += 599
    with refused("NothingDue"):
        model.advance(STRANGER, ())
    model.block.timestamp += 1
    model.advance(STRANGER, ())
    assert (model.threshold, model.seal_at, model.wait_for) == (2, START + 660, 0b1111)
    submit(model, 2, 3)
    assert model.phase is Phase.MERGING


def test_round_cannot_advance_below_min_updates() -> None:
    model = swarm()
    submit(model, 0)
    model.block.timestamp += 5000
    with refused("NothingDue"):
        model.advance(STRANGER, ())
    submit(model, 1)
    assert model.extend_at == START + 9 * 600


def test_anyone_can_abort_a_merge_after_its_timeout() -> None:
    model = swarm()
    submit(model, 0, 1, 2, 3)
    model.block.timestamp += 600
    model.advance(STRANGER, ())
    assert (model.phase, model.round, model.head_round, model.results) == (Phase.COLLECTING, 2, 0, {})


def test_q_members_abort_at_once() -> None:
    model = swarm()
    submit(model, 0, 1, 2, 3)
    with refused("TooFewSigners"):
        model.finalize(STRANGER, 1, 0b1110, NO_DIGEST, (), [(0, MEMBERS[0])])
    model.finalize(STRANGER, 1, 0b1110, NO_DIGEST, (), [(0, MEMBERS[0]), (0, MEMBERS[1])])
    assert (model.round, model.head_round) == (2, 0)


def test_merge_must_include_half_and_excluded_members_become_idle() -> None:
    model = swarm()
    submit(model, 0, 1, 2, 3)
    with refused("TooFewIncluded"):
        finalize(model, excluded=0b1110)
    finalize(model, excluded=0b1100)
    assert (model.active, model.wait_for, model.state().included) == (0b0011, 0b0011, 0b0011)
    model.ready(MEMBERS[2])
    assert (model.active, model.wait_for) == (0b0111, 0b0011)


@pytest.mark.enforces("Every aggregated model is computed correctly")
def test_a_slice_that_one_member_attested_is_not_covered() -> None:
    model = swarm()
    submit(model, 0, 1, 2, 3)
    with refused("NotCovered"):
        model.finalize(STRANGER, 1, 0, b"m" * 32, (b"s" * 32,) * 2, [(0b11, MEMBERS[0]), (0b01, MEMBERS[1])])
    with refused("DuplicateSigner"):
        model.finalize(STRANGER, 1, 0, b"m" * 32, (b"s" * 32,) * 2, [(0b11, MEMBERS[0]), (0b11, MEMBERS[0])])
    with refused("NotAuthorised"):
        model.finalize(STRANGER, 1, 0, b"m" * 32, (b"s" * 32,) * 2, [(0b11, MEMBERS[0]), (0b11, STRANGER)])


def test_member_missing_consecutive_rounds_is_no_longer_awaited() -> None:
    model = swarm()
    one_round(model, 0, 1, 2, 3)
    for _ in range(2):
        submit(model, 0, 1, 2)
        model.block.timestamp += 60
        model.advance(STRANGER, (3,))
        finalize(model)
    model.advance(STRANGER, (3,))
    assert (model.active, model.wait_for) == (0b0111, 0b1111)
    submit(model, 0, 1, 2)
    model.block.timestamp += 60
    model.advance(STRANGER, ())
    finalize(model)
    assert model.wait_for == 0b0111


def test_a_majority_of_reports_stops_the_swarm_and_one_liar_does_not() -> None:
    model = swarm()
    one_round(model, 0, 1, 2, 3)
    submit(model, 0, 1, 2, flags=4)
    submit(model, 3, flags=5)
    assert (model.phase, model.stale, model.judged_round) == (Phase.MERGING, 1, 1)
    finalize(model, merged=b"n" * 32)
    submit(model, 0, 1, 2, flags=5)
    submit(model, 3, flags=4)
    assert (model.phase, model.stop_reason, model.best) == (Phase.STOPPED, StopReason.TARGET, b"n" * 32)


def test_swarm_stops_on_patience_or_max_rounds() -> None:
    model = swarm(patience=1)
    one_round(model, 0, 1, 2, 3)
    submit(model, 0, 1, 2, 3, flags=4)
    assert model.stop_reason is StopReason.PATIENCE
    model = swarm(max_rounds=1)
    one_round(model, 0, 1, 2, 3)
    assert model.stop_reason is StopReason.MAX_ROUNDS
    model.report(MEMBERS[0], 1, 6)
    with refused("AlreadyReported"):
        model.report(MEMBERS[0], 1, 6)
    for member in MEMBERS[1:4]:
        model.report(member, 1, 6)
    assert (model.best_round, model.state().reported) == (1, 0b1111)


def test_a_refused_call_changes_nothing_and_a_clone_is_independent() -> None:
    model = swarm()
    before = model.state()
    with refused("BadFlags"):
        submit(model, 0, flags=3)
    assert model.state() is before
    twin = model.clone()
    submit(twin, 0)
    assert model.state() is before
    assert twin.state().count == 1


# ---- the rules by themselves

bitmaps, counts = st.integers(0, 2**8 - 1), st.integers(0, 8)


@given(bitmaps, bitmaps, bitmaps, st.integers(1, 8), st.booleans(), st.integers(1, 2))
def test_a_seal_needs_everybody_waited_for_or_threshold_and_grace(
    submitted: int, banned: int, wait_for: int, needed: int, over: bool, round_: int
) -> None:
    count = (submitted & ~banned).bit_count()
    model = contract(
        now=START if over else START - 1, round=round_, submitted=submitted, banned=submitted & banned, wait_for=wait_for,
        threshold=needed, seal_at=START if count >= needed else 0,
    )  # fmt: skip
    complete = wait_for & ~submitted == 0 and count >= (needed if round_ == 1 else model.config.min_updates)
    assert model.sealable() == (complete or (count >= needed and over))


@given(counts, counts, counts, st.integers(1, 8), st.integers(0, 4), st.integers(0, 4), st.integers(0, 3))
def test_reports_determine_the_best_model_and_stop_reason(
    reports: int, reached: int, improved: int, needed: int, stale: int, patience: int, f: int
) -> None:
    reached, improved = min(reached, reports), min(improved, reports)
    model = contract(
        replace(CONFIG, patience=patience, f=f), reports=reports, reached=reached, improved=improved, threshold=needed,
        stale=stale,
    )  # fmt: skip
    reason = model.judge()
    if reports < needed:
        assert (model.judged_round, model.best_round, model.stale, reason) == (1, 1, stale, StopReason.NONE)
        return
    assert model.judged_round == 2
    if 2 * reached > reports and reached > f:
        assert (model.best_round, reason) == (2, StopReason.TARGET)
    elif 2 * improved > reports and improved > f:
        assert (model.best_round, model.stale, reason) == (2, 0, StopReason.NONE)
    else:
        denied = reports - improved > f
        assert (model.best_round, model.stale) == (1, stale + denied)
        assert (reason is StopReason.PATIENCE) == (denied and 0 < patience <= model.stale)


def test_a_head_is_judged_once_and_the_genesis_never() -> None:
    for state in ({"judged_round": 2}, {"head_round": 0, "judged_round": 0}):
        assert contract(reports=4, reached=4, **state).judge() is StopReason.NONE


@given(st.integers(2, 20), st.booleans(), st.booleans())
def test_single_false_report_does_not_change_the_stop_decision(
    honest: int, says_reached: bool, all_others: bool
) -> None:
    votes = honest if all_others else 0
    for lie in (0, 1):
        model = contract(reports=honest + 1, reached=votes + lie * says_reached, improved=votes)
        assert model.judge() is (StopReason.TARGET if all_others else StopReason.NONE)
