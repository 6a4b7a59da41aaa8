"""How much of an interval a member trains (docs/reference/protocol.md, section 4)."""

import math
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmp2p.core.local_state import RoundMergeState, SlowAggregationRecord, SubmissionQuorumReachedTime
from swarmp2p.core.local_state_updates import update_state_from_contract
from swarmp2p.core.pacing import (
    batches_until_next_deadline_check,
    clear_aggregation_backoff,
    deadline_for_submitting_update,
    failover_timer_start,
    record_others_aggregated_first,
    record_submission_quorum_time,
    slow_member_aggregation_delay,
    training_start_time,
)
from tests.core.builders import CONFIG, INPUTS, T0, a_store, collecting, merging, stopped

INTERVAL, GRACE = 100.0, 60.0


def test_fast_member_trains_the_whole_interval() -> None:
    assert batches_until_next_deadline_check(40, 0, batch_time=3.0, deadline=T0 + 120, grace=GRACE, now=T0) == 40
    assert batches_until_next_deadline_check(40, 0, batch_time=0.1, deadline=T0 - 1, grace=GRACE, now=T0) == 40, (
        "what is over in a moment is not cut short"
    )


def test_slow_member_stops_training_before_the_deadline() -> None:
    now, trained, batch = T0, 0, 5.0
    while count := batches_until_next_deadline_check(400 - trained, trained, batch, T0 + 180, GRACE, now):
        assert count * batch <= GRACE / 4
        trained, now = trained + count, now + count * batch
    assert T0 + 180 - GRACE / 4 - batch < now <= T0 + 180 - GRACE / 4


def test_an_update_has_one_batch_at_least() -> None:
    assert batches_until_next_deadline_check(40, 0, batch_time=1000.0, deadline=T0 + 10, grace=GRACE, now=T0) == 1
    assert batches_until_next_deadline_check(39, 1, batch_time=1000.0, deadline=T0 + 10, grace=GRACE, now=T0) == 0


@given(
    interval=st.integers(1, 1000), batch=st.floats(0, 1e4), patience=st.floats(0, 1e4), grace=st.floats(0, 1e3),
)  # fmt: skip
def test_pacing_terminates_within_the_interval(interval: int, batch: float, patience: float, grace: float) -> None:
    now, trained = T0, 0
    while count := batches_until_next_deadline_check(interval - trained, trained, batch, T0 + patience, grace, now):
        trained, now = trained + count, now + count * batch
    assert 1 <= trained <= interval


def test_deadline_is_one_grace_period_after_the_others_are_ready() -> None:
    """They are ready when they reach the threshold without this member, or have all submitted."""
    store, view = a_store(), collecting(4, 0b0010)
    update_state_from_contract(view, store, CONFIG, T0 + 130)
    assert store.others_ready is None
    assert deadline_for_submitting_update(view, store, CONFIG, INTERVAL, T0 + 130) == T0 + 130 + GRACE, (
        "they may be ready at any moment"
    )
    view = collecting(4, 0b0110)
    update_state_from_contract(view, store, CONFIG, T0 + 150)
    update_state_from_contract(view, store, CONFIG, T0 + 170)
    assert store.others_ready == SubmissionQuorumReachedTime(3, T0 + 150, 150)
    assert deadline_for_submitting_update(view, store, CONFIG, INTERVAL, T0 + 170) == T0 + 150 + GRACE
    assert (
        deadline_for_submitting_update(replace(view, seal_at=int(T0 + 200)), store, CONFIG, INTERVAL, T0 + 170)
        == T0 + 200
    )

    two, store = collecting(2, 0b10), a_store()
    update_state_from_contract(two, store, CONFIG, T0 + 20)
    assert deadline_for_submitting_update(two, store, CONFIG, INTERVAL, T0 + 20) == T0 + INTERVAL + GRACE, (
        "a whole interval is what was agreed on"
    )


def test_deadline_is_estimated_from_the_previous_round() -> None:
    store = a_store(others_ready=SubmissionQuorumReachedTime(2, T0, 30.0))
    assert deadline_for_submitting_update(collecting(), store, CONFIG, 10.0, T0) == T0 + 30 + GRACE
    assert deadline_for_submitting_update(merging(), store, CONFIG, 10.0, T0) == T0 + 30 + GRACE


def test_sole_member_has_no_deadline() -> None:
    store = a_store()
    update_state_from_contract(collecting(1), store, CONFIG, T0)
    assert deadline_for_submitting_update(collecting(1), store, CONFIG, INTERVAL, T0) == math.inf


