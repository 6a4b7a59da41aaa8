"""The storage and read-only views of the contract model (docs/reference/protocol.md, section 3).

This module mirrors the Solidity contracts SwarmStorage and SwarmViews.
"""

import copy
from collections.abc import Iterator, MutableMapping
from dataclasses import dataclass, field
from typing import Self

from swarmp2p.core.chain_view import Member, RoundResult, View
from swarmp2p.core.config import Config
from swarmp2p.core.model_slices import round_seed
from swarmp2p.core.types import NO_DIGEST, Address, Bitmap, Digest, Keccak, Phase, Status, StopReason, iter_bits


class Reverted(Exception):
    """The error raised when the contract model rejects a call. The state is unchanged.

    Attributes:
        name: The name of the Solidity custom error.
        details: Some of that error's arguments.
    """

    def __init__(self, name: str, *details: object) -> None:
        super().__init__(name)
        self.name, self.details = name, details


@dataclass(slots=True)
class Block:
    """The blockchain block in which calls run, with its number and its Unix time in seconds."""

    number: int
    timestamp: int


@dataclass(frozen=True, slots=True)
class Event:
    """An event emitted by the contract, with its arguments in the order of the Solidity interface."""

    name: str
    args: tuple[object, ...]


@dataclass(slots=True)
class MemberRecord:
    """The contract's stored record of a current or former member.

    Only the `ContractState.active` bitmap records whether the member is ACTIVE.
    """

    index: int
    standing: Status = Status.IDLE
    """The stored status: IDLE for any enrolled member, BARRED if it was expelled, or NONE if it left."""
    last_round: int = 0
    seq: int = 0
    """The number of sealed rounds from which this member's missed rounds are counted."""
    weight: int = 0
    max_weight: int = 0
    expires: int = 0
    term: int = 0
    """The number of times that the member has enrolled."""
    reported: int = 0
    """The marker of the member's latest validation report (see `ContractState._report_key`), or 0 if there is none."""
    digest: Digest = NO_DIGEST
    mask_key: Digest = NO_DIGEST
    has_separate_owner: bool = False
    """Whether the member's owner is a different account from its node key."""
    submitted_as: int = 0
    """The member index under which the latest update was submitted. A former node key may have held that index."""


@dataclass(slots=True)
class Expulsion:
    """The contract's record that a vote has expelled a member's account (the owner) from the swarm.

    Attributes:
        round: The first round for which the owner is not paid.
        since: The Unix time at which its stake was declared forfeit, or 0 if it was not.
    """

    round: int
    since: int = 0


class OwnersByNodeKey(dict[Address, Address]):
    """A mapping from each current or former signing key of a peer (node key) to the member account that owns it.

    Any other account maps to itself.
    """

    def __missing__(self, account: Address) -> Address:
        return account


