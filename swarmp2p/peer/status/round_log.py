"""Log messages about a peer's rounds and membership.

The messages explain how each round ended for this member, and warn if merges repeatedly leave it out or its membership
is about to end.
"""

import logging
import math
import re
from collections.abc import Callable, Mapping

from swarmp2p.common.durations import format_duration
from swarmp2p.control.terms.manifest import SECONDS_PER_DAY
from swarmp2p.control.terms.signed_document import format_timestamp
from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.errors import ContentUnavailable, SwarmError
from swarmp2p.core.local_state import LocalState, RoundMergeState
from swarmp2p.core.progress import WorkPhase
from swarmp2p.core.training_summary import TrainingSummary
from swarmp2p.core.types import Address, Bitmap, Phase, UpdateObjectionReason, bitmap_of
from swarmp2p.dataplane.network.interface import Host
from swarmp2p.peer.state.peer_state import PeerState
from swarmp2p.peer.status.status_text import format_members
from swarmp2p.peer.status.work_timer import WorkTimer

_log = logging.getLogger(__name__)

_REMEDIES = {
    WorkPhase.DOWNLOADING: "Use a faster network connection",
    WorkPhase.VALIDATING: "Use fewer validation rows",
    WorkPhase.TRAINING: "Use smaller batches",
}


class MissedRoundTracker:
    """A counter of the consecutive rounds that went ahead without this member's update."""

    def __init__(self) -> None:
        self._last_sealed_round = self._last_merged_round = 0
        """The latest sealed round that was checked. `_last_merged_round` is the latest merged one."""
        self._missed = 0
        """The number of consecutive rounds that were sealed before this member submitted."""
        self._left_out = 0
        """The number of consecutive rounds that were merged without this member's update although it was submitted."""

    def check(
        self, view: View, store: LocalState, seconds: Mapping[WorkPhase, int], now: float, hindered: bool = False
    ) -> str:
        """Process the contract's latest state, and return a warning on the 2nd, 4th, 8th, ... consecutive round without
        this member's update, or else "".

        Args:
            view: The state of the contract.
            store: The peer's local state.
            seconds: The time that this member has spent on each phase of the current round.
            now: The Unix time.
            hindered: Whether a separately reported problem, such as a full disk, kept this member from submitting.
        """
        me = view.member(store.me)
        # `MembershipExpiryReminder` reports an expired membership.
        if me is None or me.is_observer or not me.is_authorized(now):
            return ""
        if view.phase is Phase.MERGING and view.round != self._last_sealed_round:
            self._last_sealed_round = view.round
            if view.submitted >> me.index & 1:
                self._missed = 0
            elif not hindered and store.started_at + store.unix_offset <= view.opened_at:
                self._missed += 1
                if _should_warn_of_missed_rounds(self._missed):
                    return _late_update_warning(self._missed, store, seconds)
        if view.head_round != self._last_merged_round:
            self._last_merged_round = view.head_round
            if view.included >> me.index & 1:
                self._left_out = 0
            elif me.last_round == view.head_round:
                self._left_out += 1
                if _should_warn_of_missed_rounds(self._left_out):
                    return _unreachable_update_warning(self._left_out)
        return ""


def _should_warn_of_missed_rounds(count: int) -> bool:
    return count > 1 and count.bit_count() == 1


def _late_update_warning(count: int, store: LocalState, seconds: Mapping[WorkPhase, int]) -> str:
    others_seconds = 0.0 if store.others_ready is None else store.others_ready.elapsed
    summary = (
        f"This member's update was too late for {count} rounds in a row. The other members are ready after "
        f"{format_duration(others_seconds)}"
    )
    phase = max(seconds, key=seconds.__getitem__)
    return (
        f"{summary}, but this member spent {format_duration(seconds[phase])} {phase.name.lower()}. {_REMEDIES[phase]}, or "
        f"a longer timing.grace in the next swarm"
    )


def _unreachable_update_warning(count: int) -> str:
    return (
        f"This member's update was left out of {count} rounds in a row because the other members could not "
        f"download it in time. Check that they can reach this machine, and check its upload speed"
    )


MEMBERSHIP_EXPIRY_NOTICE_PERIOD = 14 * SECONDS_PER_DAY
"""Seconds before a membership expires from which reminders are logged."""
LOG_MESSAGE_POLL_INTERVAL = 10.0
"""Seconds between two checks for messages to log while the view stays the same."""

