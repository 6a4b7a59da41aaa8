"""Text that describes what a peer is doing and whom it is waiting for, so that waiting does not look like a hang."""

import logging
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import trio

from swarmp2p import timeouts
from swarmp2p.common.durations import format_duration
from swarmp2p.core.chain_view import View
from swarmp2p.core.config import Config
from swarmp2p.core.merge_plan import MergePlan
from swarmp2p.core.round_rules import count_awaited_members
from swarmp2p.core.types import Address, Bitmap, Phase, bitmap_of, iter_bits

ACTION_DESCRIPTIONS: Mapping[str, str] = {
    "Train": "training",
    "TrainOn": "continuing to train while waiting",
    "MaskDraft": "masking the update for secure aggregation",
    "SendReady": "joining the round",
    "Apply": "validating the merged model",
    "FetchFile": "fetching the merged model",
    "SendUpdate": "submitting the update",
    "Merge": "merging",
    "FetchSlice": "merging",
    "BuildRoot": "merging",
    "SendFinalize": "submitting the merged model",
    "SendReport": "reporting validation results",
    "SendAdvance": "advancing the round",
    "SendStop": "stopping the abandoned swarm",
    "FetchLeafList": "checking an update",
    "Verify": "checking an update",
    "Sign": "signing a message",
    "Announce": "resending messages to other members",
    "Sync": "requesting messages from other members",
    "Keep": "removing old files",
    "Finish": "shutting down",
    "Wake": "waiting",
}
"""The description of each action, by the class name that appears in `Status.actions`."""


_log = logging.getLogger(__name__)

FIRST_WAIT_REMINDER_DELAY = 10.0
"""Seconds of waiting before the first reminder is logged."""
MAX_WAIT_REMINDER_INTERVAL = 3600.0
"""The limit in seconds on the growing interval between reminders."""
MAX_MEMBERS_LISTED_IN_MESSAGE = 5
"""The number of members that a message lists. Further ones are only counted."""


def describe_missing_members(view: View, config: Config, tickets: Sequence[str]) -> str:
    """Say how many members must join before the first round can end, and name the holders of `tickets`, or return ""."""
    if not (absent := count_awaited_members(view, config)):
        return ""
    text = f"{absent} of {config.initial_members} members to join"
    if not tickets:
        return text
    return f"{text} (not joined yet: {list_first_names(tickets)})"


def list_first_names(names: Sequence[str]) -> str:
    """List the first few names, and count the others."""
    more = len(names) - MAX_MEMBERS_LISTED_IN_MESSAGE
    return ", ".join(names[:MAX_MEMBERS_LISTED_IN_MESSAGE]) + (f" and {more} more" if more > 0 else "")


def describe_awaited_members(
    view: View,
    config: Config,
    me: Address,
    connected: frozenset[Address],
    tickets: Sequence[str] = (),
    *,
    trains: bool = True,
) -> str:
    """Describe the members for which the round is waiting, or return "" if it is not or if `me` can still submit."""
    own_member = view.member(me)
    if view.phase is not Phase.COLLECTING or own_member is None:
        return ""
    if trains and not (view.submitted | view.out) >> own_member.index & 1:
        return ""
    missing = view.wait_for & ~view.submitted
    if missing:
        count, total = missing.bit_count(), view.wait_for.bit_count()
        own = ", including this one, which runs without training" if missing >> own_member.index & 1 else ""
        return f"{count} of {total} members{own}: {format_members(view, missing, connected | {me})}"
    if absent := describe_missing_members(view, config, tickets):
        return absent
    shortfall = view.threshold - view.count
    if shortfall > 0 and (suspended := view.out & ~view.submitted):
        return (
            f"{format_members(view, suspended, connected | {me})}, suspended after a failed secure aggregation and "
            f"allowed to join {format_duration(config.collect_timeout)} after the round began"
        )
    if shortfall > 0:
        return f"{shortfall} more update{'s' * (shortfall > 1)}, because too few members are active"
    return ""


