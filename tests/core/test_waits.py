"""The reason that a peer names in each phase, and the first round's wait for the promised members."""

from dataclasses import replace

import pytest

from swarmp2p.common.identity import keccak256
from swarmp2p.core.actions import SendAdvance
from swarmp2p.core.capacity import Capacity, CapacityAnnouncement
from swarmp2p.core.decisions.waits import find_wait
from swarmp2p.core.local_state_updates import update_state_from_contract
from swarmp2p.core.pacing import record_progress
from swarmp2p.core.progress import Progress, WaitRecord, WorkPhase
from swarmp2p.core.types import Status
from swarmp2p.core.wait_reasons import MemberState, WaitReason
from tests.core.builders import (
    CONFIG,
    PEER_SETTINGS,
    T0,
    a_store,
    address,
    collecting,
    member,
    merging,
    of,
    stopped,
    wanted,
)

THREE = replace(CONFIG, initial_members=3)
LATER = T0 + 10 * CONFIG.collect_timeout


def find(view, store, now=T0, config=CONFIG):
    update_state_from_contract(view, store, config, now)
    return find_wait(view, store, config, PEER_SETTINGS, now, keccak256)


def summary(wait):
    """Return the reason, the awaited members' indexes, and the seconds until the limit."""
    return wait.reason, [each.address[-1] for each in wait.members], wait.until and wait.until - T0


def addresses(*indexes):
    return frozenset(map(address, indexes))


def first_round(size, **changes):
    """Members 0 and 1 have submitted, and three members were promised."""
    members = tuple(member(index, last_round=int(index < 2), seq=1) for index in range(size))
    fields = {"round": 1, "threshold": 3, "sealed_rounds": 0, "members": members, "extend_at": int(T0) + 600}
    return collecting(size, 0b11, **fields | changes)


def without_deadline(**changes):
    return a_store(max_submission_delay=86_400, wait=WaitRecord(86_400, WorkPhase.READY), **changes)


def advances(view, store):
    return bool(of(SendAdvance, wanted(view, store, LATER, THREE)))


def test_the_first_round_waits_for_a_member_that_has_not_joined():
    assert not advances(first_round(2), without_deadline())
    wait = find(first_round(2), without_deadline(), config=THREE)
    assert (wait.reason, wait.count, wait.until) == (WaitReason.JOINING, 1, None)


def test_the_first_round_waits_for_a_member_that_has_joined_but_is_offline():
    store = without_deadline(offline=addresses(2))
    assert not advances(first_round(3), store)
    assert summary(find(first_round(3), store, LATER, THREE)) == (WaitReason.PROMISED_MEMBERS, [2], None)


def test_a_swarm_with_a_deadline_waits_until_a_promised_member_has_joined_or_is_given_up():
    store = a_store()
    assert summary(find(first_round(2), store, config=THREE)) == (WaitReason.JOINING, [], None)
    assert not advances(first_round(2), store)
    store.withdrawn_places = 1
    assert advances(first_round(2), store)


def test_a_deadline_counts_from_the_last_promised_members_joining():
    store = a_store()
    find(first_round(2), store, config=THREE)
    assert find(first_round(3), store, LATER, THREE).until == LATER + THREE.collect_timeout
    assert find(first_round(4), store, LATER + 1, THREE).until == LATER + THREE.collect_timeout


def test_a_later_round_goes_on_without_offline_members():
    assert advances(first_round(3, round=2), without_deadline(offline=addresses(2)))


def test_the_first_round_starts_without_a_member_that_was_given_up():
    assert advances(first_round(2), without_deadline(withdrawn_places=1))
    assert advances(first_round(2, ballot=1), without_deadline())
    assert advances(first_round(3), without_deadline(offline=addresses(2), revoked=addresses(2)))
    view = first_round(3, active=0b11, wait_for=0b11)
    assert advances(replace(view, members=(*view.members[:2], member(2, status=Status.NONE))), without_deadline())


