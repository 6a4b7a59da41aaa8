"""The rules that decide whether members add up their gains, on both sides of each boundary."""

from dataclasses import replace

import pytest

from swarmp2p.core.best_model import MAX_GAIN, ScoreComparison, VotingRule
from swarmp2p.core.gain_sums import (
    MAX_SUM,
    SummandHistory,
    add_summands,
    min_summands,
    select_summands,
    to_summand,
)

RULE = VotingRule(1, is_strict=False, only_votes=True, asks_for_sums=True)


def offer(gain, loss=0.5):
    return RULE.disclose(ScoreComparison(2, 1, gain, 10, loss, b"key"), is_record=False)


@pytest.mark.parametrize(
    ("sites", "colluders", "minimum"), [(1, 0, 2), (2, 1, 2), (3, 0, 3), (3, 1, 3), (9, 1, 3), (9, 2, 4)]
)
def test_only_a_swarm_of_two_adds_up_two_gains(sites, colluders, minimum):
    assert min_summands(sites, colluders) == minimum


@pytest.mark.parametrize(
    ("offers", "summands"),
    [
        ([offer(1), offer(-1), offer(-1), offer(0)], {0, 1, 2, 3}),
        ([offer(1), offer(-1), offer(0), offer(0)], set()),
        ([offer(1), offer(1), offer(1), offer(0)], set()),
        ([offer(-1), offer(-1), offer(-1)], set()),
        ([offer(1), offer(-1), offer(-1), replace(offer(1), mask_key=b"")], set()),
        ([offer(1), offer(-1), offer(-1), offer(1, loss=99)], {0, 1, 2, 3}),
        ([offer(1), offer(-1), offer(-1), offer(1, loss=100)], {0, 1, 2}),
        ([offer(1, loss=10), offer(-1), offer(-1), offer(1, loss=999)], {0, 1, 2, 3}),
    ],
)
def test_a_sum_needs_a_disagreement_three_changes_and_every_key(offers, summands):
    assert select_summands(dict(enumerate(offers)), 3) == summands


@pytest.mark.parametrize(("loss", "disclosed"), [(0.99, 0), (9.99, 1), (10, 10), (73_519, 10_000)])
def test_only_the_digits_of_a_large_loss_are_disclosed(loss, disclosed):
    assert offer(0.2, loss).loss == disclosed
    assert RULE.disclose(ScoreComparison(2, 1, 0.2, 10, loss), is_record=False).loss is None


def test_sums_keep_tiny_and_huge_gains_and_reject_what_is_beyond():
    assert add_summands([to_summand(MAX_GAIN, 7), to_summand(-MAX_GAIN, 7), to_summand(-1e-30, 1)]) < 0
    assert add_summands([to_summand(-MAX_GAIN, 2**32)] * 256) == -MAX_SUM
    assert add_summands([MAX_SUM, 1]) is None


def test_a_member_contributes_once_per_model_and_with_one_group_per_best_model():
    history = SummandHistory()

    def try_add(round_, best_round, members):
        return history.try_add(ScoreComparison(round_, best_round, 1.0, 1), frozenset(members))

    assert try_add(2, 1, "abcd")
    assert not try_add(2, 1, "abcd")
    assert not try_add(3, 1, "abc")
    assert try_add(4, 1, "abcd")
    assert try_add(5, 4, "abc")
