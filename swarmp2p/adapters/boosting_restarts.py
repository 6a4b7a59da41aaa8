"""A site's rounds in a masked fit of version 3, which release 0.5.0 began and whose members may still run that release.

Such a fit starts again for a late site or a changed table, and all sites leave out a group whose total is too small.
"""

import logging
from typing import Any

import numpy as np
from numpy.typing import NDArray

from swarmp2p.adapters.boosting_masked import MaskedRounds
from swarmp2p.adapters.boosting_rows import SiteRows
from swarmp2p.ml.boosting.linear import Tensors
from swarmp2p.ml.boosting.masked_schedule import Check, read_check
from swarmp2p.ml.boosting.model import Stage, read_count, read_stage, read_verdicts
from swarmp2p.ml.boosting.omissions import Fact, Omissions
from swarmp2p.ml.boosting.roll_call import RollCall, Status
from swarmp2p.ml.boosting.schedule import LAST_RESTART_ROUND
from swarmp2p.ml.disclosure import group_counts
from swarmp2p.ml.disclosure.group_counts import FIRST_CLASS, OUTCOME, PRESENT, Verdict
from swarmp2p.ml.disclosure.risks import describe_small_groups, describe_wide_block, describe_width
from swarmp2p.ml.disclosure.training_rows import CheckedRows

_CHANGED_TABLE_RISK = (
    "This site's table has changed since it sent its first sums. By comparing the totals, other members may recover the "
    "whole rows of the patients who were added, removed or corrected. To avoid that, restore the earlier table."
)

_log = logging.getLogger(__name__)


