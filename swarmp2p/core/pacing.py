"""Pacing of members that are slower than the others (docs/reference/protocol.md, sections 4, 5 and 9).

This module decides how much of its interval a slow member trains, when it leaves merging to others, and how long
members wait for each other.
"""

import math
from collections.abc import Mapping

from swarmp2p.core.chain_view import View
from swarmp2p.core.config import Config
from swarmp2p.core.local_state import LocalState, RoundMergeState, SlowAggregationRecord, SubmissionQuorumReachedTime
from swarmp2p.core.round_rules import count_consecutive_missed_rounds, min_updates_to_start_straggler_wait
from swarmp2p.core.types import Address, Bitmap, Phase, bitmap_of

DEADLINE_MARGIN_FRACTION_OF_GRACE = 0.25
"""The fraction of the grace period that is reserved for writing and submitting an update.

It also allows for a batch that takes longer than the previous one.
"""

MERGE_TIMEOUT_SHARE_FOR_TRANSFERS = 0.5
"""The fraction of `merge_timeout`, counted from the seal, during which an update may arrive however slowly (section 6)."""


def offline_members(view: View, store: LocalState) -> Bitmap:
    """Return the members that this peer cannot reach."""
    return bitmap_of(member.index for member in view.members if member.address in store.offline)


def ready_members(view: View, store: LocalState) -> Bitmap:
    """Return the members that have submitted to the current round, or have announced that they could."""
    announced = (member.index for member in view.members if store.ready_rounds.get(member.address) == view.round)
    return view.submitted | bitmap_of(announced)


def is_waiting_for_straggler(view: View, store: LocalState) -> bool:
    """Return whether a submission could start the contract's grace period while a connected member still trains."""
    if view.seal_at or view.threshold >= view.wait_for.bit_count():
        return False
    return bool(view.wait_for & ~ready_members(view, store) & ~offline_members(view, store))


def straggler_grace(store: LocalState, config: Config) -> int:
    """Return the seconds for which a round with enough updates waits for a connected member."""
    return config.grace + store.max_submission_delay


def record_submission_quorum_time(view: View, store: LocalState, config: Config, now: float) -> None:
    """Record the time at which enough other members are ready for the round to proceed without this one."""
    me = view.member(store.me)
    known = store.others_ready is not None and store.others_ready.round == view.round
    if me is None or known or view.closed or view.phase is Phase.STOPPED:
        return
    own_bit = 1 << me.index
    waited_for = (view.wait_for & ~own_bit).bit_count()
    # Use the threshold of later rounds. Round 1 waits for every member, which says nothing about their usual speed.
    enough = min(min_updates_to_start_straggler_wait(config, 2, waited_for + 1), waited_for)
    if enough and (ready_members(view, store) & ~own_bit).bit_count() >= enough:
        at = min(now, view.sealed_at - store.unix_offset) if view.sealed_at else now
        store.others_ready = SubmissionQuorumReachedTime(
            view.round, at, max(0.0, at - _round_start_on_local_clock(view, store))
        )


def deadline_for_submitting_update(
    view: View, store: LocalState, config: Config, declared_interval_time: float, now: float
) -> float:
    """Return the local time at which the others will proceed without this member's update, or have waited long enough.

    This is one grace period (the wait for stragglers) after the others were ready, but not before a round's local
    training (one interval) can have finished. The result is infinity if the round waits for no other member.

    Args:
        view: The contract's current state.
        store: The peer's local state.
        config: The swarm's configuration.
        declared_interval_time: The seconds that the slowest expected member needs for one interval.
        now: The time on the peer's monotonic clock.
    """
    me = view.member(store.me)
    if me is None or not view.wait_for & ~(1 << me.index):
        return math.inf
    others_duration = declared_interval_time if store.others_ready is None else store.others_ready.elapsed
    # This member was too late for the round, or is early for the next one.
    if view.phase is not Phase.COLLECTING or view.closed:
        return now + max(others_duration, declared_interval_time) + straggler_grace(store, config)
    if view.seal_at:
        return view.seal_at - store.unix_offset
    opened = _round_start_on_local_clock(view, store)
    ready = max(now, opened + others_duration)
    if store.others_ready is not None and store.others_ready.round == view.round:
        ready = store.others_ready.at
        if store.max_submission_delay and ready_members(view, store).bit_count() >= view.threshold:
            return ready + straggler_grace(store, config)  # Their delayed submissions will schedule the seal for then.
    return max(ready, opened + declared_interval_time) + straggler_grace(store, config)


