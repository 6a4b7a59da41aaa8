"""Who merges, given the members' capacities (docs/reference/protocol.md, section 5)."""

from collections import Counter
from dataclasses import replace
from random import Random

import pytest

from swarmp2p.core.actions import Merge
from swarmp2p.core.capacity import Capacity, CapacityAnnouncement, PlanAdvice, classify_rate, may_replace
from swarmp2p.core.merge_plan import advise, current_advice, plan_merge, seconds_left_for_hub
from swarmp2p.core.messages import Objection
from swarmp2p.core.model_slices import slice_aggregator_at_rank
from swarmp2p.core.pacing import record_others_aggregated_first
from swarmp2p.core.peer_action_outcomes import record_merged_chunks_arriving
from tests.core.builders import (
    CONFIG,
    PEER_SETTINGS,
    T0,
    TIMEOUT,
    a_store,
    address,
    at_position,
    bodies,
    collecting,
    compute,
    in_round,
    merging,
    of,
    wanted,
)

ORDER = (3, 0, 5, 1, 4, 2)


def link(mbit, **fields):
    return Capacity(classify_rate(mbit * 1e6 / 8, None), **fields)


def plan_for(capacities, q=2, order=ORDER):
    return plan_merge(order, len(order), q, tuple(capacities[member] for member in order))


def duties(plan):
    return Counter(member for slice_ in range(len(plan.lines)) for member in plan.mergers(slice_))


ELECTED = plan_for([None] * 6)
BEHIND_FOUNDER = {"relayed_paths": 4, "relay": 0}


@pytest.mark.parametrize("k", [1, 4, 6])
def test_without_announcements_the_plan_is_the_contracts_election(k):
    lines = tuple(tuple(slice_aggregator_at_rank(ORDER, j, rank, k) for rank in range(6)) for j in range(k))
    assert plan_merge(ORDER, k, 2, (None,) * 6).lines == lines


@pytest.mark.parametrize(
    "capacities",
    [
        [link(20)] * 6,
        [link(mbit) for mbit in (14, 20, 28, 17, 20, 24)],
        [link(mbit) for mbit in (200, 9000, 1000, 4000, 1000, 1000)],
        [link(20), *[Capacity()] * 5],
        [link(20), *[link(4)] * 5],  # This is what equal links measure while the first member leads every slice.
        [link(20), *[link(20, relayed_paths=1)] * 2, *[link(20)] * 3],
        [link(1000), *[link(5, **BEHIND_FOUNDER)] * 4, None],
    ],
    ids=["equal", "noisy", "fast", "unmeasured", "after a hub", "one relayed pair", "earlier release"],
)
def test_election_stands_where_no_other_plan_promises_much(capacities):
    assert plan_for(capacities) == ELECTED


@pytest.mark.parametrize(
    "capacities",
    [[link(20), *[link(20, **BEHIND_FOUNDER)] * 5], [link(1000), *[link(5)] * 5]],
    ids=["relay", "fast link"],
)
def test_hub_leads_every_slice_and_the_others_share_the_second_attestation(capacities):
    plan = plan_for(capacities)
    assert {plan.leader(slice_) for slice_ in range(6)} == {0}
    assert sorted(duties(plan).values()) == [1, 1, 1, 1, 2, 6]
    verifier = plan.mergers(0)[1]
    assert plan.forwarder(5, 0, verifier) == 0
    assert plan.forwarder(0, 0, verifier) is plan.forwarder(5, 0, 0) is None


def test_slow_member_is_relieved_behind_a_relay_that_only_trains():
    plan = plan_for([link(20, merges=False), *[link(20, **BEHIND_FOUNDER)] * 4, link(4, **BEHIND_FOUNDER)])
    assert set(duties(plan)) == {1, 2, 3, 4}


@pytest.mark.parametrize("poor", [link(4), link(100, **BEHIND_FOUNDER)], ids=["slow", "relayed"])
def test_one_poorly_connected_member_merges_only_as_a_last_resort(poor):
    plan = plan_for([*[link(100)] * 5, poor])
    assert plan.forwarded == 1 << 5
    assert {line[-1] for line in plan.lines} == {5}
    assert set(duties(plan)) == {0, 1, 2, 3, 4}


