"""A member's part in the merge of a sealed round (docs/reference/protocol.md, sections 5 to 7)."""

from collections.abc import Sequence
from dataclasses import dataclass

from swarmp2p.core import actions as act
from swarmp2p.core.actions import Action
from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.config import Config, PeerSettings, large_swarm_extra_peer_delay_factor
from swarmp2p.core.decisions.models import merge_whole_model
from swarmp2p.core.decisions.timers import count_elapsed_intervals
from swarmp2p.core.decisions.turns import finalization_delay, skipped_members, turn_of
from swarmp2p.core.decisions.updates import LOST_UPDATE_DIGEST
from swarmp2p.core.local_state import LocalState, RoundMergeState
from swarmp2p.core.local_state_updates import (
    model_slice_digest_with_quorum,
    recomputed_slices_by_signer,
    unusable_model_updates_bitmap,
)
from swarmp2p.core.merge_plan import MergePlan, merge_backoff, plan_round
from swarmp2p.core.messages import Attestation, Claim, Objection
from swarmp2p.core.model_slices import aggregator_count_per_slice, count_recomputations_per_slice, shuffle_members
from swarmp2p.core.pacing import failover_timer_start, longest_wait_for_planned_transfers
from swarmp2p.core.presence import offline_members, online_signers
from swarmp2p.core.round_rules import is_first_masked_attempt, min_updates_in_merge, should_avoid_suspension
from swarmp2p.core.swarm_size import is_sparse
from swarmp2p.core.types import NO_DIGEST, Bitmap, Digest, Keccak, UpdateObjectionReason, bitmap_of, iter_bits

STARTUP_GOSSIP_WARMUP_SECONDS = 5.0
"""Seconds after startup during which a peer may not yet receive every member's messages."""

REBROADCASTS_BETWEEN_MESSAGE_SYNCS = 4
"""The number of announcement intervals after which a peer asks the others for their messages.

A round that takes this long may be stuck on a message that no member sends again.
"""


def decide_aggregation_actions(
    view: View, store: LocalState, config: Config, settings: PeerSettings, me: Member, now: float, keccak: Keccak
) -> list[Action]:
    """Return the actions that a member takes while a round's model updates are being aggregated.

    Members without an update in the round only help to finalize it on the chain, unless they are the plan's hub, or are
    needed as reserves because too few of the round's own mergers are online.
    """
    current = store.round
    if current is None or not current.matches_view(view):
        return []
    order = shuffle_members(view.roster, view.seed, keccak)
    plan = plan_round(view, store, config, keccak)
    return _AggregationActionPlanner(view, store, config, settings, me, now, order, plan, current).actions()


