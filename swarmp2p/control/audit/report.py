"""The result of an audit: the verified rounds and votes, and the first discrepancy."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from typing import Any, NoReturn

from swarmp2p.common.paged import PagedList
from swarmp2p.control.terms.ballot import describe_vote
from swarmp2p.core.mask_groups import SecureAggregationGroup
from swarmp2p.core.messages import Vote
from swarmp2p.core.types import Address, Digest, VoteKind
from swarmp2p.dataplane.content.unixfs import cid_text


@dataclass(frozen=True, slots=True)
class AuditDiscrepancy:
    """A discrepancy that an audit found. `what` names the subject that was checked."""

    round: int
    """The round in which the discrepancy occurred, or 0 if it concerns the swarm as a whole."""
    what: str
    expected: str
    found: str

    def __str__(self) -> str:
        location = f"round {self.round}" if self.round else "the swarm"
        return f"{location}: {self.what}: expected {self.expected}, found {self.found}"


class DiscrepancyError(Exception):
    """An internal signal that stops an audit at a discrepancy, which becomes the report's finding."""

    def __init__(self, finding: AuditDiscrepancy) -> None:
        super().__init__(str(finding))
        self.finding = finding


def raise_discrepancy(round_: int, subject: str, expected: object, found: object) -> NoReturn:
    """Stop the audit with a finding that `subject` was `found` instead of `expected`."""
    raise DiscrepancyError(
        AuditDiscrepancy(round_, subject, format_value_for_display(expected), format_value_for_display(found))
    )


def raise_discrepancy_if_unequal(round_: int, subject: str, expected: object, found: object) -> None:
    """Stop the audit with a finding unless `expected` equals `found`."""
    if expected != found:
        raise_discrepancy(round_, subject, expected, found)


def format_value_for_display(value: object) -> str:
    """Format a value for an audit report, with bytes in hexadecimal."""
    return "0x" + value.hex() if isinstance(value, bytes) else str(value)


@dataclass(frozen=True, slots=True)
class MemberUpdateInRound:
    """A member's update in a round, and whether it was included in the merge."""

    address: Address
    index: int
    digest: Digest
    weight: int
    included: bool
    banned: bool = False
    """Whether a vote forced the update's exclusion."""


@dataclass(slots=True)
class MergeRecomputationResult:
    """The outcome of recomputing one round's merge from the stored files."""

    merged_held: bool
    """Whether the merged model is stored completely and hashes to its CID."""
    slices: list[int] = field(default_factory=list)
    """The slices that were merged again and matched their attested digests."""
    missing: list[Address] = field(default_factory=list)
    """The members whose updates are missing or incomplete. The protocol allows members to delete updates."""
    earlier_missing: list[Digest] = field(default_factory=list)
    """The earlier models that the merge rule needs and that are not stored."""


@dataclass(frozen=True, slots=True)
class AuditedVote:
    """The audit's record of a verified vote of the members that the contract executed."""

    round: int
    """The round in which the vote was executed."""
    vote: Vote
    signers: tuple[Address, ...]
    """The signers that count, ordered by member index: voters with an unexpired membership, except the vote's target."""
    voters: int
    """The number of voters at the time, of whom more than half had to sign."""
    block_timestamp: int

    def __str__(self) -> str:
        return (
            f"vote {self.vote.ballot} in round {self.round}: {describe_vote(self.vote)},"
            f" signed by {len(self.signers)} of {self.voters} voters"
        )


@dataclass(slots=True)
class AuditedTrainingRound:
    """The audit's record of a verified training round that produced a merged model."""

    round: int
    parent_round: int
    parent: Digest
    """The digest of the model from which the round's updates were trained."""
    merged: Digest
    inputs: tuple[MemberUpdateInRound, ...]
    k: int
    """The number of slices into which the merge was divided."""
    slices: tuple[Digest, ...]
    signers: tuple[Address, ...]
    """The members that attested the merged model."""
    block_number: int
    """The block in which the merge was recorded."""
    groups: tuple[SecureAggregationGroup, ...] = ()
    """The mask groups whose updates were merged, if the swarm uses secure aggregation."""
    left_by: int | None = None
    """The number of the vote that removed this round from the head's lineage, or `None` if the head descends from it."""
    content: MergeRecomputationResult | None = None
    """The outcome of recomputing the merge, or `None` if the files were not checked."""

    @property
    def included(self) -> tuple[MemberUpdateInRound, ...]:
        """The members' model updates that were aggregated in this round, in the order of aggregation."""
        return tuple(sorted((update for update in self.inputs if update.included), key=lambda update: update.address))

    @property
    def recomputed(self) -> bool:
        """Whether the audit recomputed this round's entire merged model and got the recorded content hash (CID)."""
        return self.content is not None and len(self.content.slices) == self.k

    def summary(self) -> str:
        """Describe in one line the round's model updates, the members that signed its result, and the state of its
        stored files.
        """
        text = (
            f"aggregated from {len(self.included)} of {len(self.inputs)} updates, signed by {len(self.signers)} "
            f"member{'s' * (len(self.signers) != 1)}"
        )
        if self.left_by is not None:
            text += f"; discarded by vote {self.left_by}"
        if self.content is None:
            return text
        if not self.content.merged_held:
            text += "; the model file is no longer stored"
        if self.recomputed:
            return text + "; recomputed with an identical result"
        missing = (
            [f"updates from {', '.join(map(format_value_for_display, self.content.missing))}"]
            if self.content.missing
            else []
        )
        missing += ["earlier global models"] if self.content.earlier_missing else []
        return (
            text
            + f"; recomputed {len(self.content.slices)} of {self.k} model slices, missing files: {' and '.join(missing)}"
        )


