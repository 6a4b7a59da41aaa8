"""The members' contributions follow from the contract's events."""

import pytest

from swarmp2p.core import contract_events as events
from swarmp2p.core.contributions import (
    UNWEIGHTED_RULES,
    RoleNotice,
    describe_shortfall,
    format_share,
    list_contributions,
)
from swarmp2p.core.merge_tally import MemberTally, MergeTally, tally_events
from swarmp2p.core.model_judgment import explain_missing_judgment, is_best_judged
from swarmp2p.core.types import ValidationReportFlag, bitmap_of
from swarmp2p.ml.merge.registry import BUILTIN_RULES
from swarmp2p.ml.merge.robust_rules import MeanOfSelectedValuesRule
from tests.core.builders import MERGED, collecting, stopped


class History:
    """The events of a swarm in which an address is a name, and a model's digest is its round."""

    def __init__(self, *names):
        self.round = 0
        self.events = []
        self.open(0)
        for name in names:
            self.enroll(name)

    def open(self, head):
        self.head = head
        self.round += 1
        self.events.append(events.Opened(self.round, bytes([head]), 0, 2))

    def enroll(self, name, max_weight=10_000):
        self.events.append(events.Enrolled(name.encode(), 0, max_weight, 0))

    def merge(self, times=1, *, excluded="", unchanged="", validating="", **weights):
        for _ in range(times):
            for index, (name, weight) in enumerate(weights.items()):
                digest = bytes([self.head]) if name in unchanged else b"trained"
                flags = ValidationReportFlag(4 * (name in validating))
                self.events.append(events.Updated(self.round, name.encode(), index, digest, weight, flags))
            included = bitmap_of(index for index, name in enumerate(weights) if name not in excluded)
            self.events.append(events.Sealed(self.round, b"", included, 1))
            self.events.append(events.Merged(self.round, bytes([self.round]), included, 0, self.head, 0, 0, None))
            self.open(self.round)

    def roll_back(self, to_round):
        self.events.append(events.RolledBack(self.round, to_round, bytes([to_round])))
        self.open(to_round)

    def count(self, notices=None, *, model=None, rule="weighted_mean/1", is_paced=False):
        tally = tally_events(self.events, model or self.head)
        names = {name.encode(): name for name in "abcd"}
        return list_contributions(tally, notices or {}, names, rule=rule, is_paced=is_paced)


def test_a_large_site_in_one_merge_of_four_is_mostly_missing():
    history = History(*"abc")
    history.merge(a=1000, b=1000, c=10_000)
    history.merge(a=1000, b=1000, c=10_000, excluded="c")
    assert not history.count()[2].is_mostly_missing
    history.merge(2, a=1000, b=1000)
    a, _, c = history.count()
    assert str(c) == "c: in 1 of 4 merges, 21% of the weight for 83% of the data, mostly missing"
    assert a.merge_share == pytest.approx((1 / 12 + 3 / 2) / 4)
    assert not describe_shortfall(a)
    assert not history.count(is_paced=True)[2].is_mostly_missing
    assert history.count(rule="trimmed_mean/1;beta=0.25")[2].merge_share == pytest.approx(1 / 12)


def test_the_data_of_a_replaced_device_counts_once():
    history = History(*"ab")
    history.merge(a=100, b=300)
    history.events.append(events.Left(history.round, b"b"))
    history.enroll("c")
    history.merge(a=100, c=300)
    tally = tally_events(history.events, history.head)
    names = {b"a": "north", b"b": "south", b"c": "south"}
    rows = list_contributions(tally, {}, names, rule="weighted_mean/1", is_paced=False)
    assert [(row.merge_share, row.data_share) for row in rows] == [(0.25, 0.25), (0.375, 0.375), (0.375, 0.375)]


def test_later_updates_do_not_change_the_shares_of_a_model():
    history = History(*"ab")
    history.merge(2, a=100, b=300)
    history.merge(a=700, b=300)
    history.events.append(events.Updated(history.round, b"a", 0, b"trained", 2700, ValidationReportFlag(0)))
    history.enroll("c")
    history.events.append(events.Updated(history.round, b"c", 1, b"trained", 3600, ValidationReportFlag(0)))
    assert [row.data_share for row in history.count()] == [0.7, 0.3, None]
    assert [row.data_share for row in history.count(model=2)] == [0.25, 0.75, None]


