"""The one answer to the question why a peer waits, in every phase of a round.

A peer waits for one of two causes. Either it holds back its own submission (`holds`), or it has done its part, and the
round lacks something from others. `find_wait` names the first cause in the order of this table.

```text
phase       reason              the peer waits for                          the limit
not STOPPED HANDOVER            the founder's next contract                 the end of the founder's pause
COLLECTING  MEMBER_UPGRADE      members to upgrade swarmp2p                 none, or a day for up to f members
            OWN_UPGRADE         its own upgrade                             the same
            JOINING             promised members to join                    none
any         see holds           whatever holds back its submission
any         MODEL               the download of the latest model            none
COLLECTING  PAUSE               the end of the pause                        every
            none                nothing, because it works itself
            WORK                members that report work                    a day
            PROMISED_MEMBERS    promised members to start                   none
            MASKING_PARTNERS    members that secure aggregation needs       none
            SIGNERS             enough members to merge                     collect_timeout, given min_updates
            UPDATES             the other awaited members                   grace or collect_timeout, given enough updates
            SUSPENSION          suspended members                           collect_timeout
            TOO_FEW_UPDATES     any further member                          collect_timeout, given min_updates
MERGING     SIGNERS, MERGERS    enough members to merge                     merge_timeout
            DOWNLOADS, MERGE    updates, and the mergers' signatures        merge_timeout
both        TRANSACTION         the chain                                   merge_timeout, or the grace period
STOPPED     WORK, FINAL_MODEL   members to get the last model               a day, or linger
```
"""

import math

from swarmp2p.core.chain_view import View
from swarmp2p.core.config import Config, PeerSettings
from swarmp2p.core.decisions.ending import exit_time, members_without_final_model
from swarmp2p.core.decisions.holds import (
    claimed_phase,
    find_hold,
    list_awaited,
    needs_every_member,
    wait_for_owners,
    wait_for_signers,
    wait_for_work,
)
from swarmp2p.core.decisions.updates import holds_joined_draft, own_usable_model_update
from swarmp2p.core.decisions.upgrades import wait_for_upgrade
from swarmp2p.core.local_state import LocalState, RoundMergeState
from swarmp2p.core.local_state_updates import excluded_updates_bitmap, recomputed_slices_by_signer
from swarmp2p.core.merge_plan import plan_round
from swarmp2p.core.pacing import is_overdue, masking_timeout, ready_members, training_start_time, working_members
from swarmp2p.core.presence import has_left, online_signers
from swarmp2p.core.progress import BUSY_PHASES, WorkPhase
from swarmp2p.core.round_rules import count_awaited_members, next_round_transition_time, should_avoid_suspension
from swarmp2p.core.types import Address, Bitmap, Keccak, Phase, bitmap_of
from swarmp2p.core.wait_reasons import Wait, WaitReason


def find_wait(
    view: View, store: LocalState, config: Config, settings: PeerSettings, now: float, keccak: Keccak
) -> Wait | None:
    """Return why a peer waits, or None if it has work of its own, or is free to exit.

    The arguments are those of `decide_peer_actions`. With an empty `store`, the result is what the chain alone shows.
    """
    if now + store.unix_offset < store.paused_until and view.phase is not Phase.STOPPED:
        return Wait(WaitReason.HANDOVER, until=store.paused_until - store.unix_offset)
    if upgrade := wait_for_upgrade(view, store, config, now):
        return upgrade
    if not view.seal_at and (absent := count_awaited_members(view, config)):
        return Wait(WaitReason.JOINING, until=collection_deadline(view, store, config, now), count=absent)
    if (pending := store.submission) is not None:  # The members' states may have changed since the last decision.
        return find_hold(pending.action, view, store, config, now) or pending.hold
    if store.head_missing is not None:
        return Wait(WaitReason.MODEL)
    if view.phase is Phase.COLLECTING:
        return _wait_while_collecting(view, store, config, now)
    if view.phase is Phase.MERGING:
        return _wait_while_merging(view, store, config, now, keccak)
    return _wait_after_stop(view, store, config, settings, now)