def test_a_further_member_takes_the_place_of_one_that_was_given_up():
    assert not advances(first_round(4), without_deadline(offline=addresses(2, 3), revoked=addresses(3)))


def test_the_first_round_starts_without_a_member_that_says_that_it_cannot_train():
    store = without_deadline()
    record_progress(store, address(2), Progress(1, WorkPhase.UNAVAILABLE, 50), LATER)
    assert advances(first_round(3), store)
    assert [each.state for each in find(first_round(3), store, LATER, THREE).members] == [MemberState.UNAVAILABLE]


def test_the_limit_leaves_the_last_member_time_to_submit():
    store = without_deadline(withdrawn_places=1)
    store.wait.busy_until = LATER
    assert find(first_round(2), store, LATER, THREE).until == LATER + THREE.grace


def test_a_member_that_trains_waits_for_nothing():
    assert find(collecting(), a_store(wait=WaitRecord(own_phase=WorkPhase.TRAINING))) is None


@pytest.mark.parametrize(
    ("view", "changes", "expected"),
    [
        (collecting(submitted=0b0001), {}, (WaitReason.UPDATES, [1, 2, 3], None)),
        (collecting(submitted=0b0011, seal_at=int(T0) + 60), {}, (WaitReason.UPDATES, [2, 3], 60)),
        (collecting(submitted=0b0011), {"ready_rounds": {address(2): 3}}, (WaitReason.UPDATES, [3], None)),
        (collecting(submitted=0b0111), {"ready_rounds": {address(3): 3}}, (WaitReason.UPDATES, [3], None)),
        (collecting(submitted=0b0001, wait_for=0b0001), {}, (WaitReason.TOO_FEW_UPDATES, [], None)),
        (collecting(submitted=0b0111, wait_for=0b0111, out=0b1000, threshold=4), {}, (WaitReason.SUSPENSION, [3], 600)),
        (collecting(submitted=0b1111, seal_at=int(T0) + 1), {}, (WaitReason.TRANSACTION, [], 1)),
        (collecting(quiet_since=int(T0)), {"pace": 100}, (WaitReason.PAUSE, [], 100)),
        (collecting(), {"applied": None, "held": set()}, (WaitReason.MODEL, [], None)),
        (collecting(submitted=0b0010), {"offline": addresses(1, 2, 3)}, (WaitReason.SIGNERS, [1], None)),
        (merging(2), {}, (WaitReason.MERGE, [0, 1], 600)),
        (merging(2), {"offline": addresses(1)}, (WaitReason.SIGNERS, [1], 600)),
        (stopped(reported=0b0111), {}, (WaitReason.FINAL_MODEL, [3], 60)),
    ],
)
def test_each_wait_has_its_members_and_its_limit(view, changes, expected):
    assert summary(find(view, a_store(**changes))) == expected


def test_a_masked_round_that_needs_every_site_says_so():
    config = replace(CONFIG, mask_group=1, min_updates=4)
    assert summary(find(collecting(submitted=0b0011), a_store(), config=config)) == (
        WaitReason.MASKING_PARTNERS,
        [2, 3],
        None,
    )
    assert (
        find(collecting(submitted=0b0011), a_store(), config=replace(config, min_updates=3)).reason
        is WaitReason.UPDATES
    )


def test_a_merge_names_the_update_that_cannot_be_downloaded():
    view = merging()
    store = a_store()
    assert find(view, store).reason is WaitReason.MERGE
    store.round.failing_since[2] = T0
    assert summary(find(view, store)) == (WaitReason.DOWNLOADS, [2], 600)


def test_a_merge_names_the_members_that_only_train():
    only_trains = CapacityAnnouncement(3, Capacity(merges=False), Capacity(merges=False))
    wait = find(merging(2), a_store(capacities={address(1): only_trains}))
    assert (summary(wait), wait.count) == ((WaitReason.MERGERS, [1], 600), 1)


def test_a_peer_that_may_exit_waits_for_nothing():
    assert find(stopped(reported=0b1111), a_store()) is None
