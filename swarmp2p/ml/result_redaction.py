"""The part of a site's test results that it shares by default, which has no count that a report would withhold.

The rules are those of `small_counts`, applied to one site's results before they leave it. For example, a site with 7 events
among 120 test cases shares no count at all, and an AUC of 0.8812 becomes 0.88. A site with 35 events shares the cases of each
class, and its risks in at most three ranges.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise

import numpy as np

from swarmp2p.ml import small_counts
from swarmp2p.ml.calibration import RISK_BIN_EDGES, CalibrationTotals
from swarmp2p.ml.detailed_results import (
    ROC_BIN_EDGES,
    DetailedResults,
    MergedBins,
    RiskDistribution,
    SubgroupResults,
    ThresholdCounts,
    read_slope_and_error,
)
from swarmp2p.ml.metrics import METRICS_NOT_REVEALING_CLASS_SIZES, ClassifierTestResults

_AUC_STEPS = (100, 20)
"""The numbers of steps from 0 to 1 to which the AUC of a test set with a small class may be rounded."""
MAX_ROUNDING_ERROR = 0.5 / min(_AUC_STEPS) + 1e-9
"""The largest change that `redact_numbers` makes to a metric."""
_EDGES = (0.0, *ROC_BIN_EDGES, 1.0)


def redact_numbers(
    numbers: Mapping[str, float], scores: ClassifierTestResults, *, is_merged_model: bool
) -> dict[str, float]:
    """Return the rounded metrics that a test set with a small class may share.

    An exact AUC is a fraction of all pairs of a positive and a negative case, which gives their numbers. Whatever the size
    of a class is, n cases form at least n - 1 such pairs. So with fewer than n steps, each size can give each rounded value.
    """
    shared = {}
    if is_merged_model and small_counts.can_publish_overall_metrics(scores):
        names = (*METRICS_NOT_REVEALING_CLASS_SIZES, "loss")
        shared = {name: round(numbers[name], 2) for name in names if name in numbers}
    steps = next((steps for steps in _AUC_STEPS if steps < scores.total), None)
    if steps and "AUC" in numbers:
        shared["AUC"] = round(numbers["AUC"] * steps) / steps
    return shared


def redact_details(details: DetailedResults, scores: ClassifierTestResults | None) -> DetailedResults:
    """Return the details that a test set without a small class may share beside its basic results `scores`."""
    case_scores = tuple(filter(small_counts.is_publishable_score, details.case_scores))
    if scores is None:
        return DetailedResults(case_scores=case_scores)
    decision = details.decision
    if decision is not None and not small_counts.is_publishable_decision(decision, [scores]):
        decision = None
    subgroups: list[SubgroupResults] = []
    for variable in dict.fromkeys(item.variable for item in details.subgroups):
        groups = [item for item in details.subgroups if item.variable == variable]
        subgroups += _redact_subgroups(groups, may_share_decisions=decision is not None)
    risks = details.risks and merge_risk_bins(details.risks, scores, decision)
    return DetailedResults(risks, decision, tuple(subgroups), case_scores, len(subgroups) < len(details.subgroups))


def _redact_subgroups(groups: Sequence[SubgroupResults], *, may_share_decisions: bool) -> Iterator[SubgroupResults]:
    """Yield the groups of one variable that give no small count, even if they are subtracted from the site's totals."""
    shown = small_counts.select_publishable_parts(
        groups,
        lambda parts: small_counts.has_only_large_classes([part.scores for part in parts]),
        lambda part: part.scores.total,
    )
    hidden = [group for group in groups if group not in shown]
    units = [*([group] for group in shown), hidden]
    shares_decisions = may_share_decisions and all(_has_publishable_decision(unit) for unit in units if unit)
    for group in shown:
        # The digits of a sum of binned risks could give the count in each bin.
        yield replace(
            group,
            scores=replace(group.scores, brier=round(group.scores.brier, 3)),
            expected=group.expected and round(group.expected, 2),
            decision=group.decision if shares_decisions else None,
        )


def _has_publishable_decision(groups: Sequence[SubgroupResults]) -> bool:
    decision = ThresholdCounts.combine([group.decision for group in groups if group.decision])
    return small_counts.is_publishable_decision(decision, [group.scores for group in groups])


def merge_risk_bins(
    risks: RiskDistribution, scores: ClassifierTestResults, decision: ThresholdCounts | None
) -> RiskDistribution:
    """Merge neighboring bins until each has enough cases of both classes, also beside `scores` and `decision`.

    The layout stays the same, so that sites can still be added. A merged range of the ROC curve is counted in its first
    bin, and one of the calibration curve in the bin of its mean risk.
    """
    if risks.merged is not None:
        return risks
    cuts = small_counts.list_cuts(risks.events, risks.non_events)
    # All sites try the edges in the same order, because the curve of several sites has only the points that they share.
    order = sorted(range(1, len(_EDGES) - 1), key=lambda i: (_EDGES[i] not in RISK_BIN_EDGES, abs(_EDGES[i] - 0.5)))
    edges = small_counts.select_safe_cuts(cuts, {index: _EDGES[index] for index in order}, [scores], decision)
    counts = np.zeros((len(risks.events), 2), np.int64)
    for start, end in pairwise(edges):
        counts[start] = np.subtract(cuts[end], cuts[start])
    tenths = [RISK_BIN_EDGES.index(_EDGES[index]) for index in edges if _EDGES[index] in RISK_BIN_EDGES]
    calibration = _move_to_fixed_bins(risks.calibration.merge_bins(tenths))
    events, non_events = map(tuple, counts.T.tolist())
    return RiskDistribution(calibration, events, non_events, MergedBins(tuple(edges), _round_slope(risks)))


def _move_to_fixed_bins(merged: CalibrationTotals) -> CalibrationTotals:
    vector = np.zeros((3, len(RISK_BIN_EDGES) - 1))
    for point in merged.curve():
        index = np.searchsorted(RISK_BIN_EDGES[1:-1], point.predicted, "right")
        vector[:, index] += point.cases, point.events, round(point.predicted * point.cases, 2)
    return CalibrationTotals.from_vector(vector)


def _round_slope(risks: RiskDistribution) -> tuple[float, float] | None:
    if (estimate := read_slope_and_error(risks)) is None:
        return None
    slope, error = estimate
    return round(slope, 3), float(f"{error:.3g}")
