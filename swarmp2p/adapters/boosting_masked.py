"""A site's rounds in a masked fit, where the minimum count applies to the totals and not to the site's own sums."""

from dataclasses import replace
from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray

from swarmp2p.adapters.boosting_rows import SiteRows
from swarmp2p.adapters.boosting_site import Site
from swarmp2p.ml.boosting import masked_format, masked_schedule, scaling, slots
from swarmp2p.ml.boosting.linear import Tensors
from swarmp2p.ml.boosting.masked_schedule import Check, read_check
from swarmp2p.ml.boosting.model import TARGET_PREFIX, Stage, read_count, read_scaling, read_stage, read_verdicts
from swarmp2p.ml.boosting.omissions import Fact, Omissions
from swarmp2p.ml.boosting.roll_call import RollCall, Status, write_entry
from swarmp2p.ml.boosting.schedule import Schedule
from swarmp2p.ml.disclosure import group_counts, risks
from swarmp2p.ml.disclosure.exposure import ROLL_TENSOR, Exposure
from swarmp2p.ml.disclosure.group_counts import FIRST_CLASS, MISSING, OUTCOME, PRESENT, GroupCounts, Verdict
from swarmp2p.ml.disclosure.questions import Choice, Question
from swarmp2p.ml.disclosure.training_rows import CheckedRows
from swarmp2p.ml.disclosure.withholding import Withholding, find_rows_of_classes, find_withheld_groups, select_gaps