@dataclass(slots=True)
class AuditReport:
    """The outcome of an audit."""

    chain_id: int
    contract: Address
    manifest: Digest
    genesis: Digest
    head: Digest
    size: int
    """The size of a model in bytes."""
    update_size: int
    """The size of an update in bytes."""
    rounds: PagedList[AuditedTrainingRound] = field(default_factory=PagedList)
    """The verified merged rounds in ascending order, including those orphaned by a rollback or a reopening."""
    votes: list[AuditedVote] = field(default_factory=list)
    """The verified votes, ordered by number."""
    unseen: list[str] = field(default_factory=list)
    """Descriptions of the decisions that are taken on trust, because another contract supplied signatures that no
    transaction shows.
    """
    finding: AuditDiscrepancy | None = None
    first_round: int = 1
    """The first round that the audit covers. The state before a later one is taken on trust from a checkpoint."""
    has_checkpoint: bool = False

    @property
    def passed(self) -> bool:
        """Whether the audit found no discrepancy."""
        return self.finding is None

    @property
    def lineage(self) -> Sequence[AuditedTrainingRound]:
        """The training rounds that led to the swarm's current model, in ascending order."""
        return PagedList((item for item in self.rounds if item.left_by is None), is_frozen=True)

    def describe_coverage(self) -> str:
        """Say which rounds an audit from a checkpoint covers and what it trusts, or return "" if it covers all."""
        if not self.has_checkpoint:
            return ""
        return (
            f"The audit covers only the rounds from the contract's round {self.first_round} on. It trusts the record's "
            "checkpoint for the members, the votes and the models before that round."
        )

    def lines(self) -> Iterator[str]:
        """Yield the human-readable report: one line per round and per vote, followed by the discrepancy or a
        confirmation.
        """
        votes = list(self.votes)
        for item in self.rounds:
            while votes and votes[0].round <= item.round:
                yield str(votes.pop(0))
            yield f"round {item.round}: {cid_text(item.merged, self.size)} {item.summary()}"
        yield from map(str, votes)
        yield from (
            f"Could not verify {item}, because another contract supplied the signatures." for item in self.unseen
        )
        if self.finding is not None:
            yield f"Audit failed: {self.finding}."
            return
        genesis, head = cid_text(self.genesis, self.size), cid_text(self.head, self.size)
        origin = "a model before the checkpoint" if self.has_checkpoint else f"the initial model {genesis}"
        merges = sum(item.left_by is None for item in self.rounds)
        orphaned_count = len(self.rounds) - merges
        orphaned_note = (
            f"; {orphaned_count} more {'was' if orphaned_count == 1 else 'were'} discarded by vote"
            if orphaned_count
            else ""
        )
        yield (
            f"Audit passed: the latest global model {head} descends from {origin} "
            f"through {merges} aggregation{'s' * (merges != 1)}{orphaned_note}."
        )
        if self.has_checkpoint:
            yield self.describe_coverage()

    @contextmanager
    def capture_finding(self) -> Iterator[None]:
        """Record a `DiscrepancyError` from the `with` block as the report's finding, and suppress it."""
        try:
            yield
        except DiscrepancyError as error:
            self.finding = error.finding


def report_to_json(report: AuditReport) -> dict[str, Any]:
    """Convert an audit report to a dictionary for `iter_json`. Its `rounds` are an iterator."""
    finding = report.finding
    return {
        "fits": report.passed,
        "chain_id": report.chain_id,
        "contract": format_value_for_display(report.contract),
        "manifest": cid_text(report.manifest, 0),
        "genesis": cid_text(report.genesis, report.size),
        "head": cid_text(report.head, report.size),
        "rounds": (_round_to_json(item, report) for item in report.rounds),
        "votes": [_vote_to_json(item) for item in report.votes],
        "unseen": report.unseen,
        "checkpoint": {"first_round": report.first_round} if report.has_checkpoint else None,
        "finding": None if finding is None else asdict(finding),
    }


def _vote_to_json(report: AuditedVote) -> dict[str, Any]:
    vote = report.vote
    return {
        "ballot": vote.ballot,
        "round": report.round,
        "time": report.block_timestamp,
        "kind": vote.kind.name,
        "target": format_value_for_display(vote.target)
        if vote.kind in (VoteKind.EXPEL, VoteKind.EXPEL_AND_SLASH)
        else None,
        "arg": vote.arg,
        "signers": [format_value_for_display(signer) for signer in report.signers],
        "voters": report.voters,
    }


def _round_to_json(report: AuditedTrainingRound, audit_report: AuditReport) -> dict[str, Any]:
    content, size = report.content, audit_report.size
    return {
        "round": report.round,
        "parent_round": report.parent_round,
        "parent": cid_text(report.parent, size),
        "merged": cid_text(report.merged, size),
        "block": report.block_number,
        "left_by": report.left_by,
        "inputs": [
            {
                "address": format_value_for_display(item.address),
                "index": item.index,
                "cid": cid_text(item.digest, audit_report.update_size),
                "weight": item.weight,
                "included": item.included,
                "banned": item.banned,
            }
            for item in report.inputs
        ],
        "slices": [item.hex() for item in report.slices],
        "signers": [format_value_for_display(item) for item in report.signers],
        "content": None
        if content is None
        else {
            "merged_held": content.merged_held,
            "recomputed_slices": content.slices,
            "recomputed": report.recomputed,
            "updates_missing": [format_value_for_display(item) for item in content.missing],
            "earlier_models_missing": [cid_text(item, size) for item in content.earlier_missing],
        },
    }
