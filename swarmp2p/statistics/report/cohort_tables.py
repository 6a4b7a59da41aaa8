"""The cohort tables ("Table 1") and the histograms."""

import math
from collections.abc import Iterator, Sequence
from itertools import combinations

import numpy as np

from swarmp2p.statistics.analyses.cohort import MIN_SITES_IN_REMAINDER, MIN_VALUES_FOR_QUARTILES
from swarmp2p.statistics.analyses.cohort_result import CohortColumn, CohortResult, ColumnSummary, GroupSummary
from swarmp2p.statistics.analyses.results import StatisticsResults
from swarmp2p.statistics.report.content import (
    UNDEFINED,
    Block,
    Notice,
    Plot,
    Record,
    Table,
    format_count,
    label_with_unit,
)
from swarmp2p.statistics.report.disclosure import REDACTED, Disclosure

MISSING_LABEL = "missing"


def describe_cohort(results: StatisticsResults, cohort: CohortResult, rules: Disclosure) -> Iterator[Block]:
    """Yield the coding warnings, the cohort tables and the histograms."""
    yield from map(Notice, cohort.withheld)
    for warning in cohort.warnings:
        yield Notice(f"{results.site_names[warning.site]}, column {warning.column}: {warning.message}")
    names = [*cohort.columns[0].categories, MISSING_LABEL]
    groups = [
        (f"{cohort.outcome}: {name}", group)
        for name, group in zip(names, cohort.by_outcome, strict=False)
        if group.rows
    ]
    title = f"Characteristics overall and by {cohort.outcome}" if groups else "Characteristics"
    compared = [group for group in cohort.by_outcome[:-1] if group.rows]
    yield _build_table("cohort", title, cohort, [("all", cohort.overall), *groups], compared, rules)
    if sites := [(results.site_names[site], group) for site, group in cohort.by_site.items()]:
        yield _build_table("cohort_by_site", "Characteristics by site", cohort, sites, [], rules)
    elif 0 < cohort.agreeing_sites > results.plan.sites - MIN_SITES_IN_REMAINDER:
        yield (
            "No site is described separately. One or two sites did not agree to that, and the total minus the other "
            "sites would reveal their figures."
        )
    yield from _describe_histograms(cohort, rules)


def _build_table(
    name: str,
    title: str,
    cohort: CohortResult,
    groups: Sequence[tuple[str, GroupSummary]],
    compared: Sequence[GroupSummary],
    rules: Disclosure,
) -> Table:
    head = ["column", "value", *(label for label, _ in groups), *["SMD"] * (len(compared) > 1)]
    sizes = rules.unrounded(*(group.rows for _, group in groups))
    rows = [["rows", "n", *(format_count(sizes.count(group.rows)) for _, group in groups), ""]]
    tidy: list[Record] = [
        {"variable": "rows", "level": "", "group": label, "n": sizes.count(group.rows)} for label, group in groups
    ]
    for column in cohort.columns:
        variable = column.definition.name
        text, difference = _describe_difference(column, compared if variable != cohort.outcome else [], rules)
        summaries = [
            group.columns[variable] for group in (cohort.overall, *cohort.by_outcome, *cohort.by_site.values())
        ]
        cells_rules = rules.unrounded(
            *(count for each in summaries for count in (each.observed, each.missing, *each.counts * column.is_counted))
        )
        described = (
            _describe_column(column, cohort.overall.columns[variable], group, sizes.count(group.rows), cells_rules)
            for _, group in groups
        )
        for position, cells in enumerate(zip(*described, strict=True)):
            rows.append(
                [
                    label_with_unit(column.definition),
                    cells[0][0],
                    *(cell[1] for cell in cells),
                    "" if position else text,
                ]
            )
            tidy += [
                {"variable": variable, "group": label, **record, "smd": difference}
                for (label, _), (*_, record) in zip(groups, cells, strict=True)
                if record
            ]
    note = f"{rules.describe()} The denominator n includes missing values."
    if len(compared) > 1:
        pairs = ", averaged over all pairs of groups" * (len(compared) > 2)
        note += f" SMD is the absolute standardized mean difference{pairs}."
    return Table(name, title, head, [row[: len(head)] for row in rows], note, 2, tidy=tidy)


def _describe_column(
    column: CohortColumn, overall: ColumnSummary, group: GroupSummary, size: int | None, rules: Disclosure
) -> Iterator[tuple[str, str, Record]]:
    """Yield the label, the text and the numbers of each of a column's rows, for one group."""
    summary = group.columns[column.definition.name]
    counts = [*zip(column.categories, summary.counts, strict=False)]
    if column.has_few_values:
        counts = [
            (_label_bins(column, index, index + 1), count)
            for index, count in enumerate(summary.counts)
            if overall.counts[index]
        ]
    elif not column.is_counted:
        yield from _describe_numbers(summary, group.rows, overall.sd or 1.0, rules)
    for label, exact in counts + [(MISSING_LABEL, summary.missing)] * bool(overall.missing):
        # Even a zero would describe the few patients of a redacted group.
        if not size or (count := rules.count(exact)) is None:
            yield label, REDACTED, {"level": label, "n": None, "percent": None}
        else:
            count = min(count, size)  # A rounded count can exceed an exact size.
            yield (
                label,
                f"{count} ({100 * count / size:.0f}%)",
                {"level": label, "n": count, "percent": 100 * count / size},
            )


