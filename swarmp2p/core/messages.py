"""The bodies of the off-chain messages (docs/reference/protocol.md, section 7), and the detection of contradictions.

All messages except `Hint` are signed. Two contradictory messages from one member are the only misconduct that can be
proven.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import TypeAlias

from swarmp2p.core.treasury_types import Statement
from swarmp2p.core.types import NO_DIGEST, Address, Bitmap, Digest, UpdateObjectionReason, VoteKind, iter_bits


@dataclass(frozen=True, slots=True)
class Claim:
    """A member's statement that it aggregated one slice (chunk range) of a round's model updates.

    The chunk hashes of the result hash to `digest`.
    """

    round: int
    inputs: Digest
    """The hash of the round's sealed inputs (`View.inputs`)."""
    excluded: Bitmap
    """The members whose updates were left out of the merge."""
    slice: int
    digest: Digest


@dataclass(frozen=True, slots=True)
class Attestation:
    """A member's statement that `merged` is the round's merged model, and that it recomputed parts of that model.

    The bitmask `mask` names those parts (slices).

    With `merged` set to `NO_DIGEST` and no slices, the attestation asks to abort the round.
    """

    round: int
    inputs: Digest
    excluded: Bitmap
    merged: Digest
    slices: tuple[Digest, ...]
    """The digests of all slices. The EIP-712 hash covers the Keccak-256 of their concatenation."""
    mask: int
    """A bitmask of the slices that the signer recomputed."""


@dataclass(frozen=True, slots=True)
class Objection:
    """A member's statement that another member's update is unavailable, or is invalid at the given chunk."""

    round: int
    inputs: Digest
    member: int
    reason: UpdateObjectionReason
    chunk: int


@dataclass(frozen=True, slots=True)
class Invite:
    """The signed content of an invitation, which permits an account to enroll.

    It needs the signatures of `Config.k_invite` founders, or of more than half of the voters (`View.voters`) and at
    least f + 1 of them, where f is the tolerated number of colluding members.

    Args:
        invitee: The address of the invited owner.
        term: The number of times that the invitee has enrolled before.
        max_weight: The largest weight that its updates may have, or 0 for an observer.
        expires: The Unix time at which the membership ends.
        stake: The stake that the invitee must have deposited.
        purpose: The digest of the swarm's agreed terms.
        deadline: The Unix time until which the invitation can be used.
    """

    invitee: Address
    term: int
    max_weight: int
    expires: int
    stake: int
    purpose: Digest
    deadline: int


@dataclass(frozen=True, slots=True)
class Vote:
    """The signed content of a decision by the members (docs/reference/protocol.md, section 4, `execute`).

    It needs the signatures of more than half of the voters (`View.voters`), and of at least f + 1 of them, where f is
    the tolerated number of colluding members.

    Args:
        kind: The kind of decision.
        target: The account to expel or acquit, or the zero address.
        arg: The round to roll back to, the new round limit when reopening, or 0.
        ballot: The contract's current ballot number.
        deadline: The Unix time until which the vote can be executed.
    """

    kind: VoteKind
    target: Address
    """The account to expel or acquit, or the zero address for other kinds of votes."""
    arg: int
    """The round whose model to restore (0 for the genesis) for ROLLBACK, the new `max_rounds` for REOPEN, or else 0."""
    ballot: int
    """The contract's current ballot number (`View.ballot`). Each number is used only once."""
    deadline: int


@dataclass(frozen=True, slots=True)
class ProgramChange:
    """A proposal to replace the training script of all members.

    It needs as many signatures as a vote does, but no contract reads it.
    """

    files: Digest
    """The digest of the list of the training script's files."""
    number: int
    """The sequence number. Among the changes with enough signatures, the one with the highest number applies."""
    deadline: int


@dataclass(frozen=True, slots=True)
class NodeKey:
    """The consent of a peer's key (node key) to sign messages and connections for the member account `owner`.

    The node key signs it, and the owner submits it to the contract.
    """

    owner: Address


@dataclass(frozen=True, slots=True)
class Receipt:
    """The signer's confirmation that it received `size` bytes of content from the member `server` in a round."""

    round: int
    server: Address
    size: int
    """The total size in bytes of the chunks that passed verification. The EIP-712 message calls this field `bytes`."""


@dataclass(frozen=True, slots=True)
class Hint:
    """An unsigned notification that only makes other members check for news sooner, and proves nothing.

    With a `digest`, the sender is about to submit that update, which can already be fetched. Without one, a transaction has
    changed the contract's state.
    """

    round: int
    digest: Digest = NO_DIGEST
    """The digest of the announced update."""
    leaves: bytes = b""
    """The update's leaf list, which can be verified against `digest`. It is empty if it is too long for a message."""


RoundMessage: TypeAlias = Claim | Attestation | Objection


@dataclass(frozen=True, slots=True)
class Signed:
    """A member's message about a round's merge, with its signer and its 65-byte signature (r, s, v).

    The code that creates an instance must have verified the signature.
    """

    body: RoundMessage
    signer: Address
    signature: bytes


def contradicted_model_slice(first: RoundMessage, second: RoundMessage) -> int | None:
    """Return the model slice for which one signer's two messages state conflicting results, or None if there is none.

    Two attestations (signatures on a merged model) with the same slices but different merged models contradict each
    other on every slice, so the result is 0.
    """
    if isinstance(first, Objection) or isinstance(second, Objection):
        return None
    if (first.round, first.inputs, first.excluded) != (second.round, second.inputs, second.excluded):
        return None
    first_digests, second_digests = _model_slice_digests_in_message(first), _model_slice_digests_in_message(second)
    for slice_ in sorted(first_digests.keys() & second_digests.keys()):
        if first_digests[slice_] != second_digests[slice_]:
            return slice_
    if (
        isinstance(first, Attestation)
        and isinstance(second, Attestation)
        and first.slices == second.slices
        and first.merged != second.merged
        and NO_DIGEST not in (first.merged, second.merged)
    ):
        return 0
    return None


def find_contradicting_message(known: Iterable[Signed], message: Signed) -> tuple[Signed, int] | None:
    """Return the first of the signer's `known` messages that `message` contradicts, and the model slice, or None."""
    for earlier in known:
        slice_ = contradicted_model_slice(earlier.body, message.body)
        if slice_ is not None:
            return earlier, slice_
    return None


def to_slashing_evidence(message: Signed) -> Statement:
    """Convert a member's signed merge result to the form that the treasury contract accepts as evidence for slashing.

    Raises:
        TypeError: If the message is an objection (a report of a bad update) instead of a claim or attestation.
    """
    body = message.body
    if isinstance(body, Claim):
        return Statement(
            False, body.round, body.inputs, body.excluded, body.slice, body.digest, NO_DIGEST, (), 0, message.signature
        )
    if isinstance(body, Attestation):
        return Statement(
            True, body.round, body.inputs, body.excluded, 0, NO_DIGEST, body.merged, body.slices, body.mask,
            message.signature,
        )  # fmt: skip
    raise TypeError(
        "An `Objection` message cannot be used as evidence of misconduct. Pass a signed aggregation result (a "
        "`Claim` or an `Attestation`)."
    )


def _model_slice_digests_in_message(body: Claim | Attestation) -> dict[int, Digest]:
    """Return the digest that a message states for each slice of the merged model. A request to abort states none."""
    if isinstance(body, Claim):
        return {body.slice: body.digest}
    if body.merged == NO_DIGEST:
        return {}
    return {slice_: body.slices[slice_] for slice_ in iter_bits(body.mask) if slice_ < len(body.slices)}
