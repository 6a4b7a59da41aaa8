"""The rows on which a site trains a `BoostingLearner`, and their sums in each stage."""

import logging
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from swarmp2p.adapters.feature_scaler import compute_column_moments, warn_if_columns_differ
from swarmp2p.ml.boosting import linear, missing, scaling
from swarmp2p.ml.boosting.linear import Tensors
from swarmp2p.ml.boosting.losses import Loss
from swarmp2p.ml.boosting.model import (
    TARGET_PREFIX,
    ScoredRows,
    Stage,
    grown_trees,
    is_masked_fit,
    kept_trees,
    read_scaling,
    read_stage,
    read_statistics,
    read_verdicts,
)
from swarmp2p.ml.boosting.omissions import Fact, Omissions
from swarmp2p.ml.boosting.schedule import count_stage_rounds
from swarmp2p.ml.boosting.trees import TreeFormat, count_patients
from swarmp2p.ml.disclosure import sums
from swarmp2p.ml.disclosure.group_counts import FIRST_CLASS, OUTCOME, Verdict, count_groups
from swarmp2p.ml.disclosure.sums import PatientGroup, PatientSum
from swarmp2p.ml.disclosure.training_rows import CheckedRows, TrainingTable, check_design
from swarmp2p.ml.tabular.extreme_values import MIN_PATIENTS_FOR_SCALING, find_fences, winsorize
from swarmp2p.ml.tabular.scaling import MAX_STANDARD_SCORE, ColumnMoments, FloatArray
from swarmp2p.tables.patient_split import split_patients