def test_all_rules_that_ignore_weights_are_known():
    assert {
        name for name, rule in BUILTIN_RULES.items() if issubclass(rule, MeanOfSelectedValuesRule)
    } == UNWEIGHTED_RULES


def test_a_member_is_expected_only_during_its_membership():
    history = History(*"ab")
    history.enroll("d", max_weight=0)
    history.merge(5, a=1, b=1)
    history.enroll("c")
    history.merge(a=1, b=1)
    history.events.append(events.Left(history.round, b"b"))
    history.merge(2, a=1, c=1)
    assert [(each.merges, each.possible_merges, each.role) for each in history.count()] == [
        (8, 8, "trains"),
        (6, 6, "left"),
        (2, 2, "trains"),
        (0, 0, "observes"),
    ]


def test_a_replaced_key_and_a_renewal_continue_the_count():
    history = History(*"ab")
    history.merge(2, a=1, b=3)
    history.events.append(events.KeyNamed(b"b", b"k", b"b"))
    history.enroll("k")
    history.merge(a=1, k=3)
    _, b = history.count()
    assert (b.name, b.merges, b.merge_share) == ("b", 3, 0.75)


def test_only_the_ancestors_of_a_model_count():
    history = History(*"abc")
    history.merge(2, a=1, b=1)
    history.merge(3, a=1, c=1)
    history.roll_back(3)
    assert [each.merges for each in history.count()] == [3, 2, 1]
    history.merge(b=1, c=1)
    assert [each.merges for each in history.count()] == [3, 3, 2]
    assert [each.merges for each in history.count(model=2)] == [2, 2, 0]
    history.roll_back(1)
    history.merge(a=1, c=1)
    assert [(each.merges, each.possible_merges) for each in history.count()] == [(2, 2), (1, 2), (1, 2)]


def test_the_record_alone_tells_unchanged_and_finished_sites_from_converged_ones():
    history = History(*"abcd")
    history.merge(2, a=9, b=9, c=9, d=9, unchanged="b")
    history.merge(3, a=9, b=9, c=1, d=9, unchanged="bcd")
    roles = [(each.role, each.since_round) for each in history.count()]
    assert roles == [("trains", None), ("unchanged", 1), ("finished", 3), ("trains", None)]


def test_a_notice_applies_neither_to_earlier_models_nor_after_later_updates():
    history = History(*"ab")
    history.merge(4, a=1, b=1)
    notices = {b"a": RoleNotice("finished", 3, 4)}
    assert history.count(notices)[0].role == "finished"
    assert history.count(notices, model=2)[0].role == "trains"
    history.merge(a=1, b=1)
    assert history.count(notices)[0].role == "trains"


@pytest.mark.parametrize(("validating", "is_unjudged"), [("a", True), ("ab", False)])
def test_a_rollback_does_not_count_as_a_judgment(validating, is_unjudged):
    history = History(*"ab")
    history.merge(3, a=1, b=1, validating=validating)
    history.roll_back(1)
    assert tally_events(history.events, 1).has_returned_unjudged == is_unjudged


def contribution_of(notice=None, **counts):
    """Return the contribution of the only member of a swarm whose head is from round 5."""
    entry = MemberTally("61", **counts)
    tally = MergeTally(members={"61": entry}, merges=entry.merges, head_round=5)
    options = {"rule": "weighted_mean/1", "is_paced": False}
    return list_contributions(tally, {b"a": notice}, {b"a": "a"}, **options)[0]


@pytest.mark.parametrize(
    ("merges", "possible", "is_missing"), [(0, 1, False), (0, 2, True), (2, 4, False), (2, 5, True)]
)
def test_a_member_is_mostly_missing_after_two_merges_and_more_than_half(merges, possible, is_missing):
    contribution = contribution_of(merges=merges, possible_merges=possible)
    assert contribution.is_mostly_missing is is_missing
    assert bool(describe_shortfall(contribution)) is is_missing


@pytest.mark.parametrize(("merges", "role"), [(1, "trains"), (2, "unchanged")])
def test_the_first_unchanged_update_causes_no_warning(merges, role):
    contribution = contribution_of(merges=merges, unchanged_merges=merges, weight=1, last_merged_weight=1)
    assert contribution.role == role
    assert ("changed nothing" in describe_shortfall(contribution)) is (role == "unchanged")


