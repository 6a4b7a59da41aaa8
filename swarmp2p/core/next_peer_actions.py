"""The function that decides a peer's next actions: `decide_peer_actions(view, store, now) -> actions`.

`decide_peer_actions` is pure and level-triggered (docs/reference/protocol.md, sections 1, 4 and 9). It returns the
actions that are wanted
*now*. The driver starts the new ones, cancels those that are no longer listed, and calls `decide_peer_actions` again
when anything changes or when a `Wake` is due.

```text
phase       condition                                   action                                  section
any         always                                      Keep                                    6
            the model to train from is not stored       FetchFile; later Merge, BuildRoot       6
            it is stored but not loaded                 Apply                                   4, 5
COLLECTING  no update was trained from the head         Train; IDLE members: SendReady          4
            the swarm pauses, or there is no new data   Wake instead of Train                   4
            the update is not submitted yet             SendUpdate                              4
(closed)    awaited, and the draft is not masked yet    MaskDraft                               11
            needed, but the draft is lost               SendUpdate                              11
MERGING     this member is in the roster                see decide_aggregation_actions          5, 6, 7
            no update from the model to train from      Train                                   5
            IDLE, and too late for this round           SendReady                               4
            an offline member has missed enough rounds  SendAdvance                             4
both        a deadline has passed, and nobody works     SendAdvance                             4
COLLECTING  nothing was merged for abandonAfter         SendStop                                4
both        this member's update is in the round        TrainOn, if overlap is enabled          5
STOPPED     no report on the final head was sent        SendReport                              9
            all have reported, or enough time passed    Finish                                  9
```
"""

from collections.abc import Sequence
from dataclasses import dataclass

from swarmp2p.core import actions as act
from swarmp2p.core.actions import Action
from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.config import (
    MAX_FULLY_CONNECTED_MEMBERS,
    MAX_PEERS_FOR_FULL_MESH,
    Config,
    PeerSettings,
    large_swarm_extra_peer_delay_factor,
)
from swarmp2p.core.local_state import LocalState, PublishedModelUpdate, RoundMergeState
from swarmp2p.core.local_state_updates import (
    excluded_updates_bitmap,
    model_slice_digest_with_quorum,
    recomputed_slices_by_signer,
    unusable_model_updates_bitmap,
)
from swarmp2p.core.merge_plan import MergePlan, merge_backoff, plan_round
from swarmp2p.core.messages import Attestation, Claim, Objection
from swarmp2p.core.model_slices import (
    aggregator_count_per_slice,
    count_recomputations_per_slice,
    shuffle_members,
)
from swarmp2p.core.pacing import (
    FINAL_REPORT_TIMEOUT,
    failover_timer_start,
    holders_of_final_model,
    longest_wait_for_planned_transfers,
    offline_members,
    ready_members,
    working_members,
)
from swarmp2p.core.progress import BUSY_PHASES
from swarmp2p.core.round_rules import (
    count_consecutive_missed_rounds,
    min_updates_in_merge,
    next_round_transition_time,
    should_avoid_suspension,
)
from swarmp2p.core.types import (
    NO_DIGEST,
    Bitmap,
    Digest,
    Keccak,
    Phase,
    Status,
    UpdateObjectionReason,
    ValidationReportFlag,
    bitmap_of,
    iter_bits,
)

LOST_UPDATE_DIGEST = b"swarmp2p lost update".ljust(32, b"\0")
"""The digest of no file, with which a member that has lost its draft completes a closed round."""
MIN_TIMER_INTERVAL = 1e-3
"""The shortest timer interval in seconds. Shorter ones are lost in the resolution of Unix time as a float."""


def count_elapsed_intervals(since: float, interval: float, now: float) -> tuple[int, float]:
    """Count the complete intervals that have elapsed between `since` and `now`.

    Returns:
        The count, which is 0 if `since` is in the future, and the time at which the next interval ends, which is always
        later than `now`.
    """
    interval = max(interval, MIN_TIMER_INTERVAL)
    count = max(0, int((now - since) / interval))
    while count and since + count * interval > now:
        count -= 1
    while since + (count + 1) * interval <= now:
        count += 1
    return count, since + (count + 1) * interval


