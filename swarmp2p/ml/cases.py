"""`ClassificationResults`, a classifier's predictions for each of a member's test cases."""

import math
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from copy import copy
from functools import cached_property
from numbers import Real
from typing import Any

import numpy as np
from numpy.typing import NDArray

from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.calibration import CalibrationTotals, coarsen_risks, sum_calibration
from swarmp2p.ml.detailed_results import (
    MAX_GROUPS_PER_VARIABLE,
    MAX_SUBGROUP_VARIABLES,
    ROC_BIN_EDGES,
    DetailedResults,
    RiskDistribution,
    SubgroupResults,
    ThresholdCounts,
)
from swarmp2p.ml.disclosure import sums
from swarmp2p.ml.disclosure.leverage import find_isolated_sets
from swarmp2p.ml.metrics import (
    MAX_CLASS_OR_METRIC_NAME_LENGTH,
    MAX_CLASSES,
    MIN_CLASS_SIZE_TO_DISCLOSE,
    ClassifierTestResults,
    is_valid_class_or_metric_name,
    list_classification_metric_names,
)

LOG_LOSS_MIN_PROBABILITY = 1e-15
"""The lower bound to which probabilities are clipped when the log loss is computed."""
PROBABILITY_SUM_TOLERANCE = 0.02
"""The amount by which a case's probabilities may differ from a sum of 1, as those in bfloat16 do."""
MISSING_GROUP_NAME = "missing"