def lacks_promised_members(view: View, store: LocalState, config: Config, now: float) -> bool:
    """Return whether the first round must not continue without the members that the swarm was founded for.

    The contract would allow that after `collect_timeout`, but sites often start days apart, and a short training could
    be over by then. No swarm waits for a member that the others have given up, that says that it cannot train, or that
    has used up the limit. In a swarm with a deadline, members say nothing of their work, so it is enough that they join.
    """
    if view.round != 1 or view.phase is not Phase.COLLECTING or view.seal_at:
        return False
    trainers = [member for member in view.members if not member.is_observer]
    present = [member for member in trainers if not has_left(store, member, now)]
    # In round 1, a vote that has passed is an expulsion. Its target is not in the view if it has never joined.
    given_up = max(len(trainers) - len(present), view.ballot, store.withdrawn_places)
    expected = min(config.initial_members, max(config.initial_members - given_up, len(present)))
    if not store.wait.limit:
        return len(present) < expected
    answered = sum(
        1
        for member in present
        if view.submitted >> member.index & 1
        or claimed_phase(view, store, member, now) is WorkPhase.UNAVAILABLE
        or is_overdue(store, member, now)
    )
    return answered < expected


def collection_deadline(view: View, store: LocalState, config: Config, now: float) -> float | None:
    """Return the time at which a collecting round continues with the updates that it has, or None if that is still open."""
    due = next_round_transition_time(view, config)
    if due is None or lacks_promised_members(view, store, config, now):
        return None
    me = view.member(store.me)
    if me is not None and should_avoid_suspension(view, config, view.wait_for & ~view.submitted, me):
        if not holds_joined_draft(view, store, me):
            return None
        # This member is slow, or it refuses the roster, which only a new round can change.
        due = max(due, view.opened_at + config.collect_timeout)
    if view.closed:
        return max(due, view.opened_at + masking_timeout(view, store, config, now)) - store.unix_offset
    if not store.wait.limit:
        # The contract counts the first round's timeout from the founding, which would leave the last member no time.
        is_incomplete_start = view.round == 1 and not view.seal_at
        earliest = store.wait.last_joined_at + config.collect_timeout if is_incomplete_start else -math.inf
        return max(due - store.unix_offset, earliest)
    if store.wait.own_phase in BUSY_PHASES or working_members(view, store, now):
        return None
    return max(due - store.unix_offset, store.wait.busy_until + config.grace)  # The last to finish still has to submit.


def _wait_while_collecting(view: View, store: LocalState, config: Config, now: float) -> Wait | None:
    training_starts_at = training_start_time(view, store) - store.unix_offset
    if store.pace and now < training_starts_at:
        return Wait(WaitReason.PAUSE, until=training_starts_at)
    if _has_own_work(view, store, config, now):
        return None
    if store.wait.limit and (work := wait_for_work(view, store, now)):
        return work
    until = collection_deadline(view, store, config, now)
    # Members that are ready may be holding back their submissions. They are named only if no other member is the cause.
    missing = view.wait_for & ~ready_members(view, store) or view.wait_for & ~view.submitted
    if missing and lacks_promised_members(view, store, config, now):
        return Wait(WaitReason.PROMISED_MEMBERS, list_awaited(view, store, missing, now))
    if not view.closed and (
        partners := wait_for_owners(view, store, owners_needed_for_masking(view, store, config), now)
    ):
        return partners
    if not view.closed and (signers := wait_for_signers(view, store, config, now, until)):
        return signers
    if missing:
        return Wait(WaitReason.UPDATES, list_awaited(view, store, missing, now), until, count=view.wait_for.bit_count())
    shortfall = view.threshold - view.count
    if shortfall > 0 and (suspended := view.out & ~view.submitted):
        rejoin_at = view.opened_at + config.collect_timeout - store.unix_offset
        return Wait(
            WaitReason.SUSPENSION, list_awaited(view, store, suspended, now), rejoin_at if now < rejoin_at else until
        )
    if shortfall > 0:
        return Wait(WaitReason.TOO_FEW_UPDATES, until=until, count=shortfall)
    return Wait(WaitReason.TRANSACTION, until=until)


