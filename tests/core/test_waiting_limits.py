"""The boundaries of the rules by which a peer waits for working members (docs/reference/protocol.md, section 4)."""

import math
from dataclasses import replace

import pytest

from swarmp2p.core.facts import StatusFrom, step
from swarmp2p.core.local_state import ModelValidationReport, WeightsAwaitingMasking
from swarmp2p.core.member_status import MemberStatus
from swarmp2p.core.pacing import (
    holders_of_final_model,
    is_overdue,
    is_waiting_for_straggler,
    own_work_phase,
    ready_members,
    record_progress,
    record_waiting_time,
    working_members,
)
from swarmp2p.core.presence import record_offline_members
from swarmp2p.core.progress import MemberWait, Progress, WaitRecord, WorkPhase, notice_interval
from swarmp2p.core.types import Status, ValidationReportFlag
from tests.core.builders import CONFIG, HEAD, MERGED, SEED, a_store, address, collecting, member, merging, stopped

VIEW = collecting(4, 0b1010)
"""A round that lacks the updates of this peer, which is member 0, and of `SLOW`."""
STOPPED = stopped(reported=0b1010)
SLOW = VIEW.members[2]


@pytest.fixture
def store():
    return a_store(max_submission_delay=100, wait=WaitRecord(100, WorkPhase.READY))


@pytest.mark.parametrize(("expires", "working"), [(1009, 0), (1010, 0b100)])
def test_an_expired_member_is_not_awaited(store, expires, working):
    store.unix_offset = 1000
    view = replace(VIEW, members=(member(0), member(2, expires=expires)))
    assert working_members(view, store, 10) == working


@pytest.mark.parametrize(
    ("view", "limit", "working"),
    [
        (VIEW, 0, 0b100),
        (replace(VIEW, closed=True), 100, 0),
        (merging(), 100, 0),
        (STOPPED, 100, 0b100),
        (STOPPED, 0, 0),
    ],
)
def test_members_are_awaited_in_open_rounds_and_for_the_final_vote(store, view, limit, working):
    store.wait.limit = limit
    assert working_members(view, store, 10) == working


@pytest.mark.parametrize(
    ("round_", "phase", "working"),
    [
        (3, WorkPhase.TRAINING, 0b100),
        (3, WorkPhase.READY, 0),
        (2, WorkPhase.READY, 0b100),
        (3, WorkPhase.DONE, 0),
        (2, WorkPhase.DONE, 0b100),
        (3, WorkPhase.UNAVAILABLE, 0),
    ],
)
def test_a_notice_says_whether_its_author_still_works(store, round_, phase, working):
    record_progress(store, SLOW.address, Progress(round_, phase, 50), 10)
    assert working_members(VIEW, store, 10) == working


@pytest.mark.parametrize(
    ("round_", "serial", "phase", "ready"),
    [(3, 6, WorkPhase.TRAINING, 0b1010), (2, 4, WorkPhase.TRAINING, 0b1110), (2, 6, WorkPhase.UNAVAILABLE, 0b1010)],
)
def test_a_later_status_can_withdraw_readiness(store, round_, serial, phase, ready):
    statuses = [
        MemberStatus(3, is_ready=True, serial=5),
        MemberStatus(round_, work=Progress(round_, phase, 50), serial=serial),
    ]
    for status in statuses:
        step(VIEW, store, CONFIG, StatusFrom(SLOW.address, status), 10)
    assert ready_members(VIEW, store) == ready


def test_a_working_member_is_not_ready_for_the_first_round(store):
    record_progress(store, SLOW.address, Progress(1, WorkPhase.TRAINING, 50), 10)
    assert ready_members(collecting(round=1), store) == 0


def test_a_silent_member_is_awaited_for_five_seconds_after_the_stop(store):
    store.stop_seen_at = 10
    assert [working_members(STOPPED, store, now) for now in (15, 15.5)] == [0b100, 0]


@pytest.mark.parametrize(
    ("confirmed", "holders"), [({}, 0b1010), ({address(2): HEAD}, 0b1110), ({address(2): MERGED}, 0b1010)]
)
def test_only_confirmations_of_the_final_model_count(confirmed, holders):
    assert holders_of_final_model(STOPPED, a_store(final_models=confirmed)) == holders


@pytest.mark.parametrize(
    ("view", "changes", "phase"),
    [
        (VIEW, {"applied": None, "held": set()}, WorkPhase.DOWNLOADING),
        (VIEW, {"applied": None}, WorkPhase.VALIDATING),
        (VIEW, {}, WorkPhase.TRAINING),
        (VIEW, {"draft": WeightsAwaitingMasking(HEAD, SEED, 1)}, WorkPhase.TRAINING),
        (VIEW, {"draft": WeightsAwaitingMasking(HEAD, SEED, 1, trained=False)}, WorkPhase.UNAVAILABLE),
        (VIEW, {"sits_out_until": 10}, WorkPhase.UNAVAILABLE),
        (VIEW, {"me": 9}, WorkPhase.UNAVAILABLE),
        (VIEW, {"ready_rounds": {address(0): 3}}, WorkPhase.READY),
        (replace(VIEW, closed=True), {}, WorkPhase.READY),
        (merging(), {}, WorkPhase.READY),
        (STOPPED, {}, WorkPhase.DONE),
    ],
)
def test_a_members_own_phase_follows_from_its_state(view, changes, phase):
    assert own_work_phase(view, a_store(**changes)) is phase


