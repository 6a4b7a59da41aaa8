"""Both sides of the conditions in `decide_peer_actions`.

The peer is member 2, and its clock counts from `T0`, so that a wrong bit or a wrong clock changes the result.
"""

from dataclasses import replace

import pytest

from swarmp2p.core import actions as act
from swarmp2p.core.capacity import PlanAdvice
from swarmp2p.core.config import PeerSettings
from swarmp2p.core.local_state import ModelValidationReport, WeightsAwaitingMasking
from swarmp2p.core.messages import Attestation, Objection
from swarmp2p.core.pacing import record_progress
from swarmp2p.core.progress import Progress, WaitRecord, WorkPhase
from swarmp2p.core.types import NO_DIGEST, Status, UpdateObjectionReason, ValidationReportFlag
from tests.core.builders import (
    BOTH,
    CONFIG,
    GENESIS,
    HEAD,
    INPUTS,
    MERGED,
    T0,
    a_store,
    address,
    at_position,
    attestation,
    bodies,
    collecting,
    in_round,
    merging,
    objection,
    of,
    own_update,
    stopped,
    update_of,
    wanted,
)

ME = 2
MASKED = replace(CONFIG, mask_group=1)
NO_FLAGS = ValidationReportFlag(0)
REPORT = ModelValidationReport(HEAD, 7, ValidationReportFlag.HAS_REPORT)
DRAFT = WeightsAwaitingMasking(HEAD, b"k" * 32, 5)


def peer(me=ME, **changes):
    return a_store(me, **({"unix_offset": T0, "started_at": -1000} | changes))


def with_member(view, index, **changes):
    members = list(view.members)
    members[index] = replace(members[index], **changes)
    return replace(view, members=tuple(members))


def wake_times(actions):
    return [action.at for action in of(act.Wake, actions)]


# Training and submitting


@pytest.mark.parametrize(
    ("changes", "start"),
    [({"pace": 300}, 300), ({"sits_out_until": 50}, 50), ({"pace": 300, "sits_out_until": 400}, 400)],
)
def test_training_starts_after_the_pause_and_the_wait_for_data(changes, start):
    view = collecting(quiet_since=int(T0))
    early = wanted(view, peer(**changes), start - 1)
    assert start in wake_times(early)
    assert not of(act.Train, early)
    assert act.Train(HEAD) in wanted(view, peer(**changes), start)


def test_the_first_round_has_no_pause():
    assert act.Train(HEAD) in wanted(collecting(quiet_since=int(T0), merged_rounds=0), peer(pace=300), 0)


@pytest.mark.parametrize("view", [merging(submitted=0b11, roster=0b11), collecting(closed=True, wait_for=0b11)])
def test_a_paced_member_spends_no_data_on_a_round_that_it_has_missed(view):
    assert not of(act.Train, wanted(view, peer(pace=300), 0))
    assert of(act.Train, wanted(view, peer(sits_out_until=0), 0))


def test_a_member_without_data_stays_active_only_in_a_paced_swarm():
    view = with_member(collecting(), ME, status=Status.IDLE)
    assert of(act.SendReady, wanted(view, peer(pace=300, sits_out_until=50), 0))
    assert not of(act.SendReady, wanted(view, peer(sits_out_until=50), 0))


@pytest.mark.parametrize(
    ("limit", "phase", "submitted", "asks"),
    [
        (100, WorkPhase.VALIDATING, 0b0001, True),
        (100, WorkPhase.VALIDATING, 0b0100, False),
        (100, WorkPhase.UNAVAILABLE, 0, False),
        (0, WorkPhase.VALIDATING, 0, False),
    ],
)
def test_an_idle_member_asks_to_be_awaited_as_soon_as_it_works(limit, phase, submitted, asks):
    view = with_member(collecting(4, submitted), ME, status=Status.IDLE)
    assert (act.SendReady(3) in wanted(view, peer(applied=None, wait=WaitRecord(limit, phase)), 0)) is asks


