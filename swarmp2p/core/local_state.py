"""A peer's in-memory protocol state, which is the second argument of `decide_peer_actions`.

Only `core.facts.step` and the functions of `core.peer_action_outcomes` change it. Everything that must survive a crash is
in the journal instead: the peer's signatures, its update and its validation reports
(docs/reference/protocol.md, section 10).
"""

import math
from collections import Counter
from dataclasses import dataclass, field
from itertools import chain, zip_longest
from typing import Any

from swarmp2p.core.actions import SendReport, SendUpdate
from swarmp2p.core.best_model import ScoreComparison
from swarmp2p.core.capacity import CapacityAnnouncement, PlanAdvice
from swarmp2p.core.chain_view import Member, View, find_member_by_index
from swarmp2p.core.contributions import RoleNotice
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.mask_groups import SecureAggregationGroup, groups_with_all_members_present
from swarmp2p.core.member_status import StatusHistory
from swarmp2p.core.messages import Attestation, Claim, Objection, RoundMessage, Signed
from swarmp2p.core.progress import WaitRecord
from swarmp2p.core.types import (
    NO_DIGEST,
    Address,
    Bitmap,
    Digest,
    Phase,
    UpdateObjectionReason,
    ValidationReportFlag,
    bitmap_of,
)
from swarmp2p.core.wait_reasons import Wait, WaitReason

MAX_MESSAGES_PER_SIGNER = 512
"""The most messages kept per signer and round. This allows claims for 16 slices under about 30 exclusion masks."""


@dataclass(frozen=True, slots=True)
class PublishedModelUpdate:
    """This member's published model update, trained from the model `base`, which is or may become the global model."""

    base: Digest
    digest: Digest
    weight: int
    trained: bool = True
    """False if the learner had finished training and submitted the weights that it already had."""
    round: int = 0
    """The only closed round for which the update is masked, or 0 if it is not masked."""


@dataclass(frozen=True, slots=True)
class WeightsAwaitingMasking:
    """Trained weights that await masking for secure aggregation. They exist only in memory and may be masked once."""

    base: Digest
    """The digest of the model from which the weights were trained."""
    key: Digest
    """The public mask key with which this member joins an open round."""
    weight: int
    trained: bool = True
    """False if the learner had finished training and supplied the weights that it already had."""


@dataclass(frozen=True, slots=True)
class ModelValidationReport:
    """This member's validation result for a merged global model. `metric` is in fixed point with 6 decimals."""

    head: Digest
    metric: int
    flags: ValidationReportFlag


@dataclass(frozen=True, slots=True)
class MergedModelSignatureQuorum:
    """Enough members' signatures on the same merged model (attestations) for the contract's `finalize` to accept it.

    Every slice of the model was recomputed by a quorum (`Config.q`) of the signers.
    """

    merged: Digest
    """The merged model's digest, or `NO_DIGEST` if q members want to abort the round."""
    slices: tuple[Digest, ...]
    signatures: tuple[Signed, ...]


