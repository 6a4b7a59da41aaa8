"""A peer's actions while a round merges (docs/reference/protocol.md, sections 5 to 7 and 10)."""

from dataclasses import replace

import pytest

from swarmp2p.common.identity import keccak256
from swarmp2p.core.actions import (
    Announce,
    FetchLeafList,
    FetchSlice,
    Merge,
    Sync,
    Train,
    Verify,
    Wake,
)
from swarmp2p.core.config import MAX_PEERS_FOR_FULL_MESH
from swarmp2p.core.decisions.merging import REBROADCASTS_BETWEEN_MESSAGE_SYNCS
from swarmp2p.core.local_state_updates import (
    excluded_updates_bitmap,
    model_slice_digest_with_quorum,
    update_state_from_contract,
)
from swarmp2p.core.messages import Attestation, Claim, Objection
from swarmp2p.core.model_slices import aggregator_count_per_slice, member_rank_among_slice_aggregators, shuffle_members
from swarmp2p.core.pacing import (
    clear_aggregation_backoff,
    record_others_aggregated_first,
    slow_member_aggregation_delay,
)
from swarmp2p.core.peer_action_outcomes import record_download_progress
from swarmp2p.core.types import Status, UpdateObjectionReason
from tests.core.builders import (
    CONFIG,
    INPUTS,
    PEER_SETTINGS,
    SEED,
    T0,
    TIMEOUT,
    a_store,
    at_position,
    attestation,
    bodies,
    claim,
    collecting,
    compute,
    in_round,
    member,
    merging,
    objection,
    of,
    slice_of,
    update_of,
    wanted,
)


def assigned_slices(me: int, q: int = CONFIG.q, doublings: int = 0, n: int = 4, k: int = 2) -> list[int]:
    """The slices that this member works on, by the definition."""
    position = shuffle_members((1 << n) - 1, SEED, keccak256).index(me)
    return [
        j
        for j in range(k)
        if member_rank_among_slice_aggregators(position, j, k, n) < aggregator_count_per_slice(q, doublings, n)
    ]


# Updates


def test_every_roster_member_fetches_all_leaf_lists() -> None:
    for me in range(4):
        actions = wanted(merging(), a_store(me))
        assert of(FetchLeafList, actions) == [FetchLeafList(3, i, update_of(i)) for i in range(4)]
        assert not of(Merge, actions), "not before all leaf lists are held"


def test_only_aggregators_fetch_leaf_lists_in_a_large_swarm() -> None:
    view = merging(MAX_PEERS_FOR_FULL_MESH + 2, k=1)

    def trying(seconds: float) -> list[int]:
        stores = [a_store(at_position(view, position)) for position in range(MAX_PEERS_FOR_FULL_MESH + 2)]
        for store in stores:
            in_round(view, store, lists=False)
        return [
            position for position, store in enumerate(stores) if of(FetchLeafList, wanted(view, store, T0 + seconds))
        ]

    assert trying(0) == [*range(CONFIG.q)]
    assert trying(TIMEOUT) == trying(0), "they have more to fetch"
    assert trying(2 * TIMEOUT) == [*range(2 * CONFIG.q)]


def test_former_aggregator_keeps_retrying_a_failing_fetch() -> None:
    view = merging(MAX_PEERS_FOR_FULL_MESH + 2, k=1)
    store = a_store(at_position(view, MAX_PEERS_FOR_FULL_MESH))
    in_round(view, store, lists=False).failing_since[5] = T0
    assert of(FetchLeafList, wanted(view, store)) == [FetchLeafList(3, 5, update_of(5))]


def test_member_off_the_roster_syncs_but_does_not_merge() -> None:
    view = merging(4, roster=0b0111, submitted=0b0111, count=3)
    store = a_store(3)
    in_round(view, store, lists=False)
    actions = wanted(view, store, T0 + 100)
    assert of(Sync, actions)
    assert not of(FetchLeafList, actions)
    assert not of(Merge, actions)
    assert of(Train, actions), "should the round be aborted, the head stays"


def test_an_update_that_fails_for_fetch_timeout_is_objected_to_once() -> None:
    view, store = merging(), a_store()
    current = in_round(view, store)
    current.failing_since[2] = T0 + 0.5
    due = T0 + 0.5 + PEER_SETTINGS.fetch_timeout
    actions = wanted(view, store, due - 0.01)
    assert not bodies(actions, Objection)
    assert Wake(due) in actions
    body = Objection(3, INPUTS, 2, UpdateObjectionReason.UNAVAILABLE, 0)
    assert bodies(wanted(view, store, due), Objection) == [body]
    current.add(objection(0, 2, UpdateObjectionReason.UNAVAILABLE))
    assert not bodies(wanted(view, store, T0 + 100), Objection)


