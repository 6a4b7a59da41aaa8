"""The members' contributions follow from the contract's events."""

import pytest

from swarmp2p.core import contract_events as events
from swarmp2p.core.contributions import UNWEIGHTED_RULES, RoleNotice, describe_shortfall, list_contributions
from swarmp2p.core.merge_tally import tally_events
from swarmp2p.core.types import ValidationReportFlag, bitmap_of
from swarmp2p.ml.merge.registry import BUILTIN_RULES
from swarmp2p.ml.merge.robust_rules import MeanOfSelectedValuesRule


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
    assert [(row.merge_share, row.data_share) for row in rows] == [(0.25, 0.25), (0.375, 0.75), (0.375, 0.75)]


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