@pytest.mark.parametrize(("submitted", "now", "sends"), [(0b1011, 10, True), (0b1011, 11, False), (0b0100, 10, False)])
def test_an_update_is_sent_once_and_only_during_the_membership(submitted, now, sends):
    view = with_member(collecting(4, submitted), ME, expires=int(T0) + 10)
    assert (act.SendUpdate(3, update_of(ME), 5, 0, NO_FLAGS) in wanted(view, peer(update=own_update(ME)), now)) is sends


def test_a_member_whose_update_is_merging_does_not_train_from_the_same_model():
    assert not of(act.Train, wanted(merging(), peer(), 0))


@pytest.mark.parametrize(
    ("submitted", "max_rounds", "trains"), [(0b100, 4, True), (0b100, 3, False), (0b1011, 4, False)]
)
def test_overlap_lasts_from_the_submission_to_the_last_but_one_round(submitted, max_rounds, trains):
    view = collecting(4, submitted, max_rounds=max_rounds)
    actions = wanted(view, peer(update=own_update(ME)), 0, settings=PeerSettings(overlap=True))
    assert bool(of(act.TrainOn, actions)) is trains


def test_an_untrained_draft_joins_no_masked_round():
    untrained = replace(DRAFT, trained=False)
    assert not of(act.SendUpdate, wanted(collecting(), peer(draft=untrained), 0, MASKED))
    assert of(act.Train, wanted(collecting(), peer(draft=replace(untrained, base=GENESIS)), 0, MASKED))


@pytest.mark.parametrize(("now", "joins"), [(601, False), (602, True)])
def test_a_suspension_lasts_for_the_collect_timeout_and_the_slack(now, joins):
    assert bool(of(act.SendUpdate, wanted(collecting(out=0b100), peer(draft=DRAFT), now, MASKED))) is joins


def test_a_closed_round_gets_the_masked_update_or_a_placeholder_without_a_report():
    view = collecting(3, 0b001, closed=True, wait_for=0b101, active=0b101)
    store = peer(update=replace(own_update(ME), round=3), report=REPORT)
    assert act.SendUpdate(3, update_of(ME), 5, 0, NO_FLAGS) in wanted(view, store, 0, MASKED)
    placeholder = b"swarmp2p lost update" + bytes(12)
    assert act.SendUpdate(3, placeholder, 1, 0, NO_FLAGS) in wanted(view, peer(), 0, MASKED)


@pytest.mark.parametrize(
    ("view", "kept"),
    [
        (collecting(4, 0b0100), [2]),
        (with_member(collecting(head_round=1), 1, last_round=1), [0, 2, 3]),
        (collecting(round=2, head_round=0), [0, 1, 2, 3]),
    ],
)
def test_only_the_updates_that_a_merge_may_need_are_kept(view, kept):
    assert act.Keep(frozenset([HEAD, *map(update_of, kept)])) in wanted(view, peer(), 0)


# Transactions that any member may send


def test_the_only_active_member_stops_an_abandoned_swarm_after_the_slack():
    view = collecting(active=0b100, quiet_since=int(T0))
    assert wake_times(wanted(view, peer(), 0)) == [86_402]
    assert act.SendStop(3, 1) in wanted(view, peer(), 86_402)


@pytest.mark.parametrize(
    ("changes", "voters", "idle"),
    [
        ({"seq": 2}, 0b1111, (3,)),
        ({"seq": 2}, 0b0111, ()),
        ({"seq": 3, "expires": int(T0) + 98}, 0b1111, ()),
        ({"seq": 3, "expires": int(T0) + 97}, 0b1111, (3,)),
    ],
)
def test_an_advance_names_voters_after_three_missed_rounds_or_their_expiry(changes, voters, idle):
    view = with_member(collecting(4, 0b0111, seal_at=int(T0), sealed_rounds=5, voters=voters), 3, **changes)
    assert [action.idle for action in of(act.SendAdvance, wanted(view, peer(), 100))] == [idle]


@pytest.mark.parametrize(("closed", "advances"), [(False, False), (True, True)])
def test_a_working_member_does_not_seal_an_open_round_without_itself(closed, advances):
    view = collecting(4, 0b1011, seal_at=int(T0), closed=closed)
    store = peer(wait=WaitRecord(100, WorkPhase.TRAINING))
    assert bool(of(act.SendAdvance, wanted(view, store, 100))) is advances