@dataclass
class _AggregationActionPlanner:
    """A one-time planner of a member's next actions while a round's model updates are being aggregated.

    It keeps no state between calls of `decide_peer_actions`.
    """

    view: View
    store: LocalState
    config: Config
    settings: PeerSettings
    me: Member
    now: float
    order: tuple[int, ...]
    plan: MergePlan
    current: RoundMergeState

    def __post_init__(self) -> None:
        view = self.view
        order = self.order
        current = self.current
        self.failed = unusable_model_updates_bitmap(view, current, self.config)
        self.excluded = current.expand_to_groups(self.failed)
        self.is_sparse = is_sparse(view, self.config)
        self.signers = online_signers(view, self.store, self.now)
        self.reserves = self.find_reserves()
        scaled_timeout = min(
            self.settings.leader_timeout * large_swarm_extra_peer_delay_factor(len(order) - 1) ** 2,
            self.config.merge_timeout / 8,
        )
        self.leader_timeout = max(self.settings.leader_timeout, scaled_timeout)
        """The leader timeout, scaled for large swarms. Many updates take longer to arrive, especially as more members
        fetch them.
        """
        self.skipped = skipped_members(view, self.store)
        self.own_messages = current.signed.get(self.store.me, {})
        self.with_leaf_list = bitmap_of(current.leaf_lists)
        """The members whose update's leaf list this peer holds."""
        self.quorum_digests = [
            model_slice_digest_with_quorum(current, self.excluded, slice_, self.config.q) for slice_ in range(view.k)
        ]
        """For each slice, the digest that at least q members claim, or None."""

    def find_reserves(self) -> Bitmap:
        """Return the members without an update that take the place of mergers, or 0 if the round has enough of its own.

        The contract accepts any member's signature. Without reserves, a round whose authors were switched off after
        submitting could be neither merged nor aborted until `merge_timeout`.
        """
        offline = offline_members(self.view, self.store)
        mergers = bitmap_of(self.plan.lines[0]) if self.plan.lines else 0
        return self.signers & ~self.view.roster if (mergers & ~offline).bit_count() < self.config.q else 0

    def actions(self) -> list[Action]:
        wanted = [*self.exchange_messages(), *self.finalize_round()]
        if (self.view.roster | self.reserves) >> self.me.index & 1:
            wanted += [*self.check_updates(), *self.raise_objections()]
            if self.has_enough_updates():
                wanted += [*self.work_on_slices(self.view.submitted & ~self.excluded), *self.attest()]
            else:
                wanted += self.attest_abort()
        if self.me.index == self.plan.helper and self.has_enough_updates():
            # A helper merges every slice, even a claimed one, because the others stream it.
            wanted += merge_whole_model(self.current, self.excluded)
        return wanted

    def has_enough_updates(self) -> bool:
        """Return whether the round is merged without the excluded updates, as opposed to aborted."""
        view = self.view
        included = (view.submitted & ~self.excluded).bit_count()
        if included < min_updates_in_merge(view.roster.bit_count()):
            return False
        # The contract would accept one update of two. If only reserves can complete such a round, repeating it is
        # better, because the next one has their updates too.
        unavailable = self.failed & self.current.objected_members(UpdateObjectionReason.UNAVAILABLE)
        needs_reserves = (view.roster & ~unavailable).bit_count() < self.config.q
        return included >= self.config.min_updates or not needs_reserves

    def exchange_messages(self) -> list[Action]:
        """Return the actions that recover lost messages: repeat this peer's own, and occasionally ask for the others'."""
        size_factor = large_swarm_extra_peer_delay_factor(len(self.order) - 1)
        # In a large swarm, members that are not merging act less often, so that they do not slow down those that are.
        interval = self.settings.announce_interval * (1 if self.own_messages else size_factor)
        attempt, next_announcement = count_elapsed_intervals(self.current.seal_seen_at, interval, self.now)
        # A peer that was running when the round was sealed receives all messages, so it asks only if the round takes
        # long.
        started_late = self.current.seal_seen_at - self.store.started_at < min(
            self.settings.leader_timeout, STARTUP_GOSSIP_WARMUP_SECONDS
        )
        sync_attempt = attempt // REBROADCASTS_BETWEEN_MESSAGE_SYNCS
        # Once a large swarm's round can be finalized, further requests would only add load.
        is_sync_due = (sync_attempt or started_late) and not (size_factor > 1 and self.current.covers)
        wanted: list[Action] = [act.Sync(self.view.round, sync_attempt)] if is_sync_due else []
        if attempt and self.own_messages:
            wanted.append(act.Announce(self.view.round, attempt))
        return [*wanted, act.Wake(next_announcement)]

    def placeholders(self) -> int:
        """Return the bitmap of the members that have lost their update, and submitted the digest of no file."""
        return self.view.roster & bitmap_of(m.index for m in self.current.members if m.digest == LOST_UPDATE_DIGEST)

    def check_updates(self) -> list[Action]:
        """Return the actions that check that model updates can be downloaded, and recheck those reported as invalid.

        Every member with an update in the round probes every update, whether or not it is on duty (assigned to merge a
        slice of the model). In a sparse swarm or with a hub, only those on duty do so, because reports from a quorum
        are enough and more members come on duty while the round is stalled.
        """
        wanted: list[Action] = []
        probes_updates = (not self.is_sparse and self.plan.hub is None) or any(
            self.duty(*slice_and_count)[0] for slice_and_count in enumerate(self.coverage())
        )
        unlisted = ~(self.with_leaf_list | self.placeholders())
        if not probes_updates:  # A download that has failed is still retried, so that the failure can be cleared.
            unlisted &= bitmap_of(self.current.failing_since)
        disputed = self.current.objected_members(UpdateObjectionReason.INVALID)
        for index in iter_bits(self.view.roster & ~self.failed & (unlisted | disputed)):
            member = self.view.member_at(index)
            if member is None:
                continue
            if unlisted >> index & 1:
                wanted.append(act.FetchLeafList(self.view.round, index, member.digest))
            for objector in sorted(self.current.objectors(index, UpdateObjectionReason.INVALID)):
                body = self.current.signed[objector][("objection", index, UpdateObjectionReason.INVALID)].body
                if isinstance(body, Objection) and (objector, index, body.chunk) not in self.current.refuted:
                    wanted.append(act.Verify(self.view.round, index, member.digest, body.chunk))
        return wanted

    def raise_objections(self) -> list[Action]:
        """Return the actions that sign reports (objections) of model updates that this peer found unavailable or
        invalid.
        """
        wanted: list[Action] = []
        for index, since in sorted(self.current.failing_since.items()):
            # A member that has lost its own update objects too, because the quorum may need its signature.
            if ("objection", index, UpdateObjectionReason.UNAVAILABLE) in self.own_messages:
                continue
            due = since + self.settings.fetch_timeout
            is_author_offline = offline_members(self.view, self.store) >> index & 1
            if self.is_sparse and not (is_author_offline or index == self.me.index):
                # The request may be queuing at the hub or the relay, which is not the author's fault.
                due = max(due, self.current.seal_seen_at + longest_wait_for_planned_transfers(self.config))
            if self.now < due:
                wanted.append(act.Wake(due))
            else:
                wanted.append(self.sign_objection(index, UpdateObjectionReason.UNAVAILABLE, 0))
        for index, chunk in sorted(self.current.invalid.items()):
            if ("objection", index, UpdateObjectionReason.INVALID) not in self.own_messages:
                wanted.append(self.sign_objection(index, UpdateObjectionReason.INVALID, chunk))
        # A single masked update is neither valid nor invalid, so no member could verify an INVALID objection to a
        # blamed one. A placeholder can never arrive, so there is nothing to wait for.
        for index in iter_bits(self.current.blamed | self.placeholders()):
            if ("objection", index, UpdateObjectionReason.UNAVAILABLE) not in self.own_messages:
                wanted.append(self.sign_objection(index, UpdateObjectionReason.UNAVAILABLE, 0))
        return wanted

    def sign_objection(self, index: int, reason: UpdateObjectionReason, chunk: int) -> act.Sign:
        return act.Sign(Objection(self.view.round, self.view.inputs, index, reason, chunk))

    def attest_abort(self) -> list[Action]:
        """Return the action that signs this member's request to abort the round, because too few updates can be merged."""
        suspended = 0 if self.may_abort_without_suspension() else self.failed
        if any(isinstance(m.body, Attestation) and m.body.excluded == suspended for m in self.own_messages.values()):
            return []
        return [act.Sign(Attestation(self.view.round, self.view.inputs, suspended, NO_DIGEST, (), 0))]

    def may_abort_without_suspension(self) -> bool:
        """Return whether the failed updates are merely unavailable, and their authors get another attempt."""
        current = self.current
        # The journal refuses an abort with the same exclusions as a merge that this peer has signed or is signing.
        has_merged = any(not excluded for excluded, _ in current.roots) or any(
            merged != NO_DIGEST and self.store.me in signers for (merged, _), signers in current.attestations(0).items()
        )
        # The quorum may need a member that asks for the suspension, so the others follow it.
        insisting = current.attestations(self.failed).get((NO_DIGEST, ()), {})
        is_spared = is_first_masked_attempt(self.view) or should_avoid_suspension(
            self.view, self.config, self.failed, self.me
        )
        return is_spared and not (current.invalid or current.blamed or has_merged or insisting)

    def agreed_digest(self, slice_: int) -> Digest | None:
        """Return the digest of a slice of the merged model: this peer's own result, or else one that a quorum has
        signed.
        """
        own = self.current.computed.get((self.excluded, slice_))
        return own if own is not None else self.quorum_digests[slice_]

    def work_on_slices(self, included: Bitmap) -> list[Action]:
        """Return the actions that merge and sign the model slices assigned to this peer, and download the other slices."""
        wanted: list[Action] = []
        has_leaf_lists = not included & ~self.with_leaf_list
        can_merge = has_leaf_lists and not included & bitmap_of(self.current.failing_since)
        duties = [self.duty(*slice_and_count) for slice_and_count in enumerate(self.coverage())]
        postponed = self.postponed_slices([slice_ for slice_, (on_duty, _) in enumerate(duties) if on_duty])
        for slice_ in range(self.view.k):
            own_digest = self.current.computed.get((self.excluded, slice_))
            if own_digest is not None:
                if ("claim", self.excluded, slice_) not in self.own_messages:
                    body = Claim(self.view.round, self.view.inputs, self.excluded, slice_, own_digest)
                    wanted.append(act.Sign(body))
                continue
            on_duty, widens_at = (False, None) if slice_ in postponed else duties[slice_]
            if on_duty and has_leaf_lists:
                initially_assigned = (self.rank(slice_) or 0) < self.config.q
                wanted.append(act.Merge(self.view.round, self.view.inputs, self.excluded, slice_, initially_assigned))
            elif not on_duty and widens_at is not None:
                wanted.append(act.Wake(widens_at))
            if (on_duty or self.me.index == self.plan.helper) and can_merge:
                continue
            # A member that is on duty for a slice but cannot merge it yet fetches the others' result meanwhile. Without
            # that leaf list, it could not attest the slices that it did merge.
            digest = self.quorum_digests[slice_]
            if digest is not None and (self.excluded, slice_, digest) not in self.current.slices_held:
                wanted.append(act.FetchSlice(self.view.round, self.excluded, slice_, digest))
        return wanted

    def postponed_slices(self, on_duty: Sequence[int]) -> set[int]:
        """Return the slices that a member of a sparse swarm takes over only after it has merged those of a better rank.

        If a round is slow because of overload, the failover then starts no more downloads than the plan did.
        """
        if not self.is_sparse:
            return set()
        pending = [slice_ for slice_ in on_duty if (self.excluded, slice_) not in self.current.computed]
        ranked = sorted((self.rank(slice_) or 0, slice_) for slice_ in pending)
        return {slice_ for rank, slice_ in ranked[1:] if rank >= self.config.q}

    def coverage(self) -> tuple[int, ...]:
        """Return, per slice of the model, how many signers of a merged model state that they recomputed that slice.

        Only the group of matching signatures (attestations) that covers the slices best is counted.
        """
        best = (0,) * self.view.k
        for (merged, _), signed in self.current.attestations(self.excluded).items():
            if merged != NO_DIGEST:
                best = max(
                    best,
                    count_recomputations_per_slice(recomputed_slices_by_signer(signed).values(), self.view.k),
                    key=sum,
                )
        return best

    def duty(self, slice_: int, attested_by: int) -> tuple[bool, float | None]:
        """Return whether it is this peer's turn to merge a slice of the model and, if not, when that may change.

        Members take up this work in the order of their rank for the slice. Their number doubles after each
        `PeerSettings.leader_timeout` while the slice lacks a quorum (`Config.q`) of matching claims (signed digests of the
        slice). Once it has one, the same happens again while it lacks a quorum of attestations (signatures on the whole
        merged model). See docs/reference/protocol.md, section 5.
        """
        rank = self.rank(slice_)
        q = self.config.q
        if rank is None:
            return False, None
        if self.quorum_digests[slice_] is None:
            since: float | None = failover_timer_start(self.current, self.config, self.leader_timeout)
            backoff_until = self.current.seal_seen_at + merge_backoff(self.store, self.view.round, self.plan)
            if self.now < backoff_until:
                return False, backoff_until
        elif attested_by < q:
            since = self.current.claimed_at.get(self.excluded)
        else:
            return False, None
        if since is None:
            return False, None
        doublings, next_doubling_at = count_elapsed_intervals(since, self.leader_timeout, self.now)
        # Once a quorum has claimed the slice, a member that is still merging it stops. It resumes if their attestations
        # do not arrive.
        is_needed = doublings or self.quorum_digests[slice_] is None
        line_length = len(self.order) + self.reserves.bit_count()
        if is_needed and rank < aggregator_count_per_slice(q, doublings, line_length):
            return True, None
        return False, next_doubling_at

    def rank(self, slice_: int) -> int | None:
        """Return this member's place in the line for a slice, without offline members, or None if it does not merge."""
        if not self.settings.merge:
            return None
        if not self.reserves >> self.me.index & 1:
            return self.plan.rank(self.me.index, slice_, self.skipped)
        # Reserves line up by index, behind the round's own mergers that are still online.
        earlier_reserves = self.reserves & (1 << self.me.index) - 1
        return (bitmap_of(self.plan.lines[slice_]) & self.signers | earlier_reserves).bit_count()

    def attest(self) -> list[Action]:
        """Return the action that computes the merged model's root digest or signs it (an attestation), if either is
        due.

        The attestation's bitmask names the slices of the model that this peer has computed and holds. It is signed
        again when that set grows, and only if a quorum has signed the digest of each of the other slices.
        """
        digests = [self.agreed_digest(slice_) for slice_ in range(self.view.k)]
        slices = tuple(digest for digest in digests if digest is not None)
        if len(slices) < self.view.k:
            return []
        merged = self.current.roots.get((self.excluded, slices))
        if merged is None:
            if all(digest in self.current.slice_lists for digest in slices):
                return [act.BuildRoot(self.view.round, self.excluded, slices)]
            return []
        previous_mask = 0
        for message in self.own_messages.values():
            body = message.body
            if isinstance(body, Attestation) and body.excluded == self.excluded:
                if (body.merged, body.slices) != (merged, slices):
                    return []
                previous_mask = body.mask
        mask = sum(
            1 << slice_
            for slice_, digest in enumerate(slices)
            if self.current.computed.get((self.excluded, slice_)) == digest
            and (self.excluded, slice_, digest) in self.current.slices_held
        )
        mask |= previous_mask
        if mask == previous_mask:
            return []
        for slice_, digest in enumerate(slices):
            if not mask >> slice_ & 1 and (self.quorum_digests[slice_] != digest or self.awaits_flush(slice_)):
                return []
        return [act.Sign(Attestation(self.view.round, self.view.inputs, self.excluded, merged, slices, mask))]

    def awaits_flush(self, slice_: int) -> bool:
        """Return whether the round needs this peer's attestation of a slice that is merged but not yet on disk.

        An attestation without that slice would only have to be replaced a moment later.
        """
        digest = self.current.computed.get((self.excluded, slice_))
        if digest is None or (self.excluded, slice_, digest) in self.current.slices_held:
            return False
        return len({*self.current.claims(self.excluded, slice_).get(digest, ())} - {self.store.me}) < self.config.q

    def finalize_round(self) -> list[Action]:
        """Return the action that ends the round on the chain once enough members have signed the same merge result.

        Any member may finalize. Members take turns, so that usually only one sends the transaction.
        """
        wanted: list[Action] = []
        for excluded, cover in sorted(self.current.covers.items(), key=lambda item: item[0]):
            turn = turn_of(self.me, self.order, self.skipped)
            start = self.current.covered_at[excluded] + finalization_delay(turn, self.view, self.settings)
            if self.now >= start:
                return [act.SendFinalize(self.view.round, excluded, cover.merged, cover.slices, cover.signatures)]
            wanted.append(act.Wake(start))
        return wanted
