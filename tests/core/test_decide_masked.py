"""Masked updates: members join an open round with a key, and mask in the closed one that follows."""

from collections.abc import Callable
from dataclasses import replace
from hashlib import sha256

import pytest

from swarmp2p.core.actions import Action, Keep, MaskDraft, SendAdvance, SendFinalize, SendUpdate, Train, Wake
from swarmp2p.core.chain_view import View
from swarmp2p.core.decisions.updates import LOST_UPDATE_DIGEST
from swarmp2p.core.decisions.waits import collection_deadline
from swarmp2p.core.local_state import PublishedModelUpdate, WeightsAwaitingMasking
from swarmp2p.core.local_state_updates import excluded_updates_bitmap
from swarmp2p.core.mask_groups import partition_into_masking_groups
from swarmp2p.core.messages import Attestation, Objection
from swarmp2p.core.progress import WaitRecord
from swarmp2p.core.types import NO_DIGEST, Status, UpdateObjectionReason, bitmap_of
from tests.core.builders import (
    CONFIG,
    HEAD,
    PEER_SETTINGS,
    T0,
    a_store,
    address,
    attestation,
    bodies,
    collecting,
    in_round,
    member,
    merging,
    objection,
    of,
    update_of,
    wanted,
)

MASKED = replace(CONFIG, mask_group=1, min_updates=3)
KEY, FILE = b"k" * 32, b"f" * 32
DRAFT = WeightsAwaitingMasking(HEAD, KEY, 7)


def closed(submitted: int = 0, **changes: object) -> View:
    """Round 3 is closed, and this member joined it with its draft's key."""
    members = (member(0, mask_key=KEY, last_round=2), *(member(i, last_round=2) for i in range(1, 4)))
    return collecting(4, submitted, **{"closed": True, "members": members, "threshold": 4, **changes})


def test_peer_joins_a_masked_round_with_its_key_and_weight() -> None:
    sent = of(SendUpdate, wanted(collecting(), a_store(draft=DRAFT), config=MASKED))
    assert [(each.digest, each.weight) for each in sent] == [(KEY, 7)]


def test_masked_update_of_an_aborted_round_is_discarded() -> None:
    store = a_store(update=PublishedModelUpdate(HEAD, update_of(0), 3, round=2))
    actions = wanted(collecting(), store, config=MASKED)
    assert not of(SendUpdate, actions)
    assert store.update is None, "it was in a round that merged nothing"
    assert store.loaded is None, "weights that are in it are not trained on"


def test_peer_masks_only_for_the_round_it_joined() -> None:
    assert of(MaskDraft, wanted(closed(), a_store(draft=DRAFT), config=MASKED)) == [MaskDraft(3)]
    for view, draft in (
        (closed(wait_for=0b1110), DRAFT),  # it is not in the round
        (closed(), replace(DRAFT, key=b"n" * 32)),  # it joined with the key from before a restart
        (closed(head=b"o" * 32), DRAFT),  # the head is another one
    ):
        assert not of(MaskDraft, wanted(view, a_store(draft=draft), config=MASKED))


def test_masked_update_is_submitted_once() -> None:
    store = a_store(update=PublishedModelUpdate(HEAD, FILE, 7, round=3))
    assert [each.digest for each in of(SendUpdate, wanted(closed(), store, config=MASKED))] == [FILE]
    assert not of(SendUpdate, wanted(closed(submitted=1), store, config=MASKED))
    assert not of(Train, wanted(closed(submitted=1), store, config=MASKED))


def test_a_closed_round_ends_after_the_grace() -> None:
    late = T0 + MASKED.grace + PEER_SETTINGS.slack + 4 * PEER_SETTINGS.stagger
    assert not of(SendAdvance, wanted(closed(0b0111), a_store(), config=MASKED))
    assert of(SendAdvance, wanted(closed(0b0111), a_store(), late, MASKED))


def test_suspended_member_rejoins_after_the_collect_timeout() -> None:
    view, store = collecting(out=1, wait_for=0b1110), a_store(draft=DRAFT)
    late = T0 + MASKED.collect_timeout + PEER_SETTINGS.slack
    actions = wanted(view, store, config=MASKED)
    assert not of(SendUpdate, actions)
    assert late in [each.at for each in of(Wake, actions)]
    assert of(SendUpdate, wanted(view, store, late, MASKED))