def test_a_members_limit_spans_rounds_until_it_submits(store):
    later = replace(VIEW, round=4)
    record_waiting_time(VIEW, store, CONFIG, 10)
    record_waiting_time(later, store, CONFIG, 50)
    assert (store.wait.stage, store.wait.stage_seconds) == ((4, False), 0)
    assert [working_members(later, store, now) for now in (109.5, 110)] == [0b100, 0]
    assert not is_overdue(store, replace(SLOW, last_round=4), 110)
    record_waiting_time(merging(), store, CONFIG, 110)
    assert store.wait.by_owner[SLOW.owner] == MemberWait(3, 0)


def test_a_rounds_limit_applies_without_limits_for_members():
    store = a_store(max_submission_delay=100)
    record_waiting_time(VIEW, store, CONFIG, 10)
    record_waiting_time(VIEW, store, CONFIG, 50)
    assert [working_members(VIEW, store, now) for now in (109.5, 110)] == [0b100, 0]
    assert not is_overdue(store, SLOW, 500)


@pytest.mark.parametrize(("seconds", "is_over"), [(99.5, False), (100, True)])
def test_no_limit_runs_while_nobody_is_awaited(store, seconds, is_over):
    store.wait.stage = (3, False)
    store.wait.stage_seconds = seconds
    assert (working_members(VIEW, store, 500) == 0) is is_over
    store.wait.by_owner[SLOW.owner] = MemberWait(2, seconds)
    assert is_overdue(store, SLOW, 500) is is_over


def test_a_peers_own_work_is_charged_to_nobody(store):
    store.wait.own_phase = WorkPhase.TRAINING
    record_waiting_time(VIEW, store, CONFIG, 10)
    assert store.wait.busy_until == -math.inf
    record_waiting_time(VIEW, store, CONFIG, 50)
    assert (store.wait.busy_until, store.wait.stage_seconds, store.wait.awaited_owners) == (50, 0, ())


def test_a_member_that_resumes_its_work_pays_for_at_most_a_minute_of_its_pause(store):
    view = replace(VIEW, members=(member(0), member(1, status=Status.NONE), SLOW))
    for now, phase in [(10, WorkPhase.TRAINING), (15, WorkPhase.READY), (500, WorkPhase.TRAINING)]:
        record_progress(store, SLOW.address, Progress(3, phase, 50), now)
        record_waiting_time(view, store, replace(CONFIG, grace=2), now)
    assert store.wait.by_owner[SLOW.owner].seconds == 65


def test_an_overdue_member_gets_one_more_chance_after_it_was_lost(store):
    store.wait.by_owner[SLOW.owner] = MemberWait(2, 100)
    record_waiting_time(VIEW, store, CONFIG, 10)
    assert is_overdue(store, SLOW, 10)
    record_offline_members(store, {SLOW.address})
    record_waiting_time(VIEW, store, CONFIG, 20)
    assert not is_overdue(store, SLOW, 20)
    store.wait.by_owner[SLOW.owner].seconds = 100
    record_waiting_time(VIEW, store, CONFIG, 30)
    assert is_overdue(store, SLOW, 30)


@pytest.mark.parametrize(
    ("changes", "limit", "flags", "waits"),
    [
        ({"threshold": 3}, 0, 0, True),
        ({"threshold": 4}, 100, 0, False),
        ({"threshold": 4}, 100, 4, True),
        ({"threshold": 4}, 0, 4, False),
        ({"threshold": 3, "wait_for": 0b1101}, 0, 0, True),
        ({"seal_at": 5}, 100, 4, False),
        ({"submitted": 0b1101}, 100, 4, False),
    ],
)
def test_a_submission_is_delayed_if_it_could_start_the_grace_period_or_has_a_vote(changes, limit, flags, waits):
    report = ModelValidationReport(HEAD, 0, ValidationReportFlag(flags))
    store = a_store(1, max_submission_delay=100, wait=WaitRecord(limit), report=report)
    assert is_waiting_for_straggler(collecting(**changes), store, 10) is waits


def test_notices_become_rarer_in_long_rounds():
    assert [notice_interval(age) for age in (0, 450, 900, 18_000, 90_000)] == [15, 15, 30, 600, 600]


def test_the_phases_keep_the_numbers_that_released_members_send():
    names = ["DOWNLOADING", "VALIDATING", "TRAINING", "READY", "DONE", "UNAVAILABLE"]
    assert [WorkPhase[name] for name in names] == [0, 1, 2, 3, 4, 5]


@pytest.mark.parametrize(("finished_in", "working"), [(VIEW.round - 1, 0b100), (VIEW.round, 0)])
def test_a_round_with_a_deadline_does_not_wait_for_a_member_that_has_finished(finished_in, working):
    store = a_store(max_submission_delay=100, finished_rounds={SLOW.address: finished_in})
    assert working_members(VIEW, store, 10) == working
