"""How much of an interval a member trains (docs/reference/protocol.md, section 4)."""

import math
from dataclasses import replace

from hypothesis import given
from hypothesis import strategies as st

from swarmp2p.core.local_state import SubmissionQuorumReachedTime
from swarmp2p.core.local_state_updates import update_state_from_contract
from swarmp2p.core.pacing import (
    batches_until_next_deadline_check,
    deadline_for_submitting_update,
)
from tests.core.builders import CONFIG, T0, a_store, collecting, merging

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