@dataclass(slots=True)
class RoundMergeState:
    """What a peer knows about the aggregation of one round that is sealed (closed to further updates).

    It is replaced when the sealed round's number or set of updates changes.
    """

    round: int
    inputs: Digest
    seal_seen_at: float
    """The time on the peer's monotonic clock at which it first saw the round sealed."""
    members: tuple[Member, ...] = ()
    """The roster sorted by index, with the updates and weights as sealed. The view loses them at the next submission."""
    k: int = 0
    """The number of slices in this round."""
    head: Digest = NO_DIGEST
    """The model from which this round's updates were trained."""
    submitted: Bitmap = 0
    """The members that submitted an update to this round. Only these can be excluded."""
    claim_arrivals: list[float] = field(default_factory=list)
    """The times at which this peer saw the round's claims, in ascending order."""
    claimed_at: dict[Bitmap, float] = field(default_factory=dict)
    """For each exclusion mask, the time at which every slice first had q matching claims."""
    covered_at: dict[Bitmap, float] = field(default_factory=dict)
    """For each exclusion mask, the time at which the attestations first covered every slice q times."""
    covers: dict[Bitmap, MergedModelSignatureQuorum] = field(default_factory=dict)
    """For each exclusion mask, the attestations that cover every slice q times.

    The first choice is kept, so that a later attestation does not change a transaction that is already being sent.
    """
    leaf_lists: set[int] = field(default_factory=set)
    """The members whose update's leaf list this peer holds and has verified against the digest."""
    failing_since: dict[int, float] = field(default_factory=dict)
    """For each member whose update no peer could serve, the time of the first failure since the last success."""
    invalid: dict[int, int] = field(default_factory=dict)
    """For each member whose update this peer found invalid, the index of the invalid chunk."""
    groups: tuple[SecureAggregationGroup, ...] = ()
    """The groups of members that masked their updates together. Empty without secure aggregation."""
    blamed: Bitmap = 0
    """The members held responsible for sums of masked updates that this peer found invalid."""
    refuted: set[tuple[Address, int, int]] = field(default_factory=set)
    """The (objector, member, chunk) of each INVALID objection that this peer checked and found to be false."""
    signed: dict[Address, dict[tuple[Any, ...], Signed]] = field(default_factory=dict)
    """All verified messages, including this peer's, by signer and then by subject. See `add`."""
    signers: dict[tuple[Any, ...], dict[Address, Signed]] = field(default_factory=dict)
    """The messages of `signed`, by subject and then by signer, so that a lookup need not scan all members."""
    uncounted: set[Address] = field(default_factory=set)
    """The signers that are no longer members, whose messages the contract does not count (section 4, finalize).

    Other members must take their place. This includes node keys that were replaced, because otherwise one owner could
    register enough keys to count as q members.
    """
    computed: dict[tuple[Bitmap, int], Digest] = field(default_factory=dict)
    """The digest of each slice that this peer merged, by (exclusion mask, slice)."""
    slice_lists: dict[Digest, bytes] = field(default_factory=dict)
    """The known leaf lists of merged slices, by slice digest."""
    slices_held: set[tuple[Bitmap, int, Digest]] = field(default_factory=set)
    """The merged slices whose chunks are all stored and verified. Those that this peer merged are also flushed."""
    roots: dict[tuple[Bitmap, tuple[Digest, ...]], Digest] = field(default_factory=dict)
    """The merged model digests that this peer built from leaf lists, by (exclusion mask, slice digests)."""
    download_progress_at: float | None = None
    """The time at which data last arrived for this peer's own slices, or for the merged model before any failover."""

    def matches_view(self, view: View) -> bool:
        """Return whether the snapshot `view` of the contract's state shows this round in its merging phase."""
        return view.phase is Phase.MERGING and (self.round, self.inputs) == (view.round, view.inputs)

    def expand_to_groups(self, excluded: Bitmap) -> Bitmap:
        """Extend a bitmap of excluded updates to each whole secure aggregation group with an excluded or missing
        update.

        A group's masks cancel only if its sum contains all of its members' updates.
        """
        if not self.groups:
            return excluded
        return self.submitted & ~bitmap_of(
            chain(*groups_with_all_members_present(self.groups, self.submitted & ~excluded))
        )

    def member(self, index: int) -> Member:
        """Return the member with the given index from the roster, the members whose updates belong to this round.

        Raises:
            SwarmError: If the roster has no such member.
        """
        member = find_member_by_index(self.members, index)
        if member is None:
            raise SwarmError(f"The member with index {index} is no longer a participant in round {self.round}.")
        return member

    def has_slice(self, excluded: Bitmap, slice_: int, digest: Digest) -> bool:
        """Return whether all chunks of one slice of the merged model are stored, whether or not they are flushed."""
        return self.computed.get((excluded, slice_)) == digest or (excluded, slice_, digest) in self.slices_held

    def is_valid_for_round(self, body: RoundMessage) -> bool:
        """Return whether a message names this round and refers only to model slices and members that exist in it."""
        if (body.round, body.inputs) != (self.round, self.inputs):
            return False
        if isinstance(body, Objection):
            return find_member_by_index(self.members, body.member) is not None
        if body.excluded & ~self.submitted:
            return False
        if isinstance(body, Claim):
            return body.slice < self.k
        return len(body.slices) == (0 if body.merged == NO_DIGEST else self.k) and not body.mask >> len(body.slices)

    def add(self, message: Signed, *, own: bool = False) -> bool:
        """Store a verified message of this round, and return whether it contained new information.

        For each signer, this keeps one claim (a signed slice digest) per (excluded, slice), one attestation (a
        signature on the merged model) per (excluded, merged, slices), and one objection (a report of a bad update) per
        (member, reason), up to `MAX_MESSAGES_PER_SIGNER` in total. An attestation replaces the stored one only if its
        mask has a slice that the stored one lacks. This peer's own messages (`own`) are exempt from the limit and from
        `is_valid_for_round`.

        Of two contradictory claims, the first is kept. `money.misconduct_proofs` reports the contradiction.
        """
        body = message.body
        if (body.round, body.inputs) != (self.round, self.inputs) or not (own or self.is_valid_for_round(body)):
            return False
        key: tuple[Any, ...]
        if isinstance(body, Claim):
            key = ("claim", body.excluded, body.slice)
        elif isinstance(body, Attestation):
            key = ("attestation", body.excluded, body.merged, body.slices)
        else:
            key = ("objection", body.member, body.reason)
        signer_messages = self.signed.setdefault(message.signer, {})
        known = signer_messages.get(key)
        if known is not None:
            if not isinstance(body, Attestation) or not isinstance(known.body, Attestation):
                return False
            if body.mask | known.body.mask == known.body.mask:
                return False
        elif len(signer_messages) >= MAX_MESSAGES_PER_SIGNER and not own:
            return False
        signer_messages[key] = self.signers.setdefault(key, {})[message.signer] = message
        return True

    def statements_by(self, signer: Address, excluded: Bitmap) -> list[Signed]:
        """Return the results that one member has signed for the merge that omits the updates in the bitmap `excluded`.

        These are its claims (digests of model slices) and attestations (digests of the whole merged model).
        """
        return [m for key, m in self.signed.get(signer, {}).items() if key[0] != "objection" and key[1] == excluded]

    def messages(self) -> list[Signed]:
        """Return all stored messages, interleaved by signer.

        If the list is truncated, one signer's many messages therefore cannot crowd out those of the others.
        """
        layers = zip_longest(*(self.signed[signer].values() for signer in sorted(self.signed)))
        return [message for layer in layers for message in layer if message is not None]

    def claims(self, excluded: Bitmap, slice_: int) -> dict[Digest, set[Address]]:
        """Return the members that signed each digest for one slice of the model merged without the `excluded` updates."""
        by_digest: dict[Digest, set[Address]] = {}
        for signer, message in self.signers.get(("claim", excluded, slice_), {}).items():
            if isinstance(message.body, Claim) and signer not in self.uncounted:
                by_digest.setdefault(message.body.digest, set()).add(signer)
        return by_digest

    def attestations(self, excluded: Bitmap) -> dict[tuple[Digest, tuple[Digest, ...]], dict[Address, Signed]]:
        """Return members' signatures on the model merged without the `excluded` updates (attestations).

        They are grouped and sorted by the digests of the model and of its slices: (merged, slices).
        """
        by_result: dict[tuple[Digest, tuple[Digest, ...]], dict[Address, Signed]] = {}
        for key, by_signer in self.signers.items():
            if key[:2] == ("attestation", excluded) and not by_signer.keys() <= self.uncounted:
                by_result[key[2], key[3]] = {
                    signer: message for signer, message in by_signer.items() if signer not in self.uncounted
                }
        return dict(sorted(by_result.items()))

    def attested_exclusions(self) -> set[Bitmap]:
        """Return each bitmap of excluded updates for which there is at least one attestation.

        An attestation is a member's signature on the whole merged model, or its request to abort the round.
        """
        return {key[1] for key in self.signers if key[0] == "attestation"}

    def objected_members(self, reason: UpdateObjectionReason) -> Bitmap:
        """Return the members whose model updates were reported as unusable for the given reason."""
        return bitmap_of(key[1] for key in self.signers if key[0] == "objection" and key[2] == reason)

    def objectors(self, member: int, reason: UpdateObjectionReason) -> set[Address]:
        """Return the members that have reported one member's model update as unusable for the given reason."""
        return self.signers.get(("objection", member, reason), {}).keys() - self.uncounted


