"""The rule by which a member votes on a merged model, and the contract's count of those votes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmp2p.core.best_model import (
    MAX_GAIN,
    ScoreComparison,
    VotingRule,
    count_votes,
    find_outlier,
    score_gain,
    select_score_senders,
    vote_for_model,
)

GAINS = st.sampled_from([-50.0, -3.0, -1.0, 0.0, 0.0, 1.0, 2.0, 50.0])
LIES = st.sampled_from([-MAX_GAIN * 2**32, -50.0, -1.0, 0.0, 1.0, 50.0, MAX_GAIN * 2**32])


def votes(gains, colluders=1):
    """Return each member's vote if all know all gains."""
    return [
        vote_for_model(own, gains[:index] + gains[index + 1 :], colluders=colluders) for index, own in enumerate(gains)
    ]


@pytest.mark.parametrize(
    ("gains", "colluders", "is_better"),
    [
        ([5, 4, -1, -1], 1, True),
        ([5, 4, 0, 0, 0, -1], 1, True),
        ([1, 1, 1, -4, -5], 1, False),
        ([900, -1, -1, -1], 1, False),
        ([-900, 1, 1, 1], 1, True),
        ([900, -1, -1, -1], 0, True),
        ([0, 0, 0], 1, False),
        ([1, 0], 1, True),
        ([1, 0, 0], 1, True),
        ([1] + [0] * 40, 3, True),
        ([-1, 0, 0], 1, False),
        ([900, 0, 0, 0, -1, -1], 1, False),
        ([0, 0], 1, False),
        ([-1, 0], 1, False),
    ],
)
def test_all_members_follow_the_bounded_sum(gains, colluders, is_better):
    assert votes(gains, colluders) == [is_better] * len(gains)


def test_a_single_member_cannot_overrule_another():
    assert votes([900, -1]) == [True, False]
    assert votes([9, 0, -1]) == [True, True, False]
    assert votes([1, 0, -9]) == [True, False, False]


@pytest.mark.parametrize("has_blocked", [False, True])
def test_without_scores_a_member_does_not_block_twice_for_a_tie(has_blocked):
    assert vote_for_model(0, [], colluders=1, has_blocked=has_blocked) is has_blocked
    assert not vote_for_model(-1, [], colluders=1, has_blocked=has_blocked)


@given(st.lists(GAINS, min_size=1, max_size=9), st.integers(1, 3), st.data())
def test_an_honest_vote_has_the_support_of_an_honest_score(honest, colluders, data):
    """Each member hears from any subset of the others, and gets lies of its own."""
    own = honest[0]
    heard = [gain for gain in honest[1:] if data.draw(st.booleans())] + data.draw(st.lists(LIES, max_size=colluders))
    if vote_for_model(own, heard, colluders=colluders, has_blocked=data.draw(st.booleans())):
        assert max(honest) > 0 or own == 0
    else:
        assert min(honest) <= 0


@pytest.mark.parametrize(
    ("reports", "improved", "is_best", "is_stale"), [(2, 2, True, False), (2, 1, False, False), (4, 2, False, True)]
)
def test_either_verdict_needs_more_votes_than_there_are_colluders(reports, improved, is_best, is_stale):
    assert count_votes(reports, improved, 0, colluders=1, contracts=3) == (is_best, is_stale, False)


def test_only_the_heaviest_members_of_a_large_swarm_share_their_gains():
    assert select_score_senders(dict.fromkeys(range(17), 5)) == {*range(17)}
    assert select_score_senders(dict.fromkeys(range(60), 5) | {0: 1, 59: 9}) == {*range(1, 17), 59}


def test_gains_are_floats_of_any_size():
    assert score_gain(1e-12, 2e-12, maximize=False) == 1e-12
    assert score_gain(0.75, 0.5, maximize=True, min_delta=0.25) == 0
    assert score_gain(1e308, -1e308, maximize=False) == -MAX_GAIN


@pytest.mark.parametrize(
    ("own", "others", "colluders", "is_better"),
    [
        (-1, [9, 9], 2, False),
        (-1, [9, 9, 9], 2, True),
        (1, [-9, -9], 2, True),
        (1, [-9, -9, -9], 2, False),
        (-1, [9, 9, 0], 2, False),
        (1, [-9, -9, 0], 2, True),
        (-0.25, [0.5, 0.5], 1, True),
        (0.25, [-0.5, -0.5], 1, False),
        (1, [1, -1, -1], 1, True),
        (-1, [-1, 1, 1], 1, False),
    ],
)
def test_only_more_members_than_can_collude_overrule_a_members_own_score(own, others, colluders, is_better):
    assert vote_for_model(own, others, colluders=colluders) is is_better


def test_a_tie_is_no_improvement():
    assert not vote_for_model(0, [], colluders=1)


