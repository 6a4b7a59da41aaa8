"""The rules for when missed or slow rounds are a problem.

The peer writes its problems to its status file, from which `swarmp2p health`, the dashboard and the metrics read them.
Waiting is no problem while it is expected: for members to join, for light devices, during a pause, or for a round of
the usual length.
"""

from swarmp2p.common.durations import format_duration
from swarmp2p.core.chain_view import View
from swarmp2p.core.local_state import LocalState
from swarmp2p.core.round_rules import count_consecutive_missed_rounds
from swarmp2p.core.wait_reasons import WaitReason
from swarmp2p.peer.status.wait_report import WaitReport

MAX_MISSED_ROUNDS = 2
"""The number of consecutive rounds that a member may miss, as it does during a restart."""
MAX_WAIT_FOR_ABSENT_MEMBERS = 600.0
"""Seconds for which a round may be held up by members that are absent."""
MIN_STALL_TIME, STALL_FACTOR = 7200.0, 5
"""Any other round is stalled after this many seconds, and this many times the duration of the last one."""
FIRST_STALL_TIME = 86400.0
"""Seconds after which a round is stalled if the peer has timed none yet."""
_SEE_LOG = "The peer's log says why."


def describe_missed_rounds(view: View, store: LocalState, error: str | None) -> str:
    """Say that the rounds go on without this member's updates, or return "" if they do not or it has no new data."""
    me = view.member(store.me)
    if me is None or me.is_observer:
        return ""
    # A device collects rows between two updates. That is a problem only if it has never had enough.
    if store.sits_out_until is not None and (me.last_round or not store.sit_out_reason):
        return ""
    if me.last_round == view.head_round > 0 and view.included and not view.included >> me.index & 1:
        return f"The last merge left out this member's update. {_SEE_LOG}"
    missed = count_consecutive_missed_rounds(view, me)
    if missed <= MAX_MISSED_ROUNDS:
        return ""
    cause = f"It sits out, because {store.sit_out_reason}" if store.sit_out_reason else error
    return f"This member has sent no update for {missed} rounds. {cause or _SEE_LOG}"


def describe_stall(view: View, store: LocalState, wait: WaitReport | None, last_round: float | None, now: float) -> str:
    """Say that no merge has come for too long, or return "". `last_round` is the last round's duration in seconds."""
    # Sites often join days apart, and light devices may sleep for as long.
    if wait is not None and wait.reason in (WaitReason.JOINING.value, WaitReason.DEVICES.value):
        return ""
    if wait is not None and wait.is_problem:
        limit = MAX_WAIT_FOR_ABSENT_MEMBERS
    else:
        limit = FIRST_STALL_TIME if last_round is None else max(MIN_STALL_TIME, STALL_FACTOR * last_round)
    if view.merged_rounds:  # A round that fails opens another one, so the time counts from the last merge.
        due_from: float = view.quiet_since + store.pace
    else:
        due_from = max(view.quiet_since, store.wait.last_joined_at + store.unix_offset)
    if now - due_from <= max(limit, store.pace):
        return ""
    cause = "" if wait is None else f" The round is waiting for {wait.text}. {wait.hint}".rstrip()
    return f"Nothing has been merged for {format_duration(now - view.quiet_since)}.{cause}"
