"""Whose score comparisons a peer sends, awaits and counts (docs/reference/protocol.md, section 9)."""

from dataclasses import replace

import pytest

from swarmp2p.core.best_model import ScoreComparison, VotingRule
from swarmp2p.core.model_votes import awaited_comparisons, is_current_comparison, score_senders, should_send_comparison
from swarmp2p.core.peer_action_outcomes import cast_vote
from swarmp2p.core.types import Phase, Status, ValidationReportFlag
from tests.core.builders import CONFIG, T0, a_store, address, collecting, member

VIEW = collecting(best_round=1)
LARGE = collecting(20, best_round=1)
"""A swarm in which the members 0 to 16 always send their comparisons."""
NO = ValidationReportFlag.HAS_REPORT
YES = NO | ValidationReportFlag.IMPROVED
STRICT = VotingRule(CONFIG.f, is_strict=True)
COMBINED = VotingRule(CONFIG.f, is_strict=False)
PREVIOUS = ScoreComparison(round=1, best_round=1, gain=-1.0, weight=1)


def store_with(gains, me=0, late=()):
    """Return a store with the members' gains for the head. Those in `late` have compared only the previous model."""
    comparisons = {address(index): ScoreComparison(2, 1, gain, 1) for index, gain in gains.items()}
    return a_store(me, comparisons=comparisons | {address(index): PREVIOUS for index in late})


@pytest.mark.parametrize(("round_", "is_current"), [(1, False), (2, True), (4, True), (5, False)])
def test_comparisons_count_from_the_head_to_the_next_round(round_, is_current):
    assert is_current_comparison(VIEW, replace(PREVIOUS, round=round_)) is is_current


def test_observers_and_former_members_send_no_scores():
    view = replace(VIEW, members=(member(0), member(1, max_weight=0), member(2, status=Status.NONE)))
    assert score_senders(view) == {address(0)}


def test_an_idle_member_sends_only_after_all_active_ones():
    view = collecting(18, active=2**18 - 1 - 0b100, members=tuple(member(index, weight=0) for index in range(18)))
    assert score_senders(view) == {address(index) for index in range(18) if index != 2}


@pytest.mark.parametrize(
    ("own", "senders", "late", "sends"),
    [
        (1, [0] * 9, [], True),
        (1, [0] * 8, [], False),
        (0, [0] * 9, [], False),
        (1, [0] * 9, [16], False),
        (1, [0] * 8 + [2], [], True),
        (1, [0] * 7 + [2, -2], [], False),
    ],
)
def test_another_member_sends_its_change_only_if_the_senders_cannot_decide(own, senders, late, sends):
    store = store_with(dict(enumerate(senders)) | {19: own}, me=19, late=late)
    assert should_send_comparison(LARGE, store, CONFIG, None) is sends


def test_a_member_that_has_sent_a_change_keeps_sending_until_the_best_model_changes():
    assert should_send_comparison(LARGE, a_store(16), CONFIG, None)
    assert should_send_comparison(LARGE, a_store(17), CONFIG, PREVIOUS)
    assert not should_send_comparison(LARGE, a_store(17), CONFIG, replace(PREVIOUS, gain=0))
    assert not should_send_comparison(LARGE, a_store(17), CONFIG, replace(PREVIOUS, best_round=0))


@pytest.mark.parametrize(
    ("changes", "awaited"),
    [
        ({}, [2]),
        ({"submitted": 0b100}, []),
        ({"wait_for": 0b1011}, []),
        ({"judged_round": 2}, []),
        ({"seal_at": int(T0)}, []),
        ({"phase": Phase.STOPPED, "seal_at": int(T0), "submitted": 0b1111}, [2]),
        ({"phase": Phase.STOPPED, "reported": 0b100}, []),
    ],
)
def test_a_comparison_is_awaited_while_its_author_can_still_vote(changes, awaited):
    store = store_with({0: 1, 1: 1}, late=[2])
    assert awaited_comparisons(replace(VIEW, **changes), store) == list(map(address, awaited))


def test_only_online_members_that_will_send_are_awaited():
    store = store_with({0: 1}, late=[2, 3, 18])
    store.offline = frozenset([address(3)])
    store.comparisons[address(19)] = replace(PREVIOUS, gain=0)
    assert awaited_comparisons(LARGE, store) == [address(2), address(18)]


def test_a_member_that_was_awaited_in_vain_is_not_awaited_again():
    store = store_with({0: 1}, late=[2])
    cast_vote(VIEW, store, STRICT, NO)
    assert awaited_comparisons(VIEW, store) == []


def test_the_others_scores_can_change_a_vote_in_both_directions():
    assert cast_vote(VIEW, store_with({0: -1, 1: 2, 2: 2}), STRICT, NO) == YES
    assert cast_vote(VIEW, store_with({0: 1, 1: -2, 2: -2}), STRICT, YES) == NO


def test_a_member_without_a_score_or_a_report_keeps_its_flags():
    assert cast_vote(VIEW, store_with({0: None, 1: 2, 2: 2}), STRICT, NO) == NO
    assert cast_vote(VIEW, store_with({0: 1}), STRICT, ValidationReportFlag(0)) == 0


@pytest.mark.parametrize(
    ("author", "comparison", "flags"),
    [
        (member(1), ScoreComparison(2, 1, 1, 6), YES),
        (member(1), ScoreComparison(2, 1, 1, 4), NO),
        (member(1, max_weight=4), ScoreComparison(2, 1, 1, 6), NO),
        (member(1, status=Status.BARRED), ScoreComparison(2, 1, 1, 6), NO),
        (member(1), ScoreComparison(2, 0, 1, 6), NO),
        (member(1), ScoreComparison(3, 1, 1, 6), NO),
    ],
)
def test_a_gain_counts_with_the_invited_weight_and_only_for_the_same_two_models(author, comparison, flags):
    store = store_with({0: -5})
    store.comparisons[author.address] = comparison
    assert cast_vote(replace(VIEW, members=(member(0), author)), store, COMBINED, NO) == flags


@pytest.mark.parametrize(("stale", "flags"), [(0, YES), (1, NO)])
def test_a_member_with_a_tie_gives_way_only_if_its_last_denial_blocked_the_decision(stale, flags):
    store = store_with({0: 0})
    assert cast_vote(VIEW, store, STRICT, NO) == NO
    store.comparisons[address(0)] = ScoreComparison(3, 1, 0, 1)
    later = replace(VIEW, round=4, head_round=3, judged_round=2, stale=stale)
    assert cast_vote(later, store, STRICT, NO) == flags


@pytest.mark.parametrize(
    ("rule", "late", "flags"),
    [
        (COMBINED, ScoreComparison(3, 1, 2, 1), YES),
        (COMBINED, ScoreComparison(2, 1, 2, 1), NO),
        (COMBINED, ScoreComparison(3, 0, 2, 1), NO),
        (VotingRule(0, is_strict=True), ScoreComparison(3, 1, 2, 1), NO),
    ],
)
def test_a_late_members_comparison_of_the_previous_model_stands_in_for_its_next(rule, late, flags):
    store = a_store(0, comparisons={address(0): ScoreComparison(4, 1, -1, 1), address(1): late})
    assert cast_vote(replace(VIEW, round=5, head_round=4, judged_round=3), store, rule, NO) == flags
