"""A round's state keeps only messages that fit the round, up to a limit per signer."""

from dataclasses import replace

import pytest

from swarmp2p.core.errors import SwarmError
from swarmp2p.core.local_state import MAX_MESSAGES_PER_SIGNER, LocalState, RoundMergeState
from swarmp2p.core.local_state_updates import excluded_updates_bitmap, has_head_moved_back, update_state_from_contract
from swarmp2p.core.messages import Attestation, Claim, Objection, RoundMessage, Signed
from swarmp2p.core.types import NO_DIGEST, UpdateObjectionReason
from tests.core.builders import (
    CONFIG,
    GENESIS,
    HEAD,
    INPUTS,
    MERGED,
    T0,
    a_store,
    address,
    attestation,
    claim,
    collecting,
    in_round,
    member,
    merging,
    objection,
    own_update,
    slice_of,
)

CLAIM = Claim(3, INPUTS, 0b1000, 1, slice_of(1))
ATTESTATION = Attestation(3, INPUTS, 0b1000, MERGED, (slice_of(0), slice_of(1)), 0b11)
OBJECTION = Objection(3, INPUTS, 3, UpdateObjectionReason.INVALID, 7)


def round_state(size: int = 4) -> RoundMergeState:
    store = LocalState(address(0), 1)
    update_state_from_contract(merging(size), store, CONFIG, T0)
    assert store.round is not None
    return store.round


def signed(body: RoundMessage, signer: int = 1) -> Signed:
    return Signed(body, address(signer), bytes(65))


@pytest.mark.parametrize(
    "body",
    [
        replace(CLAIM, excluded=0b10000),
        replace(CLAIM, excluded=2**255),
        replace(CLAIM, slice=2),
        replace(CLAIM, round=4),
        replace(CLAIM, inputs=b"x" * 32),
        replace(ATTESTATION, excluded=0b10000),
        replace(ATTESTATION, slices=(slice_of(0),), mask=0b1),
        replace(ATTESTATION, slices=(slice_of(0), slice_of(1), slice_of(2))),
        replace(ATTESTATION, mask=0b100),
        replace(ATTESTATION, merged=NO_DIGEST),
        replace(ATTESTATION, slices=(), mask=0),
        replace(OBJECTION, member=4),
    ],
)
def test_message_inconsistent_with_the_round_is_dropped(body: RoundMessage) -> None:
    current = round_state()
    assert not current.add(signed(body))
    assert current.messages() == []


def test_valid_message_is_stored_once() -> None:
    current = round_state()
    abort = Attestation(3, INPUTS, 0b1000, NO_DIGEST, (), 0)
    for body in (CLAIM, ATTESTATION, abort, OBJECTION):
        assert current.add(signed(body))
        assert not current.add(signed(body))


def test_message_limit_applies_to_all_signers_except_self() -> None:
    current = round_state(16)
    bodies = [replace(CLAIM, excluded=mask, slice=0) for mask in range(MAX_MESSAGES_PER_SIGNER + 3)]
    narrow = replace(ATTESTATION, mask=0b1)
    assert current.add(signed(narrow))
    assert sum(current.add(signed(body)) for body in bodies) == MAX_MESSAGES_PER_SIGNER - 1
    assert not current.add(signed(OBJECTION))
    assert current.add(signed(ATTESTATION)), "a wider mask takes the place of a narrower one"
    assert current.add(signed(OBJECTION, signer=2))
    assert all(current.add(signed(body, signer=0), own=True) for body in bodies)


def test_statements_are_filtered_by_signer_and_exclusions() -> None:
    current = round_state()
    for body in (CLAIM, replace(CLAIM, excluded=0), ATTESTATION, OBJECTION):
        current.add(signed(body))
    assert [each.body for each in current.statements_by(address(1), 0b1000)] == [CLAIM, ATTESTATION]
    assert current.statements_by(address(2), 0b1000) == []