@pytest.mark.parametrize(("score", "gain"), [(0.5, -0.75), (1, 0), (1.25, 0), (2, 0.75)])
def test_a_gain_must_exceed_min_delta(score, gain):
    assert score_gain(score, 1, maximize=True, min_delta=0.25) == gain


def comparison(gain, weight=1, loss=None):
    return ScoreComparison(2, 1, gain, weight, loss)


def votes_by(rule, *comparisons):
    return [rule.vote(member, dict(enumerate(comparisons))) for member in range(len(comparisons))]


@pytest.mark.parametrize("clinics", [1, 2, 9])
def test_a_gain_that_one_member_sees_wins_by_default_but_not_under_the_strict_rule(clinics):
    comparisons = [comparison(0.5), *[comparison(-0.05)] * clinics]
    assert all(votes_by(VotingRule(1, is_strict=False), *comparisons))
    assert sum(votes_by(VotingRule(1, is_strict=True), *comparisons)) <= 1


@pytest.mark.parametrize(("weight", "vote"), [(9, True), (11, False)])
def test_all_members_follow_the_weighted_mean(weight, vote):
    assert votes_by(VotingRule(1, is_strict=False), comparison(1.0), comparison(-0.1, weight)) == [vote] * 2


@pytest.mark.parametrize(
    ("losses", "outlier"),
    [
        ((0.001, 30), None),
        ((0.001, 30.1), 1),
        ((301, 2, 10), 0),
        ((300, 2, 10), None),
        ((1e9, None), None),
        ((1e9, None, 0), 0),
    ],
)
def test_a_loss_is_an_outlier_far_above_all_others_and_above_one(losses, outlier):
    assert find_outlier({member: comparison(0, loss=loss) for member, loss in enumerate(losses)}) == outlier


@pytest.mark.parametrize(
    ("losses", "only_votes", "outlier"),
    [
        ((6.4, 131), True, None),
        ((5753, 118_000), True, None),
        ((6.4, 1000), True, 1),
        ((0.9, 99), True, None),
        ((0.9, 100), True, 1),
        ((1e6, 5753, 2), True, 0),
        ((6.4, 200), False, 1),
    ],
)
def test_a_member_is_not_left_out_for_the_rounding_of_the_losses(losses, only_votes, outlier):
    rule = VotingRule(1, is_strict=False, only_votes=only_votes, asks_for_sums=only_votes)
    disclosed = [rule.limit(ScoreComparison(2, 1, 1.0, 1, loss, b"key")) for loss in losses]
    assert find_outlier(dict(enumerate(disclosed))) == outlier


@pytest.mark.parametrize("sign", [1, -1])
def test_an_outlier_follows_the_others(sign):
    comparisons = comparison(-sign * 1e6, loss=2e6), comparison(sign * 0.01, loss=0.5)
    assert votes_by(VotingRule(1, is_strict=False), *comparisons) == [sign > 0] * 2


@pytest.mark.parametrize(
    ("is_strict", "only_votes", "gains", "weight", "loss"),
    [
        (False, False, [-7, 0, 0.5, 7, None], 9, 3),
        (True, False, [-7, 0, 0.5, 7, None], 9, None),
        (False, True, [-0.4, 0, 0.1, 1, None], 9, None),
        (True, True, [-1, 0, 1, 1, None], 1, None),
    ],
)
def test_a_member_discloses_only_what_its_swarm_shares(is_strict, only_votes, gains, weight, loss):
    rule = VotingRule(1, is_strict, only_votes)
    sent = [rule.disclose(comparison(gain, 9, 3), is_record=gain == 7) for gain in (-7, 0, 0.5, 7, None)]
    assert sent == [comparison(gain, weight, loss) for gain in gains]


def test_with_only_votes_a_false_gain_counts_no_more_than_a_true_one():
    rule = VotingRule(1, is_strict=False, only_votes=True)
    assert [rule.limit(comparison(gain)).gain for gain in (-MAX_GAIN, MAX_GAIN)] == [-0.4, 1]


def test_with_only_votes_the_strict_rule_lets_nobody_overrule_a_members_own_score():
    rule = VotingRule(1, is_strict=True, only_votes=True)
    assert votes_by(rule, *map(comparison, (-1, 0, 1, 1, 1))) == [False, True, True, True, True]


def test_a_single_report_decides_only_in_earlier_contracts_and_never_reaches_the_target():
    assert count_votes(1, 1, 1, colluders=1, contracts=2) == (True, False, False)
    assert count_votes(1, 1, 1, colluders=1, contracts=3) == (False, False, False)
    assert count_votes(3, 0, 2, colluders=1, contracts=3) == (True, False, True)
    assert count_votes(4, 0, 2, colluders=1, contracts=3) == (False, True, False)