def test_excluding_an_unavailable_update_needs_q_objections() -> None:
    view, store = merging(), a_store()
    current = in_round(view, store, lists=False)
    current.add(objection(1, 2, UpdateObjectionReason.UNAVAILABLE))
    assert FetchLeafList(3, 2, update_of(2)) in wanted(view, store)
    current.add(objection(3, 2, UpdateObjectionReason.UNAVAILABLE))
    assert FetchLeafList(3, 2, update_of(2)) not in wanted(view, store)
    current.leaf_lists = {0, 1, 3}
    assert {merge.excluded for merge in of(Merge, wanted(view, store))} == {0b100}


def test_an_invalid_objection_counts_only_once_verified() -> None:
    view, store = merging(), a_store()
    current = in_round(view, store)
    for by in (1, 3):
        current.add(objection(by, 2, UpdateObjectionReason.INVALID, 7))
    actions = wanted(view, store)
    assert set(of(Verify, actions)) == {Verify(3, 2, update_of(2), 7)}
    assert {merge.excluded for merge in of(Merge, actions)} == {0}
    current.invalid[2] = 7
    actions = wanted(view, store)
    assert bodies(actions, Objection) == [Objection(3, INPUTS, 2, UpdateObjectionReason.INVALID, 7)]
    assert {merge.excluded for merge in of(Merge, actions)} == {0b100}
    assert not of(Verify, actions)


def test_a_refuted_objection_changes_nothing() -> None:
    view, store = merging(), a_store()
    current = in_round(view, store)
    current.add(objection(1, 2, UpdateObjectionReason.INVALID, 7))
    current.refuted.add((member(1).address, 2, 7))
    actions = wanted(view, store)
    assert not of(Verify, actions)
    assert {merge.excluded for merge in of(Merge, actions)} == {0}


def test_a_nan_in_one_of_four_updates_does_not_stall_the_others() -> None:
    """If `min_updates` were the minimum for a merge, one bad update would stall four members forever."""
    config = replace(CONFIG, min_updates=4)
    view, store = merging(), a_store()
    in_round(view, store).invalid[2] = 0
    actions = wanted(view, store, config=config)
    assert of(Merge, actions)
    assert not bodies(actions, Attestation)


# Work


def test_only_ranks_below_q_merge_immediately() -> None:
    for me in range(4):
        store = a_store(me)
        in_round(merging(), store)
        assert [merge.slice for merge in of(Merge, wanted(merging(), store))] == assigned_slices(me)


def test_aggregator_set_grows_while_matching_claims_are_missing() -> None:
    view = merging(8, 2)
    for me in range(8):
        store = a_store(me)
        current = in_round(view, store)
        merged = []
        for doublings in range(4):
            while merges := of(Merge, wanted(view, store, T0 + doublings * TIMEOUT)):
                merged.append(merges[0].slice)
                compute(current, merges[0].slice)
            assert sorted(merged) == assigned_slices(me, doublings=doublings, n=8)


def test_conflicting_claims_do_not_form_a_quorum() -> None:
    """Otherwise the peer would wait forever for a slice that nobody agrees on."""
    view = merging(8, 1)
    me = at_position(view, 7)
    store = a_store(me)
    current = in_round(view, store)
    current.add(claim(at_position(view, 0), 0))
    current.add(claim(at_position(view, 1), 0, b"x" * 32))
    assert of(Merge, wanted(view, store, T0 + 2 * TIMEOUT)), "two different claims are no agreement"
    assert not of(FetchSlice, wanted(view, store, T0 + 2 * TIMEOUT))


def test_claims_under_other_exclusions_do_not_count() -> None:
    view = merging(8, 1)
    me = at_position(view, 7)
    store = a_store(me)
    current = in_round(view, store)
    for position in range(2):
        current.add(claim(at_position(view, position), 0, excluded=0b1))
    assert of(Merge, wanted(view, store, T0 + 2 * TIMEOUT))


def test_workers_that_claim_and_die_are_replaced() -> None:
    """Failover on missing claims alone would hang when aggregators claim but never attest."""
    view = merging(8, 1)
    me = at_position(view, 7)
    store = a_store(me)
    current = in_round(view, store)
    claimed_at = T0 + 5
    for position in range(2):
        current.add(claim(at_position(view, position), 0))
    actions = wanted(view, store, claimed_at)
    assert not of(Merge, actions)
    assert Wake(claimed_at + TIMEOUT) in actions
    assert not of(Merge, wanted(view, store, claimed_at + 2 * TIMEOUT - 0.01)), "4 of 8 ranks after one timeout"
    assert of(Merge, wanted(view, store, claimed_at + 2 * TIMEOUT))
    for position in range(2):
        current.add(attestation(at_position(view, position), 1, k=1))
    assert not of(Merge, wanted(view, store, claimed_at + 2 * TIMEOUT)), "attested: nothing is missing any more"