@dataclass(slots=True)
class ContractState:
    """The complete storage of the in-memory reference model of a swarm's smart contract.

    The caller advances time by changing `block`. Calls append to `events`.

    Args:
        config: The swarm's configuration.
        salt: The value that identifies this deployment and enters every round's seed.
        keccak: The Keccak-256 hash function.
        block: The current block.
    """

    config: Config
    salt: Digest
    keccak: Keccak
    block: Block
    round: int = 0
    phase: Phase = Phase.COLLECTING
    opened_at: int = 0
    seal_at: int = 0
    """The Unix time at which the round's grace period ends, or 0 if it has not started."""
    sealed_at: int = 0
    extend_at: int = 0
    """The Unix time from which `advance` lowers the threshold to the number of updates received, or 0."""
    count: int = 0
    """The number of updates submitted in this round."""
    threshold: int = 0
    """The number of updates that starts this round's grace period."""
    k: int = 0
    """The number of slices into which this round's merge is divided, or 0 before the round is sealed."""
    inputs: Digest = NO_DIGEST
    """The running hash of this round's submissions, which starts from the round's seed."""
    submitted: Bitmap = 0
    wait_for: Bitmap = 0
    active: Bitmap = 0
    voters: Bitmap = 0
    banned: Bitmap = 0
    """The members whose updates a vote has forced out of this round."""
    held: Bitmap = 0
    """The member indices that are allocated."""
    freed: Bitmap = 0
    """The allocated member indices that become free when the next round opens."""
    sealed_rounds: int = 0
    head: Digest = NO_DIGEST
    head_round: int = 0
    merged_rounds: int = 0
    judged: bool = False
    """Whether any head has ever had enough validation reports to be judged."""
    judged_best: int = 0
    """The round that produced the best of the judged heads."""
    judged_round: int = 0
    """The round of the latest head that needs no further evaluation by the stopping rule."""
    stale: int = 0
    """The number of heads since the best one that were judged not to be an improvement, for early stopping."""
    ballot: int = 0
    """The number of executed votes, which is also the number that the next vote must carry."""
    max_rounds: int = 0
    quiet_since: int = 0
    """The Unix time from which `Config.abandon_after` is counted, such as that of the last merge."""
    stop_reason: StopReason = StopReason.NONE
    reports: int = 0
    reached: int = 0
    """The number of validation reports on the head that say that it has reached the target."""
    improved: int = 0
    """The number of validation reports on the head that say that it is an improvement."""
    metric_sum: int = 0
    metric_weight: int = 0
    closed: bool = False
    """Whether this round accepts only masked updates from exactly the members in `wait_for`."""
    out: Bitmap = 0
    """The members that must sit out because they disrupted a closed round."""
    reopenings: list[int] = field(default_factory=list)
    """The round with which the swarm resumed each time it was reopened."""
    expulsions: dict[Address, Expulsion] = field(default_factory=dict)
    owners: OwnersByNodeKey = field(default_factory=OwnersByNodeKey)
    keys: dict[Address, Address] = field(default_factory=dict)
    """The latest node key of each owner that has registered one."""
    members: dict[Address, MemberRecord] = field(default_factory=dict)
    """The member records, by node key."""
    at: dict[int, Address] = field(default_factory=dict)
    """The node key that holds each member index."""
    addresses: dict[Address, bytes] = field(default_factory=dict)
    stakes: dict[Address, int] = field(default_factory=dict)
    """The stake of each owner, as the treasury's `stakeOf` would return it."""
    results: MutableMapping[int, RoundResult] = field(default_factory=dict)
    events: list[Event] = field(default_factory=list)
    version: int = 0
    """A counter that increases with every successful call."""
    _seen: tuple[int, int, int] = (-1, -1, -1)
    _view: View | None = None

    def clone(self) -> Self:
        """Return an independent copy for trying out calls. Its event log starts empty."""
        cloned = copy.copy(self)
        cloned.block = Block(self.block.number, self.block.timestamp)
        cloned.members = {address: copy.copy(member) for address, member in self.members.items()}
        cloned.at = dict(self.at)
        cloned.addresses = dict(self.addresses)
        cloned.stakes = dict(self.stakes)
        cloned.results = dict(self.results)
        cloned.reopenings = list(self.reopenings)
        cloned.expulsions = {owner: copy.copy(expulsion) for owner, expulsion in self.expulsions.items()}
        cloned.owners, cloned.keys = OwnersByNodeKey(self.owners), dict(self.keys)
        cloned.events = []
        return cloned

    def state(self) -> View:
        """Return a snapshot (`View`) of the contract's state, from which `decide_peer_actions` plans a peer's actions.

        Returns:
            The view. The same object is returned until the state or the block changes.
        """
        view_key = (self.version, self.block.number, self.block.timestamp)
        if self._view is None or self._seen != view_key:
            self._view = self._build_view()
            self._seen = view_key
        return self._view

    def _build_view(self) -> View:
        key = self._report_key(merged=self.head_round == self.round)
        result = self.results.get(self.head_round)
        reported = 0
        members: list[Member] = []
        for index in iter_bits(self.held):
            member = self.members[self.at[index]]
            members.append(self._member_view(self.at[index], member))
            if member.reported == key:
                reported |= 1 << index
        return View(
            salt=self.salt, round=self.round, phase=self.phase, opened_at=self.opened_at, seal_at=self.seal_at,
            sealed_at=self.sealed_at, count=self.count, threshold=self.threshold, k=self.k, inputs=self.inputs,
            seed=round_seed(self.salt, self.round, self.head, self.keccak), submitted=self.submitted,
            wait_for=self.wait_for, roster=self.roster if self.k else 0, active=self.active, banned=self.banned,
            sealed_rounds=self.sealed_rounds, head=self.head, head_round=self.head_round,
            merged_rounds=self.merged_rounds, best=self.best, best_round=self.best_round,
            judged_round=self.judged_round, stale=self.stale, ballot=self.ballot, max_rounds=self.max_rounds,
            stop_reason=self.stop_reason, reports=self.reports, reached=self.reached, improved=self.improved,
            metric_sum=self.metric_sum, metric_weight=self.metric_weight, reported=reported,
            included=result.included if result else 0, members=tuple(members), block_number=self.block.number,
            block_timestamp=self.block.timestamp, extend_at=self.extend_at, quiet_since=self.quiet_since, voters=self.voters,
            closed=self.closed, out=self.out,
        )  # fmt: skip

    @property
    def best_round(self) -> int:
        """The round that produced the best model or, until members' validation results name one, the latest model."""
        return self.judged_best if self.judged else self.head_round

    @property
    def best(self) -> Digest:
        """The digest of the best model."""
        return self.model_of(self.best_round)

    def model_of(self, round_: int) -> Digest:
        """Return the digest of the model that a round produced.

        Args:
            round_: A merged round, or 0 for the initial model.

        Returns:
            The model's digest.

        Raises:
            KeyError: If the round has no merged model.
        """
        return self.results[round_].merged if round_ else self.config.genesis

    def lineage(self, round_: int) -> Iterator[int]:
        """Iterate over the rounds from which a round's model descends.

        Args:
            round_: A merged round.

        Yields:
            `round_` and then its ancestors, newest first. The initial model (round 0) is omitted.
        """
        while round_:
            yield round_
            round_ = self.results[round_].parent_round

    def owner_of(self, account: Address) -> Address:
        """Return the member account (the owner) on whose behalf a peer's key (node key) signs.

        Args:
            account: Any address.

        Returns:
            The owner's address, or `account` itself if it has no separate owner.
        """
        return self.owners[account]

    def account_of(self, owner: Address) -> Address:
        """Return the address of the key (node key) with which a peer signs on behalf of the member account `owner`.

        Args:
            owner: Any address.

        Returns:
            The latest node key, or `owner` itself if it has not registered one.
        """
        return self.keys.get(owner, owner)

    @property
    def roster(self) -> Bitmap:
        """The members that have submitted to this round, except those whose update a vote has forced out."""
        return self.submitted & ~self.banned

    def member_of(self, account: Address) -> Member:
        """Look up a member by its own account (the owner) or by the key that its peer signs with (the node key).

        Args:
            account: The address of the owner or of the node key.

        Returns:
            The member. Its status is NONE if the account never enrolled or has left.
        """
        account = self.account_of(account)
        return self._member_view(account, self.members.get(account) or MemberRecord(0, Status.NONE))

    def _member_view(self, address: Address, member: MemberRecord) -> Member:
        active = member.standing == Status.IDLE and self.active >> member.index & 1
        return Member(
            index=member.index,
            address=address,
            status=Status.ACTIVE if active else member.standing,
            weight=member.weight,
            max_weight=member.max_weight,
            expires=member.expires,
            last_round=member.last_round,
            # Until the current round is sealed, the stored baseline can be one ahead of `sealed_rounds`.
            seq=min(member.seq, self.sealed_rounds),
            term=member.term,
            digest=member.digest,
            owner=self.owner_of(address),
            mask_key=member.mask_key,
        )

    def _report_key(self, *, merged: bool) -> int:
        """Return the marker that keeps a member from reporting twice on its validation of the same global model (head).

        `merged` tells whether the head is this round's own merge, which can be reported on only after the swarm has
        stopped.
        """
        return 2 * self.round + merged
