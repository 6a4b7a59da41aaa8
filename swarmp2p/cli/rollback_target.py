"""The note that keeps a voter from taking the contract's round in a rollback for the training's round."""

from typing import TYPE_CHECKING, TypeGuard

from swarmp2p.core.types import VoteKind

if TYPE_CHECKING:
    from swarmp2p.control.terms.ballot import Ballot
    from swarmp2p.core.training_summary import TrainingSummary


def is_rollback(document: object) -> "TypeGuard[Ballot]":
    from swarmp2p.control.terms.ballot import Ballot

    return isinstance(document, Ballot) and document.vote.kind is VoteKind.ROLLBACK


def describe_rollback_target(document: object, summary: "TrainingSummary | None") -> str:
    """Return the words to append to a proposal. They are empty unless it is a rollback whose two numbers may differ."""
    if summary is None or not is_rollback(document):
        return ""
    number = summary.round_of_model(document.vote.arg)
    if number == document.vote.arg:
        return ""
    if number is None:
        return " of the contract (`swarmp2p rounds` shows which round of the training that is)"
    return f" of the contract, which is from round {number} of the training"