def test_workers_that_are_expelled_after_they_attested_are_replaced() -> None:
    """Seen in a long run: the contract refused the signature, but the slice counted as attested until the round's abort."""
    view = merging(8, 1)
    me = at_position(view, 7)
    store = a_store(me)
    current = in_round(view, store)
    workers = [at_position(view, position) for position in range(2)]
    for worker in workers:
        current.add(claim(worker, 0))
        current.add(attestation(worker, 1, k=1))
    late = T0 + 3 * TIMEOUT
    wanted(view, store, T0)
    assert not of(Merge, wanted(view, store, late))
    gone = replace(view.members[workers[0]], status=Status.BARRED)
    view = replace(view, members=tuple(gone if m.index == gone.index else m for m in view.members))
    assert of(Merge, wanted(view, store, late))


def test_attestation_timer_starts_when_every_slice_is_claimed() -> None:
    view, store = merging(8, 2), a_store()
    current = in_round(view, store)
    for by in (1, 2):
        current.add(claim(by, 0))
    update_state_from_contract(view, store, CONFIG, T0 + 3)
    assert current.claimed_at == {}
    for by in (1, 2):
        current.add(claim(by, 1))
    for now in (T0 + 4, T0 + 9):
        update_state_from_contract(view, store, CONFIG, now)
        assert current.claimed_at == {0: T0 + 4}


def test_computed_slice_is_claimed_once() -> None:
    view, store = merging(), a_store()
    current = in_round(view, store)
    compute(current, 1)
    assert bodies(wanted(view, store), Claim) == [Claim(3, INPUTS, 0, 1, slice_of(1))]
    assert Merge(3, INPUTS, 0, 1) not in wanted(view, store)
    current.add(claim(0, 1))
    assert not bodies(wanted(view, store), Claim)


def test_agreed_slice_is_fetched_instead_of_merged() -> None:
    """This includes the slice's own aggregator, if its backups were faster."""
    view = merging(8, 1)
    for me in (at_position(view, 0), at_position(view, 7)):
        store = a_store(me)
        current = in_round(view, store)
        for by in (at_position(view, 2), at_position(view, 3)):
            current.add(claim(by, 0))
        actions = wanted(view, store)
        assert of(FetchSlice, actions) == [FetchSlice(3, 0, 0, slice_of(0))]
        assert not of(Merge, actions)
    current.slices_held.add((0, 0, slice_of(0)))
    assert not of(FetchSlice, wanted(view, store))


def test_peer_that_cannot_merge_a_slice_fetches_it() -> None:
    view = merging(8, 1)
    me, late = at_position(view, 0), T0 + TIMEOUT
    store = a_store(me)
    current = in_round(view, store)
    for by in (at_position(view, 2), at_position(view, 3)):
        current.add(claim(by, 0))
    wanted(view, store)
    assert not of(FetchSlice, wanted(view, store, late)), "those who claimed it have vanished"
    current.failing_since[at_position(view, 5)] = late
    actions = wanted(view, store, late)
    assert of(FetchSlice, actions) == [FetchSlice(3, 0, 0, slice_of(0))]
    assert of(Merge, actions), "and goes on trying"


def test_slow_aggregator_backs_off() -> None:
    """It waits as long as the others took, for twice as many rounds each time that it is slower again."""
    view = merging(4, 1)
    store = a_store(at_position(view, 0))
    record_others_aggregated_first(store, 2, 30.0)
    record_others_aggregated_first(store, 2, 40.0)
    in_round(view, store)
    actions = wanted(view, store)
    assert not of(Merge, actions)
    assert Wake(T0 + 30) in actions
    assert of(Merge, wanted(view, store, T0 + 30)), "the others are not there"
    assert [slow_member_aggregation_delay(store, round_, 4, 2) for round_ in range(2, 5)] == [0, 30, 0]
    assert slow_member_aggregation_delay(store, 3, 2, 2) == 0, "nobody else is there"
    record_others_aggregated_first(store, 4, 20.0)
    assert [slow_member_aggregation_delay(store, round_, 4, 2) for round_ in range(4, 8)] == [0, 20, 20, 0]
    clear_aggregation_backoff(store, 7)
    assert slow_member_aggregation_delay(store, 8, 4, 2) == 0


# Messaging


def test_own_messages_are_rebroadcast_periodically() -> None:
    view, store = merging(), a_store()
    current = in_round(view, store)
    assert not of(Announce, wanted(view, store, T0 + 5.5))
    current.add(claim(0, 1))
    assert not of(Announce, wanted(view, store, T0 + 0.5))
    assert of(Announce, wanted(view, store, T0 + 5.5)) == [Announce(3, 5)]
    assert of(Announce, wanted(view, store, T0 + 5.9)) == [Announce(3, 5)]
    assert Wake(T0 + 6) in wanted(view, store, T0 + 5.9)