class MaskedSite:
    """A site's side of `masked_schedule`. It keeps nothing between rounds that it cannot compute again.

    The site derives its question from each round's state, and looks up the operator's answer again. So an answer never
    covers more than what the operator saw, even if the others count again after a site has stayed out.
    """

    def __init__(self, site: Site, schedule: Schedule) -> None:
        self._site = site
        self._table = site.data.table
        self._schedule = schedule
        self._counts: dict[bytes, GroupCounts] = {}
        self.is_out = False
        """Whether the site has stayed out of the last round."""
        self.only_evaluates = False
        """Whether none of its rows count, or it may yet stay out."""
        self._is_readable = False
        """Whether too few sites train for the masks to hide one. The site then decides as if there were no masks."""
        self._consents = False
        """Whether the operator has consented to the question of the last round."""
        self._has_tiny_site = False
        self._rows: tuple[object, SiteRows] | None = None

    def train(self, merged: Tensors, exposure: Exposure, place: int | None) -> Tensors:
        """Return the site's update for an unpacked model, or raise `ConfigError` if its operator must decide first."""
        site = self._site
        may_grow_trees = exposure.kind == "masked_sums" and self._schedule.max_trees > 0
        state = masked_schedule.next_state(self._schedule, merged, exposure.colluders, may_grow_trees=may_grow_trees)
        roll = RollCall.read(merged)
        rng = site.make_rng("round", read_count(state, "round"))
        slot = roll.find(site.tag)
        status = self._decide(merged, state, slot, exposure.colluders)
        if slot is None:
            free = np.flatnonzero(roll.shares == 0)
            slot = place if place is not None and place in free else int(rng.choice(free if len(free) else slots.SLOTS))
        self.is_out = status is Status.OUT
        is_undecided = site.minimum.stays_out and state["fit.summed"][slot] < 0.5
        has_rows = self._find_kept_rows(read_verdicts(state)).any()
        self.only_evaluates = bool(self.is_out or is_undecided or not (has_rows or site.has_consented))
        sizes = (len(self._table.inputs), self._table.patient_count, site.minimum.count)
        update = state | {ROLL_TENSOR: write_entry(slot, status, sizes, site.tag, site.fingerprint)}
        if read_check(state) is Check.DONE:
            update |= self._sum_rows(state, roll, slot, status, rng)
        elif status is Status.TRAINS and read_check(state) > Check.SITES and not self._is_readable:
            update |= self._sum_counts(state, roll, slot)
        if read_stage(state) is Stage.FINISHED:
            record = self._find_omissions(state, status)
            rows = self._select_rows(state) if status is Status.TRAINS else None
            if rows is not None:
                record.check_outcomes(rows.table.targets, site.declared_range)
            site.complete_record(record, state, rows, may_grow_trees=may_grow_trees)
            update |= record.write(state, rng, is_masked=True)
            if "fit.measured" in update:  # The finished model is exported, and these totals give the few gaps.
                update["fit.measured"] = np.zeros_like(update["fit.measured"])
        return masked_format.pack(update)

    def _count(self, verdicts: NDArray[Any]) -> GroupCounts:
        """Count the groups among the classes that are not left out."""
        kept = self._find_kept_rows(verdicts)
        if (key := np.packbits(kept).tobytes()) not in self._counts:
            self._counts[key] = group_counts.count_groups(self._table.select(kept), self._site.minimum.count)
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
            sums |= self._site.sum(rows, state, slot, rng)
            sums |= {name: factor * sums[name] for name in means} | {"sums.scale": np.array([factor])}
        for prefix in ("", TARGET_PREFIX):
            if read_stage(state) is Stage.SCALING and scaling.magnitudes_name(prefix) in state:
                sums |= scaling.hide_partial_totals(state | sums, prefix, draw_noise)
        return sums

    @cached_property
    def _all_counts(self) -> GroupCounts:
        return group_counts.count_groups(self._table, self._site.minimum.count)

    def _decide(self, merged: Tensors, state: Tensors, slot: int | None, colluders: int) -> Status:
        """Return the site's part in the next round. `slot` is None until the site is in the roll call."""
        site = self._site
        roll = RollCall.read(merged)
        is_counting_sites = read_check(state) is Check.SITES
        is_fixed = state["fit.summed"] > 0.5
        if slot is None or not is_fixed[slot]:
            if is_fixed.any() or (slot is not None and roll.statuses[slot] == Status.OUT):
                site.warn_of_idleness()
                return Status.OUT
            if is_counting_sites:
                return Status.TRAINS
        if slot is None:
            return Status.NEW
        if roll.statuses[slot] != Status.TRAINS or not roll.has_fingerprint(slot, site.fingerprint):
            if is_fixed[slot]:
                raise site.refuse_changed_table()
            return Status.CHANGED  # No sum has been sent, so the sites only count again.
        has_counted = read_check(state) is Check.DONE
        sites = state["fit.sites_with_rows"][0] if has_counted else roll.is_training.sum()
        self._is_readable = bool(sites < colluders + 2)
        self._has_tiny_site = bool((roll.patients[roll.is_training] < roll.minimum).any())
        if self._is_readable:
            return Status.OUT if site.choose_readable(may_stay_out=not is_fixed[slot]) == "stay_out" else Status.TRAINS
        question = None if site.has_consent else self._find_question(state, roll, slot, colluders)
        choice = question and site.choose(question, may_stay_out=not is_fixed[slot], is_pooled=True)
        self._consents = choice == "consent"
        return Status.OUT if choice == "stay_out" else Status.TRAINS

    def _find_question(self, state: Tensors, roll: RollCall, slot: int, colluders: int) -> Question | None:
        """Return the risk to the site's patients, as far as the totals are known. Later rounds find the same one."""
        required: tuple[Choice, ...] = ("consent", "stay_out")
        check = read_check(state)
        cover = roll.count_cover(slot, colluders)
        if risk := risks.describe_width(self._table.inputs.shape[1], cover, "the masked total covers only"):
            return Question(risk, (), required)
        if check is Check.OUTCOME:
            return None
        verdicts = read_verdicts(state)
        is_unprotected = ~np.isin(verdicts, (Verdict.PROTECTED, Verdict.LEFT_OUT))
        is_unprotected[:, :OUTCOME] &= check is Check.DONE
        counts = self._count(verdicts)
        withheld = self._find_withheld(verdicts)
        risk = risks.UNHIDDEN_GROUPS_RISK
        if check is Check.DONE:
            own = counts.patients[PRESENT, : len(self._table.numeric)]
            others = (state["fit.measured"] - own).clip(0)
            # Nobody knows at which sites the others are, so they are assumed to be spread like all patients.
            fraction = (cover - roll.patients[slot]) / max(1, roll.total_patients - roll.patients[slot])
            is_sent = (own > 0) & ~withheld[PRESENT, : len(own)]
            risk = risks.describe_wide_block((own + fraction * others)[is_sent]) or risk
        if risk != risks.UNHIDDEN_GROUPS_RISK or (counts.is_small & is_unprotected).any():
            return Question(risk, self._site.list_groups(self._all_counts, self._all_counts.is_small), required)
        if check is not Check.DONE or not (withheld ^ select_gaps(withheld)).any():
            return None
        patients = counts.patients.copy()
        patients[:, OUTCOME] = self._all_counts.patients[:, OUTCOME]
        groups = self._site.list_groups(GroupCounts(patients, withheld), withheld)
        loses_class = withheld[FIRST_CLASS:, OUTCOME].any()
        return Question(risk, groups, ("without", *required), has_safe_choice=not loses_class)

    def _find_withheld(self, verdicts: NDArray[Any]) -> NDArray[np.bool_]:
        """Return the groups that the site withholds unless its operator consents."""
        if self._site.has_consent:
            return np.zeros(verdicts.shape, np.bool_)
        withheld = find_withheld_groups(self._table, verdicts, self._count(verdicts))
        withheld[:, OUTCOME] = self._all_counts.is_small[:, OUTCOME] & (verdicts[:, OUTCOME] == Verdict.LEFT_OUT)
        return withheld

    def _find_kept_rows(self, verdicts: NDArray[Any]) -> NDArray[np.bool_]:
        """Return the rows whose class the site does not leave out."""
        is_withheld = self._all_counts.is_small & (verdicts == Verdict.LEFT_OUT) & (not self._site.has_consent)
        return ~find_rows_of_classes(self._table, is_withheld)

    def _plan_withholding(self, state: Tensors) -> tuple[NDArray[np.bool_], Withholding]:
        """Return the rows that the site uses, and the replacement of their values. Consent does not cover a few gaps."""
        verdicts = read_verdicts(state)
        groups = self._find_withheld(verdicts)
        if self._consents:
            groups = select_gaps(groups)
        kept = ~find_rows_of_classes(self._table, groups)
        counts = self._all_counts if kept.all() else self._count(verdicts)
        table = self._table.select(kept)
        return kept, Withholding(table, counts, verdicts, groups, self._site.minimum.count, self._has_tiny_site)

    def _select_rows(self, state: Tensors) -> SiteRows:
        """Return the rows and values that the site uses in the stage of `state`."""
        site = self._site
        if self._is_readable:
            return site.select_readable_rows(site.choose_readable(may_stay_out=False))
        stage = min(read_stage(state), Stage.TREES)
        key = (stage, self._consents, self._has_tiny_site, read_verdicts(state).tobytes())
        if self._rows is None or self._rows[0] != key:
            kept, withholding = self._plan_withholding(state)
            if stage is Stage.TREES:  # Trees may use every input, because each leaf has its own minimum.
                inputs = withholding.table.inputs
            else:
                means = read_scaling(state)[0]
                inputs = withholding.replace_values(means if stage is Stage.LINEAR else np.full_like(means, np.nan))
            checked = CheckedRows(site.all_rows.group.where(kept), inputs)
            self._rows = (key, SiteRows(site.data, checked, is_pooled=True))
        return self._rows[1]

    def _find_omissions(self, state: Tensors, status: Status) -> Omissions:
        record = Omissions.read(state)
        if status is not Status.TRAINS:
            record.facts[Fact.SITE_LEFT_OUT] = True
            return record
        if self._is_readable:
            return self._select_rows(state).find_omissions(state)
        kept, withholding = self._plan_withholding(state)
        record.facts[Fact.SITE_LEFT_OUT] = not kept.any()
        record.classes[:] = withholding.groups[FIRST_CLASS:, OUTCOME]
        record.classes[withholding.verdicts[FIRST_CLASS:, OUTCOME] == Verdict.EMPTY] = True
        record.values[:] = withholding.find_replaced_inputs()
        for positions in self._table.positions.values():
            record.gaps[positions] = withholding.groups[MISSING, positions.start]
        used = replace(withholding.table, inputs=withholding.replace_values(read_scaling(state)[0]))
        record.learned[:] = used.find_informative_inputs()
        return record