def describe_lack_of_mergers(view: View, plan: MergePlan) -> str:
    """Say that too many members of a sealed round only train for it to finish, or return ""."""
    only_training = view.roster & ~bitmap_of(plan.all_mergers())
    if plan.merger_count >= plan.q or not only_training:
        return ""
    return (
        f"Round {view.round} needs {plan.q} of its members to merge, but has {plan.merger_count}. These members only "
        f"train: {format_members(view, only_training)}. Restart enough of them without `merge = false`."
    )


def format_members(view: View, members: Bitmap, connected: frozenset[Address] | None = None) -> str:
    """List the addresses of the first few `members`, and mark those that are not in `connected`."""
    addresses = [member.address for index in iter_bits(members) if (member := view.member_at(index)) is not None]
    return list_first_names(
        [
            f"0x{address.hex()}" + ("" if connected is None or address in connected else " (not connected)")
            for address in addresses
        ]
    )


class LogReminderSchedule:
    """A schedule for reminders about a persistent condition: after an initial delay, and then at growing intervals."""

    def __init__(self) -> None:
        self._condition: object = None
        self._since, self._due = 0.0, FIRST_WAIT_REMINDER_DELAY

    def check(self, condition: object, now: float) -> float | None:
        """Return the seconds for which `condition` has lasted if a reminder is due now, or else None.

        A different condition restarts the schedule, and None means that there is no condition.
        """
        if condition is None or condition != self._condition:
            self._condition, self._since, self._due = condition, now, FIRST_WAIT_REMINDER_DELAY
            return None
        elapsed = now - self._since
        if elapsed < self._due:
            return None
        self._due += min(self._due, MAX_WAIT_REMINDER_INTERVAL)
        return elapsed


async def log_long_waits(
    describe_wait: Callable[[], tuple[int, str]],
    check_isolation: Callable[[float], bool] = lambda now: False,
    is_usual: Callable[[], bool] = lambda: False,
    name_of: Callable[[Address], str] = lambda key: f"0x{key.hex()}",
) -> None:
    """Log reminders while a round keeps waiting for members, until cancelled.

    Args:
        describe_wait: A function that returns the round number and a description of the awaited members.
        check_isolation: A function of the trio time that returns whether no member is reachable. In that case, no other
            reason is logged.
        is_usual: A function that returns whether the wait is part of a healthy round, and so deserves no warning.
        name_of: A function that returns the name to log in place of a member's address.
    """
    schedule = LogReminderSchedule()
    while True:
        (round_, awaited), now = describe_wait(), trio.current_time()
        elapsed = schedule.check(round_ if awaited else None, now)
        if not check_isolation(now) and elapsed is not None:
            level = logging.INFO if is_usual() else logging.WARNING
            awaited = re.sub(r"\b0x([0-9a-f]{40})\b", lambda found: name_of(bytes.fromhex(found[1])), awaited)
            _log.log(level, "Round %d is still waiting for %s (%s so far)", round_, awaited, format_duration(elapsed))
        await trio.sleep(timeouts.scale_for_load(FIRST_WAIT_REMINDER_DELAY / 4))


def describe_round_seconds(seconds: Mapping[str, float]) -> str:
    """Format `Status.round_seconds` as a line of `swarmp2p status`."""
    return "this member's last round: " + ", ".join(
        f"{name} {format_duration(value)}" for name, value in seconds.items()
    )


def describe_pace_setter(pace_setter: Mapping[str, Any]) -> str:
    """Format `Status.pace_setter` as a line of the log or of `swarmp2p status`."""
    seconds = pace_setter["seconds"]
    phase = pace_setter["phase"]
    return (
        f"{pace_setter['name']} sets the pace: it needed {format_duration(sum(seconds.values()))} for the last round, "
        f"and spent {format_duration(seconds[phase])} of that {phase}"
    )