_MEMBERSHIP_RENEWAL_HINT = (
    "Ask for a new invitation and pass it to `swarmp2p join`. In a swarm from `create` or `swarmp2p fleet`, the founder "
    "instead calls extend_memberships() or runs `swarmp2p fleet --extend DAYS`. The peer can keep running meanwhile"
)


class MembershipExpiryReminder:
    """A source of warnings that this peer's membership is about to expire or has expired."""

    def __init__(self) -> None:
        self._last_reported = (0, False)
        self._next_reminder_at = 0.0

    def check(self, me: Member | None, now: float) -> str:
        """Return the warning that is due at the Unix time `now`, or "". One is due daily and at the moment of expiry."""
        if me is None or not me.status.enrolled or now < me.expires - MEMBERSHIP_EXPIRY_NOTICE_PERIOD:
            return ""
        has_expired = not me.is_authorized(now)
        if self._last_reported == (me.expires, has_expired) and now < self._next_reminder_at:
            return ""
        self._last_reported, self._next_reminder_at = (me.expires, has_expired), now + SECONDS_PER_DAY
        if has_expired:
            return f"{describe_membership_expiry(me)}, so the swarm continues without this member. {_MEMBERSHIP_RENEWAL_HINT}"
        return f"The membership of 0x{me.address.hex()} expires at {format_timestamp(me.expires)}. {_MEMBERSHIP_RENEWAL_HINT}"


def describe_membership_expiry(me: Member) -> str:
    """Return the start of a sentence that says when a membership expired."""
    return f"The membership of 0x{me.address.hex()} expired at {format_timestamp(me.expires)}"


def membership_expiry_message(me: Member | None, now: float) -> str | None:
    """Return an error message if the membership has expired, or else None."""
    return (
        f"{describe_membership_expiry(me)}. {_MEMBERSHIP_RENEWAL_HINT}."
        if me is not None and me.expires < now
        else None
    )


class RoundSummarizer:
    """A source of log messages that describe how each round ended for this member."""

    def __init__(self) -> None:
        self._last_reported_round: int | None = None
        """The latest round whose outcome has been reported, or that was already over when this peer started."""
        self._was_included = False
        self._lapses = 0
        self.should_warn = False
        """Whether the round just reported starts a run of rounds without this member's update, and deserves a warning."""

    def check(self, view: View, store: LocalState, merges: int, error: str = "") -> str:
        """Describe how the last round ended, or return "" if that was already reported.

        `merges` counts the rounds of the whole training. `error` is this member's latest unresolved error, if any.
        """
        if self._last_reported_round is None:
            self._last_reported_round = max(view.head_round, view.round - 1)
        current, self.should_warn = store.round, False
        if view.head_round > self._last_reported_round:
            self._last_reported_round, me = view.head_round, view.member(store.me)
            is_included = me is not None and bool(view.included >> me.index & 1)
            is_lapse = self._was_included and not is_included and store.sits_out_until is None
            self._lapses += is_lapse
            self.should_warn = is_lapse and self._lapses.bit_count() == 1
            self._was_included = is_included
            return _describe_merged_round(view, store, current, merges, error)
        if current is not None and self._last_reported_round < current.round < view.round:
            self._last_reported_round = current.round
            return f"Round {merges + 1} was aborted without a new model: {_explain_aborted_round(view, current)}"
        return ""


def _describe_merged_round(
    view: View, store: LocalState, current: RoundMergeState | None, merges: int, error: str
) -> str:
    me, count = view.member(store.me), view.included.bit_count()
    summary = f"Round {merges} merged {count} updates"
    if me is None:
        return summary
    if view.included >> me.index & 1:
        return f"{summary}, including this member's"
    return f"{summary}, but not this member's: {_explain_update_exclusion(view, store, current, me.index, error)}"