@pytest.mark.parametrize(("since", "until", "role"), [(5, 5, "no_data"), (6, 6, "trains"), (4, 4, "trains")])
def test_a_notice_includes_its_first_and_last_round(since, until, role):
    assert contribution_of(RoleNotice("no_data", since, until), last_merged_round=5).role == role


def test_a_summary_leaves_out_what_does_not_apply():
    assert str(contribution_of()) == "a: in 0 of 0 merges"
    assert str(contribution_of(is_observer=True)) == "a: only observes or evaluates"
    assert [format_share(share) for share in (0, 0.009, 0.01)] == ["0%", "under 1%", "1%"]


def test_one_merge_is_shared_by_weight_or_equally():
    history = History("a", "b", "c")
    history.merge(a=3, b=1)
    assert [each.merge_share for each in history.count()] == [0.75, 0.25, 0]
    assert [each.merge_share for each in history.count(rule="krum/1")] == [0.5, 0.5, 0]
    assert [each.data_share for each in history.count()] == [0.75, 0.25, None]


def test_a_member_that_joins_during_the_second_round_is_expected_in_the_third():
    history = History("a", "b")
    history.merge(a=1)
    history.enroll("c")
    history.merge(2, a=1)
    assert [each.possible_merges for each in history.count()] == [3, 3, 1]


def test_a_tally_is_stale_only_after_a_merge_was_discarded():
    history = History("a")
    history.merge(3, a=1)
    tally = tally_events(history.events, 3)
    assert (tally.is_stale, tally.discarded) == (False, [])
    tally.return_to(1)
    assert (tally.is_stale, tally.discarded) == (True, [(2, 3)])


@pytest.mark.parametrize("is_final", [False, True])
@pytest.mark.parametrize(("reports", "has_judged"), [(1, False), (2, True)])
def test_a_merged_model_is_judged_once_it_has_enough_reports(is_final, reports, has_judged):
    history = History("a", "b")
    history.merge(a=1, b=1, validating="ab")
    if is_final:
        history.events[-1:] = [events.Reported(b"", b"a", ValidationReportFlag.HAS_REPORT)] * reports
    else:
        history.merge(a=1, b=1, validating="ab"[:reports])
    tally = tally_events(history.events, history.head)
    assert (tally.has_judged, tally.has_returned_unjudged) == (has_judged, False)


def test_a_restored_model_is_not_judged():
    history = History("a", "b")
    history.merge(2, a=1, b=1)
    history.roll_back(1)
    tally = tally_events(history.events, 1)
    assert not is_best_judged(collecting(round=4, judged_round=2), 3, tally)
    assert is_best_judged(collecting(round=5, judged_round=2), 3, tally)
    history.merge(a=1, b=1, validating="ab")
    assert not tally_events(history.events, history.head).has_judged


@pytest.mark.parametrize(
    ("view", "explanation"),
    [
        (collecting(merged_rounds=1, judged_round=2), ""),
        (collecting(best=MERGED, best_round=1), ""),
        (stopped(judged_round=3), ""),
        (stopped(best=MERGED, best_round=1), "after round 1"),
        (collecting(merged_rounds=0, head_round=0, judged_round=0), "validated yet"),
        (collecting(merged_rounds=1), "validated yet"),
        (stopped(merged_rounds=1), "Too few members validate "),
        (collecting(), "Too few members validate "),
    ],
)
def test_a_missing_judgment_is_explained(view, explanation):
    text = explain_missing_judgment(view, 3, MergeTally(round=3), view.judged_round)
    assert explanation in text
    assert bool(text) == bool(explanation)


def test_a_site_that_stayed_out_after_counting_is_in_no_merge():
    history = History(*"ab")
    history.merge(3, a=300, b=100)
    history.merge(5, a=300, b=1)
    a, b = history.count({b"b": RoleNotice("evaluates", 1, 9)})
    assert str(b) == "b: only evaluates"
    assert (a.has_shares, b.has_shares, b.merges, b.data_share) == (True, False, 8, 0.25)
    _, trained_at_first = history.count({b"b": RoleNotice("evaluates", 4, 9)})
    assert trained_at_first.has_shares


@pytest.mark.parametrize(("weight", "shares"), [(1, ""), (2, ", 50% of the weight for 50% of the data")])
def test_weights_of_1_are_not_amounts_of_data(weight, shares):
    history = History(*"ab")
    history.merge(2, a=weight, b=weight)
    assert str(history.count()[0]) == f"a: in 2 of 2 merges{shares}"
