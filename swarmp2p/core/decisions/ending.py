"""What a peer does after the swarm has stopped (docs/reference/protocol.md, section 9)."""

from swarmp2p.core import actions as act
from swarmp2p.core.actions import Action
from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.config import (
    Config,
    PeerSettings,
)
from swarmp2p.core.local_state import LocalState
from swarmp2p.core.pacing import (
    FINAL_REPORT_TIMEOUT,
    holders_of_final_model,
    working_members,
)
from swarmp2p.core.types import (
    Status,
    ValidationReportFlag,
)

MIN_FINAL_MODEL_DOWNLOAD_RATE = 16_000
"""The slowest download of the final model, in bytes per second, for which other members keep waiting."""


def members_without_final_model(view: View, store: LocalState, unix_time: float) -> list[Member]:
    """Return the members of a stopped swarm that have neither reported on its final model nor said that they have it."""
    holders = holders_of_final_model(view, store)
    return [m for m in view.members if m.is_authorized(unix_time) and not holders >> m.index & 1]


def decide_after_swarm_stopped(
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
