"""The actions that `decide_peer_actions` asks the peer's round driver to perform.

The driver starts the requested actions that are not running yet, and cancels those that are no longer requested. Every
action can be repeated, and can be derived again after a crash (docs/reference/protocol.md, section 1).
"""

from dataclasses import dataclass, field
from typing import TypeAlias

from swarmp2p.core.messages import Attestation, Claim, Objection, Signed
from swarmp2p.core.types import Bitmap, Digest, ValidationReportFlag
from swarmp2p.core.wait_reasons import Wait


@dataclass(frozen=True, slots=True)
class FetchFile:
    """An action that downloads a complete model: the current global model (the head), or its expected successor.

    On completion, the digest is added to `LocalState.held`.
    """

    digest: Digest
    round: int
    """The round that merges or merged the model, or 0 for the genesis model."""


@dataclass(frozen=True, slots=True)
class Apply:
    """An action that loads a stored model into the learner, unless it is already loaded, and validates it.

    On completion, `LocalState.loaded` is set. If the model is the current global model (the head), `LocalState.applied`
    and `LocalState.report` are set too.
    """

    digest: Digest
    round: int


@dataclass(frozen=True, slots=True)
class Train:
    """An action that trains the loaded model for one round's local batches and publishes the result as an update.

    On completion, `LocalState.update` is set.
    """

    base: Digest


@dataclass(frozen=True, slots=True)
class MaskDraft:
    """An action that masks this member's trained weights (the draft) for secure aggregation.

    The masks are for the members of a closed round, whose participants were fixed in advance.

    Masking consumes `LocalState.draft`. On completion, `LocalState.update` is set.
    """

    round: int


@dataclass(frozen=True, slots=True)
class TrainOn:
    """An action that continues training from this member's update while others still train or the round merges.

    The additional progress is applied on top of the merged model. The action runs until it is canceled.
    """

    update: Digest


@dataclass(frozen=True, slots=True)
class SendReady:
    """An action that sends the `ready` transaction, which changes this member's status from IDLE to ACTIVE."""

    round: int


@dataclass(frozen=True, slots=True)
class SendUpdate:
    """An action that sends the `submitUpdate` transaction, which records this member's model update on the chain.

    It also carries the member's validation result for the current global model (the head).
    """

    round: int
    digest: Digest
    weight: int
    metric: int
    flags: ValidationReportFlag


@dataclass(frozen=True, slots=True)
class SendAdvance:
    """An action that sends the `advance` transaction, which triggers the round transition that is due."""

    round: int
    idle: tuple[int, ...]
    attempt: int
    """The attempt number. It grows with time, so that a transaction that was lost or came too early is sent again."""


@dataclass(frozen=True, slots=True)
class SendStop:
    """An action that sends the `stopAbandoned` transaction, which stops a swarm that no longer merges."""

    round: int
    attempt: int
    """The attempt number. It grows with time, so that a transaction that was lost or came too early is sent again."""


@dataclass(frozen=True, slots=True)
class SendFinalize:
    """An action that sends the `finalize` transaction, which ends a round by recording its merged model.

    If `merged` is `NO_DIGEST`, the round is aborted instead.
    """

    round: int
    excluded: Bitmap
    merged: Digest
    slices: tuple[Digest, ...]
    signatures: tuple[Signed, ...]


@dataclass(frozen=True, slots=True)
class SendReport:
    """An action that sends this member's validation result for the final merged model after the swarm has stopped."""

    digest: Digest
    metric: int
    flags: ValidationReportFlag


@dataclass(frozen=True, slots=True)
class FetchLeafList:
    """An action that downloads the leaf list (chunk hashes) of a member's update from its author or any other peer.

    The result is recorded in `RoundMergeState.leaf_lists` or `RoundMergeState.failing_since`.
    """

    round: int
    index: int
    digest: Digest


@dataclass(frozen=True, slots=True)
class Verify:
    """An action that checks a chunk of a model update that another member has reported as invalid.

    The result is recorded in `RoundMergeState.invalid` or `RoundMergeState.refuted`.
    """

    round: int
    index: int
    digest: Digest
    chunk: int


@dataclass(frozen=True, slots=True)
class Merge:
    """An action that fetches, validates and aggregates one slice (chunk range) of every included model update.

    It flushes the result to disk.

    Success is recorded in `computed`, `slice_lists` and `slices_held` of the `RoundMergeState`. Failure is recorded in
    `invalid` or `failing_since`.
    """

    round: int
    inputs: Digest
    excluded: Bitmap
    slice: int
    own: bool = field(default=False, compare=False)
    """Whether this member is assigned to the slice from the start, as opposed to stepping in for another member."""


@dataclass(frozen=True, slots=True)
class FetchSlice:
    """An action that downloads a slice of the merged model whose digest a quorum of members (`Config.q`) has signed.

    The leaf list (chunk hashes) comes first (`RoundMergeState.slice_lists`), followed by the chunks
    (`RoundMergeState.slices_held`).
    """

    round: int
    excluded: Bitmap
    slice: int
    digest: Digest


@dataclass(frozen=True, slots=True)
class BuildRoot:
    """An action that computes the merged model's Merkle root digest from the chunk hashes of all its slices.

    The result is recorded in `RoundMergeState.roots`.
    """

    round: int
    excluded: Bitmap
    slices: tuple[Digest, ...]


@dataclass(frozen=True, slots=True)
class Sign:
    """An action that signs one of this peer's messages about a merge, logs it in a crash-safe journal, and then gossips
    it.

    The result is recorded in `RoundMergeState.signed`. The journal refuses a message that contradicts an earlier one.
    """

    body: Claim | Attestation | Objection


@dataclass(frozen=True, slots=True)
class Announce:
    """An action that gossips all of this peer's messages of the round again, because gossip can lose messages."""

    round: int
    attempt: int


@dataclass(frozen=True, slots=True)
class Sync:
    """An action that asks the connected members for the messages they hold for this round (anti-entropy)."""

    round: int
    attempt: int


@dataclass(frozen=True, slots=True)
class Keep:
    """An action that names the files to retain. All others may be removed after `PeerSettings.confirmations` blocks."""

    digests: frozenset[Digest]


@dataclass(frozen=True, slots=True)
class Finish:
    """An action that lets the peer exit, because the swarm has stopped and no member needs this peer any more."""


@dataclass(frozen=True, slots=True)
class Wake:
    """A request to run `decide_peer_actions` again at the time `at`, or earlier if something changes."""

    at: float


@dataclass(frozen=True, slots=True)
class Hold:
    """A submission that is ready, but has to wait. Like `Wake`, it starts no task, and asks for a decision at its limit."""

    action: SendUpdate | SendReport
    wait: Wait


Action: TypeAlias = (
    FetchFile | Apply | Train | MaskDraft | TrainOn | SendReady | SendUpdate | SendAdvance | SendStop | SendFinalize
    | SendReport | FetchLeafList | Verify | Merge | FetchSlice | BuildRoot | Sign | Announce | Sync | Keep | Finish | Wake
    | Hold
)  # fmt: skip

TRAINING_ACTIONS = (Train, MaskDraft, TrainOn, SendReady, SendUpdate)
"""The action types that a peer skips if it has no learner or is only an observer."""