@pytest.mark.parametrize(
    ("changes", "position", "now", "marks"),
    [
        ({}, 0, 297, True),
        ({}, 0, 298, False),
        ({}, 1, 0, False),
        ({"sealed_rounds": 2}, 0, 0, False),
        ({"out": 0b1000}, 0, 0, False),
        ({"active": 0b0111}, 0, 0, False),
    ],
)
def test_the_first_member_marks_an_offline_one_as_idle_early_in_a_merge(changes, position, now, marks):
    view = with_member(merging(submitted=0b111, roster=0b111, **changes), 3, seq=0)
    store = peer(at_position(view, position), offline=frozenset([address(3)]))
    assert of(act.SendAdvance, wanted(view, store, now)) == ([act.SendAdvance(3, (3,), 0)] if marks else [])


@pytest.mark.parametrize(("size", "offline", "turn"), [(5, 2, 2), (4, 2, 3), (17, 1, 15), (18, 1, 17)])
def test_turns_are_skipped_only_for_an_offline_minority_of_a_small_swarm(size, offline, turn):
    view = merging(size)
    absent = frozenset(address(at_position(view, position)) for position in range(offline))
    assert 602 + turn in wake_times(wanted(view, peer(at_position(view, size - 1), offline=absent), 0))


@pytest.mark.parametrize(("size", "position", "delay"), [(17, 2, 2), (49, 1, 9), (49, 2, 18), (81, 1, 16)])
def test_the_delay_before_finalizing_grows_with_the_square_of_the_size(size, position, delay):
    view = merging(size)
    store = peer(at_position(view, position))
    current = in_round(view, store, 0)
    current.add(attestation(0, 0b11))
    current.add(attestation(1, 0b11))
    assert delay in wake_times(wanted(view, store, 0))
    assert of(act.SendFinalize, wanted(view, store, delay))


def test_a_round_that_can_be_finalized_is_aborted_only_after_every_turn_and_a_timeout():
    store = peer(at_position(merging(), 0))
    current = in_round(merging(), store, 0)
    current.add(attestation(0, 0b11))
    current.add(attestation(1, 0b11))
    assert 617 in wake_times(wanted(merging(), store, 600))


# Merging


@pytest.mark.parametrize(("size", "announcement", "failover"), [(17, 1, 10), (25, 1.5, 22.5), (49, 3, 75)])
def test_a_reserve_member_of_a_large_swarm_waits_longer(size, announcement, failover):
    view = merging(size, k=1)
    assert wake_times(wanted(view, peer(at_position(view, 2)), 0)) == [announcement, failover, 604]


@pytest.mark.parametrize(("started_at", "now", "attempts"), [(-4.5, 0, [0]), (-5, 3, []), (-5, 4, [1])])
def test_messages_are_requested_soon_after_a_start_and_then_every_four_intervals(started_at, now, attempts):
    store = peer(started_at=started_at)
    current = in_round(merging(), store, 0)
    current.add(attestation(0, 0b11))
    current.add(attestation(1, 0b11))
    assert [action.attempt for action in of(act.Sync, wanted(merging(), store, now))] == attempts


@pytest.mark.parametrize(("size", "hub", "probes"), [(7, None, 7), (8, None, 0), (7, 0, 0)])
def test_a_reserve_member_probes_updates_only_in_a_small_swarm_without_a_hub(size, hub, probes):
    view = merging(size, k=1)
    store = peer(at_position(view, 3), advice=PlanAdvice(3, 0, 0, hub))
    assert len(of(act.FetchLeafList, wanted(view, store, 0))) == probes


@pytest.mark.parametrize(("position", "is_own"), [(0, True), (1, True), (2, False)])
def test_only_the_first_two_members_merge_a_slice_as_their_own(position, is_own):
    view = merging(k=1)
    store = peer(at_position(view, position))
    in_round(view, store, 0)
    assert [action.own for action in of(act.Merge, wanted(view, store, 10))] == [is_own]