def objections(actions: list[Action]) -> list[tuple[int, UpdateObjectionReason]]:
    return [(each.member, each.reason) for each in bodies(actions, Objection)]


def attested_results(actions: list[Action]) -> list[tuple[bytes, int]]:
    return [(each.merged, each.excluded) for each in bodies(actions, Attestation)]


def test_one_missing_masked_update_aborts_the_merge() -> None:
    """Masked ones are merged together or not at all."""
    view = merging(closed=True)
    store = a_store(update=PublishedModelUpdate(HEAD, update_of(0), 1, round=3))
    current = in_round(view, store, config=MASKED)
    for by in (1, 2):
        current.add(objection(by, 3, UpdateObjectionReason.UNAVAILABLE))
    assert attested_results(wanted(view, store, config=MASKED)) == [(NO_DIGEST, 0)]


def test_member_blamed_for_a_corrupt_sum_is_named_in_the_abort() -> None:
    view = merging(closed=True)
    for me in range(4):
        store = a_store(me)
        current = in_round(view, store, config=MASKED)
        ((first, *_),) = current.groups
        current.blamed = 1 << first
        actions = wanted(view, store, config=MASKED)
        assert attested_results(actions) == [(NO_DIGEST, 1 << first)]
        assert objections(actions) == [(first, UpdateObjectionReason.UNAVAILABLE)], (
            "so that others see it who did not merge"
        )


GROUPS = replace(MASKED, mask_group=3)


