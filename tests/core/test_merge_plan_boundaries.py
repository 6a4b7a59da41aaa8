"""The points at which a merge plan changes (docs/reference/protocol.md, section 5)."""

from dataclasses import replace

import pytest

from swarmp2p.core.capacity import Capacity, CapacityAnnouncement, PlanAdvice, classify_rate, may_replace
from swarmp2p.core.merge_plan import MergePlan, _leader_load, advise, coordinators, plan_merge
from swarmp2p.core.types import Status
from tests.core.builders import CONFIG, a_store, address, collecting, member


def rates(*classes):
    return dict(enumerate(map(Capacity, classes)))


def relayed(*paths, relay):
    return {index: Capacity(relayed_paths=count, relay=relay) for index, count in enumerate(paths)}


def test_duties_follow_from_the_lines():
    plan = MergePlan(((1, 2, 3, 4), (3, 2, 1, 4)), q=2, forwarded=0b10000)
    assert (plan.all_mergers(), plan.merger_count, plan.helper) == ([1, 2, 3], 4, None)
    assert [plan.slices_of(index) for index in (1, 2, 3, 4)] == [[0], [0, 1], [1], []]
    assert [plan.rank(4, 0), plan.rank(4, 0, skipped=0b100), plan.rank(5, 0)] == [3, 2, None]
    assert [plan.forwarder(4, 0, 2), plan.forwarder(4, 0, 1), plan.forwarder(3, 0, 2)] == [1, None, None]
    assert MergePlan((), q=2).merger_count == 0


def test_a_hub_is_a_helper_unless_it_heads_every_line():
    assert MergePlan(((1, 2),), q=2, hub=1).helper is None
    plan = MergePlan(((0, 2),), q=2, hub=5)
    assert (plan.helper, plan.leader(0), plan.merger_count, plan.rank(2, 0), plan.forwarded) == (5, 5, 2, 1, 0)


@pytest.mark.parametrize(("poor", "hub"), [(0b1011, 2), (0b0011, None)])
def test_the_only_well_connected_member_is_the_hub(poor, hub):
    assert plan_merge((0, 1, 2, 3), 4, 2, (None,) * 4, PlanAdvice(1, followers=0b1111, poor=poor)).hub == hub


@pytest.mark.parametrize(("offline", "indices"), [([], [3]), ([3], [3, 2]), ([2, 3, 4], [3, 2, 4])])
def test_the_coordinator_is_the_first_online_founder_or_else_trainer(offline, indices):
    members = (member(0, status=Status.NONE), member(1, max_weight=0), member(2), member(3, max_weight=0), member(4))
    store = a_store(offline=frozenset(map(address, offline)))
    config = replace(CONFIG, founders=(address(3),))
    assert coordinators(collecting(members=members), store, config) == list(map(address, indices))


@pytest.mark.parametrize(
    ("capacities", "poor"),
    [
        (rates(20, 22, 22, 22), 0b1),
        (rates(20, 21, 21, 21), 0),
        (rates(23, 30, 30, 30), 0b1),
        (rates(24, 30, 30, 30), 0),
        (rates(20, None, 22, 22), 0b1),
        (rates(10, 22), 0),
        (rates(20, 20, 20, 22), 0),
        (rates(20, 20, 20, 23), 0b111),
        (relayed(2, 1, 1, 0, relay=9), 0b1),
        (relayed(2, 1, 1, 0, 0, relay=9), 0),
        (relayed(2, 2, 1, 1, relay=9), 0),
        (relayed(3, 3, 2, 2, 2, relay=9), 0b11),
        (relayed(2, 2, 0, 0, relay=3), 0),
        (relayed(9, 9, 0, 9, relay=3), 0),
        (relayed(2, 2, 1, 0, relay=3), 0b111),
    ],
)
def test_only_members_with_much_worse_links_are_relieved(capacities, poor):
    capacities = capacities | {8: Capacity(rate_class=1)}  # This member has no update in the round.
    assert advise(capacities, 0b11111, q=2, volunteer=None) == (poor, None)


@pytest.mark.parametrize(
    ("capacities", "own_rate", "hub"),
    [
        (relayed(2, 1, 1, relay=9), None, 9),
        (relayed(1, 1, 1, relay=9), None, None),
        (relayed(2, 2, 0, relay=9), None, 9),
        (relayed(9, 1, 0, relay=9), None, None),
        (relayed(2, 2, 2, relay=8), 30, None),
        (relayed(1, 1, relay=9), None, None),
        (rates(20, 20, 20), 22, 9),
        (rates(20, 20, 20), 21, None),
        (rates(20, 20, 20), None, None),
        (rates(20, 20, 20, 20, 20), 22, None),
        (rates(23, 23, 23), 30, 9),
        (rates(24, 24, 24), 30, None),
    ],
)
def test_a_volunteer_helps_if_it_relays_two_thirds_of_the_paths_or_is_much_faster(capacities, own_rate, hub):
    assert advise(capacities | {9: Capacity(own_rate)}, 0b11111, q=2, volunteer=9)[1] == hub


@pytest.mark.parametrize(("leaders", "count", "q", "models"), [(4, 4, 2, 2), (2, 6, 2, 5), (1, 4, 2, 5), (2, 6, 3, 7)])
def test_a_leaders_load_is_the_number_of_models_that_it_uploads(leaders, count, q, models):
    assert _leader_load(leaders, count, q) == models


@pytest.mark.parametrize(
    ("rate", "previous", "rate_class"), [(0, None, 0), (2**50, None, 40), (1700, 10, 10), (1750, 10, 11)]
)
def test_rate_classes_are_bounded_and_change_late(rate, previous, rate_class):
    assert classify_rate(rate, previous) == rate_class


@pytest.mark.parametrize(("round_", "counts"), [(2, False), (3, True)])
def test_an_older_announcement_never_replaces_a_newer_one(round_, counts):
    known = CapacityAnnouncement(3, Capacity(), Capacity())
    assert may_replace(known, replace(known, round=round_), 3, is_sealed=False) is counts
    assert may_replace(None, known, 3, is_sealed=True)