def batches_until_next_deadline_check(
    remaining: int, trained: int, batch_time: float, deadline: float, grace: float, now: float
) -> int:
    """Return how many batches to train before checking the deadline again, or 0 to submit the update now.

    An update always contains at least one batch.

    Args:
        remaining: The number of batches left in the interval.
        trained: The number of batches trained since the model was loaded.
        batch_time: The seconds that one batch takes.
        deadline: The time by which the update must be submitted.
        grace: The swarm's grace period in seconds.
        now: The current time, on the same clock as `deadline`.
    """
    reserve = DEADLINE_MARGIN_FRACTION_OF_GRACE * grace
    if remaining * batch_time <= max(deadline - now, reserve):
        return remaining
    batches_that_fit = (deadline - reserve - now) / batch_time
    if trained and batches_that_fit < 1:
        return 0
    return max(1, min(remaining, int(batches_that_fit), int(reserve / batch_time)))


def prorated_update_weight(weight: int, trained: int, interval: int) -> int:
    """Return an update's aggregation `weight`, scaled by the fraction of the round's batches that were trained.

    The result is at least 1.
    """
    return max(1, weight * min(trained, interval) // interval)


def training_start_time(view: View, store: LocalState) -> float:
    """Return the Unix time from which members train for the current round. A repeated round does not pause again."""
    return max(view.opened_at, view.quiet_since + store.pace) if store.pace and view.merged_rounds else view.opened_at


def _round_start_on_local_clock(view: View, store: LocalState) -> float:
    return training_start_time(view, store) - store.unix_offset


FAILOVER_MARGIN = 1.5
"""The factor by which other members may take longer for their slices than this member, before it helps them."""


def longest_wait_for_planned_transfers(config: Config) -> float:
    """Return the seconds for which slow progress can keep a member from turning to other mergers or sources."""
    return MERGE_TIMEOUT_SHARE_FOR_TRANSFERS * config.merge_timeout / 2


def failover_timer_start(current: RoundMergeState, config: Config, leader_timeout: float) -> float:
    """Return the time from which `leader_timeout` counts for a slice that lacks a quorum of claims.

    This is the seal, unless this member's own downloads show that the transfers take longer than `leader_timeout` to arrive.
    Merging more slices would then add downloads to links that are already full. The delay is limited, so that a member
    that sends its update slowly cannot prevent a failover.
    """
    sealed_at = current.seal_seen_at
    if current.download_progress_at is None:
        return sealed_at
    longest_wait = longest_wait_for_planned_transfers(config)
    wait = min(FAILOVER_MARGIN * (current.download_progress_at - sealed_at), longest_wait)
    return sealed_at + max(0.0, wait - leader_timeout)


MAX_MERGE_BACKOFF_ROUNDS = 16
"""The maximum number of rounds for which a slow member leaves merging to others before it tries again."""


def record_others_aggregated_first(store: LocalState, round_: int, seconds: float) -> None:
    """Record that enough others merged the model slice assigned to this member first, `seconds` after merging began.

    Each repetition doubles the number of rounds for which this member backs off, up to `MAX_MERGE_BACKOFF_ROUNDS`.
    """
    last = store.outpaced
    if last is None or last.round != round_:
        store.outpaced = SlowAggregationRecord(
            round_, 1 if last is None else min(2 * last.backoff_rounds, MAX_MERGE_BACKOFF_ROUNDS), seconds
        )


def clear_aggregation_backoff(store: LocalState, round_: int) -> None:
    """Record that this member merged its slice of the model, which ends any backoff for having been too slow before."""
    if store.outpaced is not None and store.outpaced.round != round_:
        store.outpaced = None


def slow_member_aggregation_delay(store: LocalState, round_: int, members: int, q: int) -> float:
    """Return for how many seconds after merging begins a slow member leaves its slices of the model to the others.

    The delay is the time that the others needed when they last outpaced this member. It is 0 if they are too few to
    form a quorum without it.
    """
    last = store.outpaced
    if last is None or members <= q or not last.round < round_ <= last.round + last.backoff_rounds:
        return 0.0
    return last.seconds


def members_still_training(view: View, config: Config, finished: Mapping[Address, int], now: float) -> Bitmap:
    """Return the members that rounds wait for, or that would return to them, and that may still be training.

    A member that has missed enough rounds to become IDLE counts as absent.

    Args:
        view: The contract's current state.
        config: The swarm's configuration.
        finished: The latest round for which each member announced that it has stopped training.
        now: The current Unix time.
    """
    participants = view.active | view.voters
    return bitmap_of(
        member.index
        for member in view.members
        if participants >> member.index & 1
        and member.is_authorized(now)
        and count_consecutive_missed_rounds(view, member) < config.max_missed
        and finished.get(member.address) != view.round
    )


def enough_trainers_submitted(view: View, config: Config, training: Bitmap) -> bool:
    """Return whether enough of the members in `training` have submitted for a round among them alone to proceed.

    Untrained weights are submitted only then. Otherwise they would start the grace period for the members that still
    train.
    """
    waited_for = training & view.wait_for
    enough = -(-config.frac_bps * waited_for.bit_count() // 10_000)
    return (waited_for & view.submitted).bit_count() >= max(enough, min(1, waited_for.bit_count()))
