"""The transactions that make the contract act on its timeouts (docs/reference/protocol.md, section 4)."""

from swarmp2p.core import actions as act
from swarmp2p.core.actions import Action
from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.config import Config, PeerSettings
from swarmp2p.core.decisions.timers import current_backoff_attempt
from swarmp2p.core.decisions.turns import finalization_delay, skipped_members, transaction_stagger_delay, turn_of
from swarmp2p.core.decisions.waits import collection_deadline
from swarmp2p.core.local_state import LocalState
from swarmp2p.core.model_slices import shuffle_members
from swarmp2p.core.round_rules import count_consecutive_missed_rounds
from swarmp2p.core.types import Keccak, Phase


def decide_round_advance(
    view: View, store: LocalState, config: Config, settings: PeerSettings, me: Member, now: float, keccak: Keccak
) -> list[Action]:
    """Return the actions that send the `advance` transaction, which moves the round on, after its next deadline.

    The transaction also names the voters that should become IDLE, because they missed too many rounds or their
    membership has expired.
    """
    due = _advance_time(view, store, config, settings, now)
    if due is None:
        return []
    start = due + transaction_stagger_delay(view, store, settings, me, keccak)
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


def _advance_time(view: View, store: LocalState, config: Config, settings: PeerSettings, now: float) -> float | None:
    """Return the time from which this member moves the round on, or None if it leaves the round as it is."""
    if view.phase is Phase.MERGING:
        abort_at = view.sealed_at + config.merge_timeout - store.unix_offset
        current = store.round
        if current is None or current.inputs != view.inputs or not current.covers:
            return abort_at
        # A round that can be finalized is not aborted until every member has had a turn to finalize it.
        turns = finalization_delay(view.roster.bit_count() + 1, view, settings)
        return max(abort_at, min(current.covered_at.values()) + turns + settings.leader_timeout)
    return collection_deadline(view, store, config, now)


def decide_idling_of_offline_members(
    view: View, store: LocalState, config: Config, settings: PeerSettings, me: Member, now: float, keccak: Keccak
) -> list[Action]:
    """Return the action that marks offline members as IDLE during a merge, so that the next round does not await them.

    Only the first member in line tries, because the next round's `advance` would mark them anyway.
    """
    skipped = skipped_members(view, store)
    idle = tuple(
        member.index
        for member in view.members
        if (skipped & view.active & ~view.out) >> member.index & 1
        and count_consecutive_missed_rounds(view, member) >= config.max_missed
    )
    could_abort = now + store.unix_offset + settings.slack >= view.sealed_at + config.merge_timeout / 2
    if not idle or could_abort or turn_of(me, shuffle_members(view.roster, view.seed, keccak), skipped):
        return []
    return [act.SendAdvance(view.round, idle, 0)]


def decide_stop_abandoned_swarm(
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
    ) + transaction_stagger_delay(view, store, settings, me, keccak)
    if now < start:
        return [act.Wake(start)]
    attempt, retry_at = current_backoff_attempt(start, max(settings.slack, settings.stagger, 0.1), now)
    return [act.SendStop(view.round, attempt), act.Wake(retry_at)]
