"""Pacing of members that are slower than the others (docs/reference/protocol.md, sections 4, 5 and 9).

This module decides how long members wait for each other, how much of its interval a slow member trains before a deadline,
and when it leaves merging to others.
"""

import math

from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.config import Config
from swarmp2p.core.local_state import LocalState, RoundMergeState, SlowAggregationRecord, SubmissionQuorumReachedTime
from swarmp2p.core.presence import has_left
from swarmp2p.core.progress import BUSY_PHASES, MemberWait, Progress, WorkPhase
from swarmp2p.core.round_rules import min_updates_to_start_straggler_wait
from swarmp2p.core.types import Address, Bitmap, Phase, bitmap_of

DEADLINE_MARGIN_FRACTION_OF_GRACE = 0.25
"""The fraction of the grace period that is reserved for writing and submitting an update.

It also allows for a batch that takes longer than the previous one.
"""

MERGE_TIMEOUT_SHARE_FOR_TRANSFERS = 0.5
"""The fraction of `merge_timeout`, counted from the seal, during which an update may arrive however slowly (section 6)."""

FINAL_REPORT_TIMEOUT = 60.0
"""Seconds that the reports on the final model may take after the last member has validated it."""
FIRST_NOTICE_TIMEOUT = 5.0
"""Seconds after the stop for which a member is awaited without any notice. It may be one that never validates."""
MASKING_TIMEOUT = 50.0
"""Seconds that an online member may take to mask its update, in a swarm without a deadline whose `grace` is shorter."""


def ready_members(view: View, store: LocalState) -> Bitmap:
    """Return the members that have submitted to the current round, or have announced that they could."""
    return view.submitted | bitmap_of(
        member.index
        for member in view.members
        if store.ready_rounds.get(member.address) == view.round
        and ((notice := store.wait.notices.get(member.address)) is None or notice.phase is not WorkPhase.UNAVAILABLE)
    )


def holders_of_final_model(view: View, store: LocalState) -> Bitmap:
    """Return the members that have reported on a stopped swarm's last model, or have said that they have it."""
    holders = (member.index for member in view.members if store.final_models.get(member.address) == view.head)
    return view.reported | bitmap_of(holders)


def current_stage(view: View) -> tuple[int, bool]:
    """Identify the current wait: there is one in each round, and one for the votes on the final model."""
    return view.round, view.phase is Phase.STOPPED


def own_work_phase(view: View, store: LocalState) -> WorkPhase:
    """Return what this member does for the current round, or for the vote on the final model."""
    me = view.member(store.me)
    is_stopped = view.phase is Phase.STOPPED
    if me is None:
        return WorkPhase.UNAVAILABLE
    if not is_stopped:
        if store.ready_rounds.get(store.me) == view.round or me.last_round >= view.round - view.closed:
            return WorkPhase.READY
        if store.sits_out_until is not None or (store.draft is not None and not store.draft.trained):
            return WorkPhase.UNAVAILABLE
    if store.applied == view.head:
        return WorkPhase.DONE if is_stopped else WorkPhase.TRAINING
    return WorkPhase.VALIDATING if view.head in store.held else WorkPhase.DOWNLOADING


def record_progress(store: LocalState, author: Address, notice: Progress, now: float) -> None:
    """Store another member's report of its work, which also says whether it is ready."""
    store.wait.notices[author] = notice
    store.wait.received_at[author] = now
    store.ready_rounds[author] = notice.round if notice.phase is WorkPhase.READY else 0


def _reports_work(view: View, store: LocalState, member: Member, now: float) -> bool:
    notice = store.wait.notices.get(member.address)
    if notice is None:
        is_silent = view.phase is Phase.STOPPED and now > (store.stop_seen_at or now) + FIRST_NOTICE_TIMEOUT
        # With secure aggregation, a member that has finished training never becomes ready.
        has_finished = view.phase is Phase.COLLECTING and store.finished_rounds.get(member.address) == view.round
        return member.address not in store.offline and not is_silent and not has_finished
    is_done = notice.phase is WorkPhase.DONE and notice.round == view.round
    is_valid = now < store.wait.received_at[member.address] + notice.lifetime
    return is_valid and not is_done and notice.phase is not WorkPhase.UNAVAILABLE


def is_overdue(store: LocalState, member: Member, now: float) -> bool:
    """Return whether `member` has kept this peer waiting for the whole limit since its last submission."""
    wait = store.wait
    used = wait.by_owner.get(member.owner)
    if not wait.limit or used is None or used.last_round != member.last_round:
        return False
    return used.seconds + (now - wait.checked_at if member.owner in wait.awaited_owners else 0) >= wait.limit


def remaining_patience(view: View, store: LocalState, now: float) -> float:
    """Return the seconds for which this peer would still wait for working members in the current round."""
    wait = store.wait
    waited = 0.0
    if wait.stage == current_stage(view):
        waited = wait.stage_seconds + (now - wait.checked_at if wait.awaited_owners else 0)
    return store.max_submission_delay - waited


