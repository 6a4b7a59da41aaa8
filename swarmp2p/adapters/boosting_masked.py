"""A site's rounds in a masked fit, where the minimum count applies to the totals and not to the site's own sums."""

import logging
from typing import Any

import numpy as np
from numpy.typing import NDArray

from swarmp2p.adapters.boosting_rows import SiteRows
from swarmp2p.adapters.boosting_site import Site
from swarmp2p.ml.boosting import masked_format, masked_schedule, scaling, slots
from swarmp2p.ml.boosting.linear import Tensors
from swarmp2p.ml.boosting.masked_schedule import Check, read_check
from swarmp2p.ml.boosting.model import TARGET_PREFIX, Stage, read_count, read_stage, read_verdicts
from swarmp2p.ml.boosting.omissions import Fact, Omissions
from swarmp2p.ml.boosting.roll_call import ROLL_TENSOR, RollCall, Status, write_entry
from swarmp2p.ml.boosting.schedule import LAST_RESTART_ROUND, Schedule
from swarmp2p.ml.disclosure import group_counts
from swarmp2p.ml.disclosure.exposure import Exposure
from swarmp2p.ml.disclosure.group_counts import FIRST_CLASS, OUTCOME, PRESENT, GroupCounts, Verdict
from swarmp2p.ml.disclosure.risks import describe_small_groups, describe_wide_block, describe_width
from swarmp2p.ml.disclosure.training_rows import CheckedRows

_CHANGED_TABLE_RISK = (
    "This site's table has changed since it sent its first sums. By comparing the totals, other members may recover the "
    "whole rows of the patients who were added, removed or corrected. To avoid that, restore the earlier table."
)

_log = logging.getLogger(__name__)


class MaskedSite:
    """A site's side of `masked_schedule`. It keeps nothing between rounds that it cannot compute again."""

    def __init__(self, site: Site, schedule: Schedule) -> None:
        self._site = site
        self._table = site.data.table
        self._schedule = schedule
        self._counts: dict[bytes, GroupCounts] = {}
        self._rows: tuple[NDArray[Any], SiteRows] | None = None
        self.is_out = False
        """Whether the site has stayed out of the last round."""
        self.only_evaluates = False
        """Whether none of its rows count, or it may yet stay out."""

    def train(self, merged: Tensors, exposure: Exposure, place: int | None) -> Tensors:
        """Return the site's update for an unpacked model, or raise `ConfigError` if its operator must decide first."""
        site = self._site
        may_grow_trees = exposure.kind == "masked_sums" and self._schedule.max_trees > 0
        state = masked_schedule.next_state(self._schedule, merged, exposure.colluders, may_grow_trees=may_grow_trees)
        roll = RollCall.read(merged)
        rng = site.make_rng("round", read_count(state, "round"))
        tag = site.make_rng("site").random(slots.TAG_LENGTH)
        slot = roll.find(tag)
        status = self._decide(merged, state, slot, exposure.colluders)
        if slot is None:
            # The others will need this site from its first round on, so an additional one must answer before that.
            if place is not None and 0 < state["fit.summed"].sum() <= place:
                site.accepts(self._describe_late_risk())
            free = np.flatnonzero(roll.shares == 0)
            slot = place if place is not None and place in free else int(rng.choice(free if len(free) else slots.SLOTS))
        self.is_out = status is Status.OUT
        is_undecided = site.minimum.stays_out and state["fit.summed"][slot] < 0.5
        has_rows = group_counts.find_kept_rows(self._table, read_verdicts(state)).any()
        self.only_evaluates = bool(self.is_out or is_undecided or not has_rows)
        sizes = (len(self._table.inputs), self._table.patient_count, site.minimum.count)
        update = state | {ROLL_TENSOR: write_entry(slot, status, sizes, tag, site.fingerprint)}
        if read_check(state) is Check.DONE:
            if read_check(merged) is Check.INPUTS and status is Status.TRAINS:
                self._explain_omissions(read_verdicts(state))
            update |= self._sum_rows(state, roll, slot, status, rng)
        elif status is Status.TRAINS and read_check(state) > Check.SITES:
            update |= self._sum_counts(state, roll, slot)
        if read_stage(state) is Stage.FINISHED:
            update |= self._find_omissions(state, status).write(state, rng, is_masked=True)
        return masked_format.pack(update)

    def _describe_late_risk(self) -> str:
        risk = self._site.readable_risk
        return risk and f"Training began without this site, so comparing the totals reveals its sums. {risk}"

    def _decide(self, merged: Tensors, state: Tensors, slot: int | None, colluders: int) -> Status:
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
        return risk and f"Even all sites together have too few patients to hide this site's. {risk}"

    def _count(self, verdicts: NDArray[Any]) -> GroupCounts:
        """Count the groups among the classes that are not left out."""
        key = (verdicts[FIRST_CLASS:, OUTCOME] == Verdict.LEFT_OUT).tobytes()
        if key not in self._counts:
            kept = self._table.select(group_counts.find_kept_rows(self._table, verdicts))
            self._counts[key] = group_counts.count_groups(kept, self._site.minimum.count)
        return self._counts[key]

    def _sum_counts(self, state: Tensors, roll: RollCall, slot: int) -> Tensors:
        check = read_check(state)
        counts = self._count(read_verdicts(state) * (check is Check.INPUTS))
        own = np.stack([np.minimum(counts.patients / roll.minimum, 1), counts.is_small & (not self._site.has_consent)])
        sent = {"sums.groups": np.zeros_like(state["sums.groups"])}
        sent["sums.groups"][..., check.columns] = own[..., check.columns]
        if check is Check.INPUTS:
            sent["sums.measured"] = counts.patients[PRESENT, : len(self._table.numeric)] / roll.total_patients
            sent["sums.has_rows"] = np.minimum(counts.patients[PRESENT, OUTCOME:], 1.0)
        return {name: values * float(roll.smallest_share / roll.shares[slot]) for name, values in sent.items()}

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

    def _sum_rows(self, state: Tensors, roll: RollCall, slot: int, status: Status, rng: np.random.Generator) -> Tensors:
        """Return the site's sums. Noise stands for those that it cannot add, because zeros would expose the others'."""

        def draw_noise(shape: tuple[int, ...]) -> NDArray[np.float64]:
            return rng.uniform(-masked_format.MAX_VALUE, masked_format.MAX_VALUE, shape)

        means = masked_format.list_means(state)
        if status in (Status.NEW, Status.CHANGED) and read_stage(state) <= Stage.LINEAR:
            return {name: draw_noise(state[name].shape) for name in means}
        sums = {name: np.zeros_like(state[name]) for name in means}
        if status is Status.TRAINS:
            rows = self._select_rows(state)
            factor = roll.find_factor(slot, len(rows.table.inputs))
            sums |= rows.sum(state, slot, rng)
            sums |= {name: factor * sums[name] for name in means} | {"sums.scale": np.array([factor])}
        for prefix in ("", TARGET_PREFIX):
            if read_stage(state) is Stage.SCALING and scaling.magnitudes_name(prefix) in state:
                sums |= scaling.hide_partial_totals(state | sums, prefix, draw_noise)
        return sums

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