def current_backoff_attempt(since: float, unit: float, now: float) -> tuple[int, float]:
    """Return the attempt that is due under exponential backoff, and the time at which the next one begins.

    Attempts are numbered from 1. Attempt a begins at `since + (2 ** (a - 1) - 1) * unit`.
    """
    count, _ = count_elapsed_intervals(since, unit, now)
    attempt = (count + 1).bit_length()
    return attempt, since + ((1 << attempt) - 1) * max(unit, MIN_TIMER_INTERVAL)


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

    Members without an update in the round only help to finalize it on the chain, unless they are the plan's hub.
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
        view, order, current = self.view, self.order, self.current
        self.failed = unusable_model_updates_bitmap(view, current, self.config)
        self.excluded = current.expand_to_groups(self.failed)
        self.is_sparse = len(order) > MAX_FULLY_CONNECTED_MEMBERS
        self.position = order.index(self.me.index) if self.me.index in order else len(order)
        scaled_timeout = min(
            self.settings.leader_timeout * large_swarm_extra_peer_delay_factor(len(order) - 1) ** 2,
            self.config.merge_timeout / 8,
        )
        self.leader_timeout = max(self.settings.leader_timeout, scaled_timeout)
        """The leader timeout, scaled for large swarms. Many updates take longer to arrive, especially as more members
        fetch them.
        """
        self.skipped = _skipped_members(view, self.store)
        self.own_messages = current.signed.get(self.store.me, {})
        self.with_leaf_list = bitmap_of(current.leaf_lists)
        """The members whose update's leaf list this peer holds."""
        self.quorum_digests = [
            model_slice_digest_with_quorum(current, self.excluded, slice_, self.config.q) for slice_ in range(view.k)
        ]
        """For each slice, the digest that at least q members claim, or None."""

    def actions(self) -> list[Action]:
        wanted = [*self.exchange_messages(), *self.finalize_round()]
        if self.position < len(self.order):
            wanted += [*self.check_updates(), *self.raise_objections()]
            included = self.view.submitted & ~self.excluded
            if included.bit_count() < min_updates_in_merge(self.view.roster.bit_count()):
                wanted += self.attest_abort()
            else:
                wanted += [*self.work_on_slices(included), *self.attest()]
        if self.me.index == self.plan.helper:
            wanted += self.help_with_slices()
        return wanted

    def help_with_slices(self) -> list[Action]:
        """Return the actions with which a helper merges every slice, even a claimed one, because the others stream it."""
        view = self.view
        if (view.submitted & ~self.excluded).bit_count() < min_updates_in_merge(view.roster.bit_count()):
            return []
        return _merge_whole_model(self.current, self.excluded)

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
        unlisted = (
            ~self.with_leaf_list if probes_updates else ~self.with_leaf_list & bitmap_of(self.current.failing_since)
        )
        for index in iter_bits(
            self.view.roster & ~self.failed & (unlisted | self.current.objected_members(UpdateObjectionReason.INVALID))
        ):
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
            if index == self.me.index or ("objection", index, UpdateObjectionReason.UNAVAILABLE) in self.own_messages:
                continue
            due = since + self.settings.fetch_timeout
            if self.is_sparse and not offline_members(self.view, self.store) >> index & 1:
                # The request may be queuing at the hub or the relay, which is not the author's fault.
                due = max(due, self.current.seal_seen_at + longest_wait_for_planned_transfers(self.config))
            if self.now < due:
                wanted.append(act.Wake(due))
            else:
                wanted.append(self.sign_objection(index, UpdateObjectionReason.UNAVAILABLE, 0))
        for index, chunk in sorted(self.current.invalid.items()):
            if ("objection", index, UpdateObjectionReason.INVALID) not in self.own_messages:
                wanted.append(self.sign_objection(index, UpdateObjectionReason.INVALID, chunk))
        for index in iter_bits(self.current.blamed):
            # A single masked update is neither valid nor invalid, so no member could verify an INVALID objection.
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
        """Return whether the failed updates are merely unavailable, and come from members that the swarm needs."""
        current = self.current
        # The journal refuses an abort with the same exclusions as a merge that this peer has signed or is signing.
        has_merged = any(not excluded for excluded, _ in current.roots) or any(
            merged != NO_DIGEST and self.store.me in signers for (merged, _), signers in current.attestations(0).items()
        )
        # The quorum may need a member that asks for the suspension, so the others follow it.
        insisting = current.attestations(self.failed).get((NO_DIGEST, ()), {})
        return (
            should_avoid_suspension(self.view, self.config, self.failed, self.me)
            and not (current.invalid or current.blamed or has_merged)
            and not insisting
        )

    def agreed_digest(self, slice_: int) -> Digest | None:
        """Return the digest of a slice of the merged model: this peer's own result, or else one that a quorum has
        signed.
        """
        own = self.current.computed.get((self.excluded, slice_))
        return own if own is not None else self.quorum_digests[slice_]

    def work_on_slices(self, included: Bitmap) -> list[Action]:
        """Return the actions that merge and sign the model slices assigned to this peer, and download the other slices."""
        wanted: list[Action] = []
        ready = not included & ~self.with_leaf_list
        stuck = any(included >> index & 1 for index in self.current.failing_since)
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
            if on_duty and ready:
                initially_assigned = (self.rank(slice_) or 0) < self.config.q
                wanted.append(act.Merge(self.view.round, self.view.inputs, self.excluded, slice_, initially_assigned))
            elif not on_duty and widens_at is not None:
                wanted.append(act.Wake(widens_at))
            if (on_duty or self.me.index == self.plan.helper) and ready and not stuck:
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
        rank, q = self.rank(slice_), self.config.q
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
        if rank < aggregator_count_per_slice(q, doublings, len(self.order)) and (
            doublings or self.quorum_digests[slice_] is None
        ):
            return True, None
        return False, next_doubling_at

    def rank(self, slice_: int) -> int | None:
        """Return this member's place in the line for a slice, without offline members, or None if it only trains."""
        return self.plan.rank(self.me.index, slice_, self.skipped) if self.settings.merge else None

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
            turn = _turn_of(self.me, self.order, self.skipped)
            start = self.current.covered_at[excluded] + _finalization_delay(turn, self.view, self.settings)
            if self.now >= start:
                return [act.SendFinalize(self.view.round, excluded, cover.merged, cover.slices, cover.signatures)]
            wanted.append(act.Wake(start))
        return wanted