def test_messages_are_interleaved_across_signers() -> None:
    current = round_state()
    for slice_ in (0, 1):
        current.add(signed(replace(CLAIM, slice=slice_), signer=1))
    current.add(signed(CLAIM, signer=2))
    assert [each.signer for each in current.messages()] == [address(1), address(2), address(1)]


def test_objections_are_listed_by_their_reason():
    current = round_state()
    current.add(objection(0, 2, UpdateObjectionReason.INVALID))
    current.add(objection(0, 3, UpdateObjectionReason.UNAVAILABLE))
    current.add(claim(0, slice_=1))  # The slice has the same number as the reason UNAVAILABLE.
    assert current.objected_members(UpdateObjectionReason.INVALID) == 0b0100
    assert current.objected_members(UpdateObjectionReason.UNAVAILABLE) == 0b1000


def test_attestations_of_former_members_are_not_listed():
    current = round_state()
    current.add(attestation(1, 0b11))
    current.uncounted = {address(1)}
    assert current.attestations(0) == {}


def test_a_late_action_cannot_read_another_round_or_an_absent_member():
    store = a_store()
    with pytest.raises(SwarmError, match="round 3"):
        store.sealed_round(3)
    in_round(merging(roster=0b0101), store)
    assert store.sealed_round(3).member(2) == member(2)
    with pytest.raises(SwarmError, match="index 1"):
        store.sealed_round(3).member(1)
    with pytest.raises(SwarmError, match="round 2"):
        store.sealed_round(2)


def test_a_slice_is_present_once_it_is_computed_or_downloaded():
    current = round_state()
    current.computed[0, 0] = slice_of(0)
    current.slices_held.add((0, 1, slice_of(1)))
    assert current.has_slice(0, 0, slice_of(0))
    assert current.has_slice(0, 1, slice_of(1))
    assert not current.has_slice(0, 0, slice_of(1))


@pytest.mark.parametrize(
    ("head_round", "merges", "has_moved"), [(1, 2, True), (2, 2, False), (2, 3, True), (3, 3, False)]
)
def test_a_rollback_is_noticed_even_if_the_discarded_merge_was_not(head_round, merges, has_moved):
    assert has_head_moved_back(collecting(head_round=head_round, merged_rounds=merges), 2, 2) is has_moved


@pytest.mark.parametrize(("round_", "closed", "is_kept"), [(3, True, True), (2, True, False), (3, False, False)])
def test_a_masked_update_is_kept_only_during_its_closed_round(round_, closed, is_kept):
    store = a_store(update=replace(own_update(base=GENESIS), round=round_))
    update_state_from_contract(collecting(closed=closed), store, CONFIG, T0)
    assert (store.update is not None) is is_kept
    assert store.applied == HEAD


@pytest.mark.parametrize("changes", [{"held": set()}, {"applied": None}])
def test_a_head_that_is_stored_or_applied_is_not_missing(changes):
    store = a_store(**changes)
    update_state_from_contract(collecting(), store, CONFIG, T0)
    assert store.head_missing is None


@pytest.mark.parametrize(("excluded", "can_finalize"), [(0, False), (0b1000, True), (0b1100, True), (0b1110, False)])
def test_a_merge_must_exclude_banned_updates_and_include_half_of_the_others(excluded, can_finalize):
    view = merging(5, banned=0b1000, roster=0b0111, submitted=0b1111)
    store = a_store()
    current = in_round(view, store)
    current.add(attestation(0, 0b11, excluded=excluded))
    current.add(attestation(1, 0b11, excluded=excluded))
    update_state_from_contract(view, store, CONFIG, T0)
    assert bool(current.covers) is can_finalize
    assert excluded_updates_bitmap(view, current, CONFIG) == 0b1000


def test_messages_stop_counting_when_their_signer_expires_in_unix_time():
    view = merging(members=(member(0), member(1, expires=int(T0) + 10)))
    store = a_store(unix_offset=T0)
    in_round(view, store, 0).add(claim(1, 0))
    assert in_round(view, store, 10).uncounted == set()
    assert in_round(view, store, 11).uncounted == {address(1)}
