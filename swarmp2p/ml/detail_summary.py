"""The sites' detailed results for one model, by site and together, as JSON (docs/guides/results/site-evaluation.md)."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import reduce
from operator import add
from typing import Any, TypeAlias

from swarmp2p.ml import small_counts
from swarmp2p.ml.calibration import CalibrationTotals
from swarmp2p.ml.detailed_results import (
    DetailedResults,
    RiskDistribution,
    ScoreMoments,
    SiteResults,
    SubgroupResults,
    ThresholdCounts,
    estimate_calibration_slope,
)
from swarmp2p.ml.metrics import ClassifierTestResults, EstimateWithConfidenceInterval, pooled_site_metrics
from swarmp2p.ml.result_redaction import merge_risk_bins

JsonRow: TypeAlias = dict[str, Any]
Sites: TypeAlias = Sequence[SiteResults]

OBSERVED_OVER_EXPECTED = "observed/expected"
CALIBRATION_SLOPE = "calibration slope"
PUBLISHED_METRIC_DECIMALS = 2
"""The number of decimal places to which published figures are rounded."""


def summarize_details(sites: Sites, *, public: bool = False, absent: Sequence[str] = ()) -> dict[str, list[JsonRow]]:
    """Combine the sites' detailed results into the rows `calibration`, `threshold`, `subgroups` and `case_scores`.

    Args:
        sites: The results of each site. Results that contradict themselves are left out.
        public: Whether to round the figures and to leave out everything from which a count below ten would follow.
        absent: The names of further sites, which the rows that combine sites list as left out.
    """
    summary = _DetailSummary(sites, public, absent)
    return {
        "calibration": [*summary.calibration_rows()],
        "threshold": [*summary.threshold_rows()],
        "subgroups": [*summary.subgroup_rows()],
        "case_scores": [*summary.case_score_rows()],
    }


def describe_bad_calibration(summary: Mapping[str, Sequence[JsonRow]]) -> list[str]:
    """Return the calibration warnings in the output of `summarize_details`, each followed by the rows that it applies to."""
    names = defaultdict[str, list[str]](list)
    for row in summary["calibration"]:
        if row["warning"]:
            names[row["warning"]].append(row["name"])
    return [f"{warning} Test data: {'; '.join(rows)}." for warning, rows in names.items()]


class _DetailSummary:
    """A builder of the rows of `summarize_details`."""

    def __init__(self, sites: Sites, public: bool, absent: Sequence[str]) -> None:
        self._public, self._names = public, [*(site.name for site in sites), *absent]
        self._sites = [
            site
            for site in sites
            if site.details.agrees_with(site.scores)
            and (not public or site.scores is None or small_counts.has_only_large_classes([site.scores]))
        ]
        classes = Counter(site.scores.classes for site in sites if site.scores is not None and site.is_pooled)
        self._common_classes = [names for names, _ in classes.most_common(1)]

    def _split(self, sites: Sites) -> list[Sites]:
        """Split sites into disjoint sets: each site that is not pooled, and then all pooled sites as one set."""
        alone, pooled = list[Sites](), list[SiteResults]()
        for site in sites:
            if site.is_pooled and (site.scores is None or site.scores.classes in self._common_classes):
                pooled.append(site)
            else:
                alone.append([site])
        return [*alone, pooled] if pooled else alone

    def _label(self, sites: Sites) -> JsonRow:
        names = [site.name for site in sites]
        left_out = ", ".join(name for name in self._names if name not in names)
        return {
            "name": names[0] if len(sites) == 1 else f"together, without {left_out}" if left_out else "together",
            "sites": names,
            "statements": [cid for site in sites for cid in site.statements],
        }

    def _round(self, value: float) -> float:
        return round(value, PUBLISHED_METRIC_DECIMALS) + 0.0 if self._public else value

    def _figures(self, estimates: Mapping[str, EstimateWithConfidenceInterval | None]) -> JsonRow:
        return {
            name: {part: self._round(value) for part, value in estimate._asdict().items()}
            for name, estimate in estimates.items()
            if estimate is not None
        }

    def calibration_rows(self) -> Iterator[JsonRow]:
        """Yield the rows with the ratio of observed to expected events and the curves.

        A site's curves are not published beside those of all sites, whose bins are merged differently.
        """
        for sites in self._split([site for site in self._sites if site.details.risks is not None]):
            for site in sites if len(sites) > 1 else ():
                yield self._calibration_row([site], with_curves=not self._public)
            yield self._calibration_row(sites, with_curves=True)

    def _calibration_row(self, sites: Sites, *, with_curves: bool) -> JsonRow:
        parts = [site.details.risks for site in sites if site.details.risks is not None]
        totals: CalibrationTotals = reduce(add, (part.calibration for part in parts))
        row: JsonRow = self._label(sites) | {
            "cases": sum(totals.cases),
            "events": sum(totals.events),
            "expected": self._round(sum(totals.risks)),
            "metrics": self._figures(
                {
                    OBSERVED_OVER_EXPECTED: totals.observed_over_expected(),
                    CALIBRATION_SLOPE: estimate_calibration_slope(parts),
                }
            ),
            "warning": totals.warning(),
            "curve": [],
            "roc": [],
        }
        if not with_curves or len({len(part.events) for part in parts}) > 1:
            return row
        totals, cuts = self._combine_curves(sites, parts)
        row["curve"] = [
            point._asdict() | {"predicted": self._round(point.predicted)} | self._figures({"observed": point.observed})
            for point in totals.curve()
        ]
        positives, negatives = cuts[-1]
        row["roc"] = [
            {"sensitivity": self._round(1 - missed / positives), "specificity": self._round(rejected / negatives)}
            for missed, rejected in (cuts if positives and negatives else ())
        ]
        return row

    def _combine_curves(
        self, sites: Sites, parts: Sequence[RiskDistribution]
    ) -> tuple[CalibrationTotals, list[small_counts.Cut]]:
        """Return the bins of the sites' calibration curve, and the cuts of their ROC curve in ascending order."""
        has_merged_bins = any(part.merged for part in parts)
        if has_merged_bins and self._public:  # Some of the sites may share exact counts.
            parts = [*map(_merge_bins, sites)]
        totals: CalibrationTotals = reduce(add, (part.calibration for part in parts))
        events, non_events = (
            tuple(map(sum, zip(*columns, strict=True)))
            for columns in ([part.events for part in parts], [part.non_events for part in parts])
        )
        if self._public and not has_merged_bins:
            decision = _combine_decisions([site.details.decision for site in sites], same_threshold=False)
            is_published = decision is not None and small_counts.is_publishable_decision(decision, _scores(sites))
            return small_counts.coarsen_curves(
                RiskDistribution(totals, events, non_events), _scores(sites), decision if is_published else None
            )
        cuts = small_counts.list_cuts(events, non_events)
        exact = set(range(len(cuts))).intersection(*(part.merged.edges for part in parts if part.merged))
        return totals, sorted({cuts[index] for index in exact})

    def threshold_rows(self) -> Iterator[JsonRow]:
        """Yield the rows with the metrics at the decision threshold. Only sites with the same threshold are combined."""
        by_threshold = defaultdict[float, list[SiteResults]](list)
        for site in self._sites:
            if site.details.decision is not None:
                by_threshold[site.details.decision.threshold].append(site)

        def combine(sites: Sites) -> ThresholdCounts:
            return ThresholdCounts.combine([site.details.decision for site in sites if site.details.decision])

        def is_publishable(sites: Sites) -> bool:
            return not self._public or small_counts.is_publishable_decision(combine(sites), _scores(sites))

        for sites in (sites for same in by_threshold.values() for sites in self._split(same) if is_publishable(sites)):
            shown = small_counts.select_publishable_parts(
                sites, is_publishable, lambda site: sum(combine([site]).cells)
            )
            for rows in (*([site] for site in shown if len(sites) > 1), sites):
                decision = combine(rows)
                yield self._label(rows) | {
                    "threshold": decision.threshold,
                    "cases": sum(decision.cells),
                    "metrics": self._figures(decision.estimates()),
                }

    def subgroup_rows(self) -> Iterator[JsonRow]:
        """Yield the rows with each subgroup's metrics. Sites that are pooled have no public rows of their own."""
        for variable in dict.fromkeys(item.variable for site in self._sites for item in site.details.subgroups):
            with_variable = [
                site for site in self._sites if any(item.variable == variable for item in site.details.subgroups)
            ]
            for sites in self._split(with_variable):
                for site in sites if len(sites) > 1 and not self._public else ():
                    yield from self._variable_rows([site], variable)
                yield from self._variable_rows(sites, variable)

    def _variable_rows(self, sites: Sites, variable: str) -> Iterator[JsonRow]:
        groups = defaultdict[str, list[SubgroupResults]](list)
        for item in (item for site in sites for item in site.details.subgroups if item.variable == variable):
            groups[item.group].append(item)
        has_threshold = _combine_decisions([item.decision for items in groups.values() for item in items]) is not None

        def scores(names: Sequence[str]) -> list[ClassifierTestResults]:
            return [item.scores for name in names for item in groups[name]]

        def decision(names: Sequence[str]) -> ThresholdCounts:
            return ThresholdCounts.combine([item.decision for name in names for item in groups[name] if item.decision])

        def is_publishable_at_threshold(units: Sequence[Sequence[str]]) -> bool:
            names = [name for unit in units for name in unit]
            return small_counts.is_publishable_decision(decision(names), scores(names))

        def size(name: str) -> int:
            return sum(part.total for part in scores([name]))

        shown, with_decision = sorted(groups), sorted(groups) if has_threshold else []
        if self._public:
            shown = small_counts.select_publishable_parts(
                shown, lambda names: small_counts.has_only_large_classes(scores(names)), size
            )
            # The withheld groups count as one, because only their sum follows from the total.
            hidden = [name for name in groups if name not in shown]
            units = [[name] for name in shown] + ([hidden] if hidden else [])
            units = small_counts.select_publishable_parts(
                units if has_threshold else [], is_publishable_at_threshold, lambda unit: sum(map(size, unit))
            )
            with_decision = [name for unit in units for name in unit]
        for name in shown:
            parts, at_threshold = scores([name]), decision([name]) if name in with_decision else None
            counts = [*map(sum, zip(*(part.cases for part in parts), strict=True))]
            metrics: dict[str, EstimateWithConfidenceInterval | None] = {**pooled_site_metrics(parts)}
            if len(counts) == 2 and all(item.expected is not None for item in groups[name]):
                expected = sum(item.expected or 0.0 for item in groups[name])
                totals = CalibrationTotals((sum(counts),), (counts[1],), (expected,), (0.0, 1.0))
                metrics[OBSERVED_OVER_EXPECTED] = totals.observed_over_expected()
            if at_threshold is not None:
                metrics |= {
                    f"{key} at {at_threshold.threshold:g}": item for key, item in at_threshold.estimates().items()
                }
            yield self._label([site for site in sites if _covers_group(site.details, variable, name)]) | {
                "variable": variable,
                "group": name,
                "cases": sum(counts),
                "classes": dict(zip(parts[0].classes, counts, strict=True)),
                "metrics": self._figures(metrics),
            }

    def case_score_rows(self) -> Iterator[JsonRow]:
        """Yield the rows with the mean of each per-case score."""
        by_score = defaultdict[str, list[SiteResults]](list)
        for site in self._sites:
            for score in site.details.case_scores:
                if not self._public or small_counts.is_publishable_score(score):
                    by_score[score.name].append(site)
        for name, with_score in by_score.items():
            for sites in self._split(with_score):
                for rows in (*([site] for site in sites if len(sites) > 1), sites):
                    score = ScoreMoments.combine(
                        [item for site in rows for item in site.details.case_scores if item.name == name]
                    )
                    mean = {"value": self._round(score.mean), "low": None, "high": None}
                    metrics = {"mean": mean} | self._figures({"mean": score.estimate()})
                    yield self._label(rows) | {"score": name, "cases": score.cases, "metrics": metrics}


def _merge_bins(site: SiteResults) -> RiskDistribution:
    """Return a site's risks as it would have shared them by default."""
    assert site.details.risks is not None
    assert site.scores is not None
    return merge_risk_bins(site.details.risks, site.scores, site.details.decision)


def _covers_group(details: DetailedResults, variable: str, group: str) -> bool:
    """Return whether a site's results have all of its cases in a subgroup, of which it may have none."""
    is_listed = any((item.variable, item.group) == (variable, group) for item in details.subgroups)
    return is_listed or not details.omits_subgroups


def _scores(sites: Sites) -> list[ClassifierTestResults]:
    return [site.scores for site in sites if site.scores is not None]


def _combine_decisions(
    parts: Sequence[ThresholdCounts | None], *, same_threshold: bool = True
) -> ThresholdCounts | None:
    """Add confusion matrices, or return None if one is missing, or if `same_threshold` is set and their thresholds differ."""
    present = [part for part in parts if part is not None]
    if len(present) < len(parts) or (same_threshold and len({part.threshold for part in present}) > 1):
        return None
    return ThresholdCounts.combine(present)
