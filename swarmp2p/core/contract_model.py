"""A Python reference model of the swarm contract (docs/reference/protocol.md, sections 3 to 5).

The model mirrors contracts/src/Swarm.sol and the files it is built from. It holds the same state and rejects the same
calls with the same custom errors. tests/testing/test_contract_agreement.py runs random call sequences against both.

The model does not verify signatures. Instead of signature bytes, a caller passes the address that the contract would
recover from them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from swarmp2p.core.best_model import count_votes
from swarmp2p.core.chain_view import RoundResult
from swarmp2p.core.config import Config
from swarmp2p.core.contract_state import Block, ContractState, Event, Expulsion, MemberRecord, Reverted
from swarmp2p.core.eip712 import extend_round_submissions_hash
from swarmp2p.core.messages import Invite, Vote
from swarmp2p.core.model_slices import (
    count_recomputations_per_slice,
    round_seed,
    shuffle_members,
    slice_aggregator_at_rank,
    slice_count,
)
from swarmp2p.core.round_rules import is_majority, min_updates_in_merge, min_updates_to_start_straggler_wait
from swarmp2p.core.types import (
    NO_ADDRESS,
    NO_DIGEST,
    Address,
    Bitmap,
    Digest,
    Keccak,
    Phase,
    Status,
    StopReason,
    ValidationReportFlag,
    VoteKind,
    bitmap_of,
)

MAX_MEMBERS = 256
MAX_MULTIADDR_BYTES = 256
ROUNDS_UNTIL_DISRUPTORS_MAY_REJOIN = 16
"""The interval in rounds at which members that disrupted a closed (secure aggregation) round may join again."""

__all__ = ["Block", "ContractModel", "Event", "MemberRecord", "Reverted"]


@dataclass(slots=True)
class ContractModel(ContractState):
    """An in-memory reference model of one swarm's smart contract.

    Every transaction method takes the sender as its first argument, and raises `Reverted` if the contract would reject
    the call. The caller advances time by changing `block`. Calls append to `events`, which invariant checkers read.

    Some rules have a method of their own (`threshold_for`, `sealable`, `floor_of_included`, `judge`, `extend`) so that
    tests can inject faults there. Create instances with `deploy`.
    """

    @classmethod
    def deploy(cls, config: Config, salt: Digest, keccak: Keccak, block: Block) -> ContractModel:
        """Create a new in-memory contract in which round 1 is open for updates trained from the initial model.

        Args:
            config: The swarm's configuration.
            salt: The value that identifies this deployment and enters every round's seed.
            keccak: The Keccak-256 hash function.
            block: The current block, which the caller changes to advance time.

        Returns:
            The deployed contract model.
        """
        model = cls(
            config, salt, keccak, block, head=config.genesis, max_rounds=config.max_rounds, quiet_since=block.timestamp,
            # Contract version 1 treats the genesis as the best model until a head is judged.
            judged=config.contracts == 1,
        )  # fmt: skip
        model._open_round(0, min_updates_to_start_straggler_wait(config, 1, 0))
        return model

    # Membership (SwarmMembers)

    def enrol(self, sender: Address, invite: Invite, signers: Sequence[Address], addresses: bytes) -> None:
        """Join the swarm, or renew a membership, with a signed invitation.

        Args:
            sender: The invited owner.
            invite: The invitation.
            signers: The addresses that signed the invitation.
            addresses: The member's encoded multiaddrs.

        Raises:
            Reverted: If the invitation is invalid or has too few signers, the sender is barred or lacks the stake, the
                swarm is full, or `addresses` is too long.
        """
        account = self._require_owner(sender)
        self._revert_if(sender in self.expulsions, "MemberBarred")
        member = self.members.get(account)
        self._check_invite(sender, invite, member.term if member else 0)
        self._check_inviters(signers)
        self._check_stake(sender, invite.stake)
        has_left = member is not None and member.standing == Status.NONE
        reclaims_index = has_left and member is not None and member.term and self._can_reclaim_index(account, member)
        needs_index = (member is None or has_left) and not reclaims_index
        self._revert_if(needs_index and self.held == (1 << MAX_MEMBERS) - 1, "SwarmFull")
        # Others may be waiting for a training member's update, so it must leave before it becomes an observer.
        becomes_observer = member is not None and not has_left and member.max_weight != 0 and invite.max_weight == 0
        self._revert_if(becomes_observer, "BadWeight")
        self._revert_if(len(addresses) > MAX_MULTIADDR_BYTES, "AddressesTooLong")
        if member is None:
            member = self.members[account] = MemberRecord(0)
        if needs_index:
            member.index = self._allocate_index(account)
        self.freed &= ~(1 << member.index)
        member.standing = Status.IDLE
        member.term = invite.term + 1
        member.max_weight = invite.max_weight
        member.expires = invite.expires
        member.seq = self._missed_rounds_baseline()
        if invite.max_weight:
            self.active |= 1 << member.index
            self.voters |= 1 << member.index
            if self.round == 1 and self.phase == Phase.COLLECTING:
                self.wait_for |= 1 << member.index
        self._emit("Enrolled", account, member.index, invite.term, invite.max_weight, invite.expires)
        self._record_addresses(account, addresses)
        self.version += 1

    def name_key(self, sender: Address, key: Address, signer: Address) -> None:
        """Register the node key: the key with which a member's peer signs on behalf of the member's own account
        (owner).

        Args:
            sender: The owner.
            key: The address of the new node key.
            signer: The address that signed the consent, which must equal `key`.

        Raises:
            Reverted: If the sender is a node key, or the new key is already in use or has not consented.
        """
        former = self._require_owner(sender)
        record = self.members.get(key)
        used = record is not None and (record.term != 0 or record.standing != Status.NONE)
        self._revert_if(used or key in self.owners or key in self.keys or key == sender, "KeyTaken")
        self._revert_if(key == NO_ADDRESS or signer != key, "NoConsent")
        former_member = self.members.get(former)
        member = replace(former_member) if former_member is not None else MemberRecord(0, Status.NONE)
        if former_member is not None and former_member.standing == Status.IDLE:
            self._transfer_to_key(member, key)
            former_member.standing, former_member.reported = Status.NONE, 0
        member.has_separate_owner = True
        member.digest = member.mask_key = NO_DIGEST
        self.members[key] = member
        self.keys[sender] = key
        self.owners[key] = sender
        self._emit("KeyNamed", sender, key, former)
        self.version += 1

    def set_addresses(self, sender: Address, addresses: bytes) -> None:
        """Record the network addresses at which a member can be reached.

        Args:
            sender: The member's node key.
            addresses: The encoded multiaddrs, at most `MAX_MULTIADDR_BYTES` long.

        Raises:
            Reverted: If the sender is not a member, or `addresses` is too long.
        """
        self._require_enrolled(sender)
        self._revert_if(len(addresses) > MAX_MULTIADDR_BYTES, "AddressesTooLong")
        self._record_addresses(sender, addresses)
        self.version += 1

    def ready(self, sender: Address) -> None:
        """Change a member's status from IDLE to ACTIVE, so that future rounds wait for it.

        Args:
            sender: The member's node key.

        Raises:
            Reverted: If the sender is already active, is an observer, or has no valid membership.
        """
        member = self._require_authorized(sender)
        self._revert_if(bool(self.active >> member.index & 1), "AlreadyActive")
        self._activate(sender, member)
        member.seq = self._missed_rounds_baseline()
        self.version += 1

    def leave(self, sender: Address) -> None:
        """End the sender's membership. An update that it has already submitted stays in the round.

        Args:
            sender: The member's owner.

        Raises:
            Reverted: If the sender is not the owner of a member.
        """
        account = self._require_owner(sender)
        member = self._require_enrolled(account)
        member.standing = Status.NONE
        self._release_index(member.index)
        self._emit("Left", account, self.round)
        self._seal_if_complete()
        self.version += 1

    # Rounds

    def submit_update(
        self, sender: Address, round_: int, digest: Digest, weight: int, metric: int, flags: ValidationReportFlag | int
    ) -> None:
        """Record a member's model update and its validation result for the current global model (the head).

        The update that completes the round also seals it (closes it to further updates).

        Args:
            sender: The member's node key.
            round_: The current round.
            digest: The update's digest. With secure aggregation, in the round that only fixes the participants, this is
                the member's public key for deriving masks.
            weight: The update's weight in the merge.
            metric: The head's validation metric, in fixed point with 6 decimals.
            flags: The report's flags, or 0 if there is no report.

        Raises:
            Reverted: If the round is not collecting updates, the sender may not submit or has already done so, or an
                argument is invalid.
        """
        self._revert_if(self.phase != Phase.COLLECTING, "WrongPhase")
        self._revert_if(round_ != self.round, "WrongRound")
        member = self._require_authorized(sender)
        self._revert_if(member.last_round == round_, "AlreadySubmitted")
        self._revert_if(weight == 0 or weight > member.max_weight, "BadWeight")
        self._revert_if(digest == NO_DIGEST, "NoDigest")
        self._check_not_sitting_out(member)
        self._check_flags(flags)
        if not self.active >> member.index & 1:
            self._activate(sender, member)
        member.last_round = round_
        member.seq = self._missed_rounds_baseline()
        member.submitted_as = member.index
        member.weight = weight
        if self.config.mask_group and not self.closed:
            member.mask_key = digest
        else:
            member.digest = digest
        if flags:
            self._tally_report(member, metric, flags)
            member.reported = self._report_key(merged=False)
        self.inputs = extend_round_submissions_hash(self.inputs, sender, member.index, digest, weight, self.keccak)
        self.submitted |= 1 << member.index
        self.count += 1
        self._schedule_seal()
        self._emit("Updated", round_, sender, member.index, digest, weight, metric, int(flags))
        self._try_seal()
        self.version += 1

    def advance(self, sender: Address, idle: Sequence[int]) -> None:
        """Mark absent members as IDLE, and then perform the round transition that is due.

        Args:
            sender: Any account.
            idle: The indices of members to mark as IDLE. Only those that have expired or missed too many rounds are
                affected.

        Raises:
            Reverted: If the call would change nothing.
        """
        changed = self._mark_idle(idle)
        now = self.block.timestamp
        if self.phase == Phase.COLLECTING:
            if self._try_seal():
                changed = True
            elif self.closed:
                if now >= self.opened_at + self.config.grace:
                    self._end_closed_round()
                    changed = True
            elif self.extend_at and now >= self.extend_at:
                self.extend()
                changed = True
        elif self.phase == Phase.MERGING and now >= self.sealed_at + self.config.merge_timeout:
            self.abort(0)
            changed = True
        self._revert_if(not changed, "NothingDue")
        self.version += 1

    def finalize(
        self,
        sender: Address,
        round_: int,
        excluded: Bitmap,
        merged: Digest,
        slices: Sequence[Digest],
        signatures: Sequence[tuple[int, Address]],
    ) -> None:
        """End the round by accepting its merged model as the new global model (the head), or abort the round.

        Args:
            sender: Any account.
            round_: The current round.
            excluded: The members whose updates were left out of the merge.
            merged: The merged model's digest, or `NO_DIGEST` to abort the round.
            slices: The digests of the merged slices. Empty for an abort.
            signatures: For each attestation (a member's signature on the merged model), the bitmask of the model slices
                that it recomputed, and its signer.

        Raises:
            Reverted: If the round is not merging, the exclusions are not allowed, or the attestations are invalid or
                insufficient.
        """
        self._revert_if(self.phase != Phase.MERGING, "WrongPhase")
        self._revert_if(round_ != self.round, "WrongRound")
        self._revert_if(bool(excluded & ~self.submitted), "NotOnRoster")
        self._revert_if(bool(self.banned & ~excluded), "BannedIncluded")
        self._revert_if(len(slices) != (0 if merged == NO_DIGEST else self.k), "WrongSliceCount")
        self._check_signers(signatures, merged)
        if merged == NO_DIGEST:
            self._revert_if(len(signatures) < self.config.q, "TooFewSigners")
            self.abort(excluded & ~self.banned)
        else:
            counts = count_recomputations_per_slice((mask for mask, _ in signatures), self.k)
            self._revert_if(min(counts) < self.config.q, "NotCovered")
            included = self.submitted & ~excluded
            self._revert_if(included.bit_count() < self.floor_of_included(), "TooFewIncluded")
            self._accept_merge(excluded, merged, [signer for _, signer in signatures])
        self.version += 1

    def report(self, sender: Address, metric: int, flags: ValidationReportFlag | int) -> None:
        """Record a member's validation result for the final merged model after the swarm has stopped.

        Args:
            sender: The member's node key.
            metric: The validation metric, in fixed point with 6 decimals.
            flags: The report's flags, which must include `HAS_REPORT`.

        Raises:
            Reverted: If the swarm has not stopped, the sender may not report or has already done so, or the flags are
                invalid.
        """
        self._revert_if(self.phase != Phase.STOPPED, "WrongPhase")
        member = self._require_authorized(sender)
        key = self._report_key(merged=self.head_round == self.round)
        self._revert_if(member.reported == key, "AlreadyReported")
        self._check_flags(flags)
        self._revert_if(flags == 0, "BadFlags")
        self._tally_report(member, metric, flags)
        member.reported = key
        self._emit("Reported", self.head, sender, metric, int(flags))
        self.judge()
        self.version += 1

    def leaders(self, round_: int) -> tuple[Address, ...]:
        """Return, for each slice of the model, the member that is first in line to aggregate it (its leader).

        Args:
            round_: The current round.

        Returns:
            The leaders' addresses in slice order.

        Raises:
            Reverted: If `round_` is not the round that is merging.
        """
        self._revert_if(self.phase != Phase.MERGING, "WrongPhase")
        self._revert_if(round_ != self.round, "WrongRound")
        order = shuffle_members(self.roster, round_seed(self.salt, self.round, self.head, self.keccak), self.keccak)
        return tuple(self.at[slice_aggregator_at_rank(order, slice_, 0, self.k)] for slice_ in range(self.k))

    # Votes, and stopping an abandoned swarm (SwarmVotes)

    def execute(self, sender: Address, vote: Vote, signers: Sequence[Address]) -> None:
        """Execute a vote that enough voters have signed (see `decides`).

        Args:
            sender: Any account.
            vote: The decision to execute.
            signers: The owners that signed the vote.

        Raises:
            Reverted: If the vote has expired, has the wrong ballot number or too few signers, or cannot be applied.
        """
        self._revert_if(vote.ballot != self.ballot, "WrongBallot")
        self._revert_if(self.block.timestamp > vote.deadline, "VoteExpired")
        known = vote.kind in list(VoteKind) and (vote.kind != VoteKind.ACQUIT or self.config.contracts > 1)
        self._revert_if(not known, "BadVote")
        signed = self.voters_among(signers, vote.target)
        self._revert_if(not self.decides(signed), "TooFewVotes", signed.bit_count(), self.voters.bit_count())
        if vote.kind == VoteKind.ROLLBACK:
            self._roll_back(vote.arg)
        elif vote.kind == VoteKind.REOPEN:
            self._reopen(vote.arg)
        else:
            self._revert_if(vote.arg != 0, "BadVote")
            if vote.kind == VoteKind.STOP:
                self._stop_now(StopReason.VOTE)
            elif vote.kind == VoteKind.ACQUIT:
                self._acquit(vote.target)
            else:
                self._expel(vote.target, slash=vote.kind == VoteKind.EXPEL_AND_SLASH)
        self.ballot += 1
        self.version += 1

    def stop_abandoned(self, sender: Address) -> None:
        """Stop a swarm that has merged nothing for `Config.abandon_after` seconds.

        Args:
            sender: Any account.

        Raises:
            Reverted: If that time has not passed, or the swarm has already stopped.
        """
        self._revert_if(self.block.timestamp < self.quiet_since + self.config.abandon_after, "NotAbandoned")
        self._stop_now(StopReason.ABANDONED)
        self.version += 1

    def decides(self, signed: Bitmap) -> bool:
        """Check whether enough members have signed a vote for it to pass.

        A decision needs more than half of the voters. From contract version 2 on, it also needs at least f + 1 of them,
        so the f colluding members that the swarm tolerates can decide nothing, however few voters are left.

        Args:
            signed: The voters that signed.

        Returns:
            True if their signatures suffice.
        """
        return signed.bit_count() >= self.config.min_decision_signatures and is_majority(
            signed.bit_count(), self.voters.bit_count()
        )

    # Rules, each in its own method

    def threshold_for(self, waited_for: int) -> int:
        """Return how many updates the next round needs before its final wait for stragglers (the grace period) starts.

        This threshold, T, is not used for round 1.

        Args:
            waited_for: The number of members that the round will wait for.

        Returns:
            The number of updates that starts the round's grace period.
        """
        return min_updates_to_start_straggler_wait(self.config, self.round + 1, waited_for)

    def sealable(self) -> bool:
        """Check whether the round can be sealed: closed to further model updates so that merging starts.

        Returns:
            True if the threshold is reached and the grace period is over, or if all awaited members have submitted and
            there are enough updates.
        """
        count = self.roster.bit_count()
        if count >= self.threshold and self.seal_at and self.block.timestamp >= self.seal_at:
            return True
        needed = self.threshold if self.round == 1 else self.config.min_updates
        return self.wait_for & ~self.submitted == 0 and count >= needed

    def floor_of_included(self) -> int:
        """Return the minimum number of updates that this round's merge must include."""
        return min_updates_in_merge(self.roster.bit_count())

    def judge(self) -> StopReason:
        """Tally the members' validation results for the latest merged model (the head).

        This updates the best model and the early-stopping count.

        Each head is judged at most once, and only when there are enough reports. The initial model is never judged.

        Returns:
            The reason to stop the swarm, or `StopReason.NONE`.
        """
        if self.reports < self.threshold or self.judged_round == self.head_round:
            return StopReason.NONE
        self.judged_round = self.head_round
        colluders = self.config.min_decision_signatures - 1
        best, denied, reached = count_votes(
            self.reports, self.improved, self.reached, colluders=colluders, contracts=self.config.contracts
        )
        if best:
            self.judged_best = self.head_round
            self.stale = 0
        else:
            self.stale += denied
            if not self.judged:  # Until this head arrived, its parent counted as the best model.
                self.judged_best = self.results[self.head_round].parent_round
        self.judged = True
        if reached:
            return StopReason.TARGET
        if denied and 0 < self.config.patience <= self.stale:
            return StopReason.PATIENCE
        return StopReason.NONE

    def extend(self) -> None:
        """Lower the round's required number of updates to the number received, and start the final wait for stragglers.

        The set of awaited members does not change.
        """
        self.threshold = self.roster.bit_count()
        self.seal_at = self.block.timestamp + self.config.grace
        self.extend_at = 0
        self._emit("Extended", self.round, self.threshold)

    # Helpers for members' calls

    def _record_addresses(self, sender: Address, addresses: bytes) -> None:
        self.addresses[sender] = addresses
        self._emit("Addressed", sender, addresses)

    def _check_invite(self, sender: Address, invite: Invite, term: int) -> None:
        self._revert_if(invite.invitee != sender, "NotInvitee")
        self._revert_if(invite.term != term, "WrongTerm")
        self._revert_if(self.block.timestamp > min(invite.deadline, invite.expires), "InvitationExpired")
        self._revert_if(invite.purpose != self.config.purpose, "WrongPurpose")
        self._revert_if(invite.max_weight == 0 and self.config.contracts < 3, "BadWeight")

    def _check_inviters(self, signers: Sequence[Address]) -> None:
        founders = set(signers) & set(self.config.founders) - set(self.expulsions) - set(self.owners)
        members = self.voters_among(signers)
        enough = len(founders) >= self.config.k_invite or self.decides(members)
        self._revert_if(not enough, "TooFewInviters", len(founders), members.bit_count())

    def _check_signers(self, signatures: Sequence[tuple[int, Address]], merged: Digest) -> None:
        seen: set[Address] = set()
        for mask, signer in signatures:
            member = self.members.get(signer)
            unauthorized = member is None or member.standing != Status.IDLE or self.block.timestamp > member.expires
            self._revert_if(unauthorized or member is None or member.max_weight == 0, "NotAuthorised", signer)
            self._revert_if(signer in seen, "DuplicateSigner", signer)
            attests_nothing = merged != NO_DIGEST and not mask & (1 << self.k) - 1
            self._revert_if(attests_nothing and self.config.contracts > 2, "AttestsNothing", signer)
            seen.add(signer)

    def _check_flags(self, flags: int) -> None:
        self._revert_if(flags != 0 and (flags & 4 == 0 or flags > 7), "BadFlags")

    def _mark_idle(self, indexes: Sequence[int]) -> bool:
        changed = False
        for index in indexes:
            if not self.voters >> index & 1:
                continue
            member = self.members[self.at[index]]
            sits_out = self.out >> index & 1
            missed = not sits_out and self.sealed_rounds >= member.seq + self.config.max_missed
            if not missed and self.block.timestamp <= member.expires:
                continue
            self.active &= ~(1 << index)
            self.voters &= ~(1 << index)
            self._emit("Idled", self.at[index], self.round)
            changed = True
        return changed

    def _check_not_sitting_out(self, member: MemberRecord) -> None:
        if not self.config.mask_group:
            return
        early = self.block.timestamp < self.opened_at + self.config.collect_timeout
        suspended = self.out >> member.index & 1 and early
        self._revert_if(bool(not self.wait_for >> member.index & 1 if self.closed else suspended), "SitsOut")

    def _transfer_to_key(self, member: MemberRecord, key: Address) -> None:
        """Transfer a membership to a new node key, the key with which the member's peer signs.

        An update submitted in this round belongs to the member index, so the new key then gets a different index. This
        also applies if other members are masking their updates for the former key.
        """
        not_submitted = not self.submitted >> member.index & 1
        if not_submitted and not (self.closed and self.wait_for >> member.index & 1):
            self.at[member.index] = key
            return
        active, votes, out = (bitmap >> member.index & 1 for bitmap in (self.active, self.voters, self.out))
        self._release_index(member.index)
        member.index = self._allocate_index(key)
        self.active |= active << member.index
        self.voters |= votes << member.index
        # Its masked update will not arrive or may be noise. Changing keys must not let a member disrupt one closed
        # round after another.
        if not_submitted or (self.config.contracts > 2 and (self.closed or out)):
            self._sit_out(1 << member.index)

    def _can_reclaim_index(self, account: Address, member: MemberRecord) -> bool:
        return bool(self.freed >> member.index & 1) and self.at[member.index] == account

    def _allocate_index(self, account: Address) -> int:
        self._revert_if(self.held == (1 << MAX_MEMBERS) - 1, "SwarmFull")
        index = (~self.held & (self.held + 1)).bit_length() - 1
        self.held |= 1 << index
        self.at[index] = account
        return index

    def _check_stake(self, sender: Address, invited_stake: int) -> None:
        needed = max(invited_stake, self.config.min_stake)
        self._revert_if(needed != 0 and self.config.treasury == NO_ADDRESS, "StakeNotAccepted")
        self._revert_if(self.stakes.get(sender, 0) < needed, "StakeMissing")

    def _accept_merge(self, excluded: Bitmap, merged: Digest, signers: Sequence[Address]) -> None:
        included = self.submitted & ~excluded
        has_treasury = self.config.treasury != NO_ADDRESS
        attesters = bitmap_of(self.members[signer].index for signer in signers)
        self.results[self.round] = RoundResult(
            merged, included, self.head_round, self.block.number, self.block.timestamp,
            self.inputs if has_treasury else NO_DIGEST, attesters if has_treasury else 0,
        )  # fmt: skip
        self._emit("Merged", self.round, merged, included, excluded, self.head_round)
        self.head = merged
        self.head_round = self.round
        self.merged_rounds += 1
        self.quiet_since = self.block.timestamp
        self.active &= ~excluded
        if self.merged_rounds < self.max_rounds:
            self._open_next_round()
        else:
            # The reports refer to the previous head.
            self._clear_reports()
            self._stop(StopReason.MAX_ROUNDS)

    # Helpers for votes

    def _require_owner(self, owner: Address) -> Address:
        """Return the key that signs for the account `owner` (its node key). Revert if `owner` signs for another account."""
        self._revert_if(owner in self.owners, "NotAnOwner")
        return self.account_of(owner)

    def voters_among(self, signers: Sequence[Address], target: Address = NO_ADDRESS) -> Bitmap:
        """Return the signers whose signatures count toward passing a vote of the members.

        Args:
            signers: The addresses that signed. Only owners of voters whose membership has not expired count.
            target: The target of the vote, whose own signature does not count.

        Returns:
            The bitmap of their member indices.
        """
        counted = 0
        for signer in signers:
            member = None if signer in self.owners else self.members.get(self.account_of(signer))
            if member is None or member.standing != Status.IDLE or self.block.timestamp > member.expires:
                continue
            counted |= 1 << member.index
        target_member = self.members.get(self.account_of(self.owner_of(target)))
        if target_member is not None and target_member.standing == Status.IDLE:
            counted &= ~(1 << target_member.index)
        return counted & self.voters

    def _expel(self, target: Address, *, slash: bool) -> None:
        owner = self.owner_of(target)
        account = self.account_of(owner)
        member = self.members.get(account)
        if self.config.contracts > 2:
            # An account that was never a member has done nothing to forfeit a stake for. It is only kept from joining.
            barrable = not slash and target != NO_ADDRESS
        else:
            barrable = owner in self.config.founders and self.config.contracts > 1
        self._revert_if((member is None or member.term == 0) and not barrable, "NotAMember")
        expulsion = self.expulsions.get(owner)
        self._revert_if(expulsion is not None and (expulsion.since != 0 or not slash), "MemberBarred")
        banned = False
        if expulsion is None:
            expulsion = self.expulsions[owner] = Expulsion(self.round + (self.phase == Phase.STOPPED))
            banned = self._bar(self.members.setdefault(account, MemberRecord(0, Status.NONE)))
        if slash:
            expulsion.since = self.block.timestamp
        self._emit("Expelled", account, expulsion.round, slash, banned)

    def _bar(self, member: MemberRecord) -> bool:
        """Ban a member from the swarm, and return whether this forces its update out of the current round."""
        enrolled = member.standing == Status.IDLE
        member.standing = Status.BARRED
        banned = self.phase == Phase.COLLECTING and not self.closed and member.last_round == self.round
        if banned:
            self.banned |= 1 << member.submitted_as
            self._unschedule_seal()
        if enrolled:
            self._release_index(member.index)
        self._seal_if_complete()
        return banned

    def _acquit(self, target: Address) -> None:
        owner = self.owner_of(target)
        self._revert_if(owner not in self.expulsions, "NotExpelled")
        del self.expulsions[owner]
        account = self.account_of(owner)
        self.members[account].standing = Status.NONE
        self._emit("Acquitted", account, self.round)

    def _roll_back(self, to_round: int) -> None:
        self._revert_if(self.phase == Phase.STOPPED, "WrongPhase")
        is_in_lineage = to_round == 0 or to_round in self.lineage(self.head_round)
        self._revert_if(to_round == self.head_round or not is_in_lineage, "NotAnAncestor")
        self.head = self.model_of(to_round)
        self.head_round = self.judged_round = to_round
        self.judged_best = min(self.judged_best, to_round)
        self._reset_stop_counters()
        self._emit("RolledBack", self.round, to_round, self.head)
        self._open_next_round()

    def _reopen(self, max_rounds: int) -> None:
        self._revert_if(self.phase != Phase.STOPPED, "WrongPhase")
        self._revert_if(max_rounds <= self.merged_rounds, "BadVote")
        best = self.best_round
        self.head = self.model_of(best)
        self.head_round = self.judged_round = self.judged_best = best
        self.reopenings.append(self.round + 1)
        self.max_rounds = max_rounds
        self.stop_reason = StopReason.NONE
        self._reset_stop_counters()
        self._emit("Reopened", self.round, self.head, max_rounds)
        self._open_next_round()

    def _reset_stop_counters(self) -> None:
        self.stale = 0
        self.quiet_since = self.block.timestamp

    def _stop_now(self, reason: StopReason) -> None:
        self._revert_if(self.phase == Phase.STOPPED, "WrongPhase")
        self.k = 0
        self._stop(reason)

    # Transitions between rounds and phases (SwarmRounds)

    def _revert_if(self, condition: bool, name: str, *details: object) -> None:
        if condition:
            raise Reverted(name, *details)

    def _emit(self, name: str, *args: object) -> None:
        self.events.append(Event(name, args))

    def _require_enrolled(self, account: Address) -> MemberRecord:
        member = self.members.get(account)
        if member is None or member.standing != Status.IDLE:
            raise Reverted("NotAMember")
        return member

    def _require_authorized(self, account: Address) -> MemberRecord:
        member = self._require_enrolled(account)
        self._revert_if(self.block.timestamp > member.expires, "MemberExpired")
        self._revert_if(member.max_weight == 0, "OnlyObserves")
        return member

    def _activate(self, sender: Address, member: MemberRecord) -> None:
        self.active |= 1 << member.index
        self.voters |= 1 << member.index
        self._emit("Activated", sender, self.round)

    def _missed_rounds_baseline(self) -> int:
        # A round that is still collecting does not count as missed.
        return self.sealed_rounds + (self.phase == Phase.COLLECTING)

    def _tally_report(self, member: MemberRecord, metric: int, flags: int) -> None:
        self.reports += 1
        self.reached += bool(flags & ValidationReportFlag.REACHED)
        self.improved += bool(flags & ValidationReportFlag.IMPROVED)
        self.metric_sum += metric * member.weight
        self.metric_weight += member.weight

    def _schedule_seal(self) -> None:
        if self.seal_at:
            return
        count = self.roster.bit_count()
        if count >= self.threshold:
            self.seal_at = self.block.timestamp + self.config.grace
            self.extend_at = 0
        elif count == self.config.min_updates and not self.closed:
            self.extend_at = self._next_extension()

    def _unschedule_seal(self) -> None:
        count = self.roster.bit_count()
        if count >= self.threshold:
            return
        self.seal_at = 0
        if count < self.config.min_updates:
            self.extend_at = 0
        elif not self.extend_at:
            self.extend_at = self._next_extension()

    def _next_extension(self) -> int:
        passed = (self.block.timestamp - self.opened_at) // self.config.collect_timeout
        return self.opened_at + (passed + 1) * self.config.collect_timeout

    def _release_index(self, index: int) -> None:
        self.active &= ~(1 << index)
        self.voters &= ~(1 << index)
        # A closed round's roster is fixed, because the others have masked their updates for its members.
        if not self.closed:
            self.wait_for &= ~(1 << index)
        self.out &= ~(1 << index)
        self.freed |= 1 << index

    def _seal_if_complete(self) -> None:
        if self.phase == Phase.COLLECTING:
            self._try_seal()

    def _try_seal(self) -> bool:
        if not self.sealable():
            return False
        joining = self.config.mask_group != 0 and not self.closed
        roster = self.submitted & self.active
        if joining and roster.bit_count() < self.config.min_updates:
            return False
        reason = self.judge()
        if reason != StopReason.NONE:
            self._stop(reason)
        elif joining:
            self._emit("Joined", self.round, roster)
            self._open_round(roster, roster.bit_count(), closed=True)
        else:
            self._start_merging()
        return True

    def _start_merging(self) -> None:
        self.phase = Phase.MERGING
        self.sealed_at = self.block.timestamp
        self.k = slice_count(self.config.k_max, self.roster.bit_count(), self.config.chunks)
        self.sealed_rounds += 1
        self._emit("Sealed", self.round, self.inputs, self.roster, self.k)

    def _end_closed_round(self) -> None:
        failed = self.wait_for & ~self.submitted
        self._emit("Failed", self.round, failed)
        group = self.config.mask_group
        if group > 1 and self.threshold >= 2 * group and self.count >= self.config.min_updates:
            self._sit_out(failed)
            self._start_merging()
        else:
            self.abort(failed)

    def _open_round(self, wait_for: Bitmap, threshold: int, *, closed: bool = False) -> None:
        self.round += 1
        self.phase = Phase.COLLECTING
        self.opened_at = self.block.timestamp
        self.seal_at = self.sealed_at = self.extend_at = 0
        self.count = self.k = 0
        self.threshold = threshold
        self.closed = closed
        self._clear_reports()
        self.inputs = round_seed(self.salt, self.round, self.head, self.keccak)
        self.submitted = self.banned = 0
        self.held &= ~self.freed
        self.freed = 0
        self.wait_for = wait_for
        self._emit("Opened", self.round, self.head, self.wait_for, threshold)

    def _clear_reports(self) -> None:
        self.reports = self.reached = self.improved = self.metric_sum = self.metric_weight = 0

    def _open_next_round(self) -> None:
        if (self.round + 1) % ROUNDS_UNTIL_DISRUPTORS_MAY_REJOIN < 2:
            self.out = 0
        wait_for = self.active & ~self.out
        self._open_round(wait_for, self.threshold_for(wait_for.bit_count()))

    def abort(self, spoilt: Bitmap) -> None:
        """End the round without a merge, and open the next one.

        Args:
            spoilt: The members known to have prevented the merge. With secure aggregation, they sit out the following
                rounds.
        """
        self._emit("Aborted", self.round)
        if self.config.mask_group:
            self._sit_out(spoilt)
        self._open_next_round()

    def _sit_out(self, members: Bitmap) -> None:
        members &= self.active
        out = self.out | members
        self.out = members if (self.active & ~out).bit_count() < self.config.min_updates else out

    def _stop(self, reason: StopReason) -> None:
        self.phase = Phase.STOPPED
        self.stop_reason = reason
        if self.config.contracts > 1:
            self.quiet_since = self.block.timestamp
        self._emit("Stopped", self.round, reason, self.head, self.best)