def _skipped_members(view: View, store: LocalState) -> Bitmap:
    """Return the members whose turns this peer does not wait for.

    In a large swarm, or if half of the members seem offline, the cause is more often overload or this peer's own link.
    Duplicated work would make either worse.
    """
    offline = offline_members(view, store)
    return offline if 2 * offline.bit_count() < len(view.members) <= MAX_PEERS_FOR_FULL_MESH + 1 else 0


def _turn_of(me: Member, order: tuple[int, ...], skipped: Bitmap) -> int:
    """Return the number of members whose turn comes before this one's."""
    ahead = order[: order.index(me.index)] if me.index in order else order
    return (bitmap_of(ahead) & ~skipped).bit_count()


_MAX_FINALIZATION_STAGGER_FACTOR = 16


def _finalization_delay(position: int, view: View, settings: PeerSettings) -> float:
    """Return the seconds for which the member at `position` in the worker order lets earlier members finalize a round.

    A large swarm's finalization is expensive, and every further attempt delays it. Its members therefore wait longer
    before the number of attempts doubles, which is at positions 1, 2, 4, 8 and so on.
    """
    factor = min(
        large_swarm_extra_peer_delay_factor(view.roster.bit_count() - 1) ** 2, _MAX_FINALIZATION_STAGGER_FACTOR
    )
    return (position + position.bit_length() * (factor - 1)) * settings.stagger


def select_model_to_train_from(
    view: View, store: LocalState, config: Config, settings: PeerSettings, me: Member
) -> tuple[Digest, int]:
    """Return the model that the learner should have now, and the round that produces it (0 for the initial model).

    This is normally the latest model that the contract has accepted (the head). It is the current round's merged model
    if that is completely stored and this peer trains speculatively and loses nothing by doing so: its own update is in
    the round, it has applied the head, and this is not the last round, after which no member trains.
    """
    current = store.round
    if (
        settings.speculative
        and current is not None
        and current.matches_view(view)
        and view.submitted >> me.index & 1
        and store.applied == view.head
        and view.merged_rounds + 1 < view.max_rounds
    ):
        merged = _assembled_merged_model_digest(view, current, config)
        # A merge that equals the head must be final first, because its digest would look like the head that was already
        # trained from.
        if merged not in (None, view.head):
            return merged, view.round
    return view.head, view.head_round