class ClassificationResults(Mapping[str, float]):
    """A classifier's per-case test predictions, which a learner's `evaluate` may return instead of plain numbers.

    The object is a mapping of the metrics `accuracy`, `balanced accuracy`, `AUC`, `Brier` and `loss`, and with two
    classes also `sensitivity` and `specificity`. A metric that is undefined for these cases is NaN. A peer builds the
    per-site results table from it, and discloses none of it unless it is configured to. With fewer than ten cases,
    `Brier` and `loss` are rounded to two decimals, because an exact risk can reveal a patient's predictors.

    Args:
        y_true: The true class of each test case, as an item of `classes`. Indices into `classes` are accepted if all
            classes are strings, or if `positions` is true.
        probabilities: One row per case with one column per class. With two classes, the probability of the second class
            alone is enough.
        classes: The class names in column order. Defaults to 0, 1 and so on. With two classes, the second is the
            positive one.
        rows: A unique integer by which this member can find each case again, used for per-case predictions. Defaults to
            0, 1 and so on.
        metrics: Additional metrics by name, such as the swarm's metric if it is not one of the built-in ones.
        positions: Whether `y_true` holds positions in `classes`, counted from 0. Pass it if names such as "1" and "2"
            could be mistaken for positions.
        calibration: Whether site evaluation also shows calibration and an ROC curve, for two classes. A site that shares
            its results then also shares its counts by range of predicted risk. `threshold` and `groups` imply this.
        threshold: A decision threshold for two classes. Site evaluation then also shows the sensitivity, specificity and
            predictive values of calling a case positive if its risk is at least this value. The metrics in the mapping
            still use the most probable class.
        groups: The subgroup of each test case, or several such columns by name, as in `{"sex": sex, "age": age_band}`.
            Site evaluation then also shows the metrics of each subgroup.

    Raises:
        ConfigError: If the arguments are inconsistent, or `probabilities` are not probabilities. NaN is not an error,
            but the built-in metrics are then NaN.

    Example:
        ```python
        def evaluate(self):
            return ClassificationResults(self.y_test, self.model.predict_proba(self.x_test))
        ```
    """

    def __init__(
        self,
        y_true: Any,
        probabilities: Any,
        *,
        classes: Iterable[Any] | None = None,
        rows: Any = None,
        metrics: Mapping[str, float] | None = None,
        positions: bool = False,
        calibration: bool = False,
        threshold: float | None = None,
        groups: Any = None,
    ) -> None:
        self.probabilities = _parse_probabilities(probabilities)
        """The predicted probabilities in float64, with shape (cases, classes)."""
        count, class_count = self.probabilities.shape
        labels = [*range(class_count)] if classes is None else _to_numpy([*classes]).tolist()
        self.classes = _parse_class_names(labels, class_count)
        """The class names as strings, in column order."""
        self.y_true = _to_class_indices(
            _parse_per_sample_values(y_true, "y_true", count), [*range(class_count)] if positions else labels
        )
        """The true class of each case, as an index into `classes`."""
        self.rows = _parse_sample_row_ids(
            np.arange(count) if rows is None else _parse_per_sample_values(rows, "rows", count)
        )
        """The unique integer that identifies each case to this member."""
        self.threshold = _parse_threshold(threshold, class_count)
        """The decision threshold, or None if none was chosen."""
        self.groups = _parse_groups(groups, count)
        """For each subgroup variable, the names of its groups and each case's index into them."""
        self.shares_details = bool(calibration or self.threshold is not None or self.groups)
        """Whether `details` may be shared. Scripts must ask for this, so that an upgrade never discloses more data."""
        self.scores = self._compute_scores(self._average_brier()) if np.isfinite(self.probabilities).all() else None
        """The counts and scores of these cases, or None if the model has diverged."""
        self._metrics = dict.fromkeys([*list_classification_metric_names(class_count), "loss"], math.nan)
        if self.scores is not None:
            true_class_probabilities = self.probabilities[np.arange(count), self.y_true]
            losses = -np.log(np.maximum(true_class_probabilities, LOG_LOSS_MIN_PROBABILITY))
            loss = _release({"loss": _average(sums.whole_site(count), losses)})["loss"]
            self._metrics |= self.scores.values() | {"loss": float(loss)}
        self._metrics |= metrics or {}

    def __getitem__(self, name: str) -> float:
        return self._metrics[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._metrics)

    def __len__(self) -> int:
        return len(self._metrics)

    def __repr__(self) -> str:
        return f"ClassificationResults({len(self.y_true)} test cases: {self._metrics})"

    def with_metrics(self, metrics: Mapping[str, float]) -> "ClassificationResults":
        """Return a copy of these per-sample test predictions with additional metrics.

        Args:
            metrics: The metrics to add or replace, by name.

        Returns:
            A new `ClassificationResults` object that shares the predictions of this one.
        """
        extended = copy(self)
        extended._metrics = self._metrics | dict(metrics)
        return extended

    @cached_property
    def details(self) -> DetailedResults | None:
        """The calibration, decision counts and subgroup results, or None if the model has diverged."""
        if self.scores is None:
            return None
        selections = {
            (variable, name): indices == index
            for variable, (names, indices) in self.groups.items()
            for index, name in enumerate(names)
        }
        coarse = self._coarsen_if_isolated([*selections.values()]) if selections else None
        subgroups = tuple(self._summarize_subgroup(*key, selected, coarse) for key, selected in selections.items())
        return DetailedResults(
            self._count_risks() if len(self.classes) == 2 else None, self._count_decisions(), subgroups
        )

    def _count_risks(self) -> RiskDistribution:
        risks = self.probabilities[:, 1]
        cases = sums.whole_site(len(risks))
        bins = np.searchsorted(ROC_BIN_EDGES, risks, "right")
        counts = [np.bincount(bins[self.y_true == outcome], minlength=len(ROC_BIN_EDGES) + 1) for outcome in (1, 0)]
        calibration = sum_calibration(cases, self.y_true, risks, ROC_BIN_EDGES, keeps_total=_is_large(cases))
        sent = _release({"calibration": calibration, "bins": sums.declare_counts(counts)})
        events, non_events = map(tuple, _to_integers(sent["bins"]))
        return RiskDistribution(CalibrationTotals.from_vector(sent["calibration"]), events, non_events)

    def _count_decisions(self) -> ThresholdCounts | None:
        if self.threshold is None:
            return None
        cells = 2 * (self.probabilities[:, 1] < self.threshold) + (self.y_true == 0)
        return ThresholdCounts(
            self.threshold,
            *_to_integers(_release({"cells": sums.declare_counts(np.bincount(cells, minlength=4))})["cells"]),
        )

    def _coarsen_if_isolated(self, subgroups: list[NDArray[np.bool_]]) -> NDArray[np.float64] | None:
        """Return probabilities that follow from counts, if a subgroup or a combination of subgroups has few cases.

        They must then stand in for all subgroups, because the large ones give the small ones by subtraction.
        """
        is_small = min(map(np.count_nonzero, subgroups)) < MIN_CLASS_SIZE_TO_DISCLOSE
        if not (is_small or find_isolated_sets(np.array(subgroups, np.float64).T, MIN_CLASS_SIZE_TO_DISCLOSE)):
            return None
        if len(self.classes) > 2:
            return np.column_stack([coarsen_risks(x, ROC_BIN_EDGES, keeps_total=False) for x in self.probabilities.T])
        is_large = _is_large(sums.whole_site(len(self.y_true)))
        risks = coarsen_risks(self.probabilities[:, 1], ROC_BIN_EDGES, keeps_total=is_large)
        return np.column_stack([1 - risks, risks])

    def _summarize_subgroup(
        self, variable: str, name: str, selected: NDArray[np.bool_], coarse: NDArray[np.float64] | None
    ) -> SubgroupResults:
        part = ClassificationResults(
            self.y_true[selected],
            self.probabilities[selected],
            classes=self.classes,
            positions=True,
            threshold=self.threshold,
        )
        probabilities = (self.probabilities if coarse is None else coarse)[selected]
        terms = np.column_stack([_compute_brier_terms(part.y_true, probabilities), probabilities[:, -1]])
        if coarse is None:
            totals = sums.whole_site(len(selected)).where(selected).sum(terms)
        else:
            totals = sums.declare_binned(terms.sum(axis=0))
        scores = part._compute_scores(sums.combine(lambda both: both[0] / len(terms), totals))
        expected = min(float(_release({"totals": totals})["totals"][1]), len(terms)) if len(self.classes) == 2 else None
        return SubgroupResults(variable, name, scores, expected, part._count_decisions())

    def _is_correct(self) -> NDArray[np.bool_]:
        correct: NDArray[np.bool_] = self.probabilities.argmax(1) == self.y_true
        return correct

    def _average_brier(self) -> sums.PatientSum:
        return _average(sums.whole_site(len(self.y_true)), _compute_brier_terms(self.y_true, self.probabilities))

    def _compute_scores(self, brier: sums.PatientSum) -> ClassifierTestResults:
        class_count = len(self.classes)
        aucs = [math.nan if each is None else each[0] for each in map(self._auc_with_influences, range(class_count))]
        counts = [np.bincount(each, minlength=class_count) for each in (self.y_true, self.y_true[self._is_correct()])]
        sent = _release({"counts": sums.declare_counts(counts), "AUC": sums.declare_binned(aucs), "Brier": brier})
        cases, right = map(tuple, _to_integers(sent["counts"]))
        auc = tuple(None if math.isnan(value) else value for value in sent["AUC"].tolist())
        return ClassifierTestResults(self.classes, cases, right, auc, min(1.0, float(sent["Brier"])))

    def _auc_with_influences(self, class_index: int) -> tuple[float, NDArray[np.float64]] | None:
        """Return a class's one-vs-rest AUC and each test sample's influence on it (DeLong's method).

        The result is None if no sample, or every sample, belongs to the class.
        """
        is_positive = self.y_true == class_index
        if is_positive.all() or not is_positive.any():
            return None
        # Because probabilities are rounded to sum to 1, the first of two columns can have ties that the second does
        # not.
        predicted = (
            -self.probabilities[:, 1]
            if (class_index, len(self.classes)) == (0, 2)
            else self.probabilities[:, class_index]
        )
        influences = np.empty(len(predicted))
        above, below = (
            _compute_percentile_rank_fractions(predicted[is_positive], predicted[~is_positive]),
            1 - _compute_percentile_rank_fractions(predicted[~is_positive], predicted[is_positive]),
        )
        auc = float(above.mean())
        influences[is_positive], influences[~is_positive] = (above - auc) / len(above), (below - auc) / len(below)
        return auc, influences

    def correlations(self, other: "ClassificationResults") -> dict[str, float]:
        """Return the correlation between the errors of two models, for accuracy and for AUC.

        Args:
            other: Another model's predictions for the same test samples.

        Returns:
            A correlation from -1 to 1 by metric name. The result is empty if the samples differ or a model has
            diverged.
        """
        same = np.array_equal(self.y_true, other.y_true) and np.array_equal(self.rows, other.rows)
        if not same or self.scores is None or other.scores is None:
            return {}
        by_metric = {}
        for (name, own_influences), other_influences in zip(
            self._case_influences().items(), other._case_influences().values(), strict=True
        ):
            if norm := math.sqrt((own_influences @ own_influences) * (other_influences @ other_influences)):
                by_metric[name] = max(-1.0, min(1.0, float(own_influences @ other_influences) / norm))
        return by_metric

    def _case_influences(self) -> dict[str, NDArray[np.float64]]:
        correct, auc_results = (
            self._is_correct(),
            filter(None, map(self._auc_with_influences, range(len(self.classes)))),
        )
        return {
            "accuracy": correct - correct.mean(),
            "AUC": sum((influences for _, influences in auc_results), np.zeros(len(correct))),
        }


