"""What the outcome of an action changes in a peer's local state."""

import pytest

from swarmp2p.core import actions as act
from swarmp2p.core import peer_action_outcomes as outcomes
from swarmp2p.core.local_state import ModelValidationReport, RoundMergeState, SlowAggregationRecord
from swarmp2p.core.mask_groups import partition_into_masking_groups
from swarmp2p.core.types import UpdateObjectionReason, ValidationReportFlag
from tests.core.builders import (
    CONFIG,
    HEAD,
    INPUTS,
    MERGED,
    SEED,
    T0,
    a_store,
    address,
    claim,
    in_round,
    merging,
    objection,
    slice_of,
)

OWN_MERGE = act.Merge(3, INPUTS, 0, 1, own=True)
FAILOVER_MERGE = act.Merge(3, INPUTS, 0, 1)


def test_a_model_without_a_validation_keeps_the_last_report():
    store = a_store()
    report = ModelValidationReport(HEAD, 7, ValidationReportFlag.HAS_REPORT)
    outcomes.record_global_model_applied(store, HEAD, report)
    outcomes.record_global_model_applied(store, MERGED, None)
    assert (store.applied, store.loaded, store.report) == (MERGED, MERGED, report)


@pytest.mark.parametrize(("size", "failing"), [(2, {1: 10}), (3, {1: 20})])
def test_a_peer_that_gets_no_answers_blames_an_update_only_in_a_swarm_of_two(size, failing):
    current = in_round(merging(size), a_store())
    outcomes.record_update_unavailable(current, 1, 10, alone=True)
    outcomes.record_update_unavailable(current, 1, 20)
    assert current.failing_since == failing


def test_a_checked_chunk_refutes_or_confirms_an_objection():
    current = in_round(merging(), a_store())
    current.add(objection(1, 2, UpdateObjectionReason.INVALID, 7))
    outcomes.record_update_chunk_validity(current, 2, 7, invalid=False)
    outcomes.record_update_chunk_validity(current, 3, 8, invalid=True)
    assert (current.refuted, current.invalid) == ({(address(1), 2, 7)}, {3: 8})


@pytest.mark.parametrize(("group", "blamed"), [((5, 2, 3, 4), 0b100000), ((5, 2, 3, 4, 6), 0b100100)])
def test_a_quarter_of_a_group_is_blamed_for_its_invalid_sum(group, blamed):
    current = RoundMergeState(3, INPUTS, 0, groups=((0, 1), group))
    outcomes.record_invalid_secure_aggregation_sum(current, included=0b1111100, group=0)
    assert current.blamed == blamed


@pytest.mark.parametrize(("min_size", "sizes"), [(1, [5]), (2, [3, 2]), (3, [5]), (6, [5])])
def test_five_members_form_as_many_masking_groups_as_possible(min_size, sizes):
    assert list(map(len, partition_into_masking_groups(0b11111, SEED, min_size))) == sizes


@pytest.mark.parametrize(("at", "recorded"), [(109, 109), (110, None)])
def test_merged_chunks_count_as_progress_only_before_the_failover(at, recorded):
    current = RoundMergeState(3, INPUTS, seal_seen_at=100)
    outcomes.record_merged_chunks_arriving(current, CONFIG, 10, at)
    assert current.download_progress_at == recorded


@pytest.mark.parametrize(
    ("action", "claims", "outpaced"),
    [(OWN_MERGE, 2, SlowAggregationRecord(3, 1, 7)), (OWN_MERGE, 1, None), (FAILOVER_MERGE, 2, None)],
)
def test_a_member_is_outpaced_if_a_quorum_has_merged_its_own_slice(action, claims, outpaced):
    store = a_store(3)
    current = in_round(merging(), store)
    for signer in range(claims):
        current.add(claim(signer, 1))
    outcomes.record_merge_canceled(store, current, action, T0 + 7, q=2)
    assert store.outpaced == outpaced


def test_only_merging_its_own_slice_ends_a_members_backoff():
    store = a_store(outpaced=SlowAggregationRecord(1, 1, 7))
    current = in_round(merging(), store)
    outcomes.record_model_slice_merged(store, current, FAILOVER_MERGE, slice_of(1), b"")
    assert store.outpaced is not None
    outcomes.record_model_slice_merged(store, current, OWN_MERGE, slice_of(1), b"")
    assert (store.outpaced, current.computed) == (None, {(0, 1): slice_of(1)})