def test_masking_groups_are_random_and_meet_the_minimum_size() -> None:
    for members in range(1, 20):
        roster = ((1 << members) - 1) << 5
        groups = partition_into_masking_groups(roster, b"s" * 32, 3)
        assert sorted(index for group in groups for index in group) == [*range(5, 5 + members)]
        assert len(groups) == max(1, members // 3)
        assert min(map(len, groups)) >= min(3, members)
        assert partition_into_masking_groups(roster, b"s" * 32, 1) == (
            tuple(sorted(range(5, 5 + members), key=groups_order(b"s" * 32))),
        )
    assert len({partition_into_masking_groups(0b111111, bytes([seed]) * 32, 3) for seed in range(20)}) > 10


def groups_order(seed: bytes) -> Callable[[int], bytes]:
    """As docs/reference/protocol.md says, section 11."""
    return lambda index: sha256(seed + index.to_bytes(32, "big")).digest()


def test_group_with_a_missing_update_is_excluded() -> None:
    view = merging(9, closed=True)
    first, second, third = map(set, partition_into_masking_groups(view.wait_for, view.seed, 3))
    gone, liar = min(first), min(second)
    view = replace(view, submitted=view.submitted & ~(1 << gone), roster=view.roster & ~(1 << gone))
    store = a_store(min(third))
    current = in_round(view, store, config=GROUPS)
    assert excluded_updates_bitmap(view, current, GROUPS) == bitmap_of(first - {gone}), "its update never came"
    for by in (min(third), max(third)):
        current.add(objection(by, liar, UpdateObjectionReason.UNAVAILABLE))
    assert excluded_updates_bitmap(view, current, GROUPS) == bitmap_of(first - {gone} | second)
    assert attested_results(wanted(view, store, config=GROUPS)) == [(NO_DIGEST, 0)], "three of eight are less than half"


def test_merge_that_splits_a_group_is_not_finalized() -> None:
    view = merging(9, closed=True)
    group = partition_into_masking_groups(view.wait_for, view.seed, 3)[0]
    for excluded, helped in ((bitmap_of(group), True), (1 << group[0], False)):
        store = a_store()
        current = in_round(view, store, config=GROUPS)
        for by in (1, 2):
            current.add(attestation(by, 0b11, excluded=excluded))
        wanted(view, store, config=GROUPS)
        assert [each.excluded for each in of(SendFinalize, wanted(view, store, T0 + 60, GROUPS))] == [excluded] * helped


def test_mask_keys_are_not_kept_as_files() -> None:
    (keep,) = of(Keep, wanted(collecting(submitted=0b1110), a_store(draft=DRAFT), config=MASKED))
    assert not keep.digests & {update_of(i) for i in range(4)}


NEEDS_ALL = replace(MASKED, min_updates=4)


def test_needed_member_submits_a_placeholder_for_a_lost_draft() -> None:
    for draft in (None, replace(DRAFT, key=b"n" * 32)):
        actions = wanted(closed(0b1110), a_store(draft=draft), T0 + 3600, NEEDS_ALL)
        assert [each.digest for each in of(SendUpdate, actions)] == [LOST_UPDATE_DIGEST]
        assert not of(MaskDraft, actions) + of(SendAdvance, actions)


def test_member_that_is_not_needed_also_submits_the_placeholder() -> None:
    sent = of(SendUpdate, wanted(closed(0b1110), a_store(), config=MASKED))
    assert [each.digest for each in sent] == [LOST_UPDATE_DIGEST]


@pytest.mark.parametrize(
    ("offline", "status", "seconds"),
    [
        pytest.param({3}, Status.NONE, 8, id="left"),
        pytest.param({3}, Status.ACTIVE, 24, id="offline"),
        pytest.param(set(), Status.ACTIVE, 50, id="online"),
    ],
)
def test_closed_round_waits_for_a_member_by_its_presence(offline, status, seconds) -> None:
    config = replace(MASKED, grace=8, max_missed=3)
    view = closed(0b0111)
    view = replace(view, members=(*view.members[:3], replace(view.members[3], status=status)))
    store = a_store(max_submission_delay=1000, wait=WaitRecord(1000), offline=frozenset(map(address, offline)))
    assert collection_deadline(view, store, config, T0) + store.unix_offset == view.opened_at + seconds


@pytest.mark.parametrize(("attempt", "suspended"), [(1, 0), (2, 0b1000)])
def test_only_the_first_failure_of_a_merge_spares_a_member_that_is_not_needed(attempt, suspended) -> None:
    view, store = merging(closed=True), a_store()
    view = replace(view, head_round=view.round - 2 * attempt)
    current = in_round(view, store, config=MASKED)
    for by in (1, 2):
        current.add(objection(by, 3, UpdateObjectionReason.UNAVAILABLE))
    assert attested_results(wanted(view, store, config=MASKED)) == [(NO_DIGEST, suspended)]


@pytest.mark.parametrize(
    ("view", "draft", "ends"),
    [
        pytest.param(closed(0b0111), None, False, id="needed"),
        pytest.param(closed(0b0111, round=8), None, False, id="third failure"),
        pytest.param(closed(0b0111, round=10), None, True, id="fourth failure"),
        pytest.param(closed(0b0111, active=0b11111), None, True, id="replaceable"),
        pytest.param(closed(0b01110, active=0b11110, wait_for=0b11110), None, True, id="replaceable by an idle peer"),
        pytest.param(closed(0b0110), DRAFT, True, id="unable to mask"),
    ],
)
def test_closed_round_outlasts_the_grace_only_for_a_needed_member(view, draft, ends) -> None:
    assert bool(of(SendAdvance, wanted(view, a_store(draft=draft), T0 + 3600, NEEDS_ALL))) == ends


@pytest.mark.parametrize(
    ("messages", "blamed", "suspended"),
    [
        pytest.param([], 0, 0, id="unavailable"),
        pytest.param([], 0b1000, 0b1000, id="corrupt sum"),
        pytest.param([attestation(1, 0, merged=NO_DIGEST, excluded=0b1000)], 0, 0b1000, id="another member insists"),
        pytest.param([attestation(0, 0b11)], 0, 0b1000, id="merge already signed"),
    ],
)
def test_abort_spares_a_needed_member_whose_update_is_only_unavailable(messages, blamed, suspended) -> None:
    view, store = merging(closed=True), a_store()
    current = in_round(view, store, config=NEEDS_ALL)
    current.blamed = blamed
    for message in (*messages, *(objection(by, 3, UpdateObjectionReason.UNAVAILABLE) for by in (1, 2))):
        current.add(message)
    assert attested_results(wanted(view, store, config=NEEDS_ALL)) == [(NO_DIGEST, suspended)]


def test_needed_member_may_take_the_collect_timeout_to_mask() -> None:
    assert not of(SendAdvance, wanted(closed(0b1110), a_store(draft=DRAFT), T0 + MASKED.collect_timeout, NEEDS_ALL))
