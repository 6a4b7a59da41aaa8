"""The waits and the merges of rounds whose members are switched off and on."""

from dataclasses import replace

from swarmp2p.common.identity import keccak256
from swarmp2p.core.actions import FetchLeafList
from swarmp2p.core.decisions.holds import describe_member
from swarmp2p.core.decisions.updates import LOST_UPDATE_DIGEST
from swarmp2p.core.decisions.waits import find_wait
from swarmp2p.core.local_state_updates import update_state_from_contract
from swarmp2p.core.messages import Objection
from swarmp2p.core.pacing import record_progress
from swarmp2p.core.progress import Progress, WorkPhase
from swarmp2p.core.wait_reasons import MemberState, WaitReason
from tests.core.builders import (
    CONFIG,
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
    wanted,
)

MASKED = replace(CONFIG, mask_group=1, min_updates=3)


def wait_of(view, store, config=CONFIG):
    update_state_from_contract(view, store, config, T0)
    return find_wait(view, store, config, PEER_SETTINGS, T0, keccak256)


def test_a_closed_round_names_no_limit_if_it_cannot_do_without_the_missing_member():
    needed = wait_of(collecting(3, 0b011, closed=True, threshold=3), a_store(), MASKED)
    assert (needed.reason, needed.until) == (WaitReason.UPDATES, None)
    spare = wait_of(collecting(4, 0b0111, closed=True, threshold=4), a_store(), MASKED)
    assert (spare.reason, spare.until) == (WaitReason.UPDATES, T0 + MASKED.grace)


def test_a_sparse_swarm_waits_for_a_slow_update_but_not_for_a_placeholder():
    members = [member(index) for index in range(9)]
    members[5] = member(5, digest=LOST_UPDATE_DIGEST)
    view = merging(9, members=tuple(members))
    store = a_store()
    in_round(view, store).failing_since = {4: T0, 5: T0}
    actions = wanted(view, store, T0 + PEER_SETTINGS.fetch_timeout)
    assert [objection.member for objection in bodies(actions, Objection)] == [5]


def test_a_placeholder_is_objected_to_without_a_download():
    view = merging(3, members=(member(0), member(1), member(2, digest=LOST_UPDATE_DIGEST)))
    actions = wanted(view, a_store(), T0)
    assert [objection.member for objection in bodies(actions, Objection)] == [2]
    assert {action.index for action in actions if isinstance(action, FetchLeafList)} == {0, 1}


def test_the_author_of_a_lost_update_objects_to_it_too():
    view = merging(3)
    store = a_store()
    in_round(view, store).failing_since = {0: T0}
    actions = wanted(view, store, T0 + PEER_SETTINGS.fetch_timeout)
    assert [objection.member for objection in bodies(actions, Objection)] == [0]


def test_a_merge_waits_for_the_member_that_has_signed_only_some_slices():
    view = merging(2)
    store = a_store()
    current = in_round(view, store)
    current.add(attestation(0, 0b11))
    current.add(attestation(1, 0b10))
    wait = wait_of(view, store)
    assert (wait.reason, [awaited.address for awaited in wait.members]) == (WaitReason.MERGE, [address(1)])


def test_a_reserve_names_a_failed_download_only_while_its_author_is_offline():
    view = merging(4, roster=0b0111, submitted=0b0111)
    store = a_store(3, offline=frozenset({address(1)}))
    in_round(view, store).failing_since = {1: T0}
    assert wait_of(view, store).reason is WaitReason.DOWNLOADS
    store.offline = frozenset()
    assert wait_of(view, store).reason is WaitReason.MERGE


def test_a_suspended_member_is_not_described_as_training():
    store = a_store()
    record_progress(store, address(1), Progress(3, WorkPhase.TRAINING, 50), T0)
    assert describe_member(collecting(), store, member(1), T0).state is MemberState.TRAINING
    assert describe_member(collecting(out=0b10), store, member(1), T0).state is MemberState.UNKNOWN
