"""A snapshot of the contract's state from `state()`. It is all that `decide_peer_actions` knows about the chain."""

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass
from operator import attrgetter

from swarmp2p.core.types import NO_DIGEST, Address, Bitmap, Digest, Phase, Status, StopReason


@dataclass(frozen=True, slots=True)
class Member:
    """A swarm member as the contract reports it. `digest` is its latest submitted update, from any round."""

    index: int
    address: Address
    """The address of the member's node key, which signs rounds and connections."""
    status: Status
    weight: int
    """The weight of the member's latest update."""
    max_weight: int
    expires: int
    """The Unix time after which the contract rejects the member's submissions and signatures."""
    last_round: int
    """The last round to which the member submitted, or 0 if it never has."""
    seq: int
    """The value of `View.sealed_rounds` when the member last submitted, enrolled or became ACTIVE.

    See `round_rules.count_consecutive_missed_rounds`.
    """
    term: int
    """The number of times that the member has enrolled."""
    digest: Digest
    owner: Address = b""
    """The account that was invited, votes and is paid. It equals `address` unless it registered a separate node key."""
    mask_key: Digest = NO_DIGEST
    """The public key with which the member last joined an open round of secure aggregation."""

    def __post_init__(self) -> None:
        if not self.owner:
            object.__setattr__(self, "owner", self.address)

    def is_authorized(self, now: float) -> bool:
        """Return whether the member is enrolled and its membership has not expired at the Unix time `now`."""
        return self.status.enrolled and self.expires >= now

    @property
    def is_observer(self) -> bool:
        """Whether the member was invited only to follow the swarm. No round waits for it, and its signatures do not
        count.
        """
        return self.status.enrolled and self.max_weight == 0


def place_among_trainers(members: Sequence[Member], index: int) -> int:
    """Return a member's index without counting observers. Unlike a rank, it stays the same when another trainer leaves."""
    return index - sum(member.is_observer for member in members if member.index < index)


def find_member_by_index(members: Sequence[Member], index: int) -> Member | None:
    """Return the member with the given index from a sequence that is sorted by index, or None."""
    position = bisect_left(members, index, key=attrgetter("index"))
    return members[position] if position < len(members) and members[position].index == index else None


@dataclass(frozen=True, slots=True)
class RoundResult:
    """The result of a round, as the contract stores it.

    Args:
        merged: The merged model's digest, or `NO_DIGEST` if the round had no merge.
        included: A bitmap of the indices of the members whose updates were merged.
        parent_round: The round that produced the model from which this round trained.
        block_number: The block in which the round was finalized.
        timestamp: The Unix time of that block in seconds.
        inputs: The hash of the updates submitted to the round, or `NO_DIGEST` in a swarm without a treasury.
        attesters: A bitmap of the members whose signatures on the merged model (attestations) finalized the round, or 0
            in a swarm without a treasury.
    """

    merged: Digest
    included: Bitmap
    parent_round: int
    block_number: int
    timestamp: int
    """The Unix time in seconds of the block in which the round was finalized."""
    inputs: Digest
    """The hash of the round's sealed inputs, or `NO_DIGEST` in a swarm without a treasury."""
    attesters: Bitmap
    """The members whose attestations finalized the round, or 0 in a swarm without a treasury."""


@dataclass(frozen=True, slots=True)
class View:
    """The state of the swarm contract at one block (docs/reference/protocol.md, section 3).

    Times are in Unix seconds, and 0 means that a time is not set.
    """

    salt: Digest
    round: int
    phase: Phase
    opened_at: int
    seal_at: int
    """The end of the grace period, from which the round can be sealed. It is set when the threshold is reached."""
    sealed_at: int
    """The time at which the round was sealed, which fixed its inputs and started the merge."""
    count: int
    """The number of updates in this round."""
    threshold: int
    """The number of updates that starts the grace period."""
    k: int
    """The number of slices in this round, which is fixed when the round is sealed."""
    inputs: Digest
    """The running Keccak hash over the account, index, digest and weight of each submission, starting from `seed`."""
    seed: Digest
    """The round's random seed, `keccak(salt, round, head)`, which is fixed when the round opens."""
    submitted: Bitmap
    wait_for: Bitmap
    """The members whose updates this round waits for."""
    roster: Bitmap
    """The members that merge this round, or 0 until the round is sealed."""
    active: Bitmap
    banned: Bitmap
    """The members that were expelled after submitting to this round and before its seal. The merge must exclude their
    updates.
    """
    sealed_rounds: int
    head: Digest
    head_round: int
    """The round that produced the head, or 0 if the head is the genesis model."""
    merged_rounds: int
    best: Digest
    best_round: int
    judged_round: int
    """The round of the head that the stopping rule last evaluated."""
    stale: int
    """The number of heads without improvement. The swarm stops when it reaches a nonzero `Config.patience`."""
    ballot: int
    max_rounds: int
    stop_reason: StopReason
    reports: int
    """The number of validation reports on the head in this round.

    `reached` and `improved` count those that say "target reached" and "improved". `metric_sum` and `metric_weight` are
    only for display.
    """
    reached: int
    improved: int
    metric_sum: int
    metric_weight: int
    reported: Bitmap
    """The members that reported on the head, with this round's `submitUpdate` or, after the stop, with `report`."""
    included: Bitmap
    """The members whose updates were merged into the head, or 0 if the head is the genesis model."""
    members: tuple[Member, ...]
    """All members that hold an index, sorted by index."""
    block_number: int
    block_timestamp: int
    extend_at: int = 0
    """The time from which `advance` lowers the threshold to the number of updates received.

    It is the first multiple of `collect_timeout` after `min_updates` updates arrived. It is 0 if there are fewer
    updates, or if the threshold is reached.
    """
    voters: Bitmap = 0
    """The members that may vote: the ACTIVE ones, and those that are IDLE only because a merge excluded them."""
    quiet_since: int = 0
    """The time of the last merge, rollback or (re)opening of the swarm, or the time at which it stopped.

    Anyone may stop the swarm `abandon_after` seconds later.
    """
    closed: bool = False
    """Whether this round accepts only masked updates from exactly the members in `wait_for`."""
    out: Bitmap = 0
    """The members that disrupted a closed round. They are not awaited, and may join only after `collect_timeout`."""

    def member_at(self, index: int) -> Member | None:
        """Return the member with the given index, or None."""
        return find_member_by_index(self.members, index)

    def member(self, address: Address) -> Member | None:
        """Return the member whose peer signs with the key that has this address (its node key), or None."""
        return next((member for member in self.members if member.address == address), None)

    def owned_by(self, owner: Address) -> Member | None:
        """Return the enrolled member that the account `owner` owns, or None."""
        return next((member for member in self.members if member.owner == owner and member.status.enrolled), None)