def test_a_member_objects_once_to_each_unusable_update():
    store = peer()
    current = in_round(merging(6), store, 0)
    current.failing_since = {3: 0}
    current.blamed = 0b110000
    current.add(objection(ME, 4, UpdateObjectionReason.UNAVAILABLE))
    assert bodies(wanted(merging(6), store, 5), Objection) == [
        Objection(3, INPUTS, 3, UpdateObjectionReason.UNAVAILABLE, 0),
        Objection(3, INPUTS, 5, UpdateObjectionReason.UNAVAILABLE, 0),
    ]


def test_half_of_the_updates_are_still_merged():
    store = peer()
    in_round(merging(), store, 0).invalid = {0: 0, 1: 0}
    assert of(act.Merge, wanted(merging(), store, 0))


@pytest.mark.parametrize(
    ("changes", "messages", "suspended"),
    [
        ({}, [], 0),
        ({"roots": {(0, BOTH): MERGED}}, [], 0b011),
        ({"roots": {(1, BOTH): MERGED}}, [], 0),
        ({"invalid": {0: 0}}, [], 0b011),
        ({"blamed": 0b1}, [], 0b011),
        ({}, [attestation(ME, 0b11)], 0b011),
        ({}, [attestation(1, 0b11)], 0),
        ({}, [attestation(1, 0, merged=NO_DIGEST, excluded=0b011)], 0b011),
    ],
)
def test_an_abort_spares_needed_members_only_if_nothing_speaks_against_it(changes, messages, suspended):
    view = merging(3, closed=True)
    store = peer()
    store.round = replace(in_round(view, store, 0, config=MASKED), **changes)
    for objector, author in [(1, 0), (2, 0), (0, 1), (2, 1)]:
        store.round.add(objection(objector, author, UpdateObjectionReason.UNAVAILABLE))
    for message in messages:
        store.round.add(message)
    assert bodies(wanted(view, store, 0, MASKED), Attestation) == [Attestation(3, INPUTS, suspended, NO_DIGEST, (), 0)]


# After the stop


@pytest.mark.parametrize(("reported", "now", "sends"), [(0b1011, 10, True), (0b1011, 11, False), (0b0100, 10, False)])
def test_the_final_report_is_sent_once_and_only_during_the_membership(reported, now, sends):
    view = with_member(stopped(reported=reported), ME, expires=int(T0) + 10)
    assert bool(of(act.SendReport, wanted(view, peer(report=REPORT), now))) is sends


@pytest.mark.parametrize(("started_at", "finishes"), [(1, True), (1.5, False)])
def test_a_peer_serves_the_final_model_if_it_started_more_than_a_second_after_the_stop(started_at, finishes):
    view = stopped(reported=0b1111, quiet_since=int(T0))
    assert (act.Finish() in wanted(view, peer(started_at=started_at), 2)) is finishes


def test_a_member_that_has_expired_in_unix_time_does_not_delay_the_exit():
    assert act.Finish() in wanted(with_member(stopped(reported=0b0111), 3, expires=int(T0)), peer(), 1)


@pytest.mark.parametrize(("offline", "exit_time"), [([], 260), ([address(3)], 200)])
def test_a_peer_stays_while_a_member_validates_and_then_waits_for_its_report(offline, exit_time):
    view = stopped(reported=0b0111)
    store = peer(max_submission_delay=1000, wait=WaitRecord(1000, WorkPhase.DONE), offline=frozenset(offline))
    record_progress(store, address(3), Progress(3, WorkPhase.VALIDATING, 200), 0)
    for now in (0, 199):
        assert act.Finish() not in wanted(view, store, now)
    wanted(view, store, 200)
    if not offline:
        assert wake_times(wanted(view, store, 201)) == [exit_time]
    assert act.Finish() in wanted(view, store, exit_time)


@pytest.mark.parametrize(("served_at", "exit_time"), [(105, 120), (130, 160), (170, 230), (250, 260)])
def test_a_download_of_the_final_model_may_pause_for_as_long_as_it_has_run(served_at, exit_time):
    view = with_member(stopped(reported=0b0111), 3, status=Status.IDLE)
    store = peer(stop_seen_at=100, last_served_at=served_at, offline=frozenset([address(3)]))
    assert wake_times(wanted(view, store, served_at, replace(CONFIG, size=1_600_000))) == [exit_time]