class RestartingMaskedSite(MaskedRounds):
    """The decisions of a site in a masked fit of version 3."""

    _rows: tuple[NDArray[Any], SiteRows] | None = None

    def _find_kept_rows(self, verdicts: NDArray[Any]) -> NDArray[np.bool_]:
        return group_counts.find_kept_rows(self._table, verdicts)

    def _decide(self, merged: Tensors, state: Tensors, slot: int | None, place: int | None, colluders: int) -> Status:
        status = self._choose_status(merged, state, slot, colluders)
        # The others will need this site from its first round on, so an additional one must answer before that.
        if slot is None and place is not None and 0 < state["fit.summed"].sum() <= place:
            self._site.accepts(self._describe_late_risk())
        if (read_check(merged), read_check(state), status) == (Check.INPUTS, Check.DONE, Status.TRAINS):
            self._explain_omissions(read_verdicts(state))
        return status

    def _describe_late_risk(self) -> str:
        risk = self._site.readable_risk
        return risk and f"Training began without this site, so comparing the totals reveals its sums. {risk}"

    def _choose_status(self, merged: Tensors, state: Tensors, slot: int | None, colluders: int) -> Status:
        roll = RollCall.read(merged)
        site = self._site
        is_counting_sites = read_check(state) is Check.SITES
        has_summed = state["fit.summed"] > 0.5
        if slot is None:
            return Status.TRAINS if is_counting_sites and not has_summed.any() else Status.NEW
        was_training = roll.statuses[slot] >= Status.CHANGED
        is_too_late = read_count(state, "round") > LAST_RESTART_ROUND - len(Check) and not was_training
        if is_too_late or (roll.statuses[slot] == Status.OUT and site.minimum.stays_out):
            return Status.OUT
        has_changed = not roll.has_fingerprint(slot, site.fingerprint)
        is_in_fit = was_training and not has_changed and not is_counting_sites
        risk = ""
        if has_summed[slot] and has_changed:
            risk = _CHANGED_TABLE_RISK
        elif has_summed.any() and not has_summed[slot] and site.readable_risk:
            risk = self._describe_late_risk()
        elif is_in_fit:
            risk = self._describe_total_risk(merged, state, slot, colluders)
        if not site.accepts(risk, may_stay_out=not has_summed[slot]):
            return Status.OUT
        return Status.TRAINS if is_in_fit or is_counting_sites else Status.CHANGED

    def _describe_total_risk(self, merged: Tensors, state: Tensors, slot: int, colluders: int) -> str:
        roll = RollCall.read(merged)
        has_counted = (read_check(merged), read_check(state)) == (Check.INPUTS, Check.DONE)
        sites = round(merged["sums.has_rows"][0] / roll.smallest_share) if has_counted else roll.is_training.sum()
        if sites < colluders + 2:
            risk = f"Masks need {colluders + 2} sites that train, but there are {sites}, so others can read this site's sums."
            return f"{risk} {self._site.readable_risk}".strip()
        cover = roll.count_cover(slot, colluders)
        if risk := describe_width(self._table.inputs.shape[1], cover, "the masked total covers only"):
            return risk
        if read_check(state) is Check.OUTCOME:
            return ""
        verdicts = read_verdicts(state)
        if has_counted:
            own = self._count(verdicts).patients[PRESENT, : len(self._table.numeric)]
            others = (merged["sums.measured"] / roll.smallest_share * roll.total_patients - own).clip(0)
            # Nobody knows at which sites the others are, so they are assumed to be spread like all patients.
            fraction = (cover - roll.patients[slot]) / max(1, roll.total_patients - roll.patients[slot])
            is_sent = (own > 0) & ~group_counts.find_unused_inputs(self._table, verdicts)[: len(own)]
            is_sent &= ~group_counts.find_blank_inputs(self._table, verdicts, self._count(verdicts))[: len(own)]
            if risk := describe_wide_block((own + fraction * others)[is_sent]):
                return risk
        is_exposed = self._count(verdicts).is_small & ~np.isin(verdicts, (Verdict.PROTECTED, Verdict.LEFT_OUT))
        is_exposed[:, :OUTCOME] &= read_check(state) is Check.DONE
        risk = describe_small_groups(self._table, is_exposed, self._site.minimum.count)
        return risk and f"Too few other sites have enough patients to hide this site's. {risk}"

    def _explain_omissions(self, verdicts: NDArray[Any]) -> None:
        """Tell the operator what all sites leave out for the sake of this one."""
        minimum = self._site.minimum
        is_small = self._count(verdicts).is_small.copy()
        is_small[:, OUTCOME] = self._count(0 * verdicts).is_small[:, OUTCOME]
        risk = describe_small_groups(self._table, is_small & (verdicts == Verdict.LEFT_OUT), minimum.count)
        if risk and not self._site.has_consent:
            _log.warning(
                "The linear model leaves out groups that are too small in total. They are used only if this site consents "
                "before training starts, at this risk: %s",
                risk,
            )

    def _select_rows(self, state: Tensors) -> SiteRows:
        verdicts = read_verdicts(state)
        if read_stage(state) > Stage.LINEAR:  # Trees may use every input, because each leaf has its own minimum.
            verdicts[:, :OUTCOME] = Verdict.PROTECTED
        if self._rows is None or not np.array_equal(self._rows[0], verdicts):
            kept = group_counts.find_kept_rows(self._table, verdicts)
            inputs = group_counts.leave_out_inputs(self._table.select(kept), verdicts, self._count(verdicts))
            checked = CheckedRows(self._site.all_rows.group.where(kept), inputs)
            self._rows = (verdicts, SiteRows(self._site.data, checked, is_pooled=True))
        return self._rows[1]

    def _find_omissions(self, state: Tensors, status: Status) -> Omissions:
        record = Omissions.read(state)
        verdicts = read_verdicts(state)
        record.facts[Fact.SITE_LEFT_OUT] = status is not Status.TRAINS or self.only_evaluates
        record.facts[Fact.CONSENT_ASSUMED] = self._site.has_assumed_consent
        record.classes[:] = verdicts[FIRST_CLASS:, OUTCOME] >= Verdict.EMPTY
        record.values[:] = group_counts.find_unused_inputs(self._table, verdicts)
        record.values[group_counts.find_partial_inputs(self._table, verdicts)] = True
        gaps = group_counts.find_unused_gaps(verdicts)
        for positions in self._table.positions.values():
            record.gaps[positions] = gaps[positions.start] and not record.values[positions].all()
        return record