def test_delayed_submissions_give_the_same_deadline_as_immediate_ones():
    store = a_store()
    view = collecting(4)
    config = replace(CONFIG, grace=8)
    store.max_submission_delay = 52
    store.ready_rounds = {view.member_at(index).address: view.round for index in (1, 2)}
    update_state_from_contract(view, store, config, T0 + 30)
    assert deadline_for_submitting_update(view, store, config, INTERVAL, T0 + 40) == T0 + 30 + GRACE


@pytest.mark.parametrize(
    ("remaining", "seconds_left", "batches"), [(20, 100, 20), (21, 100, 3), (21, 25, 2), (21, 20, 1), (21, 19, 0)]
)
def test_a_quarter_of_the_grace_period_is_reserved_for_the_submission(remaining, seconds_left, batches):
    assert batches_until_next_deadline_check(remaining, 1, 5, T0 + seconds_left, GRACE, T0) == batches


@pytest.mark.parametrize(
    ("view", "recorded"),
    [
        (collecting(5, 0b01011), (50, 50)),
        (collecting(5, 0b00111), None),
        (collecting(4, 0b0011), (50, 50)),
        (collecting(4, 0b0001, wait_for=0b0101), (50, 50)),
        (collecting(4, 0b0011, opened_at=int(T0) + 60), (50, 0)),
        (collecting(4, 0b0011, closed=True), None),
        (merging(sealed_at=int(T0) + 20), (20, 20)),
        (stopped(), None),
    ],
)
def test_the_time_at_which_the_others_were_ready_is_kept_on_the_local_clock(view, recorded):
    store = a_store(2, unix_offset=T0)
    record_submission_quorum_time(view, store, CONFIG, 50)
    assert store.others_ready == (recorded and SubmissionQuorumReachedTime(3, *recorded))


@pytest.mark.parametrize(
    ("view", "deadline"),
    [
        (collecting(), 160),
        (collecting(seal_at=int(T0) + 70), 70),
        (collecting(closed=True), 170),
        (merging(), 170),
        (collecting(wait_for=0b100), math.inf),
    ],
)
def test_the_deadline_is_on_the_local_clock(view, deadline):
    assert deadline_for_submitting_update(view, a_store(2, unix_offset=T0), CONFIG, INTERVAL, 10) == deadline


@pytest.mark.parametrize(("pace", "merges", "start"), [(300, 1, 1200), (50, 1, 1000), (0, 1, 1000), (300, 0, 1000)])
def test_a_paced_round_starts_one_pause_after_the_last_merge(pace, merges, start):
    view = collecting(opened_at=1000, quiet_since=900, merged_rounds=merges)
    assert training_start_time(view, a_store(pace=pace)) == start


@pytest.mark.parametrize(("progress_at", "start"), [(None, 100), (102, 100), (120, 120), (900, 240)])
def test_slow_downloads_postpone_a_failover_by_at_most_a_quarter_of_the_merge_timeout(progress_at, start):
    current = RoundMergeState(3, INPUTS, seal_seen_at=100, download_progress_at=progress_at)
    assert failover_timer_start(current, CONFIG, leader_timeout=10) == start


def test_the_backoff_of_a_slow_merger_doubles_once_per_round_up_to_sixteen_rounds():
    store = a_store()
    for round_, backoff in [(1, 1), (1, 1), (3, 2), (6, 4), (11, 8), (20, 16), (37, 16)]:
        record_others_aggregated_first(store, round_, 7)
        assert store.outpaced == SlowAggregationRecord(round_, backoff, 7)


def test_a_backoff_applies_to_the_following_rounds_if_enough_others_merge():
    store = a_store(outpaced=SlowAggregationRecord(3, 2, 7))
    assert [slow_member_aggregation_delay(store, round_, members=3, q=2) for round_ in (3, 4, 5, 6)] == [0, 7, 7, 0]
    assert slow_member_aggregation_delay(store, 4, members=2, q=2) == 0


def test_only_a_merge_in_a_later_round_ends_the_backoff():
    store = a_store()
    clear_aggregation_backoff(store, 2)
    record_others_aggregated_first(store, 3, 7)
    clear_aggregation_backoff(store, 3)
    assert store.outpaced == SlowAggregationRecord(3, 1, 7)
    clear_aggregation_backoff(store, 4)
    assert store.outpaced is None