def test_member_of_an_earlier_release_keeps_its_duty_and_gets_no_other():
    for silent in range(1, 6):
        plan = plan_for([Capacity(merges=False), *(None if member == silent else Capacity() for member in range(1, 6))])
        assert plan.slices_of(silent) == ELECTED.slices_of(silent)
        assert all(0 not in line for line in plan.lines)


def test_any_announcements_leave_every_willing_member_once_in_every_line():
    rng = Random(0)
    for _ in range(3000):
        count = rng.randint(1, 9)
        order = tuple(rng.sample(range(12), count))
        capacities = tuple(
            Capacity(
                rng.choice([None, 0, 17, 21, 27, 40]), rng.choice([0, 0, 3, 255]), rng.randrange(13), rng.random() < 0.8
            )
            if rng.random() < 0.97
            else None
            for _ in order
        )
        k = rng.randint(1, count)
        plan = plan_merge(order, k, rng.randint(1, 4), capacities)
        willing = sorted(member for member, item in zip(order, capacities, strict=True) if item is None or item.merges)
        assert [sorted(line) for line in plan.lines] == [willing] * k


@pytest.mark.parametrize("count", [8, 17, 18, 255])
@pytest.mark.parametrize("trains", [True, False])
def test_relaying_founder_is_the_hub_at_every_size(count, trains):
    order = tuple(range(not trains, count))
    roster = sum(1 << member for member in order)
    capacities = {0: Capacity()} | dict.fromkeys(range(1, count), Capacity(relayed_paths=count - 2))
    advice = PlanAdvice(1, roster, *advise(capacities, roster, 3, volunteer=0))
    plan = plan_merge(order, 7, 3, (None,) * len(order), advice)
    assert (plan.hub, plan.helper, plan.forwarded) == (0, None if trains else 0, roster & ~1)
    assert plan.slices_of(0) == [*range(7)]
    assert all(len({*plan.mergers(slice_)} & {*order}) == 3 for slice_ in range(7))


@pytest.mark.parametrize(("mbit", "hub"), [(20, None), (1000, 0)])
def test_founder_without_an_update_helps_directly_connected_members_only_from_a_fast_link(mbit, hub):
    capacities = {0: link(mbit)} | dict.fromkeys(range(1, 6), link(20))
    assert advise(capacities, 0b111110, 2, volunteer=0) == (0, hub)
    assert advise(capacities, 0b111110, 2, volunteer=None) == (0, None)


def test_member_that_does_not_follow_the_advice_keeps_the_election_but_not_its_routes():
    plan = plan_merge(ORDER, 6, 2, (None,) * 6, PlanAdvice(1, followers=0b011111, poor=0b011110, hub=0))
    assert plan.lines == ELECTED.lines
    assert plan.helper == plan.forwarder(5, 0, 3) == 0


def test_advice_loses_an_offline_hub_and_expires():
    view, store = merging(), a_store(1)
    store.advice = PlanAdvice(view.round - 2, 0, 0, hub=0)
    assert current_advice(view, store).hub == 0
    store.offline = frozenset({view.member_at(0).address})
    assert current_advice(view, store).hub is None
    assert current_advice(replace(view, round=view.round + 1), store) is None


def test_rate_drops_at_once_unless_a_busy_processor_explains_it():
    assert [classify_rate(2**19, 22, load) for load in (1, 4, 16)] == [19, 21, 22]


def test_rate_near_a_boundary_keeps_its_class():
    assert [classify_rate(2**exponent, 20) for exponent in (19.3, 20.7, 20.8, 18)] == [20, 20, 21, 18]


@pytest.mark.parametrize("announced_in", [4, 5, 6])
def test_capacity_is_final_once_the_round_is_sealed(announced_in):
    known = CapacityAnnouncement(4, Capacity(), link(20))
    changed = CapacityAnnouncement(announced_in, link(1000), link(1000))
    assert may_replace(known, changed, 5, is_sealed=False)
    assert not may_replace(known, changed, 5, is_sealed=True)
    assert may_replace(None, changed, 5, is_sealed=True)
    assert may_replace(known, CapacityAnnouncement(5, link(20), link(1000)), 5, is_sealed=True)


