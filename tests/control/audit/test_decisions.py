"""The audit checks the signatures, order and effects of votes and invitations."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from swarmp2p.common.identity import Key, keccak256
from swarmp2p.core.contract_events import (
    Enrolled,
    Expelled,
    Left,
    Reopened,
    RolledBack,
    Sealed,
    Stopped,
    SwarmContractEvent,
    UnseenCall,
)
from swarmp2p.core.eip712 import signing_digest
from swarmp2p.core.types import VoteKind
from tests.control.audit.eventful_run import eventful_run
from tests.control.audit.eventful_support import OTHER, change, found, with_call, with_vote
from tests.control.audit.honest_run import Run

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def run() -> Run:
    return eventful_run()


DECISIONS = [(Expelled, 3, 0), (RolledBack, 5, 1), (Stopped, 8, 2), (Reopened, 8, 3)]


@pytest.mark.parametrize(("kind", "round_", "number"), DECISIONS)
def test_vote_needs_a_majority_of_distinct_signers(
    run: Run, kind: type[SwarmContractEvent], round_: int, number: int
) -> None:
    fewer = change(run, kind, lambda each: with_call(each, signatures=each.call.signatures[1:]), round_)
    finding = found(run, fewer)
    assert (finding.round, finding.what) == (round_, f"vote {number}")
    assert finding.found.startswith("TooFewVotes(")
    twice = change(run, kind, lambda each: with_call(each, signatures=each.call.signatures[:1] * 5), round_)
    assert found(run, twice).found.startswith("TooFewVotes(1, ")


def test_signatures_of_expelled_and_departed_members_do_not_count(run: Run) -> None:
    def signed_by(each: Any, name: str) -> Any:
        signature = run.keys[name].sign(signing_digest(each.call.vote, run.evidence.domain, keccak256))
        return with_call(each, signatures=(*each.call.signatures[1:], signature))

    for kind, round_, names in ((Expelled, 3, ("dave",)), (RolledBack, 5, ("dave", "erin"))):
        for name in names:
            changed = change(run, kind, lambda each, name=name: signed_by(each, name), round_)  # type: ignore[misc]
            assert found(run, changed).found.startswith("TooFewVotes(")
    assert run.audit(change(run, RolledBack, lambda each: signed_by(each, "carol"))).finding is None


@pytest.mark.parametrize(("kind", "round_", "number"), DECISIONS)
def test_altered_or_missing_vote_call_is_detected(
    run: Run, kind: type[SwarmContractEvent], round_: int, number: int
) -> None:
    for words, error in (
        ({"ballot": 7}, "WrongBallot"),
        ({"kind": VoteKind.EXPEL_AND_SLASH}, "TooFewVotes"),
        ({"arg": 5}, "TooFewVotes"),
        ({"deadline": 1}, "VoteExpired"),
    ):
        finding = found(run, change(run, kind, lambda each, words=words: with_vote(each, **words), round_))  # type: ignore[misc]
        assert (finding.what, finding.found.partition("(")[0]) == (f"vote {number}", error)
    relayed = change(run, kind, lambda each: replace(each, call=None), round_)
    assert found(run, relayed).what == f"transaction that executed vote {number}"


def test_signatures_missing_from_calldata_are_reported_as_unverified(run: Run) -> None:
    """A wallet contract can supply signatures from its storage, which is not a discrepancy."""
    for kind, round_, number in DECISIONS:
        report = run.audit(change(run, kind, lambda each: replace(each, call=UnseenCall()), round_))
        assert (report.finding, report.unseen) == (None, [f"which accounts signed vote {number} in round {round_}"])
        assert report.votes[number].signers == ()
        assert (
            f"Could not verify which accounts signed vote {number} in round {round_}, "
            "because another contract supplied the signatures."
        ) in list(report.lines())
    report = run.audit(change(run, Enrolled, lambda each: replace(each, call=UnseenCall())))
    alice = run.address("alice").hex()
    assert (report.finding, report.unseen[0]) == (None, f"which accounts invited 0x{alice} in round 1")


def test_altered_expulsion_target_is_detected(run: Run) -> None:
    changed = change(run, Expelled, lambda each: replace(each, address=run.address("carol")))
    assert found(run, changed).what.startswith("field address of the contract event Expelled for")


def test_expelled_members_update_kept_in_the_round_is_detected(run: Run) -> None:
    kept = change(run, Expelled, lambda each: replace(each, banned=False))
    assert found(run, kept).what.startswith("field banned of the contract event Expelled for 0x")
    on_roster = change(run, Sealed, lambda each: replace(each, roster=31), 3)
    assert found(run, on_roster).what == "field roster of the contract event Sealed"


def test_altered_rollback_or_reopen_target_is_detected(run: Run) -> None:
    for kind in (RolledBack, Reopened):
        changed = change(run, kind, lambda each: replace(each, head=OTHER))
        assert found(run, changed).what == f"field head of the contract event {kind.__name__}"

    def to(round_: int) -> Callable[[Any], Any]:
        return lambda each: with_vote(replace(each, to_round=round_), arg=round_)

    # The vote's signatures are for another round: that shows first.
    assert found(run, change(run, RolledBack, to(1))).what == "vote 1"


def test_omitted_events_are_detected(run: Run) -> None:
    for kind, round_ in ((Left, 5), (Expelled, 3), (RolledBack, 6), (Reopened, 9), (Stopped, 8)):
        assert found(run, change(run, kind, lambda _: None)).round in (round_, round_ - 1)


def test_altered_enrollment_is_detected(run: Run) -> None:
    for changed, what in (
        (lambda each: with_call(each, signatures=()), "TooFewInviters(0, 0)"),
        (lambda each: with_call(each, signatures=(Key.from_seed("x").sign(OTHER),)), "TooFewInviters(0, 0)"),
        (lambda each: with_call(each, sender=bytes(20)), "NotInvitee()"),
        (lambda each: with_call(each, invite=replace(each.call.invite, term=1)), "WrongTerm()"),
        (lambda each: with_call(each, invite=replace(each.call.invite, purpose=OTHER)), "WrongPurpose()"),
        (lambda each: with_call(each, invite=replace(each.call.invite, deadline=1)), "InvitationExpired()"),
        (lambda each: with_call(each, invite=replace(each.call.invite, stake=1)), "TooFewInviters(0, 0)"),
        (lambda each: replace(each, max_weight=7), "7"),
        (lambda each: replace(each, index=7), "7"),
        (lambda each: replace(each, call=None), "a different call"),
    ):
        finding = found(run, change(run, Enrolled, changed))
        assert (finding.round, finding.found) == (1, what)
