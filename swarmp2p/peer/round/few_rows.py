"""A peer's check that its update comes from enough rows (see `swarmp2p.ml.disclosure.update_rows`).

A member with too few rows sits out in one of two ways. Usually it passes the model on unchanged, as a finished member
does, so that no round waits for it and the swarm ends if nobody trains. A member whose data arrive over time sends nothing
instead, as it does without any new data.
"""

import logging

import trio

from swarmp2p.core import peer_action_outcomes
from swarmp2p.core.chain_view import Member
from swarmp2p.core.types import Digest
from swarmp2p.ml.disclosure.update_rows import RowReport
from swarmp2p.peer.learner import has_finished_training
from swarmp2p.peer.state.peer_state import ObservablePeer
from swarmp2p.peer.state.site import Site
from swarmp2p.peer.training.turn import RowCheck

_log = logging.getLogger(__name__)


class FewRowsCheck:
    """The check around each round's training. It keeps its verdict in `LocalState.sit_out_reason`."""

    def __init__(self, peer: ObservablePeer, site: Site, *, has_end: bool, is_masked: bool) -> None:
        self._peer = peer
        self._learner = site.learner
        self._weight = site.weight
        self._has_end = has_end
        self._is_masked = is_masked
        self._rows = RowCheck()
        self._has_had_none = False
        self._has_had_enough = False
        self._has_finished = False
        self._has_warned = False
        self._first_report: RowReport | None = None
        self.report: RowReport | None = None
        """The learner's latest report, or None if its updates need no minimum."""

    def on_data_ran_out(self) -> None:
        """Record that the member has had no rows at all, which shows that they come and go."""
        self._has_had_none = True
        peer_action_outcomes.record_lack_of_rows(self._peer.store, "")

    @property
    def has_always_sat_out(self) -> bool:
        """Whether the model has none of this member's data, because it has never had enough rows."""
        return bool(self._peer.store.sit_out_reason) and not self._has_had_enough

    @property
    def waits_for_rows(self) -> bool:
        """Whether the member sits out by sending nothing, instead of passing the model on."""
        view = self._peer.view
        is_needed = not view.merged_rounds and view.submitted != 0  # The first round waits for all initial members.
        is_temporary = self._has_had_none or self._has_had_enough or not self._has_end
        return bool(self._peer.store.sit_out_reason) and is_temporary and not (is_needed or self._has_finished)

    async def allows_training(self) -> bool:
        """Check the rows before the training, which could use them up."""
        report = self._first_report = await self._read_report()
        weight = 0 if self._has_finished else self._weight.known_weight
        if report is None:
            self._record("")
        elif report.rows is None and not weight:  # The last verdict stands until the next weight is known.
            return True
        else:
            reason = self._rows.explain_before_training(report, weight)
            if self._has_finished:  # Its last round may have drawn too few rows.
                reason = self._rows.explain_after_training(report, weight)
            self._record(reason)
        return not self._peer.store.sit_out_reason

    async def complete_round(self, base: Digest) -> int:
        """Train until the round has drawn enough rows, and return the number of additional batches."""
        batches = 0
        while RowCheck.needs_batch(await self._read_report(), batches):
            if not await self._learner.train(base, 1):
                break
            batches += 1
        return batches

    async def allows_update(self, weight: int) -> bool:
        """Check the trained weights, whose update would have `weight`. Call this after `complete_round`."""
        if self.report is not None:
            report = self.report.with_rows_of(self._first_report)
            if self._rows.is_weighted_by_rows is None and report.depends_on_other_weights(weight):
                self._rows.is_weighted_by_rows = await self._compare_weights(report)
            self._rows.note_count(report, weight)
            self._record(self._rows.explain_after_training(report, weight))
        self._has_had_enough |= not self._peer.store.sit_out_reason
        return not self._peer.store.sit_out_reason

    async def _read_report(self) -> RowReport | None:
        self.report, self._has_finished = None, False
        capabilities = self._learner.capabilities
        if capabilities.report_rows is not None and not self._is_masked:
            self.report, self._has_finished = await self._learner.call(
                lambda learner: (capabilities.read_row_report(), has_finished_training(learner))
            )
        return self.report

    def _record(self, reason: str) -> None:
        if reason == self._peer.store.sit_out_reason:
            return
        peer_action_outcomes.record_lack_of_rows(self._peer.store, reason)
        self._peer.notify_change()
        if reason:  # On a device, this recurs between any two updates.
            _log.log(logging.INFO if self._has_warned else logging.WARNING, "This member sits out, because %s", reason)
            self._has_warned = True

    async def _compare_weights(self, report: RowReport) -> bool:
        """Return whether the swarm is weighted by rows, once the members for which round 1 waits have stated a weight.

        Other members with the weight 1 wait here too, so they state it in a role instead of an update.
        """
        peer = self._peer
        peer_action_outcomes.record_unit_weight(peer.store)
        peer.notify_change()
        deadline = trio.current_time() + peer.config.collect_timeout
        while True:
            others = [member for member in peer.view.members if member.address != peer.store.me]
            if report.is_weighted_by_rows(member.weight for member in others):
                return True
            is_late = trio.current_time() >= deadline
            needed = peer.config.min_updates if is_late else peer.config.initial_members
            if peer.view.merged_rounds or 1 + sum(map(self._has_stated_weight, others)) >= needed:
                return False
            with trio.move_on_at(float("inf") if is_late else deadline):
                await peer.wait_for_change()

    def _has_stated_weight(self, member: Member) -> bool:
        return member.last_round > 0 or member.owner in self._peer.store.role_senders
