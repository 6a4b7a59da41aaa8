"""The wait of a running peer, and the reminders that keep a long wait from looking like a hang."""

import logging
import math
from collections.abc import Callable, Sequence
from functools import cache

from swarmp2p import timeouts
from swarmp2p.common.durations import format_duration
from swarmp2p.common.identity import keccak256
from swarmp2p.control.terms.manifest_schema import hides_only_sums
from swarmp2p.core.decisions.waits import find_wait
from swarmp2p.core.pacing import training_start_time
from swarmp2p.core.wait_reasons import MemberState, Wait, WaitReason
from swarmp2p.peer.context import Context
from swarmp2p.peer.status.connectivity import explain_why_no_member_is_connected
from swarmp2p.peer.status.round_log import replace_addresses
from swarmp2p.peer.status.status_text import LogReminderSchedule
from swarmp2p.peer.status.wait_report import WaitReport, report_wait

_log = logging.getLogger(__name__)

CHECK_INTERVAL = 1.0
"""Seconds between two checks for a due reminder, however often the peer decides."""
_WAITS_FOR_UPDATES = (WaitReason.WORK, WaitReason.UPDATES, WaitReason.TRAINERS, WaitReason.MASKING_PARTNERS)


def current_wait(ctx: Context) -> Wait | None:
    wait = find_wait(ctx.view, ctx.store, ctx.config, ctx.settings, ctx.monotonic_time(), keccak256)
    return Wait(WaitReason.DEVICES) if wait is not None and _is_wait_for_devices(ctx, wait) else wait


def _is_wait_for_devices(ctx: Context, wait: Wait) -> bool:
    """Return whether a round lacks updates only because the gateways have no news, which may last for any time."""
    is_idle_gateway = bool(ctx.extensions.device_routes) and ctx.store.sits_out_until is not None
    is_anyone_absent = any(member.state in (MemberState.OFFLINE, MemberState.LEFT) for member in wait.members)
    lacks_updates = wait.reason in (WaitReason.PROMISED_MEMBERS, WaitReason.UPDATES, WaitReason.TOO_FEW_UPDATES)
    return is_idle_gateway and lacks_updates and not (ctx.view.count or is_anyone_absent)


def report_current_wait(ctx: Context, tickets: Sequence[str] = ()) -> WaitReport | None:
    """Return what a peer is waiting for. `tickets` are the names on the tickets whose holders have not joined."""
    wait = current_wait(ctx)
    if wait is None:
        return None
    read_names = cache(ctx.hooks.member_names)  # Many waits name nobody, and then the file is not read.
    return report_wait(
        wait,
        ctx.view,
        ctx.config,
        name_of=lambda key: ctx.name_of(key, read_names()),
        me=ctx.store.me,
        tickets=tickets,
        revoked=ctx.site.roster.current.names_without_successor if wait.reason is WaitReason.JOINING else (),
        unix_offset=ctx.clock.unix_offset,
        is_table_fit=hides_only_sums(ctx.manifest.rule),
    )


class IsolationMonitor:
    """A monitor that warns, at growing intervals, once no other member has been reachable for a while."""

    def __init__(self, context: Context) -> None:
        self.reasons: tuple[str, ...] = ()
        """The result of `explain_why_no_member_is_connected`, or an empty tuple if a member is connected or was a
        moment ago.
        """
        self._ctx = context
        self._reminder = LogReminderSchedule()
        self._was_connected = False
        """Whether any member has been connected so far."""

    def check(self, now: float) -> bool:
        """Check the connections at the trio time `now`, log a warning if one is due, and return whether isolated."""
        ctx = self._ctx
        reasons: tuple[str, ...] = ()
        if ctx.experiment.left_behind:  # That is why the others refuse it, and the member has already warned of it.
            self.reasons = (ctx.experiment.left_behind,)
            self._reminder.check(None, now)
            return True
        if ctx.host.connected():
            self._was_connected = True
        else:
            reasons = explain_why_no_member_is_connected(
                ctx.host.status(), ctx.view, ctx.store.me, ctx.clock(), earlier=self._was_connected
            )
        elapsed = self._reminder.check(bool(reasons) or None, now)
        self.reasons = reasons if self.reasons or elapsed is not None else ()
        if elapsed is not None:
            text = replace_addresses(" ".join(reasons), ctx.name_of)
            _log.warning("%s (still trying to connect to other members after %s)", text, format_duration(elapsed))
        return bool(self.reasons)


class WaitLog:
    """The source of reminders, at growing intervals, while a peer keeps waiting.

    Args:
        context: The peer's shared state.
        read_tickets: Returns the names on the tickets whose holders have not joined.
        is_wait_usual: Returns whether the round has not taken much longer than earlier ones.
    """

    def __init__(
        self, context: Context, read_tickets: Callable[[], Sequence[str]], is_wait_usual: Callable[[], bool]
    ) -> None:
        self._ctx = context
        self._read_tickets = read_tickets
        self._is_wait_usual = is_wait_usual
        self._schedule = LogReminderSchedule()
        self._checked_at = -math.inf
        self._last_hint = ""
        self._last_level = logging.NOTSET
        self.isolation = IsolationMonitor(context)

    def check(self) -> None:
        """Log a reminder if one is due."""
        ctx = self._ctx
        now = ctx.monotonic_time()
        if now < self._checked_at + timeouts.scale_for_load(CHECK_INTERVAL):
            return
        self._checked_at = now
        wait = current_wait(ctx)
        is_waiting = wait is not None and wait.reason not in (WaitReason.PAUSE, WaitReason.DEVICES)
        elapsed = self._schedule.check((ctx.view.round, ctx.view.phase) if is_waiting else None, now)
        # If no member is reachable, that is the cause, and the monitor has its own warning.
        if self.isolation.check(now) or elapsed is None:
            return
        if (report := report_current_wait(ctx, self._read_tickets())) is not None:
            level = logging.WARNING if self._deserves_warning(report) else logging.INFO
            # The first warning repeats the hint, because many logs show only warnings.
            needs_hint = report.hint != self._last_hint or level > self._last_level
            self._last_hint = report.hint
            self._last_level = level
            _log.log(
                level,
                "Round %d is still waiting for %s (%s so far)%s",
                ctx.summarize().current_round,
                report.text,
                format_duration(elapsed),
                f". {report.hint}" if report.hint and needs_hint else "",
            )

    def _deserves_warning(self, report: WaitReport) -> bool:
        ctx = self._ctx
        reason = WaitReason(report.reason)
        # With a pace, members that are off or have no new data are normal until the next round would be due.
        if ctx.store.pace and ctx.clock() < training_start_time(ctx.view, ctx.store) + ctx.store.pace:
            return False
        if reason is WaitReason.FINAL_MODEL:  # The members that remain without it get their own warning.
            return False
        return report.is_problem or (reason in _WAITS_FOR_UPDATES and not self._is_wait_usual())