def _has_own_work(view: View, store: LocalState, config: Config, now: float) -> bool:
    """Return whether this member is validating the head or training from it."""
    me = view.member(store.me)
    if me is None or has_left(store, me, now) or store.wait.own_phase not in BUSY_PHASES:
        return False
    if store.applied != view.head:
        return True
    skips_closed_round = store.pace and view.closed  # See `postpone_training`.
    return not skips_closed_round and own_usable_model_update(view, store, config, me, view.head) is None


def owners_needed_for_masking(view: View, store: LocalState, config: Config) -> set[Address]:
    """Return the owners whose updates are missing from a masked round that cannot end without them."""
    if not config.mask_group or view.phase is not Phase.COLLECTING:
        return set()
    needed = set(store.masking_partners)
    if needs_every_member(view, config):
        needed |= {member.owner for member in view.members if member.status.enrolled and not member.is_observer}
    return needed - {member.owner for member in view.members if view.submitted >> member.index & 1}


def _wait_while_merging(view: View, store: LocalState, config: Config, now: float, keccak: Keccak) -> Wait:
    until = view.sealed_at + config.merge_timeout - store.unix_offset

    def wait_for(reason: WaitReason, members: Bitmap, count: int = 0) -> Wait:
        return Wait(reason, list_awaited(view, store, members, now), until, count)

    signers = online_signers(view, store, now)
    plan = plan_round(view, store, config, keccak)
    failing = attesters = full_attesters = 0
    if (current := store.round) is not None and current.matches_view(view):
        if current.covers:
            return wait_for(WaitReason.TRANSACTION, 0)
        excluded = excluded_updates_bitmap(view, current, config)
        failing = bitmap_of(current.failing_since) & ~excluded
        addresses = {address for signed in current.attestations(excluded).values() for address in signed}
        attesters = bitmap_of(member.index for member in view.members if member.address in addresses)
        full_attesters = _attesters_of_all_slices(view, current, excluded)
        if not any(member.address == store.me for member in current.members):
            failing &= ~signers  # A reserve stops retrying its downloads when the authors are back.
    if (shortfall := config.q - (signers | attesters).bit_count()) > 0:
        return wait_for(WaitReason.SIGNERS, view.roster & ~signers, shortfall)
    only_training = view.roster & ~bitmap_of(plan.all_mergers())
    has_reserves_at_work = attesters & ~view.roster
    if plan.merger_count < config.q and only_training and not has_reserves_at_work:
        return wait_for(WaitReason.MERGERS, only_training, config.q - plan.merger_count)
    if failing:
        return wait_for(WaitReason.DOWNLOADS, failing)
    mergers = bitmap_of(plan.all_mergers()) & view.roster
    # A merger that was restarted may have signed for only some of its slices.
    return wait_for(WaitReason.MERGE, mergers & ~attesters or mergers & ~full_attesters)


def _attesters_of_all_slices(view: View, current: RoundMergeState, excluded: Bitmap) -> Bitmap:
    addresses = {
        address
        for signed in current.attestations(excluded).values()
        for address, slices in recomputed_slices_by_signer(signed).items()
        if slices.bit_count() == view.k
    }
    return bitmap_of(member.index for member in view.members if member.address in addresses)


def _wait_after_stop(view: View, store: LocalState, config: Config, settings: PeerSettings, now: float) -> Wait | None:
    me = view.member(store.me)
    if me is None or store.applied != view.head:
        return None
    if work := wait_for_work(view, store, now):
        return work
    until = exit_time(view, store, config, settings, me, now)
    missing = bitmap_of(member.index for member in members_without_final_model(view, store, now) if member is not me)
    return Wait(WaitReason.FINAL_MODEL, list_awaited(view, store, missing, now), until) if now < until else None