MAX_ROWS_FOR_IMPORTANCE = 500
_OUTCOME_FENCE_WIDTHS = 3
"""The reach of a numeric outcome's fences. It is long, because clipping real values would bias the predictions."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class SiteData:
    """All of a site's training rows, and the learner's settings for them."""

    table: TrainingTable
    outcome_name: str
    patient_numbers: NDArray[np.uint64]
    tree_format: TreeFormat
    min_leaf_patients: int
    validation_fraction: float


class SiteRows:
    """The rows and values that a site uses.

    Args:
        data: All of its rows.
        checked: The part that it uses.
        minimum: The number of its own patients that each sum needs.
        is_pooled: Whether the sums go into a masked total that has been judged.
    """

    def __init__(self, data: SiteData, checked: CheckedRows, minimum: int = 1, *, is_pooled: bool = False) -> None:
        self._data = data
        self.group = checked.group
        self.table = replace(data.table.select(checked.group.rows), inputs=checked.inputs)
        self.minimum = minimum
        self._is_pooled = is_pooled
        self._is_wide = bool(checked.warning)
        self._loss = Loss(len(data.table.classes))
        self._rows = ScoredRows(checked.inputs, data.tree_format)
        order = np.random.default_rng(0).permutation(len(data.table.inputs))
        self._order = (np.cumsum(checked.group.rows) - 1)[order[checked.group.rows[order]]]
        self._patient_numbers = data.patient_numbers[checked.group.rows]
        self._patients = pd.factorize(self._patient_numbers)[0]
        self._checked_design: tuple[FloatArray, NDArray[np.bool_]] | None = None
        self._rare_outcomes: dict[int, bool] = {}
        self._has_compared_columns = False
        numeric = [*data.table.numeric]
        self._scaled = {"": pd.DataFrame(checked.inputs[:, : len(numeric)], columns=numeric, copy=False)}
        if not data.table.classes:
            self._scaled[TARGET_PREFIX] = pd.DataFrame(self.table.targets, columns=[data.outcome_name])

    @cached_property
    def checksum(self) -> int:
        """A hash of the rows in any order. It could confirm a guess of them, so it must stay at the site."""
        rows = pd.DataFrame(self.table.inputs, copy=False).assign(outcome=self.table.outcome_codes)
        return int(pd.util.hash_pandas_object(rows, index=False).to_numpy().sum())

    @cached_property
    def moments(self) -> dict[str, ColumnMoments]:
        """The moments of the numeric inputs and of a numeric outcome, by the prefix of their tensors."""
        return {
            prefix: compute_column_moments(
                winsorize(columns.to_numpy(), self.group.patients, keeps_few=self._is_pooled), [*map(str, columns)]
            )
            for prefix, columns in self._scaled.items()
        }

    @cached_property
    def _sparse_columns(self) -> NDArray[np.intp]:
        """The inputs that the linear fit ignores at this site, because their sum over a class would describe few."""
        if self.minimum == 1:
            return np.zeros(0, np.intp)
        return np.flatnonzero(count_groups(self.table, self.minimum).is_small[FIRST_CLASS:, :-1].any(axis=0))

    def sum(self, state: Tensors, slot: int, rng: np.random.Generator, *, grows_tree: bool = True) -> Tensors:
        """Return the site's sums for the stage of `state`, or raise `UncheckedArrayError` if one has too few patients."""
        return sums.release_large(self._sum(state, slot, rng, grows_tree), self.minimum) if self.group.size else {}

    def has_rare_outcome(self, minimum: int) -> bool:
        """Return whether a class, or an outcome other than the usual one, has too few of the patients who grow the trees."""
        if minimum not in self._rare_outcomes:
            is_growing = np.ones(len(self._order), np.bool_)
            is_growing[self._validation[0]] = False
            outcomes = replace(self.table, inputs=self.table.inputs[:, :0], numeric=[], categorical={})
            is_small = count_groups(outcomes.select(is_growing), minimum).is_small[:, OUTCOME]
            self._rare_outcomes[minimum] = bool(is_small.any())
        return self._rare_outcomes[minimum]

    def _sum(self, state: Tensors, slot: int, rng: np.random.Generator, grows_tree: bool) -> dict[str, PatientSum]:
        match read_stage(state):
            case Stage.SCALING:
                is_first = count_stage_rounds(state) == 1
                return {
                    name: self.group.summarize_columns(values, self._scaled[prefix].notna().to_numpy())
                    for prefix, moments in self.moments.items()
                    for name, values in scaling.local_sums(state, prefix, moments, is_first_round=is_first).items()
                }
            case Stage.LINEAR:
                self._compare_columns(state)
                return self._sum_gradients(state) | self._count_events()
            case Stage.TREES:
                return self._grow_tree(state, slot, rng, grows_tree) | self._count_events()
            case Stage.FINISHED:
                rows = self._order[:MAX_ROWS_FOR_IMPORTANCE]
                if (group := self._select(rows)).size >= self._data.min_leaf_patients or self._is_pooled:
                    sample = ScoredRows(self._rows.inputs[rows], self._data.tree_format)
                    return {
                        "sums.importance": group.summarize(sample.importance(state, [*self.table.positions.values()]))
                    }
        return {}

    def find_omissions(self, state: Tensors) -> Omissions:
        """Return what the site has left out."""
        record = Omissions.read(state)
        is_used = self.group.rows.copy()
        if is_used.any():
            is_used[self.group.rows] = self._check_design(state)
        if not is_used.any():
            record.facts[Fact.SITE_LEFT_OUT] = True
            return record
        classes = self._data.table.class_indicators
        record.classes[:] = classes.any(axis=0) & ~classes[is_used].any(axis=0)
        record.facts[Fact.PATIENTS_LEFT_OUT] = (~is_used & ~classes[:, record.classes].any(axis=1)).any()
        before = self._data.table.select(self.group.rows).inputs
        is_changed = (before != self.table.inputs) & ~(np.isnan(before) & np.isnan(self.table.inputs))
        for name, positions in self.table.positions.items():
            values = before[:, positions]
            is_gap = ~values.any(axis=1) if name in self.table.categorical else np.isnan(values[:, 0])
            if name in self.table.categorical:
                record.values[positions] = (is_changed[:, positions] & (values > 0)).any(axis=0)
            else:
                record.values[positions] = is_changed[~is_gap, positions].any()
            record.gaps[positions] = is_changed[is_gap, positions].any()
        record.values[self._sparse_columns] = True
        record.learned[:] = self.table.find_informative_inputs()
        record.learned[self._sparse_columns] = False
        return record

    def _count_events(self) -> dict[str, PatientSum]:
        """Return the expected validation patients of each class, per row. A numeric outcome counts as two equal classes.

        The actual numbers would show the outcomes of the validation patients, and the gradients already give these.
        The rounds of the trees repeat the numbers of the linear fit, because the state does not keep them.
        """
        if not len(self._validation[0]):
            return {}
        patients = [self.group.where(each).size for each in self.table.class_indicators.T] or [self.group.size // 2] * 2
        factor = self._data.validation_fraction / len(self._order)
        return {"sums.events": sums.combine(lambda counts: factor * counts, sums.declare_counts(patients))}

    def _select(self, rows: NDArray[np.intp]) -> PatientGroup:
        return self.group.where(np.bincount(rows, minlength=len(self._order)) > 0)

    def _check_design(self, state: Tensors) -> NDArray[np.bool_]:
        """Return the rows of the linear fit. Clipping to another site's limits can isolate patients."""
        design = self._rows.design(state)
        if self._checked_design is None or self._checked_design[0] is not design:
            minimum = 1 if self._is_wide else self.minimum
            group = check_design(self.group, design, self._scale_targets(state), self.table.classes, minimum)
            self._checked_design = (design, group.rows[self.group.rows])
            if group.size < self.group.size:
                _log.warning("The linear fit leaves out patients of this site whom the swarm's scaling singles out.")
        return self._checked_design[1]

    def _sum_gradients(self, state: Tensors) -> dict[str, PatientSum]:
        if not (kept := self._check_design(state)).any():
            return {}
        design = self._rows.design(state)
        if len(self._sparse_columns) or not kept.all():
            design = design[kept]
            design[:, 1 + self._sparse_columns] = 0
        targets = self._scale_targets(state)[kept]
        joined = linear.local_sums(missing.join_terms(state), self.group.where(kept), design, targets, self._loss)
        return missing.separate_sums(joined, state)

    def _compare_columns(self, state: Tensors) -> None:
        if not self._has_compared_columns:
            self._has_compared_columns = True
            share = len(self._order) / 10 ** float(state["log_rows"].clip(0, 12)[0])
            for prefix, moments in self.moments.items():
                # The mean and the spread of a few values differ from the swarm's by chance.
                has_many = moments.present * self.group.size >= 2 * MIN_PATIENTS_FOR_SCALING
                compared = ColumnMoments(moments.present * has_many, moments.mean, moments.variance * has_many)
                statistics = read_statistics(state, prefix)
                if (
                    is_masked_fit(state) and not prefix
                ):  # Withheld values look like gaps, but no site has coded them so.
                    is_withheld = (read_verdicts(state) == Verdict.LEFT_OUT).any(axis=0)[: len(has_many)]
                    compared = ColumnMoments(compared.present * ~is_withheld, compared.mean, compared.variance)
                warn_if_columns_differ([*map(str, self._scaled[prefix])], compared, statistics, share)

    def _scale_targets(self, state: Tensors) -> FloatArray:
        """Standardize a numeric outcome, and clip what is extreme both for this site and for the swarm."""
        if self.table.classes:
            return self.table.targets
        mean, deviation = read_scaling(state, TARGET_PREFIX)
        targets = (self.table.targets - mean) / deviation
        has_fences = len(targets) >= MIN_PATIENTS_FOR_SCALING
        low, high = find_fences(targets[:, 0], _OUTCOME_FENCE_WIDTHS) if has_fences else (0, 0)
        return targets.clip(min(low, -MAX_STANDARD_SCORE), max(high, MAX_STANDARD_SCORE))

    @cached_property
    def _validation(self) -> tuple[NDArray[np.intp], ScoredRows]:
        """The positions and the inputs of the validation rows."""
        rows = split_patients(self._patient_numbers, test=0, validation=self._data.validation_fraction).validation
        if count_patients(self._patients[rows]) < self._data.min_leaf_patients:
            rows = rows[:0]
        return rows, ScoredRows(self._rows.inputs[rows], self._data.tree_format)

    def _grow_tree(
        self, state: Tensors, slot: int, rng: np.random.Generator, grows_tree: bool
    ) -> dict[str, PatientSum]:
        targets = self._scale_targets(state)
        scores = self._rows.scores(state, grown_trees(state))
        validation, validation_rows = self._validation
        update = {"sums.trees": sums.declare_shared(np.zeros_like(state["sums.trees"]))}
        if len(validation):
            compared = (validation_rows.scores(state, kept_trees(state)), scores[validation])
            losses = [self._loss.mean(each, targets[validation]) for each in compared]
            update["sums.validation"] = self._select(validation).summarize(losses)
        if not grows_tree:
            return update
        growing = np.delete(np.arange(len(targets)), validation)
        predicted = self._loss.predict(scores.take(growing, axis=0))
        residuals = targets.take(growing, axis=0) - predicted
        curvature = self._loss.curvature(predicted)
        bins = self._rows.bins(state).take(growing, axis=0)
        shape = self._data.tree_format
        tree = shape.grow(bins, residuals, curvature, self._patients[growing], self._data.min_leaf_patients, rng)
        if tree.any():
            update["sums.trees"][slot] = self._select(growing).summarize(tree, shape.find_leaves(tree, bins))
        return update
