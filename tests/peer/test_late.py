"""Warnings for members whose updates repeatedly miss the merge."""

from dataclasses import replace

import pytest

from swarmp2p.core.chain_view import View
from swarmp2p.core.local_state import LocalState, SubmissionQuorumReachedTime
from swarmp2p.core.progress import BUSY_PHASES, WorkPhase
from swarmp2p.peer.status.round_log import MissedRoundTracker, _is_hindered
from tests.core.builders import T0, a_store, collecting, member, merging


def warnings_for(
    views: list[View], store: LocalState, phase: WorkPhase = WorkPhase.TRAINING, hindered: bool = False
) -> list[str]:
    late = MissedRoundTracker()
    return [
        text
        for view in views
        if (text := late.check(view, store, dict.fromkeys(BUSY_PHASES, 1) | {phase: 80}, T0, hindered))
    ]


def without_me(rounds: range) -> list[View]:
    """Rounds that are sealed without member 0."""
    return [replace(merging(), round=i, head_round=i - 1, submitted=0b1110, included=0b1110) for i in rounds]


@pytest.mark.parametrize(
    ("phase", "reason"),
    [
        (WorkPhase.TRAINING, "80 s training. Use smaller batches"),
        (WorkPhase.VALIDATING, "80 s validating. Use fewer validation rows"),
        (WorkPhase.DOWNLOADING, "80 s downloading. Use a faster network connection"),
    ],
)
def test_repeatedly_late_member_is_warned_with_the_cause(phase: WorkPhase, reason: str) -> None:
    store = a_store(others_ready=SubmissionQuorumReachedTime(3, T0, 12.0))
    texts = warnings_for(without_me(range(3, 14)), store, phase)
    assert [text.split("late for ")[1].split(" rounds in a row")[0] for text in texts] == ["2", "4", "8"]
    assert all("The other members are ready after 12 s" in text and reason in text for text in texts)


def test_no_warning_for_isolated_pre_start_or_otherwise_explained_misses() -> None:
    assert not warnings_for(
        [*without_me(range(3, 4)), replace(merging(), round=4), *without_me(range(5, 6))], a_store()
    )
    assert not warnings_for(without_me(range(3, 14)), a_store(started_at=T0 + 1))
    assert not warnings_for(without_me(range(3, 14)), a_store(), hindered=True)


def test_repeatedly_excluded_update_causes_a_warning() -> None:
    views = [
        replace(collecting(), round=i + 1, head_round=i, included=0b1110, members=(member(0, last_round=i),))
        for i in range(3, 6)
    ]
    assert [text.partition(". ")[0] for text in warnings_for(views, a_store())] == [
        "This member's update was left out of 2 rounds in a row because the other members could not download it in time"
    ]
    assert not warnings_for([replace(view, included=0b1111) for view in views], a_store())


@pytest.mark.parametrize("is_connected", [False, True])
def test_a_member_without_connections_is_hindered_and_not_slow(is_connected):
    assert _is_hindered(merging(), a_store(), None, is_connected=is_connected) == (not is_connected)
