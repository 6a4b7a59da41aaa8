"""Words and lists that the status, the log and the commands share."""

from collections.abc import Mapping, Sequence
from typing import Any

from swarmp2p.common.durations import format_duration
from swarmp2p.core.chain_view import View
from swarmp2p.core.types import Bitmap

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
    "Finish": "finished, and offering the final model to other members",
    "Wake": "waiting",
    "Hold": "waiting to submit",
}
"""The description of each action, by the class name that appears in `Status.actions`."""


FIRST_WAIT_REMINDER_DELAY = 10.0
"""Seconds of waiting before the first reminder is logged."""
MAX_WAIT_REMINDER_INTERVAL = 3600.0
"""The limit in seconds on the growing interval between reminders."""
MAX_MEMBERS_LISTED_IN_MESSAGE = 5
"""The number of members that a message lists. Further ones are only counted."""


def list_first_names(names: Sequence[str]) -> str:
    """List the first few names, and count the others."""
    more = len(names) - MAX_MEMBERS_LISTED_IN_MESSAGE
    return ", ".join(names[:MAX_MEMBERS_LISTED_IN_MESSAGE]) + (f" and {more} more" if more > 0 else "")


def format_members(view: View, members: Bitmap) -> str:
    """List the addresses of the first few `members`."""
    return list_first_names([f"0x{member.address.hex()}" for member in view.members if members >> member.index & 1])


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