def working_members(view: View, store: LocalState, now: float) -> Bitmap:
    """Return the other members whose update, or whose vote on the final model, is still worth waiting for.

    Working is a member's own claim, so two limits apply. This peer waits at most `max_submission_delay` in one round, for
    all members together. It also waits at most `WaitRecord.limit` for one member between two of its submissions.

    For example, with a limit of 24 hours, a member that needs 6 hours is awaited in every round. One that hangs in round 3
    delays that round by 24 hours, and no later one.
    """
    wait = store.wait
    if remaining_patience(view, store, now) <= 0:
        return 0
    if view.phase is Phase.COLLECTING and not view.closed:
        pending = view.wait_for & ~ready_members(view, store)
    elif view.phase is Phase.STOPPED and wait.limit:
        pending = view.active & ~holders_of_final_model(view, store)
    else:
        return 0
    return bitmap_of(
        member.index
        for member in view.members
        if pending >> member.index & 1
        and member.address != store.me
        and not has_left(store, member, now)
        and _reports_work(view, store, member, now)
        and not is_overdue(store, member, now)
    )


def record_waiting_time(view: View, store: LocalState, config: Config, now: float) -> None:
    """Charge the time since the last call to the members for which this peer was waiting then.

    An overdue member that stops reporting work gets one second chance. Otherwise, a slow member could never return after
    its operator has restarted it.
    """
    wait = store.wait
    wait.charge(now - wait.checked_at)
    if wait.was_busy or wait.awaited_owners:
        wait.busy_until = now
    wait.checked_at = now
    wait.was_busy = wait.own_phase in BUSY_PHASES
    if wait.stage != current_stage(view):
        wait.stage = current_stage(view)
        wait.stage_seconds = 0.0
    if view.round == 1 and wait.first_members < min(view.active.bit_count(), config.initial_members):
        wait.first_members = view.active.bit_count()
        wait.last_joined_at = now
    if not store.max_submission_delay:
        return
    for member in view.members:
        used = wait.by_owner.get(member.owner)
        if not member.status.enrolled:
            continue
        if used is None or used.last_round != member.last_round:
            wait.by_owner[member.owner] = MemberWait(member.last_round)
        elif is_overdue(store, member, now) and not (used.is_second_chance or _reports_work(view, store, member, now)):
            wait.by_owner[member.owner] = MemberWait(member.last_round, is_second_chance=True)
    working = 0 if wait.was_busy else working_members(view, store, now)
    wait.awaited_owners = tuple(member.owner for member in view.members if working >> member.index & 1)
    if wait.limit and wait.stage_seconds:
        # After each wait, the peer allows some time for transactions. A member that resumes its work pays for that too.
        wait.charge(min(now - wait.busy_until, max(config.grace, FINAL_REPORT_TIMEOUT)))


def is_waiting_for_straggler(view: View, store: LocalState, now: float) -> bool:
    """Return whether to delay a submission or a final report, because another member is still working.

    A submission could start the contract's grace period. Even if it cannot, its vote should consider that member's score.
    """
    if view.phase is Phase.STOPPED:
        # A minimal client sends no notices, reports at once, and would exit with an earlier model as its best one.
        reporters = {member.address for member in view.members if view.reported >> member.index & 1}
        has_silent_reporter = reporters - store.wait.notices.keys() - store.offline - {store.me}
        is_too_early = view.judged_round != view.head_round and not has_silent_reporter
    else:
        has_vote = bool(store.wait.limit and store.report is not None and store.report.flags)
        me = view.member(store.me)
        senders = view.wait_for | (0 if me is None else 1 << me.index)  # A newcomer counts toward the threshold too.
        is_too_early = not view.seal_at and (has_vote or view.threshold < senders.bit_count())
    return is_too_early and bool(working_members(view, store, now))


def straggler_grace(store: LocalState, config: Config) -> int:
    """Return the seconds for which a round with enough updates waits for a connected member."""
    return config.grace + store.max_submission_delay


def masking_timeout(view: View, store: LocalState, config: Config, now: float) -> float:
    """Return the seconds for which a closed round waits for its missing updates. Ending it suspends their authors.

    An offline member gets as long to restart as it would delay the following rounds if it were not suspended.
    """
    missing = view.wait_for & ~view.submitted
    awaited = [member for member in view.members if missing >> member.index & 1 and not has_left(store, member, now)]
    if not awaited:
        return config.grace
    longest = max(config.grace, MASKING_TIMEOUT) if store.wait.limit else straggler_grace(store, config)
    if all(member.address in store.offline for member in awaited):
        return min(longest, config.max_missed * config.grace)
    return longest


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

    This is the seal, unless this member's downloads or the others' claims show that the transfers take longer than
    `leader_timeout`. Merging more slices would then add downloads to links that are already full. The delay is limited, so
    that a member that sends its update or its claims slowly cannot prevent a failover.
    """
    sealed_at = current.seal_seen_at
    longest_wait = longest_wait_for_planned_transfers(config)

    def start_after(progress_at: float) -> float:
        wait = min(FAILOVER_MARGIN * (progress_at - sealed_at), longest_wait)
        return sealed_at + max(0.0, wait - leader_timeout)

    start = sealed_at if current.download_progress_at is None else start_after(current.download_progress_at)
    for claimed_at in current.claim_arrivals:
        if claimed_at >= start + leader_timeout:  # The failover has begun, and this may be one of its own claims.
            break
        start = max(start, start_after(claimed_at))
    return start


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
