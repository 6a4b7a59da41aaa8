"""A peer that trains from a merged model before the chain has it (docs/reference/protocol.md, section 5)."""

from dataclasses import replace

import pytest

from swarmp2p.core.actions import Action, Apply, FetchFile, Keep, SendUpdate, Train
from swarmp2p.core.chain_view import View
from swarmp2p.core.local_state import LocalState, ModelValidationReport, PublishedModelUpdate, RoundMergeState
from swarmp2p.core.types import Digest, Phase, UpdateObjectionReason, ValidationReportFlag
from tests.core.builders import (
    BOTH,
    HEAD,
    MERGED,
    PEER_SETTINGS,
    a_store,
    claim,
    collecting,
    compute,
    in_round,
    merging,
    objection,
    of,
    own_update,
    slice_of,
    update_of,
    wanted,
)

SPECULATIVE = replace(PEER_SETTINGS, speculative=True)
AHEAD = PublishedModelUpdate(MERGED, b"a" * 32, 5)
REPORT = ModelValidationReport(HEAD, 930_000, ValidationReportFlag.HAS_REPORT | ValidationReportFlag.IMPROVED)


def assembled(view: View, store: LocalState) -> RoundMergeState:
    """Round 3 merges; this peer made slice 0, has slice 1 from others, and q members claim each."""
    current = in_round(view, store)
    compute(current, 0)
    for slice_ in range(2):
        for by in (1, 2):
            current.add(claim(by, slice_))
    current.slice_lists[slice_of(1)] = b""
    current.slices_held.add((0, 1, slice_of(1)))
    current.roots[0, BOTH] = MERGED
    return current


def speculating(view: View, store: LocalState) -> list[Action]:
    return wanted(view, store, settings=SPECULATIVE)


def merged() -> View:
    """Round 3 has merged what was expected, and round 4 collects."""
    return collecting(round=4, head=MERGED, head_round=3)


def test_merged_model_is_applied_and_trained_from_before_finalization() -> None:
    view, store = merging(), a_store(update=own_update(), report=REPORT)
    assembled(view, store)
    assert not of(Apply, wanted(view, store)), "it is off by default"
    assert of(FetchFile, speculating(view, store)) == [FetchFile(MERGED, 3)]
    store.held.add(MERGED)
    actions = speculating(view, store)
    assert of(Apply, actions) == [Apply(MERGED, 3)]
    assert not of(Train, actions)
    store.loaded = MERGED
    actions = speculating(view, store)
    assert not of(Apply, actions)
    assert of(Train, actions) == [Train(MERGED)]
    store.update = AHEAD
    actions = speculating(view, store)
    assert not of(Train, actions)
    (keep,) = of(Keep, actions)
    assert {HEAD, MERGED, AHEAD.digest, update_of(0)} <= keep.digests


def test_speculative_update_is_sent_after_finalization_and_the_report() -> None:
    store = a_store(update=AHEAD, loaded=MERGED, report=REPORT, held={HEAD, MERGED})
    actions = speculating(merged(), store)
    assert of(Apply, actions) == [Apply(MERGED, 3)]
    assert not of(SendUpdate, actions), "the report would be lost"
    store.applied, store.report = MERGED, replace(REPORT, head=MERGED, metric=940_000)
    actions = speculating(merged(), store)
    assert not of(Apply, actions)
    assert of(SendUpdate, actions) == [SendUpdate(4, AHEAD.digest, 5, 940_000, REPORT.flags)]


def test_speculative_training_continues_after_finalization() -> None:
    store = a_store(update=own_update(), loaded=MERGED, held={HEAD, MERGED})
    assert of(Train, speculating(merged(), store)) == [Train(MERGED)]


def test_after_an_abort_the_peer_goes_back_and_offers_its_earlier_update_again() -> None:
    store = a_store(loaded=MERGED, held={HEAD, MERGED, update_of(0)}, report=REPORT)
    assembled(merging(), store)
    store.update = AHEAD
    actions = speculating(collecting(round=4), store)
    assert of(Apply, actions) == [Apply(HEAD, 2)]
    assert of(SendUpdate, actions) == [SendUpdate(4, update_of(0), 1, REPORT.metric, REPORT.flags)]
    assert not of(Train, actions)


def test_peer_retrains_after_an_abort_if_its_earlier_update_is_lost() -> None:
    """A power failure can damage the file, which a restart then discards."""
    store = a_store(held={HEAD}, report=REPORT)
    assembled(merging(), store)
    actions = speculating(collecting(round=4), store)
    assert not of(SendUpdate, actions)
    assert of(Train, actions) == [Train(HEAD)]


@pytest.mark.parametrize("other", [b"o" * 32, HEAD])
def test_peer_retrains_after_a_rollback(other: Digest) -> None:
    """Even if the earlier update has the same base: resending it would reproduce the discarded model."""
    store = a_store(loaded=MERGED, held={HEAD, MERGED, other})
    assembled(merging(), store)
    store.update = AHEAD
    view = collecting(round=5, head=other, head_round=1)
    actions = speculating(view, store)
    assert of(Apply, actions) == [Apply(other, 1)]
    assert not of(SendUpdate, actions)
    store.applied = store.loaded = other
    assert of(Train, speculating(view, store)) == [Train(other)]


def test_changed_exclusions_revert_speculation() -> None:
    view, store = merging(), a_store(update=AHEAD, loaded=MERGED, held={HEAD, MERGED})
    current = assembled(view, store)
    assert not of(Apply, speculating(view, store))
    for by in (1, 2):
        current.add(objection(by, 3, UpdateObjectionReason.UNAVAILABLE))
    actions = speculating(view, store)
    assert of(Apply, actions) == [Apply(HEAD, 2)]
    assert not of(Train, actions)


def test_a_restart_keeps_the_update_until_the_round_is_over() -> None:
    store = a_store(applied=None, update=AHEAD)
    (keep,) = of(Keep, speculating(merging(), store))
    assert AHEAD.digest in keep.digests
    (keep,) = of(Keep, wanted(merging(), store))
    assert AHEAD.digest not in keep.digests


def test_speculation_needs_a_complete_agreed_model() -> None:
    view = merging()
    for spoil in ("claims", "chunks", "root"):
        store = a_store(update=own_update(), held={HEAD, MERGED})
        current = assembled(view, store)
        if spoil == "claims":
            for key in current.signed.pop(member_of(2)):
                del current.signers[key][member_of(2)]
        elif spoil == "chunks":
            current.slices_held.discard((0, 1, slice_of(1)))
        else:
            current.roots.clear()
        assert not of(Apply, speculating(view, store)), spoil


def member_of(index: int) -> bytes:
    return merging().members[index].address


def test_no_speculation_off_the_roster_in_the_last_round_or_without_the_head() -> None:
    late = merging(roster=0b1110, submitted=0b1110, count=3)
    last = merging(merged_rounds=99)
    for view in (late, last):
        store = a_store(held={HEAD, MERGED})
        assembled(view, store)
        assert not of(Apply, speculating(view, store))
    store = a_store(applied=None, held={HEAD, MERGED})
    assembled(merging(), store)
    assert of(Apply, speculating(merging(), store)) == [Apply(HEAD, 2)]


def test_stop_during_speculation_restores_the_head() -> None:
    store = a_store(loaded=MERGED, held={HEAD, MERGED})
    view = merging(phase=Phase.STOPPED)
    assert of(Apply, speculating(view, store)) == [Apply(HEAD, 2)]
