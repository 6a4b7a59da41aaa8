"""The publishable tables and curves of a survival analysis."""

import math
from collections.abc import Iterator, Mapping

import numpy as np

from swarmp2p.ml.small_counts import select_publishable_parts
from swarmp2p.statistics.analyses.outcome import category_names, find_column
from swarmp2p.statistics.analyses.regression_result import Estimate
from swarmp2p.statistics.analyses.results import StatisticsResults
from swarmp2p.statistics.analyses.settings import SurvivalSettings
from swarmp2p.statistics.analyses.survival_result import CoxResult, SurvivalResult
from swarmp2p.statistics.report.coefficient_tables import describe_coefficients, describe_predictors, describe_warnings
from swarmp2p.statistics.report.content import (
    SUPPRESSED,
    Block,
    Notice,
    Plot,
    Table,
    explain_marks,
    format_count,
    format_estimate,
    format_p_value,
    label_with_unit,
)
from swarmp2p.statistics.report.published_counts import ALL_ROWS, Cell, PublishedCounts, cell
from swarmp2p.statistics.report.suppression import has_small, round_coarsely
from swarmp2p.statistics.survival.kaplan_meier import SurvivalCurve

MAX_TIME_INTERVALS = 24
"""The number of intervals that the survival table has at most for each group."""


def describe_survival(
    results: StatisticsResults, survival: SurvivalResult, settings: SurvivalSettings, published: PublishedCounts
) -> Iterator[Block]:
    """Yield the Kaplan-Meier curves, their tables and the log-rank tests."""
    yield (
        f"The event is recorded in the column {settings.event}. Follow-up is censored at {settings.time} = "
        f"{settings.horizon:g}, so later events are not counted."
    )
    yield from describe_warnings(results, survival.warnings)
    curves, min_count = survival.kaplan_meier.curves, results.min_count
    events = {name: int(curve.events.sum()) for name, curve in curves.items()}
    names = select_publishable_parts(
        [*curves], lambda chosen: sum(events[name] for name in chosen) >= min_count, events.__getitem__
    )
    exact = len(names) == len(curves) and _admit_counts(results, survival, settings, published)
    time = label_with_unit(find_column(results.plan, settings.time, "survival.time"))
    summary, rows, series = [], [], {}
    for name, curve in curves.items():
        if name not in names:
            summary.append([name, *[SUPPRESSED] * 3])
            continue
        low, high = map(_format_time, curve.median_interval())
        median = _format_time(curve.median) + (f" ({low} to {high})" if exact else "")
        summary.append(
            [name, *(format_count(count if exact else None) for count in (curve.at_risk[0], events[name])), median]
        )
        points, start, bounds = [(0.0, 1.0, 1.0, 1.0) if exact else (0.0, 1.0, math.nan, math.nan)], 0, curve.interval()
        for end in _choose_interval_ends(curve, min_count, exact=exact):
            value, counts = float(curve.survival[end]), [SUPPRESSED] * 3
            if exact:
                value, lower, upper = (round(float(number), 2) for number in (value, bounds[0][end], bounds[1][end]))
                text = format_estimate(Estimate(value) if math.isnan(lower + upper) else Estimate(value, lower, upper))
                span = slice(start, end + 1)
                counts = [*map(str, (curve.at_risk[start], curve.events[span].sum(), curve.censored[span].sum()))]
            else:
                value, lower, upper = round_coarsely(value, curve.at_risk[0]), math.nan, math.nan
                text = f"≈{value:.2f}"
            rows.append([name, f"{points[-1][0]:g} to {curve.times[end]:g}", *counts, text])
            points.append((float(curve.times[end]), value, lower, upper))
            start = end + 1
        if len(points) > 1:
            series[name] = points
    group = survival.groups or "group"
    head = [group, "rows", "events", f"median survival in {time}" + " (95% CI)" * exact]
    yield Table("survival_groups", "Median survival", head, summary, explain_marks(summary, min_count))
    if series:
        by_group = f" by {group}" * bool(survival.groups)
        caption = (
            f"The Kaplan-Meier estimates{by_group} at the ends of the table's intervals, joined by straight lines."
        )
        yield Plot("survival", caption + " The bands are 95% confidence intervals." * exact, series, time)
        head = [group, time, "at risk", "events", "censored", "survival at the end" + " (95% CI)" * exact]
        note = f"Intervals are merged until none has 1 to {min_count - 1} events or censored rows."
        if not exact:
            note = "The counts are suppressed and the estimates are rounded coarsely, to protect a small count."
        if any(points[-1][0] != settings.horizon for points in series.values()):
            note += " A curve ends early if few or no rows remain at risk."
        yield Table("survival", "Kaplan-Meier estimates", head, rows, note, 2)
    tests = {"log-rank": survival.kaplan_meier.log_rank, "log-rank, stratified by site": survival.stratified_log_rank}
    rows = [
        [name, f"{test.statistic:.1f}", str(test.degrees_of_freedom), format_p_value(test.p_value)]
        if names
        else [name, *[SUPPRESSED] * 3]
        for name, test in tests.items()
        if test
    ]
    if rows:
        yield Table("log_rank", "Tests of equal survival", ["test", "chi-squared", "degrees of freedom", "p"], rows)


