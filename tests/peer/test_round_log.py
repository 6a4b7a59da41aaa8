"""How each round ended for this member, in the log."""

from dataclasses import replace

import pytest

from swarmp2p.core.chain_view import View
from swarmp2p.core.local_state import LocalState, SubmissionQuorumReachedTime, WeightsAwaitingMasking
from swarmp2p.core.messages import Objection, Signed
from swarmp2p.core.types import UpdateObjectionReason
from swarmp2p.peer.round_log import RoundSummarizer
from tests.core.builders import T0, a_store, address, collecting, in_round, merging

FOUR = 0b1111


def ended(store: LocalState, trouble: str = "", *, included: int = FOUR, merged: bool = True, out: int = 0) -> str:
    """What is said when the round that this store knows is over."""
    log, sealed = RoundSummarizer(), merging()
    assert log.check(sealed, store) == "", "earlier rounds are no news"
    after: View = replace(collecting(), round=sealed.round + 1, members=sealed.members, out=out)
    if merged:
        after = replace(after, head_round=sealed.round, included=included)
    said = log.check(after, store, trouble)
    assert log.check(after, store, trouble) == "", "once"
    return said


def objecting(store: LocalState, reason: UpdateObjectionReason) -> LocalState:
    """Two others cannot have this member's update, or found it wrong."""
    current = in_round(merging(), store)
    for index in (1, 2):
        body = Objection(current.round, current.inputs, 0, reason, 0)
        assert current.add(Signed(body, address(index), b""))
    return store


def test_who_was_in_it() -> None:
    store = a_store()
    in_round(merging(), store)
    assert ended(store) == f"Round {merging().round} merged 4 updates, including this member's"


def test_the_first_round_in_a_row_without_it_is_worth_a_warning() -> None:
    log, store, view = RoundSummarizer(), a_store(), collecting()
    log.check(view, store)
    misses = []
    for included in (0b1110, FOUR, 0b1110, 0b1110, FOUR):
        view = replace(view, head_round=view.round, round=view.round + 1, included=included)
        assert log.check(view, store)
        misses.append(log.should_warn)
    assert misses == [False, False, True, False, False], "who has just come misses the round that is under way"


@pytest.mark.parametrize(
    ("reason", "why"),
    [
        (UpdateObjectionReason.UNAVAILABLE, "could not download the update in time"),
        (UpdateObjectionReason.INVALID, "found invalid values in the update"),
    ],
)
def test_whose_update_others_left_out(reason: UpdateObjectionReason, why: str) -> None:
    said = ended(objecting(a_store(), reason), included=0b1110)
    assert "merged 3 updates, but not this member's" in said
    assert why in said
    assert (f"0x{address(1).hex()}" in said) == (reason is UpdateObjectionReason.UNAVAILABLE)


def test_an_exclusion_without_known_objections_is_not_attributed_only_to_a_group_or_a_vote():
    store = a_store()
    in_round(merging(), store)
    assert "objections that did not reach this peer" in ended(store, included=0b1110)


def test_who_was_too_late_and_what_kept_it() -> None:
    store = a_store(others_ready=SubmissionQuorumReachedTime(merging().round, T0, 12.0))
    in_round(replace(merging(), submitted=0b1110), store)
    said = ended(store, "The disk is full.", included=0b1110)
    assert said.endswith("the update was not ready when the other members finished (after 12 s); The disk is full.")


@pytest.mark.parametrize(
    ("out", "trained", "why"),
    [(0b1, True, "this member is suspended"), (0, False, "this member has finished training")],
)
def test_who_gives_no_masked_update_on_purpose(out: int, trained: bool, why: str) -> None:
    store = a_store(draft=WeightsAwaitingMasking(merging().head, bytes(32), 1, trained))
    in_round(replace(merging(), submitted=0b1110), store)
    assert f"not this member's: {why}" in ended(store, included=0b1110, out=out)


def test_a_round_that_merged_nothing() -> None:
    said = ended(objecting(a_store(), UpdateObjectionReason.UNAVAILABLE), merged=False)
    assert (
        said == f"Round {merging().round} was aborted without a new model: the updates of 0x{address(0).hex()} could "
        f"not be downloaded"
    )
    store = a_store()
    in_round(merging(), store)
    assert ended(store, merged=False).endswith(
        "aborted without a new model: the members did not agree on the aggregated model in time"
    )