def test_late_starter_syncs_immediately_and_others_periodically() -> None:
    view = merging()
    assert of(Sync, wanted(view, a_store(started_at=T0 - 1))) == [Sync(3, 0)]
    store = a_store()
    assert not of(Sync, wanted(view, store, T0))
    assert not of(Sync, wanted(view, store, T0 + REBROADCASTS_BETWEEN_MESSAGE_SYNCS - 0.1))
    assert of(Sync, wanted(view, store, T0 + REBROADCASTS_BETWEEN_MESSAGE_SYNCS)) == [Sync(3, 1)]
    assert of(Sync, wanted(view, store, T0 + 2 * REBROADCASTS_BETWEEN_MESSAGE_SYNCS)) == [Sync(3, 2)]


# Observing


def test_round_state_resets_when_resealed_after_a_reorg() -> None:
    view, store = merging(), a_store()
    compute(in_round(view, store), 0)
    other = replace(view, inputs=b"j" * 32)
    assert of(Merge, wanted(other, store, T0 + 1)) == []
    assert store.round is not None
    assert (store.round.inputs, store.round.computed, store.round.seal_seen_at) == (b"j" * 32, {}, T0 + 1)


def test_messages_of_another_round_or_other_inputs_are_not_taken() -> None:
    store = a_store()
    current = in_round(merging(), store)
    known = claim(1, 0)
    assert not current.add(replace(known, body=replace(known.body, round=4)))
    assert not current.add(replace(known, body=replace(known.body, inputs=b"j" * 32)))
    assert current.add(known)
    assert not current.add(known)


def test_without_a_seal_there_is_no_round_store() -> None:
    store = a_store()
    update_state_from_contract(collecting(), store, CONFIG, T0)
    assert store.round is None


def test_messages_from_replaced_node_keys_do_not_count() -> None:
    """One owner may name one node key after the other: only the present one speaks for it."""
    view, store = merging(8, 1), a_store(0)
    current = in_round(view, store)
    for by in (1, 2):
        current.add(claim(by, 0, b"x" * 32))
        current.add(objection(by, 5, UpdateObjectionReason.UNAVAILABLE))
    members = tuple(replace(each, status=Status.NONE) if each.index == 1 else each for each in view.members)
    update_state_from_contract(replace(view, members=members), store, CONFIG, T0)
    assert model_slice_digest_with_quorum(current, 0, 0, CONFIG.q) is None
    assert not excluded_updates_bitmap(view, current, CONFIG)
    update_state_from_contract(view, store, CONFIG, T0)
    assert model_slice_digest_with_quorum(current, 0, 0, CONFIG.q) == b"x" * 32
    assert excluded_updates_bitmap(view, current, CONFIG) == 1 << 5


@pytest.mark.parametrize(
    ("own", "last_arrival", "failover"),
    [(True, 1, TIMEOUT), (True, 20, 30), (True, 140, CONFIG.merge_timeout / 4), (False, 9, TIMEOUT)],
)
def test_failover_waits_while_the_updates_for_own_slices_arrive(own, last_arrival, failover):
    view = merging()
    store = a_store(at_position(view, 0))
    record_download_progress(in_round(view, store), Merge(3, INPUTS, 0, 0, own), T0 + last_arrival)
    before = wanted(view, store, T0 + failover - 0.5)
    assert [merge.slice for merge in of(Merge, before)] == [0]
    assert Wake(T0 + failover) in before
    assert [merge.slice for merge in of(Merge, wanted(view, store, T0 + failover))] == [0, 1]


@pytest.mark.parametrize(
    ("arrivals", "failover"),
    [([1], 10), ([8], 12), ([8, 11], 16.5), ([8, 13], 12)],
    ids=["fast links", "slow links", "still progressing", "too late"],
)
def test_failover_waits_while_the_claims_of_others_arrive(arrivals, failover):
    view = merging()
    store = a_store(at_position(view, 0))
    current = in_round(view, store)
    for position, at in enumerate(arrivals, 1):
        current.add(claim(at_position(view, position), 0, bytes([position]) * 32))
        update_state_from_contract(view, store, CONFIG, T0 + at)
    assert [merge.slice for merge in of(Merge, wanted(view, store, T0 + failover - 0.5))] == [0]
    assert [merge.slice for merge in of(Merge, wanted(view, store, T0 + failover))] == [0, 1]


@pytest.mark.parametrize("lost", range(4))
def test_each_slice_gets_a_quorum_at_once_without_an_offline_leader(lost):
    view = merging()
    slices = []
    for me in set(range(4)) - {lost}:
        store = a_store(me)
        in_round(view, store)
        store.offline = frozenset([view.member_at(lost).address])
        slices += [action.slice for action in of(Merge, wanted(view, store))]
    assert sorted(slices) == sorted([*range(view.k)] * CONFIG.q)