def _assembled_merged_model_digest(view: View, current: RoundMergeState, config: Config) -> Digest | None:
    """Return the merged model's digest if it is completely stored and a quorum has signed each slice's digest.

    At least one of any quorum of `Config.q` members is honest.
    """
    excluded = excluded_updates_bitmap(view, current, config)
    slices = []
    for slice_ in range(view.k):
        digest = model_slice_digest_with_quorum(current, excluded, slice_, config.q)
        if digest is None or not current.has_slice(excluded, slice_, digest):
            return None
        slices.append(digest)
    return current.roots.get((excluded, tuple(slices)))


def decide_model_loading(
    view: View, store: LocalState, config: Config, model: Digest, model_round: int, now: float
) -> list[Action]:
    """Return the actions that fetch the model to train from and load it into the learner.

    A model that was loaded before the contract accepted it as the global model gets a second `Apply` action once it is
    accepted, because its validation report counts only from then on.
    """
    if store.loaded == model and store.applied == view.head:
        return []
    if model in store.held:
        return [act.Apply(model, model_round)]
    if unfinished := _finish_helping(view, store, now):
        return unfinished
    return [act.FetchFile(model, model_round), *_rebuild_lost_global_model(view, store, config, now)]


HELPER_FINISH_TIMEOUT = 10.0
"""Seconds after a round's end for which its helper keeps merging, before it fetches the result instead."""


def _finish_helping(view: View, store: LocalState, now: float) -> list[Action]:
    """Return a helper's remaining work on the head. It merges more than any attester, so the round may end before it."""
    current = store.round
    me = view.member(store.me)
    if me is None or store.advice is None or store.advice.hub != me.index or store.head_missing is None:
        return []
    due = store.head_missing[1] + HELPER_FINISH_TIMEOUT
    if current is None or current.round != view.head_round or now >= due:
        return []
    remaining = _merge_whole_model(current, current.submitted & ~view.included)
    return [*remaining, act.Wake(due)] if remaining else []


def _rebuild_lost_global_model(view: View, store: LocalState, config: Config, now: float) -> list[Action]:
    """Return the actions that recompute the global model (the head) if no peer has served it for `merge_timeout`.

    The members that signed the head held it, so it is lost if they all die right after the contract accepts it. It can
    be rebuilt because its updates are retained, every member that saw the round close knows them, and the merge is
    deterministic (docs/reference/protocol.md, section 6).
    """
    current, missing = store.round, store.head_missing
    if missing is None or current is None or current.round != view.head_round or not current.members:
        return []
    due = missing[1] + config.merge_timeout
    if now < due:
        return [act.Wake(due)]
    return _merge_whole_model(current, bitmap_of(member.index for member in current.members) & ~view.included)


def _merge_whole_model(current: RoundMergeState, excluded: Bitmap) -> list[Action]:
    digests = [current.computed.get((excluded, slice_)) for slice_ in range(current.k)]
    todo = [slice_ for slice_, digest in enumerate(digests) if digest is None]
    if todo:
        return [act.Merge(current.round, current.inputs, excluded, slice_) for slice_ in todo]
    slices = tuple(digest for digest in digests if digest is not None)
    if (excluded, slices) in current.roots:
        return []
    return [act.BuildRoot(current.round, excluded, slices)]


MIN_FINAL_MODEL_DOWNLOAD_RATE = 16_000
"""The slowest download of the final model, in bytes per second, for which other members keep waiting."""