@dataclass(frozen=True, slots=True)
class SubmissionQuorumReachedTime:
    """A record of when enough other members had submitted for a round to proceed without this member."""

    round: int
    at: float
    """The time on the peer's monotonic clock."""
    elapsed: float
    """Seconds between the opening of the round and `at`."""


@dataclass(frozen=True, slots=True)
class SlowAggregationRecord:
    """A record of a round in which others aggregated the model slices assigned to this member before it did."""

    round: int
    backoff_rounds: int
    """The number of following rounds in which this member leaves its slices to the others."""
    seconds: float
    """Seconds between the seal and the time at which the others had finished."""


@dataclass(slots=True)
class PendingSubmission:
    """This member's update or final report, from when it is ready until the contract shows it."""

    action: SendUpdate | SendReport
    hold: Wait | None = None
    """The reason why it is not being sent yet. Once this is None, the submission is never held again."""
    held_since: dict[WaitReason, float] = field(default_factory=dict)
    """The time on the monotonic clock at which each reason first held it."""


@dataclass(slots=True)
class LocalState:
    """A peer's local protocol state: its loaded model, stored files, update, and knowledge of the current round."""

    me: Address
    weight: int
    """The weight that this peer declares for its updates."""
    applied: Digest | None = None
    """The last head that was loaded, validated and reported. None after a restart."""
    loaded: Digest | None = None
    """The model whose weights the learner has: the applied head, or the model expected to be the next head.

    It is None after a restart and while other weights are being loaded.
    """
    holds_final_model: bool = False
    """Whether the stopped swarm's best model has replaced `loaded` in the learner."""
    held: set[Digest] = field(default_factory=set)
    """The digests of the files that are completely stored."""
    update: PublishedModelUpdate | None = None
    draft: WeightsAwaitingMasking | None = None
    """The weights from which the next masked update is made, if the swarm uses secure aggregation."""
    report: ModelValidationReport | None = None
    """The validation result, with this member's own finding. `cast_vote` makes the vote from it."""
    round: RoundMergeState | None = None
    started_at: float = 0.0
    """The time on the peer's monotonic clock at which this process started."""
    unix_offset: float = 0.0
    """The offset that converts the peer's monotonic clock to Unix time, in which the contract's deadlines are given."""
    stop_seen_at: float | None = None
    statuses: dict[Address, StatusHistory] = field(default_factory=dict)
    """Each member's latest status, including this member's. Several of the fields below are derived from them."""
    final_models: dict[Address, Digest] = field(default_factory=dict)
    """The final head that each member has, if it will not report on it."""
    last_served_at: float = -math.inf
    """The time on the peer's monotonic clock at which another peer last downloaded content from it."""
    offline: frozenset[Address] = frozenset()
    """The members to which this peer has had no connection for some seconds. `core.presence` keeps it and the next three."""
    unseen: frozenset[Address] = frozenset()
    """The members that have never been connected, but are not offline yet."""
    seen: frozenset[Address] = frozenset()
    missing_since: dict[Address, float] = field(default_factory=dict)
    """The time on the monotonic clock since which each member without a connection has lacked one."""
    revoked: frozenset[Address] = frozenset()
    """The keys that the founder has revoked."""
    other_protocols: dict[Address, int] = field(default_factory=dict)
    """The protocol number of each connected node that has another one than this peer."""
    other_protocol_since: dict[Address, float] = field(default_factory=dict)
    """The time on the monotonic clock at which each member first had another number. Reconnecting does not reset it."""
    withdrawn_places: int = 0
    """At the founder, the number of promised members that will not come, because their tickets are revoked."""
    may_train: bool = True
    """False if this member has no learner, or its site has not approved the current round."""
    submission: PendingSubmission | None = None
    finished_rounds: dict[Address, int] = field(default_factory=dict)
    """The latest round for which each member, including this one, has announced that it has finished training.

    It is 0 if the member has withdrawn that.
    """
    end_requests: dict[Address, int] = field(default_factory=dict)
    """The ballot number at which each member whose training loop has ended has last asked to end the training."""
    end_requests_needed: int | None = None
    """The number of such members that end the training, or None if this swarm continues without them."""
    masking_partners: frozenset[Address] = frozenset()
    """The owners with whom this site has masked a table's sums, and without whom it masks no others."""
    max_submission_delay: int = 0
    """The seconds by which members may extend the contract's grace period, by delaying their submissions."""
    wait: WaitRecord = field(default_factory=WaitRecord)
    ready_rounds: dict[Address, int] = field(default_factory=dict)
    """The latest round for which each member has announced that its update is ready."""
    head_missing: tuple[Digest, float] | None = None
    """The digest of the head if it is not stored, and the time on the monotonic clock since which it has been missing."""
    others_ready: SubmissionQuorumReachedTime | None = None
    """The time at which the other members were ready, in the latest round in which this was observed."""
    outpaced: SlowAggregationRecord | None = None
    head_round: int | None = None
    """The round that produced the most recently observed head."""
    merged_rounds: int = 0
    """The number of merges at that time, including discarded ones."""
    pace: int = 0
    """The agreed seconds from a merge to the next round's training. The contract does not know them."""
    sits_out_until: float | None = None
    """The time on the monotonic clock at which to look for new data again, or None if the learner last had some."""
    sit_out_reason: str = ""
    """Why this member has too few rows to send an update, with a hint, or "" if it has enough."""
    has_unit_weight: bool = False
    """Whether the other members should be told that this one has the weight 1."""
    roles: dict[Address, RoleNotice] = field(default_factory=dict)
    """Each owner's latest statement on why it does not train normally. It is only for display."""
    role_senders: set[Address] = field(default_factory=set)
    """The owners of the other members that have announced an update with a role notice."""
    comparisons: dict[Address, ScoreComparison] = field(default_factory=dict)
    """Each member's latest comparison of a merged model with the best one, including this member's."""
    paused_until: float = 0.0
    """The Unix time until which the founder has paused the contract, because it hands the training over to another."""
    votes_on_initial_model: bool = False
    """Whether the initial model comes from an earlier contract, which has not compared it with the best one."""
    is_new_to_vote: bool = False
    """Whether the others may have compared models before this peer started, and it has not voted since."""
    needs_scores: bool = True
    """Whether the others' comparisons can change this member's vote on the head."""
    capacities: dict[Address, CapacityAnnouncement] = field(default_factory=dict)
    """Each member's latest announcement of its capacity, including this member's."""
    reports: dict[Address, CapacityAnnouncement] = field(default_factory=dict)
    """The latest capacities that members have reported to this one as their coordinator."""
    plan_changes: dict[int, Counter[Address | None]] = field(default_factory=dict)
    """For the current round, how often each member has changed its report, and under None the coordinator its advice."""
    advice: PlanAdvice | None = None
    """The coordinator's latest advice on the merge plan."""
    last_denial: tuple[int, int, int] | None = None
    """The `head_round`, `best_round` and `stale` of the view at this member's latest vote against a model."""

    def sealed_round(self, number: int) -> RoundMergeState:
        """Return what this peer knows about the aggregation of round `number`, which is closed to further updates.

        Raises:
            SwarmError: If that round is over.
        """
        if self.round is None or self.round.round != number:
            raise SwarmError(
                f"Training round {number} has already ended, so its aggregation state is no longer available."
            )
        return self.round