def _is_large(cases: sums.PatientGroup) -> bool:
    return cases.size >= MIN_CLASS_SIZE_TO_DISCLOSE


def _release(declared: Mapping[str, sums.PatientSum]) -> dict[str, NDArray[Any]]:
    return sums.release_large(declared, MIN_CLASS_SIZE_TO_DISCLOSE)


def _average(cases: sums.PatientGroup, terms: NDArray[np.float64]) -> sums.PatientSum:
    """Return the mean of one term per case, which is rounded if the cases are few."""
    return cases.sum(terms / len(terms)) if _is_large(cases) else sums.declare_binned(terms.mean().round(2))


def _compute_brier_terms(y_true: NDArray[np.int64], probabilities: NDArray[np.float64]) -> NDArray[np.float64]:
    errors = probabilities.copy()
    errors[np.arange(len(y_true)), y_true] -= 1
    return np.asarray(np.square(errors).sum(axis=1) / 2)


def _to_integers(counts: NDArray[Any]) -> Any:
    return counts.astype(np.int64).tolist()


def _compute_percentile_rank_fractions(values: NDArray[np.float64], others: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return, for each value, the fraction of `others` that are smaller. Ties count as one half."""
    ordered = np.sort(others)
    return (ordered.searchsorted(values, "left") + ordered.searchsorted(values, "right")) / (2 * len(ordered))


def _to_numpy(value: Any) -> NDArray[Any]:
    """Copy a value to a NumPy array. The value may be a tensor on any device."""
    if hasattr(value, "detach"):
        value = value.detach().cpu()
        value = (value.double() if value.is_floating_point() else value).numpy()
    return np.array(value)


def _parse_probabilities(value: Any) -> NDArray[np.float64]:
    hint = "Pass one row per test case and one column per class, as softmax or predict_proba returns."
    try:
        matrix = _to_numpy(value).astype(np.float64)
    except (TypeError, ValueError):
        raise ConfigError("`probabilities` is not a numeric array.", hint) from None
    if matrix.ndim == 1 or matrix.shape[1:] == (1,):
        matrix = np.column_stack([1 - matrix, matrix])
    if matrix.ndim != 2 or not len(matrix) or not 2 <= matrix.shape[1] <= MAX_CLASSES:
        raise ConfigError(f"`probabilities` has the invalid shape {matrix.shape}.", hint)
    if np.isfinite(matrix).all() and (
        matrix.min() < 0 or matrix.max() > 1 or abs(matrix.sum(1) - 1).max() > PROBABILITY_SUM_TOLERANCE
    ):
        raise ConfigError("The values in `probabilities` must be between 0 and 1, and each row must sum to 1.", hint)
    return matrix


def _parse_threshold(threshold: Any, class_count: int) -> float | None:
    if threshold is None:
        return None
    if class_count != 2:
        raise ConfigError(f"`threshold` needs two classes, but there are {class_count}.", "Omit `threshold`.")
    if not isinstance(threshold, Real) or not 0 < float(threshold) < 1:
        raise ConfigError(
            f"`threshold` must be a number between 0 and 1, but is {threshold!r:.40}.",
            "Pass the risk from which a case counts as positive, such as 0.2.",
        )
    return float(threshold)


def _parse_groups(groups: Any, count: int) -> dict[str, tuple[tuple[str, ...], NDArray[np.int64]]]:
    if groups is None:
        return {}
    if isinstance(groups, Mapping) or hasattr(groups, "columns"):
        columns = {name: groups[name] for name in getattr(groups, "columns", groups)}
    else:
        columns = {getattr(groups, "name", None) or "group": groups}
    if len(columns) > MAX_SUBGROUP_VARIABLES:
        raise ConfigError(f"`groups` has {len(columns)} columns.", f"Pass at most {MAX_SUBGROUP_VARIABLES} columns.")
    parsed = {}
    for variable, column in columns.items():
        labels = [*map(_to_group_name, _parse_per_sample_values(column, f"groups[{variable!r:.40}]", count).tolist())]
        index_by_name = {name: index for index, name in enumerate(sorted({*labels}))}
        if len(index_by_name) > MAX_GROUPS_PER_VARIABLE:
            raise ConfigError(
                f"The column {variable!r:.40} of `groups` has {len(index_by_name)} different values.",
                f"Combine them into at most {MAX_GROUPS_PER_VARIABLE} groups, such as age bands.",
            )
        if not all(map(is_valid_class_or_metric_name, (str(variable), *index_by_name))):
            raise ConfigError(  # The value is not quoted, because it could be a patient's free text.
                f"The column {variable!r:.40} of `groups` has an invalid name or value.",
                f"Use 1 to {MAX_CLASS_OR_METRIC_NAME_LENGTH} characters on a single line.",
            )
        parsed[str(variable)] = tuple(index_by_name), np.array([index_by_name[label] for label in labels], np.int64)
    return parsed


def _to_group_name(value: Any) -> str:
    """Name a subgroup so that sites agree, even if a missing value has turned one site's integers into floats."""
    text = str(int(value) if isinstance(value, float) and value.is_integer() else value)
    return MISSING_GROUP_NAME if value is None or text in ("", "nan", "<NA>", "NaT") else text


def _parse_class_names(labels: list[Any], class_count: int) -> tuple[str, ...]:
    names = tuple(map(str, labels))
    if len(names) != class_count or len({*names}) != class_count:
        raise ConfigError(
            f"`classes` has {len({*names})} distinct names, but `probabilities` has {class_count} columns.",
            "Pass exactly one unique class name for each column.",
        )
    if invalid := [name for name in names if not is_valid_class_or_metric_name(name)]:
        raise ConfigError(
            f"Invalid class name: {invalid[0]!r:.40}.",
            f"Use 1 to {MAX_CLASS_OR_METRIC_NAME_LENGTH} characters on a single line.",
        )
    return names


def _parse_per_sample_values(value: Any, name: str, count: int) -> NDArray[Any]:
    column = _to_numpy(value)
    if column.shape not in ((count,), (count, 1)):
        raise ConfigError(
            f"`{name}` has the shape {column.shape}, but there are {count} test cases.", "Pass one value per test case."
        )
    return column.reshape(count)


def _to_class_indices(y_true: NDArray[Any], labels: list[Any]) -> NDArray[np.int64]:
    index_by_label = {name: index for index, name in enumerate(labels)}
    # If the labels were not all strings, a number could be either a label or an index.
    if all(isinstance(name, str) for name in labels):
        index_by_label |= _class_index_by_numeric_label(
            {label for label in y_true.tolist() if isinstance(label, Real)}, labels
        )
    try:
        return np.array([index_by_label[label] for label in y_true.tolist()], np.int64)
    except KeyError as error:
        raise ConfigError(
            f"`y_true` contains the label {error.args[0]!r:.40}, which is not one of the classes.",
            "List all classes in `classes=`, in the order of the columns of `probabilities`.",
        ) from None


def _class_index_by_numeric_label(numbers: set[Any], names: list[str]) -> dict[Any, int]:
    """Map numeric ground-truth labels to class indices.

    Either all the numbers spell class names, such as 2 for "2", or all are positions in the list of classes.
    """
    by_position: dict[Any, int] = {index: index for index in range(len(names))}
    by_name: dict[Any, int] = {}
    for index, name in enumerate(names):
        with suppress(ValueError):
            by_name[float(name)] = index
    if not numbers <= by_name.keys():
        return by_position
    if numbers <= by_position.keys() and (ambiguous := [number for number in numbers if by_name[number] != number]):
        raise ConfigError(
            f"The label {min(ambiguous)} in `y_true` is ambiguous: it could be the class "
            f"{names[by_name[min(ambiguous)]]!r} or the index of the class {names[int(min(ambiguous))]!r}.",
            "Use the same type (strings or numbers) for `y_true` and `classes`, or pass positions=True if "
            "`y_true` holds class indices.",
        )
    return by_name


def _parse_sample_row_ids(rows: NDArray[Any]) -> NDArray[np.int64]:
    if rows.dtype.kind not in "iu" or len(np.unique(rows)) != len(rows):
        raise ConfigError(
            "`rows` must contain a unique integer for each test case.",
            "Pass each case's row index in your table. Do not use patient names or patient IDs.",
        )
    return rows.astype(np.int64)
