"""How each round ended for this member, in the log."""

from dataclasses import replace

import pytest

from swarmp2p.core.chain_view import View
from swarmp2p.core.local_state import LocalState, SubmissionQuorumReachedTime, WeightsAwaitingMasking
from swarmp2p.core.messages import Objection, Signed
from swarmp2p.core.types import UpdateObjectionReason
from swarmp2p.peer.status.round_log import RoundSummarizer
from tests.core.builders import T0, a_store, address, collecting, in_round, merging

FOUR = 0b1111


def round_summary(
    store: LocalState, trouble: str = "", *, included: int = FOUR, merged: bool = True, out: int = 0
) -> str:
    """Return the message that is logged when the store's round ends."""
    log, sealed = RoundSummarizer(), merging()
    assert log.check(sealed, store, sealed.round - 1) == "", "earlier rounds are no news"
    after: View = replace(collecting(), round=sealed.round + 1, members=sealed.members, out=out)
    if merged:
        after = replace(after, head_round=sealed.round, included=included)
    said = log.check(after, store, sealed.round - (not merged), trouble)
    assert log.check(after, store, sealed.round - (not merged), trouble) == "", "once"
    return said


def objecting(store: LocalState, reason: UpdateObjectionReason) -> LocalState:
    """Add objections from two other members to this member's update."""
    current = in_round(merging(), store)
    for index in (1, 2):
        body = Objection(current.round, current.inputs, 0, reason, 0)
        assert current.add(Signed(body, address(index), b""))
    return store


def test_summary_reports_an_included_update() -> None:
    store = a_store()
    in_round(merging(), store)
    assert round_summary(store) == f"Round {merging().round} merged 4 updates, including this member's"


def test_only_the_first_of_consecutive_missed_rounds_warns() -> None:
    log, store, view = RoundSummarizer(), a_store(), collecting()
    log.check(view, store, view.head_round)
    misses = []
    for included in (0b1110, FOUR, 0b1110, 0b1110, FOUR):
        view = replace(view, head_round=view.round, round=view.round + 1, included=included)
        assert log.check(view, store, view.head_round)
        misses.append(log.should_warn)
    assert misses == [False, False, True, False, False], "who has just come misses the round that is under way"


@pytest.mark.parametrize(
    ("reason", "why"),
    [
        (UpdateObjectionReason.UNAVAILABLE, "could not download the update in time"),
        (UpdateObjectionReason.INVALID, "found invalid values in the update"),
    ],
)
def test_summary_gives_the_objection_to_an_excluded_update(reason: UpdateObjectionReason, why: str) -> None:
    said = round_summary(objecting(a_store(), reason), included=0b1110)
    assert "merged 3 updates, but not this member's" in said
    assert why in said
    assert (f"0x{address(1).hex()}" in said) == (reason is UpdateObjectionReason.UNAVAILABLE)


def test_an_exclusion_without_known_objections_is_given_no_cause():
    store = a_store()
    in_round(merging(), store)
    assert round_summary(store, included=0b1110).endswith("excluded, and this peer has received no objection to it")


def test_summary_gives_the_cause_of_a_late_update() -> None:
    store = a_store(others_ready=SubmissionQuorumReachedTime(merging().round, T0, 12.0))
    in_round(replace(merging(), submitted=0b1110), store)
    said = round_summary(store, "The disk is full.", included=0b1110)
    assert said.endswith("the update was not ready when the other members finished (after 12 s); The disk is full.")


@pytest.mark.parametrize(
    ("out", "trained", "why"),
    [(0b1, True, "this member is suspended"), (0, False, "this member has finished training")],
)
def test_summary_explains_an_intentionally_skipped_masked_update(out: int, trained: bool, why: str) -> None:
    store = a_store(draft=WeightsAwaitingMasking(merging().head, bytes(32), 1, trained))
    in_round(replace(merging(), submitted=0b1110), store)
    assert f"not this member's: {why}" in round_summary(store, included=0b1110, out=out)


def test_summary_explains_an_aborted_round() -> None:
    said = round_summary(objecting(a_store(), UpdateObjectionReason.UNAVAILABLE), merged=False)
    assert (
        said == f"Round {merging().round} was aborted without a new model: the updates of 0x{address(0).hex()} could "
        f"not be downloaded"
    )
    store = a_store()
    in_round(merging(), store)
    assert round_summary(store, merged=False).endswith(
        "aborted without a new model: the members did not agree on the aggregated model in time"
    )
