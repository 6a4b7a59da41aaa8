"""Training that overlaps with the merge (docs/reference/protocol.md, section 5)."""

from dataclasses import replace

import pytest

from swarmp2p.core.actions import Action, Apply, Train, TrainOn
from swarmp2p.core.chain_view import View
from swarmp2p.core.local_state import LocalState
from tests.core.builders import MERGED, PEER_SETTINGS, a_store, collecting, merging, of, own_update, wanted

OVERLAPPING = replace(PEER_SETTINGS, overlap=True)
OWN = own_update()
ON = [TrainOn(OWN.digest)]


def overlapping(view: View, store: LocalState) -> list[Action]:
    return wanted(view, store, settings=OVERLAPPING)


def test_training_continues_once_the_update_is_submitted() -> None:
    store = a_store(update=OWN)
    for view in (merging(), collecting(4, 0b1111)):
        assert of(TrainOn, wanted(view, store)) == [], "it is off by default"
        assert of(TrainOn, overlapping(view, store)) == ON
    assert of(TrainOn, overlapping(collecting(4, 0), store)) == []


@pytest.mark.parametrize(
    "store",
    [a_store(update=None), a_store(update=replace(OWN, trained=False)), a_store(update=OWN, loaded=None)],
    ids=["no-update", "has-finished", "no-model"],
)
def test_overlap_needs_a_trained_update_and_a_loaded_model(store: LocalState) -> None:
    assert of(TrainOn, overlapping(merging(), store)) == []


def test_applying_the_merged_model_preempts_overlap() -> None:
    view, store = collecting(round=4, head=MERGED, head_round=3), a_store(update=OWN)
    store.held.add(MERGED)
    actions = overlapping(view, store)
    assert of(Apply, actions) == [Apply(MERGED, 3)]
    assert of(TrainOn, actions) == of(Train, actions) == []


def test_last_round_has_no_overlap() -> None:
    view, store = merging(merged_rounds=4, max_rounds=5), a_store(update=OWN)
    assert of(TrainOn, overlapping(view, store)) == []
    assert of(TrainOn, overlapping(replace(view, max_rounds=6), store)) == ON