def describe_cox_model(
    results: StatisticsResults, cox: CoxResult, settings: SurvivalSettings, published: PublishedCounts
) -> Iterator[Block]:
    """Yield a Cox model's size, concordance, predictors and hazard ratios."""
    min_count, events = results.min_count, cox.size.events or 0
    if events < min_count:
        yield Notice(f"The Cox model is suppressed, because it has fewer than {min_count} events.")
        return
    exact = not has_small(cox.excluded_rows, min_count) and published.admit(
        _split_by_event(settings, {ALL_ROWS: (cox.size.rows, events)}),
        (settings.time, settings.event, *settings.predictors),
    )
    counts = [format_count(count if exact else None) for count in (cox.size.rows, cox.excluded_rows, events)]
    head = ["analyzed rows", "excluded rows", "events", "C-index (95% CI)"]
    note = "The C-index compares pairs of rows within each site."
    note += "" if exact else " The counts are suppressed, because they would reveal a small count."
    yield Table("cox_counts", "Analyzed rows", head, [[*counts, format_estimate(cox.concordance)]], note, 0)
    yield describe_predictors(results, "cox", settings.predictors)
    rare = {
        (column, category)
        for column, sizes in cox.category_sizes.items()
        for category, size in sizes.items()
        if (size.events or 0) < min_count
    }
    withheld = {
        term
        for term in (each.term for each in cox.coefficients)
        if {(term.column, term.category), (term.column, term.reference)} & rare
        or published.has_rare_value(term.column)
        or cox.two_valued.get(term.column, min_count) < min_count
    }
    yield from describe_coefficients(results, "cox", cox.coefficients, "hazard ratio", withheld)


def _admit_counts(
    results: StatisticsResults, survival: SurvivalResult, settings: SurvivalSettings, published: PublishedCounts
) -> bool:
    sizes = {
        name: (int(curve.at_risk[0]), int(curve.events.sum())) for name, curve in survival.kaplan_meier.curves.items()
    }
    cells = {ALL_ROWS: (sum(rows for rows, _ in sizes.values()), sum(events for _, events in sizes.values()))}
    required = [settings.time, settings.event]
    if survival.groups:
        names = category_names(find_column(results.plan, survival.groups, "survival.groups"))
        cells |= {cell(survival.groups, names.index(name)): size for name, size in sizes.items()}
        required.append(survival.groups)
    # The cohort table counts a time column with few values by time, which the intervals could be subtracted from.
    return (
        settings.time not in published.few_valued
        and not has_small(survival.excluded_rows, results.min_count)
        and published.admit(_split_by_event(settings, cells), required)
    )


def _split_by_event(settings: SurvivalSettings, sizes: Mapping[Cell, tuple[int, int]]) -> dict[Cell, int]:
    counts: dict[Cell, int] = {}
    for key, (rows, events) in sizes.items():
        counts |= {key: rows, key | cell(settings.event, 1): events, key | cell(settings.event, 0): rows - events}
    return counts


def _choose_interval_ends(curve: SurvivalCurve, min_count: int, *, exact: bool) -> list[int]:
    """Return the grid positions at which the published intervals end.

    Neither an interval nor the rest of the follow-up may hold a small number of events or of censored rows. If the counts
    are suppressed, only events matter, and the curve ends before the number at risk becomes small.
    """
    counts = np.array([curve.events, curve.censored][: 1 + exact])
    last = int(np.flatnonzero(curve.at_risk)[-1])
    ends, start = [], 0
    for end in range(last):
        inside, later = counts[:, start : end + 1].sum(1), counts[:, end + 1 :].sum(1)
        is_long_enough = (end + 1 - start) * MAX_TIME_INTERVALS > last
        if (
            is_long_enough
            and inside[0]
            and curve.at_risk[end + 1] >= min_count
            and not has_small([inside, later], min_count)
        ):
            ends.append(end)
            start = end + 1
    # The estimate at the end of follow-up reveals how many were at risk then, if that number is small.
    remaining = curve.at_risk[last] - curve.events[last]
    return (
        [*ends, last]
        if remaining >= min_count or (exact and not has_small([remaining, curve.at_risk[last]], min_count))
        else ends
    )


def _format_time(time: float) -> str:
    return f"{time:g}" if math.isfinite(time) else "not reached"