def decide_peer_actions(
    view: View, store: LocalState, config: Config, settings: PeerSettings, now: float, keccak: Keccak
) -> tuple[Action, ...]:
    """Return the actions that a peer should be performing now.

    `update_state_from_contract` must have been called with the same state first. A contract deadline counts as passed
    only `settings.slack` seconds later, and is never compared with the latest block's time (section 4).

    Args:
        view: The contract's current state.
        store: The peer's local state.
        config: The swarm's configuration.
        settings: The peer's local settings.
        now: The time in seconds on the peer's monotonic clock. Adding `store.unix_offset` gives Unix time.
        keccak: The Keccak-256 hash function.

    Returns:
        The actions without duplicates. The result is empty if the peer is not an enrolled member.
    """
    me = view.member(store.me)
    if me is None or not me.status.enrolled:
        return ()
    model, model_round = select_model_to_train_from(view, store, config, settings, me)
    actions = [
        _decide_file_retention(view, store, config, settings, model),
        *decide_model_loading(view, store, config, model, model_round, now),
    ]
    if view.phase is Phase.STOPPED:
        return (*actions, *_decide_after_swarm_stopped(view, store, config, settings, me, now))
    if me.expires >= now + store.unix_offset:
        if view.phase is Phase.COLLECTING:
            actions += _decide_update_collection_phase(view, store, config, settings, me, now)
        else:
            actions += decide_aggregation_actions(view, store, config, settings, me, now, keccak)
            actions += _decide_training(view, store, config, me, model)
            actions += _decide_idling_of_offline_members(view, store, config, settings, me, now, keccak)
        actions += _decide_idle_member_reactivation(view, store, me)
        actions += _decide_training_during_merge(view, store, settings, me, model)
    actions += _decide_round_advance(view, store, config, settings, me, now, keccak)
    actions += _decide_stop_abandoned_swarm(view, store, config, settings, me, now, keccak)
    if me.is_observer:
        actions = [action for action in actions if not isinstance(action, act.TRAINING_ACTIONS)]
    return tuple(dict.fromkeys(_postpone_training(actions, view, store, now)))


def _postpone_training(actions: list[Action], view: View, store: LocalState, now: float) -> list[Action]:
    """Hold back the training until the swarm's pause is over and it is time to look for new data.

    With a pace, waiting for a member costs little, so one that sits out stays ACTIVE and keeps its vote. Without one,
    it lets itself become IDLE.
    """
    if not store.pace and store.sits_out_until is None:
        return actions
    skipped: tuple[type[Action], ...] = (act.TrainOn,) if store.pace else (act.TrainOn, act.SendReady)
    start = now if store.sits_out_until is None else store.sits_out_until
    if store.pace and view.merged_rounds:
        start = max(start, view.quiet_since + store.pace - store.unix_offset)
    if store.pace and (view.phase is not Phase.COLLECTING or view.closed):  # The new data would go into no merge.
        skipped += (act.Train,)
    return [
        act.Wake(start) if isinstance(action, act.Train) and now < start else action
        for action in actions
        if not isinstance(action, skipped)
    ]


def _decide_file_retention(
    view: View, store: LocalState, config: Config, settings: PeerSettings, model: Digest
) -> act.Keep:
    """Return the action that names the files to retain.

    These are the current global model (the head), the best model, the model to train from, and the updates that a merge
    may still need. The updates of the last round that began merging are kept until its merged model is stored, because
    a lost head is rebuilt from them (section 6). A peer that holds the head serves the head itself, so the updates are
    then of no further use.
    """
    has_head = view.head in store.held
    digests = {view.head, view.best, model}
    joining = config.mask_group and not view.closed  # Members submit mask keys in this round, so there are no updates.
    if not joining and (not has_head or view.phase is not Phase.STOPPED):
        digests |= {member.digest for member in view.members if view.submitted >> member.index & 1}
    if not config.mask_group and (not has_head or view.head_round < view.round - 1):
        # After a round without a merge, members submit the same updates again.
        digests |= {member.digest for member in view.members if 0 < view.round - 1 <= member.last_round}
    if store.round is not None and not (has_head and store.round.round == view.head_round):
        # The view shows only the latest update of each member.
        digests |= {member.digest for member in store.round.members}
    # After a restart, the peer does not know yet which model the round will produce.
    speculating = settings.speculative and view.phase is Phase.MERGING
    if store.update is not None and (not has_head or speculating or store.update.base == view.head):
        digests.add(store.update.digest)
    return act.Keep(frozenset(digests))


