"""Classification metrics with 95% confidence intervals, computed from the counts of a model's test.

No interval relies on the sample variance of the cases. Two correct cases have no variance, but prove little.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

import numpy as np

Z_SCORE_95_PERCENT_CONFIDENCE = 1.959963984540054
"""The number of standard deviations on either side of the mean that cover 95% of a normal distribution."""
MIN_CLASS_SIZE_TO_DISCLOSE = 10
"""The number of cases below which a class counts as small, so that reports withhold its exact count."""
MAX_CLASSES, MAX_CLASS_OR_METRIC_NAME_LENGTH = 4096, 80
METRICS_NOT_REVEALING_CLASS_SIZES = ("accuracy", "Brier")
"""The metrics that reveal nothing about the number of cases in a class."""


def format_count(count: float) -> str:
    """Return a number of patients, rows or cells for a log, which has no count that a report would withhold."""
    return f"{count:,}" if count >= MIN_CLASS_SIZE_TO_DISCLOSE else f"fewer than {MIN_CLASS_SIZE_TO_DISCLOSE}"


def is_valid_class_or_metric_name(text: str) -> bool:
    """Return whether `text` is printable, nonempty and short enough to name a class, a metric or a package in test
    results.
    """
    return text.isprintable() and 0 < len(text) <= MAX_CLASS_OR_METRIC_NAME_LENGTH


class EstimateWithConfidenceInterval(NamedTuple):
    """A point estimate with the bounds of its 95% confidence interval."""

    value: float
    low: float
    high: float


def list_classification_metric_names(classes: int) -> list[str]:
    """Return the names of the metrics for a problem with the given number of classes, in display order."""
    return ["accuracy", "AUC", *(("sensitivity", "specificity") if classes == 2 else ()), "balanced accuracy", "Brier"]


@dataclass(frozen=True, slots=True)
class ClassifierTestResults:
    """The summary of one classifier's results on a test set. Each tuple has one value per class.

    Raises:
        ValueError: If no test set could produce these values.
    """

    classes: tuple[str, ...]
    cases: tuple[int, ...]
    """The number of test cases of each class."""
    right: tuple[int, ...]
    """The number of cases of each class for which the true class has the highest probability."""
    auc: tuple[float | None, ...]
    """The one-vs-rest AUC of each class, or None if the class or the other classes have no cases."""
    brier: float
    """The Brier score from 0 to 1: half the mean squared distance between the probabilities and the truth.

    With two classes, this equals the usual Brier score.
    """

    def __post_init__(self) -> None:
        class_count, total = len(self.classes), sum(self.cases)
        if (
            not 2
            <= len({*self.classes})
            == class_count
            == len(self.cases)
            == len(self.right)
            == len(self.auc)
            <= MAX_CLASSES
        ):
            raise ValueError(
                f"the test results must have 2 to {MAX_CLASSES} distinct classes, each with its own sample "
                f"counts and AUC entry"
            )
        if not all(map(is_valid_class_or_metric_name, self.classes)):
            raise ValueError("the test results contain an invalid class name")
        if not 0 < total < 2**40 or not all(
            0 <= right <= cases for right, cases in zip(self.right, self.cases, strict=True)
        ):
            raise ValueError("the test results contain invalid sample counts")
        if [auc is not None for auc in self.auc] != [0 < cases < total for cases in self.cases]:
            raise ValueError(
                "the test results must have an AUC for a class if and only if that class has both positive and "
                "negative samples"
            )
        if not all(0 <= value <= 1 for value in (self.brier, *filter(None, self.auc))):
            raise ValueError("the test results contain an AUC or Brier score outside the range 0 to 1")

    @property
    def total(self) -> int:
        """The number of test cases of all classes together."""
        return sum(self.cases)

    def values(self) -> dict[str, float]:
        """Return the classification metrics that are defined for this test set, without confidence intervals."""
        recalls = [right / cases if cases else None for right, cases in zip(self.right, self.cases, strict=True)]
        aucs, known_recalls = (
            [score for score in self.auc if score is not None],
            [score for score in recalls if score is not None],
        )
        metrics = {"accuracy": sum(self.right) / self.total, "sensitivity": recalls[1], "specificity": recalls[0]}
        if aucs:
            metrics |= {"AUC": sum(aucs) / len(aucs), "balanced accuracy": sum(known_recalls) / len(known_recalls)}
        metrics["Brier"] = self.brier
        return {
            name: value
            for name in list_classification_metric_names(len(self.classes))
            if (value := metrics.get(name)) is not None
        }

    def recalls(self) -> dict[str, EstimateWithConfidenceInterval]:
        """Return the recall of each class that has test examples, with its confidence interval."""
        counts = zip(self.classes, self.right, self.cases, strict=True)
        return {name: wilson_interval(right / cases, cases) for name, right, cases in counts if cases}

    def estimates(self) -> dict[str, EstimateWithConfidenceInterval]:
        """Return the classification metrics that are defined for this test set, with confidence intervals."""
        return pooled_site_metrics([self])


def pooled_site_metrics(sites: Sequence[ClassifierTestResults]) -> dict[str, EstimateWithConfidenceInterval]:
    """Return the classification metrics, with confidence intervals, over the combined test sets of several sites that
    have the same classes.

    The AUC covers only pairs of examples from the same site, because no site knows how examples of different sites rank
    against each other.
    """
    classes, total = sites[0].classes, sum(item.total for item in sites)
    recalls: dict[int, EstimateWithConfidenceInterval] = {}
    aucs = _pooled_aucs(tuple(sites))
    counts = [sum(item.cases[class_index] for item in sites) for class_index in range(len(classes))]
    for class_index, cases in enumerate(counts):
        if cases:
            recalls[class_index] = wilson_interval(sum(item.right[class_index] for item in sites) / cases, cases)
    estimates = {
        "accuracy": wilson_interval(sum(sum(item.right) for item in sites) / total, total),
        # The classes' AUCs come from the same cases, so their errors do not cancel.
        "AUC": EstimateWithConfidenceInterval(*(sum(column) / len(aucs) for column in zip(*aucs, strict=True)))
        if aucs
        else None,
        "sensitivity": recalls.get(1),
        "specificity": recalls.get(0),
        "balanced accuracy": _balanced_accuracy([*recalls.values()], [item for item in counts if item])
        if len(recalls) > 1
        else None,
        # Values between 0 and 1 have no more variance than values that are either 0 or 1.
        "Brier": wilson_interval(sum(item.brier * item.total for item in sites) / total, total),
    }
    return {
        name: item for name in list_classification_metric_names(len(classes)) if (item := estimates[name]) is not None
    }


def wilson_interval(value: float, cases: float) -> EstimateWithConfidenceInterval:
    """Return the proportion `value` of `cases` cases with its Wilson score interval."""
    z2_per_case = Z_SCORE_95_PERCENT_CONFIDENCE * Z_SCORE_95_PERCENT_CONFIDENCE / cases
    center, half_width = (
        value + z2_per_case / 2,
        math.sqrt(z2_per_case * (value * max(0.0, 1 - value) + z2_per_case / 4)),
    )
    low, high = (center - half_width) / (1 + z2_per_case), (center + half_width) / (1 + z2_per_case)
    return EstimateWithConfidenceInterval(value, max(0.0, min(value, low)), min(1.0, max(value, high)))


@lru_cache(maxsize=1024)
def _pooled_aucs(sites: tuple[ClassifierTestResults, ...]) -> list[EstimateWithConfidenceInterval]:
    """Return the AUC of each class that has one, over the pairs of cases within each site.

    The interval is Newcombe's score interval (2006, method 5) for the sum of the sites' variances. Combining the sites' own
    intervals instead would carry over their skew, which the mean of many sites does not have.
    """
    positives = np.array([site.cases for site in sites], float)
    totals = positives.sum(axis=1, keepdims=True)
    by_site = positives * (totals - positives)
    has_auc = by_site.any(axis=0)
    pairs = by_site.sum(axis=0)[has_auc]
    shares = by_site[:, has_auc] / pairs
    site_aucs = np.array([[auc or 0.0 for auc in site.auc] for site in sites])[:, has_auc]
    value, mean = np.minimum(1.0, (shares * site_aucs).sum(axis=0)), (shares * (totals / 2 - 1)).sum(axis=0)
    near, far = np.array([value, value]), np.array([[0.0], [1.0]])
    for _ in range(40):  # Find both bounds for all classes at once by bisection.
        auc = (near + far) / 2
        variance = auc * (1 - auc) * (1 + mean * ((1 - auc) / (2 - auc) + auc / (1 + auc))) / pairs
        is_near = (auc - value) ** 2 <= Z_SCORE_95_PERCENT_CONFIDENCE * Z_SCORE_95_PERCENT_CONFIDENCE * variance
        near, far = np.where(is_near, auc, near), np.where(is_near, far, auc)
    return [*map(EstimateWithConfidenceInterval, value.tolist(), *near.tolist())]


def _balanced_accuracy(
    recalls: Sequence[EstimateWithConfidenceInterval], cases: Sequence[int]
) -> EstimateWithConfidenceInterval:
    """Return the mean of the classes' recalls, with an interval that is recovered from theirs (MOVER).

    With many small classes, that interval is too skewed. So beyond two classes it is widened to include Wilson's.
    """
    count = len(recalls)
    value = sum(item.value for item in recalls) / count
    low = value - math.hypot(*(item.value - item.low for item in recalls)) / count
    high = value + math.hypot(*(item.high - item.value for item in recalls)) / count
    if count == 2:
        return EstimateWithConfidenceInterval(value, low, high)
    wilson = wilson_interval(value, round(count**2 / sum(1 / item for item in cases)))
    return EstimateWithConfidenceInterval(value, min(low, wilson.low), max(high, wilson.high))


def paired_differences_from_baseline(
    scores: ClassifierTestResults, baseline: ClassifierTestResults, correlations: Mapping[str, float]
) -> dict[str, EstimateWithConfidenceInterval]:
    """Return by how much one model's accuracy and AUC exceed a baseline model's on the same test set, with confidence
    intervals from the paired method of variance estimates recovery (MOVER).

    The result is empty if the test sets differ. `correlations` holds the correlation of the two models' errors by
    metric.
    """
    if (scores.classes, scores.cases) != (baseline.classes, baseline.cases):
        return {}
    first, second, differences = scores.estimates(), baseline.estimates(), dict[str, EstimateWithConfidenceInterval]()
    for name in (metric for metric in ("accuracy", "AUC") if metric in first):
        a, b, correlation = first[name], second[name], correlations.get(name, 0.0)
        # Models that agree on all of a few cases may disagree on others. Apply Newcombe's correction (1998, method 10),
        # and for the AUC a correction of the same size based on the smallest class.
        spread = math.sqrt(a.value * (1 - a.value) * b.value * (1 - b.value))
        effective_size = 2 * scores.total * spread if name == "accuracy" else min(filter(None, scores.cases)) / 2
        correlation = min(correlation, max(0.0, correlation - 1 / effective_size) if effective_size else 0.0)
        below, above = (
            math.sqrt(max(0.0, x * x + y * y - 2 * correlation * x * y))
            for x, y in ((a.value - a.low, b.high - b.value), (a.high - a.value, b.value - b.low))
        )
        differences[name] = EstimateWithConfidenceInterval(
            a.value - b.value, a.value - b.value - below, a.value - b.value + above
        )
    return differences
