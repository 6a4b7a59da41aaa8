"""Rules that select the detailed results which can be published without revealing a count below ten.

Sensitivity, specificity and every point of a curve each reveal how many positive and negative cases have a predicted risk
below some value. This module calls that pair of counts a *cut*. The difference between any two published cuts is a count too.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import accumulate
from typing import TypeAlias

from swarmp2p.ml.calibration import CalibrationTotals
from swarmp2p.ml.detailed_results import RiskDistribution, ScoreMoments, ThresholdCounts
from swarmp2p.ml.metrics import MIN_CLASS_SIZE_TO_DISCLOSE, ClassifierTestResults

Cut: TypeAlias = tuple[int, int]
"""The numbers of positive and negative cases whose predicted risk is below some value."""

MOST_PROBABLE_CLASS_THRESHOLD = 0.5


def select_publishable_parts[PartT](
    parts: Sequence[PartT], is_publishable: Callable[[Sequence[PartT]], bool], size: Callable[[PartT], int]
) -> list[PartT]:
    """Return the parts of a published total that may be published too (complementary suppression).

    A reader can subtract them from the total. So further parts are withheld, smallest first, until the withheld parts
    could be published as one.
    """
    shown, hidden = list[PartT](), list[PartT]()
    for part in parts:
        (shown if is_publishable([part]) else hidden).append(part)
    while hidden and shown and not is_publishable(hidden):
        hidden.append(shown.pop(min(range(len(shown)), key=lambda index: size(shown[index]))))
    return shown


def has_only_large_classes(parts: Sequence[ClassifierTestResults]) -> bool:
    """Return whether the test sets together have enough cases of every class to publish their numbers."""
    return min(map(sum, zip(*(part.cases for part in parts), strict=True))) >= MIN_CLASS_SIZE_TO_DISCLOSE


def can_publish_total(scores: ClassifierTestResults) -> bool:
    """Return whether the size of a test set leaves every count from 0 to 9 possible for each of its small classes."""
    minimum = MIN_CLASS_SIZE_TO_DISCLOSE
    needed = sum(minimum - 1 if cases < minimum else minimum for cases in scores.cases)
    return max(scores.cases) >= minimum and scores.total >= needed


def can_publish_overall_metrics(scores: ClassifierTestResults) -> bool:
    """Return whether a merged model's accuracy and Brier score hide the size of a small class.

    The accuracy of a model that always predicts one class is that class's share.
    """
    return can_publish_total(scores) and sum(map(bool, scores.right)) > 1


def can_publish_together(parts: Sequence[ClassifierTestResults]) -> bool:
    """Return whether test sets that each have a small class may be published as one.

    A reader knows which counts are below the minimum, so their sum must not leave only one possibility for any of them.
    """
    if len(parts) < 2 or not has_only_large_classes(parts):
        return False
    for counts in zip(*(part.cases for part in parts), strict=True):
        large = sum(count >= MIN_CLASS_SIZE_TO_DISCLOSE for count in counts)
        bound = MIN_CLASS_SIZE_TO_DISCLOSE * large if large else (MIN_CLASS_SIZE_TO_DISCLOSE - 1) * len(counts)
        if large < len(counts) and sum(counts) == bound:
            return False
    return True


def is_publishable_score(score: ScoreMoments) -> bool:
    """Return whether a per-case score has enough cases, and for a proportion enough cases with each of its two values."""
    share = min(score.mean, 1 - score.mean) if score.is_proportion else 1
    return round(share * score.cases) >= MIN_CLASS_SIZE_TO_DISCLOSE


def is_publishable_decision(decision: ThresholdCounts, parts: Sequence[ClassifierTestResults]) -> bool:
    """Return whether a confusion matrix has no small cell, and gives none if it is compared with the basic metrics of the
    same test sets `parts`.
    """
    cut = decision.false_negatives, decision.true_negatives
    return min(decision.cells) >= MIN_CLASS_SIZE_TO_DISCLOSE and _is_safe_beside(
        decision.threshold, cut, [_most_probable_class_cut(parts)]
    )


def coarsen_curves(
    risks: RiskDistribution, parts: Sequence[ClassifierTestResults], decision: ThresholdCounts | None
) -> tuple[CalibrationTotals, list[Cut]]:
    """Merge the bins of the calibration and ROC curves until they reveal no small count, alone or together.

    Args:
        risks: The bins, for test sets that together have no small class.
        parts: The basic results of those test sets, whose sensitivity and specificity are published.
        decision: The counts at the decision threshold, if they are published.

    Returns:
        The merged calibration bins, and the cuts of the ROC curve in ascending order.
    """
    totals, known = risks.calibration, _list_known_cuts(parts, decision)
    coarse = list_cuts(
        totals.events, [cases - events for cases, events in zip(totals.cases, totals.events, strict=True)]
    )
    kept, indices = [coarse[0], coarse[-1]], [0]

    def keep_if_safe(risk: float | None, cut: Cut) -> bool:
        is_safe = _is_safe_beside(risk, cut, known) and all(_are_far_apart(cut, other) for other in kept)
        if is_safe:
            kept.append(cut)
        return is_safe

    indices += [index for index in range(1, len(coarse) - 1) if keep_if_safe(totals.edges[index], coarse[index])]
    for risk, cut in [*known, *((None, cut) for cut in list_cuts(risks.events, risks.non_events))]:
        keep_if_safe(risk, cut)
    return totals.merge_bins([*indices, len(coarse) - 1]), sorted(kept)


def select_safe_cuts(
    cuts: Sequence[Cut],
    candidates: Mapping[int, float],
    parts: Sequence[ClassifierTestResults],
    decision: ThresholdCounts | None,
) -> list[int]:
    """Return the ascending indices of the cuts that may be published together, including the first and the last.

    Args:
        cuts: The result of `list_cuts`.
        candidates: The risk at each inner cut by its index, in the order of preference.
        parts: The basic results of the same test sets.
        decision: The counts at the decision threshold, if they are published.
    """
    known = _list_known_cuts(parts, decision)
    kept = [0, len(cuts) - 1]
    for index, risk in candidates.items():
        if _is_safe_beside(risk, cuts[index], known) and all(_are_far_apart(cuts[index], cuts[i]) for i in kept):
            kept.append(index)
    return sorted(kept)


def list_cuts(events: Iterable[int], non_events: Iterable[int]) -> list[Cut]:
    """Return the cut at each edge of the bins that have the given counts."""
    return [*zip(accumulate(events, initial=0), accumulate(non_events, initial=0), strict=True)]


def _list_known_cuts(
    parts: Sequence[ClassifierTestResults], decision: ThresholdCounts | None
) -> list[tuple[float, Cut]]:
    known = [_most_probable_class_cut(parts)]
    if decision is not None:
        known.append((decision.threshold, (decision.false_negatives, decision.true_negatives)))
    return known


def _most_probable_class_cut(parts: Sequence[ClassifierTestResults]) -> tuple[float, Cut]:
    missed, rejected = sum(part.cases[1] - part.right[1] for part in parts), sum(part.right[0] for part in parts)
    return MOST_PROBABLE_CLASS_THRESHOLD, (missed, rejected)


def _is_safe_beside(risk: float | None, cut: Cut, known: Iterable[tuple[float, Cut]]) -> bool:
    return all((risk, cut) == other or _are_far_apart(cut, other[1]) for other in known)


def _are_far_apart(first: Cut, second: Cut) -> bool:
    return min(abs(first[0] - second[0]), abs(first[1] - second[1])) >= MIN_CLASS_SIZE_TO_DISCLOSE
