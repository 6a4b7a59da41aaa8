"""For whom a peer waits, and for how long (docs/reference/protocol.md, section 4)."""

from dataclasses import replace

import pytest

from swarmp2p.common.identity import keccak256
from swarmp2p.core import actions as act
from swarmp2p.core.config import PeerSettings
from swarmp2p.core.local_state import PublishedModelUpdate
from swarmp2p.core.local_state_updates import update_state_from_contract
from swarmp2p.core.next_peer_actions import decide_peer_actions
from swarmp2p.core.pacing import is_waiting_for_straggler, record_progress, working_members
from swarmp2p.core.presence import record_offline_members
from swarmp2p.core.progress import Progress, WaitRecord, WorkPhase
from swarmp2p.core.types import Phase
from tests.core.builders import CONFIG, T0, a_store, collecting

LIMIT = 1000
VIEW = replace(collecting(4, 0b0111), seal_at=int(T0))
"""A round whose grace period is over, and which lacks only the update of `SLOW`."""
SLOW = VIEW.members[3].address


@pytest.fixture
def store():
    return a_store(max_submission_delay=LIMIT, wait=WaitRecord(LIMIT, WorkPhase.READY))


def report(store, phase, at, lifetime=50):
    record_progress(store, SLOW, Progress(VIEW.round, phase, lifetime), T0 + at)
    update_state_from_contract(VIEW, store, CONFIG, T0 + at)


def seals(store, at):
    update_state_from_contract(VIEW, store, CONFIG, T0 + at)
    actions = decide_peer_actions(VIEW, store, CONFIG, PeerSettings(), T0 + at, keccak256)
    return any(isinstance(action, act.SendAdvance) for action in actions)


def test_a_frozen_member_counts_as_lost_although_it_is_connected(store):
    report(store, WorkPhase.TRAINING, 0)
    assert [working_members(VIEW, store, T0 + at) for at in (49, 50)] == [0b1000, 0]


def test_a_member_without_a_connection_works_only_if_gossip_still_brings_its_notices(store):
    report(store, WorkPhase.TRAINING, 0)
    record_offline_members(store, {SLOW})
    assert not working_members(VIEW, store, T0 + 3)
    report(store, WorkPhase.TRAINING, 15)
    record_offline_members(store, {SLOW})
    assert working_members(VIEW, store, T0 + 16)


def test_the_last_member_to_finish_has_time_to_submit(store):
    report(store, WorkPhase.TRAINING, 0, lifetime=LIMIT)
    assert not seals(store, 499)
    report(store, WorkPhase.READY, 500)
    assert [seals(store, 500 + CONFIG.grace + late) for late in (0, 10)] == [False, True]


def test_the_final_vote_is_not_delayed_past_the_exit_of_a_member_without_notices(store):
    report(store, WorkPhase.VALIDATING, 0)
    view = replace(VIEW, phase=Phase.STOPPED, head_round=VIEW.round, judged_round=0, reported=0b0010)
    assert not is_waiting_for_straggler(view, store, T0)
    record_progress(store, view.members[1].address, Progress(view.round, WorkPhase.DONE, 50), T0)
    assert is_waiting_for_straggler(view, store, T0)


def test_short_bursts_of_false_work_do_not_escape_the_limit(store):
    for at in range(0, 10 * LIMIT, 5):
        report(store, WorkPhase.TRAINING, at)
        report(store, WorkPhase.READY, at + 0.001)
        if seals(store, at + 1):
            break
    assert LIMIT <= at <= LIMIT + CONFIG.grace + 15


def test_a_member_that_was_still_training_submits_no_old_update_after_a_rollback(store):
    restored = collecting(4, 0)
    store.head_round = restored.head_round + 1
    store.update = PublishedModelUpdate(restored.head, b"u" * 32, 5)
    store.applied = store.loaded = b"a" * 32
    update_state_from_contract(restored, store, CONFIG, T0)
    actions = decide_peer_actions(restored, store, CONFIG, PeerSettings(), T0, keccak256)
    assert not any(isinstance(action, act.SendUpdate) for action in actions)
