"""The decisions of a hub that merges without an update of its own (docs/reference/protocol.md, section 5)."""

from dataclasses import replace

import pytest

from swarmp2p.core import actions as act
from swarmp2p.core.capacity import PlanAdvice
from tests.core.builders import BOTH, INPUTS, MERGED, T0, a_store, collecting, compute, in_round, merging, of, wanted

VIEW = merging(5, submitted=0b1111, roster=0b1111)


@pytest.fixture
def store():
    store = a_store(4, advice=PlanAdvice(3, followers=0b1111, poor=0, hub=4))
    in_round(VIEW, store)
    return store


def test_a_helper_merges_every_slice_and_builds_the_root_but_signs_nothing(store):
    assert [(action.slice, action.own) for action in of(act.Merge, wanted(VIEW, store))] == [(0, False), (1, False)]
    compute(store.round, 0)
    compute(store.round, 1)
    actions = wanted(VIEW, store)
    assert of(act.BuildRoot, actions) == [act.BuildRoot(3, 0, BOTH)]
    assert not of(act.Sign, actions)


@pytest.mark.parametrize(("blamed", "exclusions"), [(0b0100, [0b0110, 0b0110]), (0b1100, [])])
def test_a_helper_merges_only_if_half_of_the_updates_are_usable(store, blamed, exclusions):
    store.round.invalid[1] = 0
    store.round.blamed = blamed
    assert [action.excluded for action in of(act.Merge, wanted(VIEW, store))] == exclusions


def test_a_helper_keeps_merging_for_ten_seconds_after_the_round(store):
    view = collecting(5, round=4, head=MERGED, head_round=3, included=0b0111)
    compute(store.round, 0, excluded=0b1000)
    actions = wanted(view, store)
    assert of(act.Merge, actions) == [act.Merge(3, INPUTS, 0b1000, 1)]
    assert act.Wake(T0 + 10) in actions
    assert not of(act.FetchFile, actions)
    assert act.FetchFile(MERGED, 3) in wanted(view, store, T0 + 10)


@pytest.mark.parametrize(("hub", "head_round"), [(3, 3), (4, 4)])
def test_a_model_that_this_peer_did_not_help_with_is_fetched_at_once(store, hub, head_round):
    store.advice = replace(store.advice, hub=hub)
    assert of(act.FetchFile, wanted(collecting(5, round=5, head=MERGED, head_round=head_round), store))