def _decide_update_collection_phase(
    view: View, store: LocalState, config: Config, settings: PeerSettings, me: Member, now: float
) -> list[Action]:
    # Either this node key or the key that it replaced has already submitted.
    if view.submitted >> me.index & 1 or me.last_round == view.round:
        return []
    if view.closed:
        return _decide_secure_aggregation_round(view, store, config, me)
    rejoin_at = view.opened_at + config.collect_timeout + settings.slack - store.unix_offset
    if view.out >> me.index & 1 and now < rejoin_at:
        return [act.Wake(rejoin_at), *_decide_training(view, store, config, me, view.head)]
    update = _own_usable_model_update(view, store, config, me, view.head)
    if config.mask_group and store.draft is not None and store.draft.base == view.head and not store.draft.trained:
        # An untrained draft is just the head again. Adding it would hide the training members' updates in a sum with
        # fewer real contributors than it seems to have.
        return []
    if update is not None:
        metric, flags = 0, ValidationReportFlag(0)
        if store.report is not None and store.report.head == view.head:
            if view.head_round:
                metric, flags = store.report.metric, store.report.flags
        elif settings.speculative and store.applied != view.head:
            return []  # The update was trained before the head was final, so the report on the head is not ready yet.
        return [act.SendUpdate(view.round, update.digest, min(update.weight, me.max_weight), metric, flags)]
    training = _decide_training(view, store, config, me, view.head)
    return [act.SendReady(view.round), *training] if training and me.status is Status.IDLE else training


def _decide_secure_aggregation_round(view: View, store: LocalState, config: Config, me: Member) -> list[Action]:
    """Return the action for a closed round: a secure aggregation round whose participants are already fixed.

    The member submits its masked update, or first masks the trained weights (the draft) with which it joined the round.
    If it has lost the draft and the swarm needs it, it submits a placeholder, so that the others can abort the round
    without suspending it. Otherwise, it trains for the next round.
    """
    update = store.update
    if view.wait_for >> me.index & 1:
        if update is not None and update.round == view.round:
            return [act.SendUpdate(view.round, update.digest, update.weight, 0, ValidationReportFlag(0))]
        if _holds_joined_draft(view, store, me):
            return [act.MaskDraft(view.round)]
        if should_avoid_suspension(view, config, view.wait_for & ~view.submitted, me):
            weight = min(me.weight, me.max_weight)
            return [act.SendUpdate(view.round, LOST_UPDATE_DIGEST, weight, 0, ValidationReportFlag(0))]
    return _decide_training(view, store, config, me, view.head)


def _holds_joined_draft(view: View, store: LocalState, me: Member) -> bool:
    return store.draft is not None and (store.draft.base, store.draft.key) == (view.head, me.mask_key)


def _decide_idle_member_reactivation(view: View, store: LocalState, me: Member) -> list[Action]:
    """Return the action that makes the next round wait for an IDLE member that was too late for this one.

    Otherwise the member could be left out forever while the others abort and restart rounds with their existing
    updates. Where rounds wait for working members, it asks as soon as it works, because its download or validation may
    take longer than a round without it.
    """
    if me.status is not Status.IDLE or view.submitted >> me.index & 1:
        return []
    is_late = view.phase is Phase.MERGING and store.applied == view.head
    is_working = store.wait.limit and store.wait.own_phase in BUSY_PHASES
    return [act.SendReady(view.round)] if is_late or is_working else []


def _decide_idling_of_offline_members(
    view: View, store: LocalState, config: Config, settings: PeerSettings, me: Member, now: float, keccak: Keccak
) -> list[Action]:
    """Return the action that marks offline members as IDLE during a merge, so that the next round does not await them.

    Only the first member in line tries, because the next round's `advance` would mark them anyway.
    """
    skipped = _skipped_members(view, store)
    idle = tuple(
        member.index
        for member in view.members
        if (skipped & view.active & ~view.out) >> member.index & 1
        and count_consecutive_missed_rounds(view, member) >= config.max_missed
    )
    could_abort = now + store.unix_offset + settings.slack >= view.sealed_at + config.merge_timeout / 2
    if not idle or could_abort or _turn_of(me, shuffle_members(view.roster, view.seed, keccak), skipped):
        return []
    return [act.SendAdvance(view.round, idle, 0)]


def _decide_training(view: View, store: LocalState, config: Config, me: Member, model: Digest) -> list[Action]:
    """Return the action that trains from `model`, unless a usable update from it already exists.

    This also applies while a round merges, because the global model stays the same if the round is aborted.
    """
    submitted = model == view.head and view.submitted >> me.index & 1
    if submitted or store.loaded != model or _own_usable_model_update(view, store, config, me, model):
        return []
    return [act.Train(model)]