def _explain_update_exclusion(
    view: View, store: LocalState, current: RoundMergeState | None, index: int, error: str
) -> str:
    """Explain why a member's update was not merged.

    `sealable` in `core.contract_model` decides who is too late, and `unusable_model_updates_bitmap` in
    `core.local_state_updates` decides who is left out.
    """
    if current is None or current.round != view.head_round:
        return "this peer was not present during the round"
    if not current.submitted >> index & 1:
        if reason := _explain_skipped_submission(view, store):
            return reason
        others_time = "" if store.others_ready is None else f" (after {format_duration(store.others_ready.elapsed)})"
        return f"the update was not ready when the other members finished{others_time}" + (
            f"; {error}" if error else ""
        )
    objectors = _members_objecting_to_update(view, current, index, UpdateObjectionReason.UNAVAILABLE)
    if objectors:
        return f"{format_members(view, objectors)} could not download the update in time"
    if _members_objecting_to_update(view, current, index, UpdateObjectionReason.INVALID):
        return "other members found invalid values in the update, such as NaN"
    return "the update was excluded, and this peer has received no objection to it"


def _explain_skipped_submission(view: View, store: LocalState) -> str:
    """Explain why this member deliberately submits no update, or return "" if it submits."""
    if store.sits_out_until is not None:
        return "this member has too few rows" if store.sit_out_reason else "this member has no new data"
    me = view.member(store.me)
    if me is not None and view.out >> me.index & 1:
        return "this member is suspended for a few rounds because secure aggregation failed in an earlier round"
    if store.draft is not None and not store.draft.trained:
        return "this member has finished training, so its update would add no privacy to secure aggregation"
    return ""


def _explain_aborted_round(view: View, current: RoundMergeState) -> str:
    missing = bitmap_of(
        member.index
        for member in current.members
        if _members_objecting_to_update(view, current, member.index, UpdateObjectionReason.UNAVAILABLE)
    )
    return (
        f"the updates of {format_members(view, missing)} could not be downloaded"
        if missing
        else "the members did not agree on the aggregated model in time"
    )


def _members_objecting_to_update(
    view: View, current: RoundMergeState, index: int, reason: UpdateObjectionReason
) -> Bitmap:
    members = [view.member(address) for address in current.objectors(index, reason)]
    return bitmap_of(member.index for member in members if member is not None)


def replace_addresses(text: str, name_of: Callable[[Address], str]) -> str:
    """Return `text` with the members' names in place of their addresses."""
    return re.sub(r"\b0x([0-9a-f]{40})\b", lambda found: name_of(bytes.fromhex(found[1])), text)


def _is_hindered(view: View, store: LocalState, error: SwarmError | None, *, is_connected: bool) -> bool:
    """Return whether a problem that is reported separately keeps this member from submitting, whatever its speed."""
    has_own_error = not isinstance(error, ContentUnavailable | None)
    return has_own_error or not is_connected or bool(_explain_skipped_submission(view, store))


class RoundLog:
    """The log of each round's outcome, and of the warnings about missed rounds and expiry."""

    def __init__(
        self,
        peer: PeerState,
        host: Host,
        timer: WorkTimer,
        name_of: Callable[[Address], str],
        summarize: Callable[[], TrainingSummary],
    ) -> None:
        self._peer = peer
        self._host = host
        self._timer = timer
        self._name_of = name_of
        self._rounds = RoundSummarizer()
        self._expiry = MembershipExpiryReminder()
        self._missed_rounds = MissedRoundTracker()
        self._summarize = summarize
        self._checked_view = peer.view
        self._checked_at = -math.inf

    def check(self, error: SwarmError | None, now: float, *, may_train: bool) -> None:
        """Log what is due at the Unix time `now`. `error` is the latest action's unresolved one, if any."""
        view = self._peer.view
        store = self._peer.store
        if view is self._checked_view and abs(now - self._checked_at) < LOG_MESSAGE_POLL_INTERVAL:
            return
        newly_suspended = view.out & ~self._checked_view.out
        self._checked_view = view
        self._checked_at = now
        merges = self._summarize().rounds
        if summary := self._rounds.check(view, store, merges, str(error or "")):
            level = logging.WARNING if self._rounds.should_warn else logging.INFO
            _log.log(level, "%s", replace_addresses(summary, self._name_of))
        if newly_suspended:
            names = replace_addresses(format_members(view, newly_suspended), self._name_of)
            _log.warning(
                "Secure aggregation failed in round %d, so the next rounds do not wait for %s", merges + 1, names
            )
        warnings = [self._expiry.check(view.member(store.me), now)]
        if may_train:
            is_hindered = _is_hindered(view, store, error, is_connected=bool(self._host.connected()))
            warnings.append(self._missed_rounds.check(view, store, self._timer.seconds, now, is_hindered))
        for warning in filter(None, warnings):
            _log.warning("%s", warning)
