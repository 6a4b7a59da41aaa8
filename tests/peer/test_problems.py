"""The reasons for which a running peer says that it does not take part, on both sides of each boundary."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from swarmp2p.core.types import StopReason
from swarmp2p.peer.status.problems import describe_missed_rounds, describe_stall
from swarmp2p.peer.status.snapshot import list_problems
from swarmp2p.peer.status.wait_report import WaitReport
from tests.core.builders import T0, a_store, collecting, member, stopped

MINUTE, HOUR = 60, 3600


def view_after(missed, **own):
    """Return the state in which member 0 has missed the last rounds of ten."""
    me = member(0, **{"seq": 10 - missed, "last_round": 10 - missed} | own)
    return collecting(
        2, round=11, head_round=10, merged_rounds=10, sealed_rounds=10, included=0b10 if missed else 0b11,
        members=(me, member(1)), quiet_since=int(T0),
    )  # fmt: skip


def test_the_third_missed_round_is_a_problem():
    assert describe_missed_rounds(view_after(0), a_store(), None) == ""
    assert describe_missed_rounds(view_after(2), a_store(), None) == ""
    problem = describe_missed_rounds(view_after(3), a_store(), "The disk is full.")
    assert problem == "This member has sent no update for 3 rounds. The disk is full."
    assert describe_missed_rounds(view_after(9, max_weight=0), a_store(), None) == "", "an observer"


def test_an_update_that_the_merge_left_out_is_a_problem():
    assert "left out" in describe_missed_rounds(replace(view_after(0), included=0b10), a_store(), None)


def test_sitting_out_is_a_problem_only_for_a_member_that_never_had_enough_rows():
    few_rows = a_store(sits_out_until=T0, sit_out_reason="it has 3 rows.")
    assert describe_missed_rounds(view_after(10), a_store(sits_out_until=T0), None) == ""
    assert describe_missed_rounds(view_after(9), few_rows, None) == ""
    assert describe_missed_rounds(view_after(10), few_rows, None).endswith("because it has 3 rows.")


@pytest.mark.parametrize(
    ("wait", "pace", "last_round", "limit"),
    [
        (WaitReport("signers", "south", is_problem=True), 0, 5, 10 * MINUTE),
        (WaitReport("too_few_updates", "south", is_problem=True), HOUR, 5, 2 * HOUR),
        (WaitReport("work", "south"), 0, 5, 2 * HOUR),
        (None, 0, 6 * HOUR, 30 * HOUR),
        (None, 0, None, 24 * HOUR),
    ],
)
def test_a_round_is_stalled_once_it_takes_far_longer_than_expected(wait, pace, last_round, limit):
    def describe(seconds):
        return describe_stall(view_after(0), a_store(pace=pace), wait, last_round, T0 + seconds)

    assert describe(limit) == ""
    assert describe(limit + 1).startswith("Nothing has been merged for ")
    assert ("waiting for south" in describe(limit + 1)) == (wait is not None)


def test_members_may_take_weeks_to_join():
    wait = WaitReport("joining", "south to join", is_problem=True)
    assert describe_stall(collecting(1), a_store(), wait, None, T0 + 1000 * HOUR) == ""
    store = a_store()
    store.wait.last_joined_at = T0 + 1000 * HOUR
    first_round = collecting(2, merged_rounds=0, quiet_since=int(T0))
    assert describe_stall(first_round, store, None, None, T0 + 1024 * HOUR) == ""
    assert describe_stall(first_round, store, None, None, T0 + 1025 * HOUR)


def problems_of(view, *, chain_error="", left_behind="", diagnosis=()):
    context = SimpleNamespace(
        view=view,
        store=a_store(),
        clock=lambda: T0,
        chain=SimpleNamespace(error=chain_error),
        site=SimpleNamespace(trains=True),
        experiment=SimpleNamespace(left_behind=left_behind, describe_approval_limit=lambda: None),
    )
    context.name_of = bytes.hex
    return list_problems(context, SimpleNamespace(diagnosis=diagnosis, round_seconds=None, last_error=None), None)


def test_a_cause_hides_its_consequences():
    assert problems_of(view_after(0)) == []
    assert problems_of(view_after(5), chain_error="Refused.", left_behind="Follow.") == ["Follow."]
    assert problems_of(view_after(5), chain_error="Refused.") == ["This peer cannot read the blockchain. Refused."]
    assert problems_of(view_after(5), diagnosis=("Isolated.", "Open a port.")) == ["Isolated. Open a port."]


def test_a_stopped_swarm_is_a_problem_only_if_it_was_abandoned():
    assert problems_of(stopped(stop_reason=StopReason.MAX_ROUNDS), chain_error="Refused.") == []
    assert len(problems_of(stopped(stop_reason=StopReason.ABANDONED))) == 1
