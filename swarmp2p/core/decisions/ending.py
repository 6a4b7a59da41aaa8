"""What a peer does after the swarm has stopped (docs/reference/protocol.md, section 9)."""

from swarmp2p.core import actions as act
from swarmp2p.core.actions import Action
from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.config import Config, PeerSettings
from swarmp2p.core.local_state import LocalState
from swarmp2p.core.pacing import FINAL_REPORT_TIMEOUT, holders_of_final_model, working_members
from swarmp2p.core.presence import has_left, is_online
from swarmp2p.core.types import Status, ValidationReportFlag

MIN_FINAL_MODEL_DOWNLOAD_RATE = 16_000
"""The slowest download of the final model, in bytes per second, for which other members keep waiting."""


def members_without_final_model(view: View, store: LocalState, now: float) -> list[Member]:
    """Return the members of a stopped swarm that have neither reported on its final model nor said that they have it."""
    holders = holders_of_final_model(view, store)
    return [member for member in view.members if not has_left(store, member, now) and not holders >> member.index & 1]


def decide_after_swarm_stopped(
    view: View, store: LocalState, config: Config, settings: PeerSettings, me: Member, now: float
) -> list[Action]:
    """Return the actions after the swarm has stopped: report the final model's validation result, serve it, and exit."""
    if store.applied != view.head or store.loaded != view.head:
        return []
    report = _due_report(view, store, me, now)
    wanted: list[Action] = [] if report is None else [report]
    if working_members(view, store, now):
        return wanted
    exit_at = exit_time(view, store, config, settings, me, now)
    return [*wanted, act.Wake(exit_at)] if now < exit_at else [act.Finish()]


def _due_report(view: View, store: LocalState, me: Member, now: float) -> act.SendReport | None:
    """Return this member's report on the final model, if it has one that the contract would still accept."""
    report = store.report
    if report is None or report.head != view.head or not report.flags & ValidationReportFlag.HAS_REPORT:
        return None
    may_report = view.head_round and not me.is_observer and me.is_authorized(now + store.unix_offset)
    has_reported = view.reported >> me.index & 1
    return act.SendReport(view.head, report.metric, report.flags) if may_report and not has_reported else None


def exit_time(view: View, store: LocalState, config: Config, settings: PeerSettings, me: Member, now: float) -> float:
    """Return the time until which this peer serves the final model, provided that no member is still validating it.

    It does so until all ACTIVE members and all online IDLE members have confirmed that they have it, or for `linger`
    seconds. A member that was late or has just recovered from a crash needs it most.

    The other IDLE members are usually switched off, so the peer waits only a quarter of that time for them. It also waits
    that long if it was started after the swarm stopped, perhaps to serve a member that lacks the model. A download in
    progress extends the wait.
    """
    since = store.stop_seen_at if store.stop_seen_at is not None else now
    reports_due = store.wait.busy_until + min(settings.linger, FINAL_REPORT_TIMEOUT)
    missing = members_without_final_model(view, store, now)
    # Block times are whole seconds, so a stop within the last second before startup does not count as earlier.
    started_after_stop = 0 < view.quiet_since < store.started_at + store.unix_offset - 1
    may_be_asked = bool(missing) or started_after_stop
    is_needed = any(member.status is Status.ACTIVE or _is_other_online(store, member) for member in missing)
    has_delayed_reports = any(is_online(store, member) and member.address in store.wait.notices for member in missing)

    ends = since + settings.linger
    if _due_report(view, store, me, now) is not None:
        # A report that does not get through delays the exit only for a limited time, because nothing depends on it.
        ends = max(ends + settings.linger, reports_due)
    elif holders_of_final_model(view, store) and not is_needed:
        ends = since + settings.linger / 4 if may_be_asked else now
    elif store.wait.limit and has_delayed_reports:
        ends = max(ends, reports_due)
    return max(ends, _content_serving_deadline(store, config, settings, since)) if may_be_asked else ends


def _is_other_online(store: LocalState, member: Member) -> bool:
    return member.address != store.me and is_online(store, member)


def _content_serving_deadline(store: LocalState, config: Config, settings: PeerSettings, since: float) -> float:
    """Return the time until which to keep serving a member that is downloading content.

    The longer the download has run, the longer it may pause. The wait ends once even a link at
    `MIN_FINAL_MODEL_DOWNLOAD_RATE` would have finished.
    """
    pause = min(settings.linger, max(settings.linger / 4, store.last_served_at - since))
    return min(store.last_served_at + pause, since + settings.linger + config.size / MIN_FINAL_MODEL_DOWNLOAD_RATE)
