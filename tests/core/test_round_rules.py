"""Small rules about rounds and members that several parts of a peer share."""

from dataclasses import replace

import pytest

from swarmp2p.core.round_rules import (
    count_awaited_members,
    count_consecutive_missed_rounds,
    is_majority,
    min_updates_in_merge,
    min_updates_to_start_straggler_wait,
    next_round_transition_time,
    round_of_best_model,
    should_avoid_suspension,
)
from swarmp2p.core.types import Status
from tests.core.builders import CONFIG, GENESIS, T0, address, collecting, member, merging, stopped


@pytest.mark.parametrize(
    ("changes", "absent", "me", "is_spared"),
    [
        ({}, 0b011, member(2), True),
        ({}, 0b001, member(2), False),
        ({"active": 0b011}, 0b001, member(2), False),
        ({"active": 0b011}, 0b001, member(2, max_weight=0), True),
        ({"closed": False}, 0b011, member(2), False),
        ({"round": 8}, 0b011, member(2), True),
        ({"round": 9}, 0b011, member(2), False),
    ],
)
def test_needed_members_are_spared_a_suspension_for_three_attempts(changes, absent, me, is_spared):
    view = replace(collecting(3, closed=True), **changes)
    assert should_avoid_suspension(view, CONFIG, absent, me) is is_spared


@pytest.mark.parametrize(
    ("view", "awaited"),
    [(collecting(1, round=1), 3), (collecting(5, round=1), 0), (collecting(1, round=2), 0), (merging(1, round=1), 0)],
)
def test_only_the_first_round_waits_for_members_to_join(view, awaited):
    assert count_awaited_members(view, CONFIG) == awaited


@pytest.mark.parametrize(("frac_bps", "threshold"), [(3333, 1), (3334, 2), (6667, 3), (10_000, 3)])
def test_a_share_of_three_members_is_rounded_up(frac_bps, threshold):
    assert min_updates_to_start_straggler_wait(replace(CONFIG, min_updates=1, frac_bps=frac_bps), 2, 3) == threshold


def test_a_merge_includes_half_of_the_roster_and_never_nothing():
    assert [min_updates_in_merge(size) for size in range(6)] == [1, 1, 1, 2, 2, 3]


def test_half_of_the_votes_are_no_majority():
    assert is_majority(2, 3)
    assert not is_majority(2, 4)


def test_a_closed_round_ends_one_grace_period_after_it_opened():
    assert next_round_transition_time(collecting(closed=True), CONFIG) == T0 + 60
    assert next_round_transition_time(stopped(closed=True, extend_at=5, seal_at=5), CONFIG) is None


@pytest.mark.parametrize(("submitted", "seq", "missed"), [(0b1011, 0, 2), (0b0100, 0, 0), (0, 3, 0)])
def test_missed_rounds_count_from_the_last_submission(submitted, seq, missed):
    assert count_consecutive_missed_rounds(collecting(4, submitted), member(2, seq=seq)) == missed


@pytest.mark.parametrize(("contracts", "judged_round", "best_round"), [(1, 0, 2), (1, 1, 0), (2, 0, 0)])
def test_only_version_1_calls_an_unjudged_initial_model_the_best(contracts, judged_round, best_round):
    view = collecting(best=GENESIS, best_round=0, judged_round=judged_round)
    assert round_of_best_model(view, contracts) == best_round


def test_members_are_found_by_index_and_by_their_current_owner():
    current = member(3, owner=address(1))
    view = collecting(members=(member(0), member(1, status=Status.NONE), current))
    assert [view.member_at(index) for index in (2, 3, 4)] == [None, current, None]
    assert view.owned_by(address(1)) == current


def test_only_an_enrolled_member_is_authorized_until_its_last_second():
    assert member(1, expires=10).is_authorized(10)
    assert not member(1, expires=10).is_authorized(10.5)
    assert not member(1, status=Status.BARRED).is_authorized(10)