def _describe_numbers(
    summary: ColumnSummary, rows: int, spread: float, rules: Disclosure
) -> Iterator[tuple[str, str, Record]]:
    # A site that withholds its number of values lacks fewer than the minimum count, unless it sends no mean either.
    observed = rows - rules.min_count + 1 if summary.observed is None else summary.observed
    is_shown = rules.is_exact or observed >= max(rules.min_count, MIN_VALUES_FOR_QUARTILES)
    numbers: Sequence[float | None] = [None] * 5
    texts = [UNDEFINED if summary.observed == 0 and rules.allows(rows) else REDACTED] * 2
    if is_shown and summary.mean is not None and summary.quartiles:
        decimals = max(1 - math.floor(math.log10(spread)), int(spread < 100))
        sd = UNDEFINED if summary.sd is None else f"{summary.sd:.{decimals}f}"
        texts = [f"{summary.mean:z.{decimals}f} ({sd})", "{1:g} ({0:g} to {2:g})".format(*summary.quartiles)]
        numbers = [
            rules.shorten(summary.mean, decimals),
            summary.sd and rules.shorten(summary.sd, decimals),
            *summary.quartiles,
        ]
    count = rules.count(summary.observed) if rules.allows(rows) else None
    yield "mean (SD)", texts[0], {"n": count, **dict(zip(("mean", "sd", "q1", "median", "q3"), numbers, strict=True))}
    yield "median (Q1 to Q3)", texts[1], {}


def _describe_difference(
    column: CohortColumn, groups: Sequence[GroupSummary], rules: Disclosure
) -> tuple[str, float | None]:
    summaries = [group.columns[column.definition.name] for group in groups]
    if len(summaries) < 2:
        return "", None
    cells = [count for summary in summaries for count in summary.counts if count and column.is_counted]
    if not rules.allows(*cells, *(summary.observed or 0 for summary in summaries)):
        return REDACTED, None
    value = float(np.mean([_standardize_difference(column, pair) for pair in combinations(summaries, 2)]))
    return (f"{value:.2f}", rules.shorten(value, 3)) if math.isfinite(value) else (UNDEFINED, None)


def _standardize_difference(column: CohortColumn, pair: Sequence[ColumnSummary]) -> float:
    """Return the Mahalanobis distance between two groups' means or shares, under the mean of their covariances."""
    if min(summary.observed or 0 for summary in pair) < 2:
        return math.nan
    if column.categories:
        means = np.array([np.array(summary.counts) / summary.observed for summary in pair])
        covariance = (np.diag(means.sum(axis=0)) - means.T @ means) / 2
    else:
        means = np.array([[summary.mean] for summary in pair])
        covariance = np.array([[np.mean([(summary.sd or 0) ** 2 for summary in pair])]])
    difference = means[0] - means[1]
    solution = np.linalg.lstsq(covariance, difference, rcond=1e-10)[0]
    return math.sqrt(abs(difference @ solution)) if np.allclose(covariance @ solution, difference) else math.inf


def _label_bins(column: CohortColumn, start: int, stop: int) -> str:
    low, high = ((-math.inf, *column.edges, math.inf)[index] for index in (start, stop))
    if math.isinf(low):
        return "any value" if math.isinf(high) else f"<{high:.12g}"
    if math.isinf(high):
        return f"≥{low:.12g}"
    return f"{low:.12g}" if column.has_integers and high - low == 1 else f"{low:.12g} to <{high:.12g}"


def _describe_histograms(cohort: CohortResult, rules: Disclosure) -> Iterator[Block]:
    series: dict[str, list[tuple[str, int]]] = {}
    for column in (column for column in cohort.columns if not column.is_counted):
        counts = [count or 0 for count in cohort.overall.columns[column.definition.name].counts]
        if len(runs := rules.merge_bins(counts)) > 1:
            runs[-1] = slice(runs[-1].start, len(counts))
            label = label_with_unit(column.definition)
            series[f"{label}, {column.definition.name}" if label in series else label] = [
                (_label_bins(column, run.start, run.stop), rules.count(sum(counts[run])) or 0) for run in runs
            ]
    if series:
        caption = "The distributions of the numeric columns. Bins with few rows are merged, so their widths can differ."
        yield Plot("histogram", "histograms", caption, series)
        values = [[name, label, str(count)] for name, bars in series.items() for label, count in bars]
        yield Table("histograms", "Histograms", ["column", "value", "rows"], values, is_plot_data=True)