def test_only_further_paths_through_the_same_relay_count_after_the_seal():
    def may_become(before, after):
        return may_replace(
            CapacityAnnouncement(1, before, before), CapacityAnnouncement(1, after, after), 1, is_sealed=True
        )

    some = Capacity(relayed_paths=2, relay=3)
    assert may_become(Capacity(), some)
    assert may_become(some, Capacity(relayed_paths=4, relay=3))
    for other in (Capacity(), Capacity(relayed_paths=4, relay=1), link(20, relayed_paths=4, relay=3)):
        assert not may_become(some, other)


def announce(view, store, capacities, round_):
    for index, capacity in enumerate(capacities):
        store.capacities[view.member_at(index).address] = CapacityAnnouncement(round_, Capacity(), capacity)


@pytest.mark.parametrize(("age", "is_followed"), [(0, False), (1, True), (2, True), (3, False)])
def test_capacity_holds_from_the_next_round_until_it_is_stale(age, is_followed):
    view, store = merging(), a_store(0)
    in_round(view, store)
    announce(view, store, [link(1000), *[link(5)] * 3], view.round - age)
    assert (len(of(Merge, wanted(view, store))) == view.k) == is_followed


def test_hub_does_not_back_off_after_being_outpaced():
    view, store = merging(), a_store(0)
    in_round(view, store)
    announce(view, store, [link(1000), *[link(5)] * 3], view.round - 1)
    record_others_aggregated_first(store, view.round - 1, 5.0)
    assert len(of(Merge, wanted(view, store))) == view.k


def test_member_that_only_trains_never_merges():
    view, store = merging(), a_store(0)
    in_round(view, store)
    assert of(Merge, wanted(view, store, T0 + 5 * TIMEOUT))
    assert not of(Merge, wanted(view, store, T0 + 5 * TIMEOUT, settings=replace(PEER_SETTINGS, merge=False)))


def test_arriving_merged_chunks_postpone_a_failover_but_do_not_revoke_one():
    view = merging()
    store = a_store(at_position(view, 0))
    current = in_round(view, store)
    record_merged_chunks_arriving(current, CONFIG, TIMEOUT, T0 + 0.9 * TIMEOUT)
    assert len(of(Merge, wanted(view, store, T0 + 1.3 * TIMEOUT))) == 1
    record_merged_chunks_arriving(current, CONFIG, TIMEOUT, T0 + 1.4 * TIMEOUT)
    assert len(of(Merge, wanted(view, store, T0 + 1.4 * TIMEOUT))) == 2


@pytest.mark.parametrize(("offline", "seconds"), [((), 140), ((0,), 0), ((2,), 0)], ids=["nobody", "hub", "author"])
def test_hub_is_the_only_source_for_a_quarter_of_the_merge_timeout(offline, seconds):
    view = merging(9)
    store = a_store(1, advice=PlanAdvice(view.round, 0, 0, hub=0), offline=frozenset(map(address, offline)))
    author = view.member_at(2)
    assert seconds_left_for_hub(collecting(9), store, CONFIG, author, T0 + 1000) == (150 if seconds else 0)
    in_round(view, store)
    assert seconds_left_for_hub(view, store, CONFIG, author, T0 + 10) == seconds
    assert seconds_left_for_hub(view, store, CONFIG, author, T0 + 150) == 0


def test_member_of_a_sparse_swarm_takes_over_one_slice_at_a_time():
    view = merging(12, k=4)
    store = a_store(at_position(view, 0))
    current = in_round(view, store)
    merged = []
    while merges := of(Merge, wanted(view, store, T0 + 5 * TIMEOUT)):
        (merge,) = merges
        merged.append(merge.slice)
        compute(current, merge.slice)
    assert merged == [0, 3, 2, 1]


@pytest.mark.parametrize(("members", "offline", "due"), [(7, (), 5), (8, (2,), 5), (8, (), 150)])
def test_sparse_swarm_objects_late_to_the_update_of_a_member_that_is_online(members, offline, due):
    view = merging(members)
    store = a_store(1, offline=frozenset(map(address, offline)))
    in_round(view, store).failing_since[2] = T0
    settings = replace(PEER_SETTINGS, fetch_timeout=5)
    assert not bodies(wanted(view, store, T0 + due - 1, settings=settings), Objection)
    assert bodies(wanted(view, store, T0 + due, settings=settings), Objection)