def _decide_training_during_merge(
    view: View, store: LocalState, settings: PeerSettings, me: Member, model: Digest
) -> list[Action]:
    """Return the action that continues training from the submitted update until the merged model arrives.

    Nothing is trained in the swarm's last round.
    """
    update = store.update
    if (
        settings.overlap
        and update is not None
        and update.trained
        and not update.round
        and update.base == model == store.loaded
        and ready_members(view, store) >> me.index & 1
        and view.merged_rounds + 1 < view.max_rounds
    ):
        return [act.TrainOn(update.digest)]
    return []


def _own_usable_model_update(
    view: View, store: LocalState, config: Config, me: Member, model: Digest
) -> PublishedModelUpdate | None:
    """Return this member's update trained from `model`, unless it is known to be INVALID (section 4).

    With secure aggregation, the result stands for the weights that are not masked yet, and its digest is the public key
    for deriving their masks.
    """
    if config.mask_group:
        draft = store.draft
        return (
            PublishedModelUpdate(model, draft.key, draft.weight) if draft is not None and draft.base == model else None
        )
    update, last_round = store.update, store.round
    if update is None or update.base != model:
        update = _own_unmerged_previous_update(view, store, me, model)
    if update is None:
        return None
    offered = last_round is not None and any(
        m.index == me.index and m.digest == update.digest for m in last_round.members
    )
    # Among q objections, at least one is honest. A single one may be false, and believing it would cost an interval of
    # training.
    if last_round is not None and offered:
        refused = (
            me.index in last_round.invalid
            or len(last_round.objectors(me.index, UpdateObjectionReason.INVALID)) >= config.q
        )
        return None if refused else update
    return update


def _own_unmerged_previous_update(
    view: View, store: LocalState, me: Member, model: Digest
) -> PublishedModelUpdate | None:
    """Return this member's update from `model` in the previous round, if that round had no merge and the file is
    stored.

    `store.update` may since have been replaced by an update trained from that round's expected result.
    """
    last_round = store.round
    if (
        last_round is None
        or (last_round.round + 1, last_round.head) != (view.round, model)
        or view.head_round == last_round.round
    ):
        return None
    own_entries = [
        m for m in last_round.members if (m.index, m.address) == (me.index, me.address) and m.digest in store.held
    ]
    return PublishedModelUpdate(model, own_entries[0].digest, own_entries[0].weight) if own_entries else None


def _decide_round_advance(
    view: View, store: LocalState, config: Config, settings: PeerSettings, me: Member, now: float, keccak: Keccak
) -> list[Action]:
    """Return the actions that send the `advance` transaction, which moves the round on, after its next deadline.

    The transaction also names the voters that should become IDLE, because they missed too many rounds or their
    membership has expired.
    """
    due: float | None = next_round_transition_time(view, config)
    if due is None:
        return []
    if view.phase is Phase.COLLECTING and should_avoid_suspension(view, config, view.wait_for & ~view.submitted, me):
        if not _holds_joined_draft(view, store, me):
            return []
        # This member is slow, or it refuses the roster, which only a new round can change.
        due = max(due, view.opened_at + config.collect_timeout)
    due -= store.unix_offset
    if store.wait.limit and view.phase is Phase.COLLECTING and not view.closed:
        if store.wait.own_phase in BUSY_PHASES or working_members(view, store, now):
            return []
        due = max(due, store.wait.busy_until + config.grace)  # The last member to finish still has to submit.
    current = store.round
    if view.phase is Phase.MERGING and current is not None and current.inputs == view.inputs and current.covers:
        # A round that can be finalized is not aborted until every member has had a turn to finalize it.
        turns = _finalization_delay(view.roster.bit_count() + 1, view, settings)
        due = max(due, min(current.covered_at.values()) + turns + settings.leader_timeout)
    start = due + _transaction_stagger_delay(view, store, settings, me, keccak)
    if now < start:
        return [act.Wake(start)]
    attempt, retry_at = current_backoff_attempt(start, max(settings.slack, settings.stagger, 0.1), now)
    idle = tuple(
        member.index
        for member in view.members
        if view.voters >> member.index & 1
        and (
            count_consecutive_missed_rounds(view, member) >= config.max_missed
            or member.expires < now + store.unix_offset - settings.slack
        )
    )
    return [act.SendAdvance(view.round, idle, attempt), act.Wake(retry_at)]


def _decide_stop_abandoned_swarm(
    view: View, store: LocalState, config: Config, settings: PeerSettings, me: Member, now: float, keccak: Keccak
) -> list[Action]:
    """Return the actions that stop a swarm that no longer merges, so that its funds are returned.

    Members that come back after a long pause first get the duration of one round, because a merge resets the timer.
    """
    if view.phase is not Phase.COLLECTING or not view.quiet_since:
        return []
    startup_grace_end = store.started_at + config.collect_timeout + config.merge_timeout
    start = max(
        view.quiet_since + config.abandon_after - store.unix_offset, startup_grace_end
    ) + _transaction_stagger_delay(view, store, settings, me, keccak)
    if now < start:
        return [act.Wake(start)]
    attempt, retry_at = current_backoff_attempt(start, max(settings.slack, settings.stagger, 0.1), now)
    return [act.SendStop(view.round, attempt), act.Wake(retry_at)]


def _transaction_stagger_delay(
    view: View, store: LocalState, settings: PeerSettings, me: Member, keccak: Keccak
) -> float:
    """Return how many seconds after a contract deadline this member sends a transaction that any member may send.

    The delays differ so that members take turns.
    """
    order = shuffle_members(view.roster or view.active, view.seed, keccak)
    return settings.slack + _turn_of(me, order, _skipped_members(view, store)) * settings.stagger


def members_without_final_model(view: View, store: LocalState, unix_time: float) -> list[Member]:
    """Return the members of a stopped swarm that have neither reported on its final model nor said that they have it."""
    holders = holders_of_final_model(view, store)
    return [m for m in view.members if m.is_authorized(unix_time) and not holders >> m.index & 1]


def _decide_after_swarm_stopped(
    view: View, store: LocalState, config: Config, settings: PeerSettings, me: Member, now: float
) -> list[Action]:
    """Return the actions after the swarm has stopped: report the final model's validation result, serve it, and exit.

    The peer serves the final model until all ACTIVE members and all connected IDLE members have confirmed that they
    have it, or for `linger` seconds. A member that was late or has just recovered from a crash needs it most.

    IDLE members that are not connected are usually offline, so the peer waits only a quarter of that time for them. It
    also waits that long if it was started after the swarm stopped, perhaps to serve a member that lacks the model. A
    download in progress extends the wait, and so does a member that is still validating.
    """
    if store.applied != view.head or store.loaded != view.head:
        return []
    since = store.stop_seen_at if store.stop_seen_at is not None else now
    ends = since + settings.linger
    reports_due = store.wait.busy_until + min(settings.linger, FINAL_REPORT_TIMEOUT)
    report = store.report
    have_head = holders_of_final_model(view, store)
    missing = members_without_final_model(view, store, now + store.unix_offset)
    # Block times are whole seconds, so a stop within the last second before startup does not count as earlier.
    started_after_stop = 0 < view.quiet_since < store.started_at + store.unix_offset - 1
    wanted: list[Action] = []
    if (
        report is not None
        and view.head_round
        and report.head == view.head
        and report.flags & ValidationReportFlag.HAS_REPORT
        and not view.reported >> me.index & 1
        and me.expires >= now + store.unix_offset
        and not me.is_observer
    ):
        wanted.append(act.SendReport(view.head, report.metric, report.flags))
        # A report that does not get through delays the exit only for a limited time, because nothing depends on it.
        ends = max(ends + settings.linger, reports_due)
    elif have_head and not any(m.status is Status.ACTIVE or m.address in store.connected for m in missing):
        ends = since + settings.linger / 4 if missing or started_after_stop else now
    elif store.wait.limit and any(m.address in store.connected and m.address in store.wait.notices for m in missing):
        ends = max(ends, reports_due)  # Their delayed reports are about to follow.
    if working_members(view, store, now):
        return wanted
    if missing or started_after_stop:
        ends = max(ends, _content_serving_deadline(store, config, settings, since))
    return [*wanted, act.Wake(ends)] if now < ends else [act.Finish()]


def _content_serving_deadline(store: LocalState, config: Config, settings: PeerSettings, since: float) -> float:
    """Return the time until which to keep serving a member that is downloading content.

    The longer the download has run, the longer it may pause. The wait ends once even a link at
    `MIN_FINAL_MODEL_DOWNLOAD_RATE` would have finished.
    """
    pause = min(settings.linger, max(settings.linger / 4, store.last_served_at - since))
    return min(store.last_served_at + pause, since + settings.linger + config.size / MIN_FINAL_MODEL_DOWNLOAD_RATE)
