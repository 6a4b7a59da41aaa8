"""The sections about survival curves and Cox models."""

import math
from collections.abc import Iterator, Mapping
from dataclasses import astuple
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from swarmp2p.statistics.analyses.follow_up import FollowUp
from swarmp2p.statistics.analyses.regression_result import Estimate, HypothesisTest
from swarmp2p.statistics.analyses.results import StatisticsResults
from swarmp2p.statistics.analyses.settings import suggests_censoring
from swarmp2p.statistics.analyses.survival_result import CoxResult, SurvivalResult
from swarmp2p.statistics.report.coefficient_tables import ModelTables, describe_tests, describe_warnings
from swarmp2p.statistics.report.content import (
    Block,
    Notice,
    Plot,
    Record,
    Table,
    format_count,
    format_estimate,
    label_with_unit,
    tidy_estimate,
)
from swarmp2p.statistics.report.disclosure import REDACTED, Disclosure
from swarmp2p.statistics.survival.kaplan_meier import SurvivalCurve

MAX_RISK_TABLE_INTERVALS = 7
SURVIVAL_DECIMALS = 4


class _Step(NamedTuple):
    """A period of follow-up, and the pooled estimate at its end."""

    start: float
    end: float
    counts: tuple[int | None, ...]
    """The numbers at risk at the start, of events, and of censored rows."""
    survival: Estimate


def describe_survival(results: StatisticsResults, survival: SurvivalResult, rules: Disclosure) -> Iterator[Block]:
    """Yield the Kaplan-Meier curves, their tables and the log-rank tests."""
    follow_up, curves = FollowUp(results.plan), survival.kaplan_meier.curves
    yield from _describe_event(follow_up)
    of_model = survival.cox.warnings if survival.cox else ()
    yield from describe_warnings(results, (each for each in survival.warnings if each not in of_model), rules)
    group, time = survival.groups or "group", label_with_unit(follow_up.time)
    yield _describe_medians(curves, group, time, rules)
    yield _describe_follow_up(curves, group, time, rules)
    if follow_up.settings.times:
        yield _describe_chosen_times(curves, group, follow_up, rules)
    yield from _describe_curves(curves, survival.groups, follow_up, rules)
    support = min(int(curve.events.sum() or curve.at_risk[0]) for curve in curves.values())
    found = {"log-rank": survival.kaplan_meier.log_rank, "log-rank, stratified by site": survival.stratified_log_rank}
    tests = {name: HypothesisTest._make([*astuple(test), support]) for name, test in found.items() if test}
    yield from describe_tests("log_rank", "Tests of equal survival", "test", tests, rules)


def describe_cox_model(results: StatisticsResults, key: str, cox: CoxResult, rules: Disclosure) -> Iterator[Block]:
    """Yield a Cox model's size, concordance, predictors, hazard ratios and tests."""
    tables, is_shown = ModelTables(results, key, cox, rules), rules.allows(*cox.patients)
    yield from _describe_event(FollowUp(results.plan))
    yield from describe_warnings(results, cox.warnings, rules)
    numbers = tidy_estimate(cox.concordance if is_shown else None).values()
    yield tables.describe_size(
        {"C-index (95% CI)": format_estimate(cox.concordance) if is_shown else REDACTED},
        dict(zip(("concordance", "concordance.low", "concordance.high"), numbers, strict=True)),
        f"The C-index compares pairs of rows within each site{' and stratum' * bool(cox.strata)}.",
    )
    yield tables.describe_predictors()
    yield from tables.describe_coefficients()
    note = "Score tests for a hazard ratio that changes with time. A small p-value speaks against proportional hazards."
    yield from describe_tests(
        f"{tables.name}_proportional_hazards",
        "Tests of proportional hazards",
        "term",
        cox.proportional_hazards,
        rules,
        note,
    )
    if cox.ridge or tables.is_clustered:
        yield "Proportional hazards are not tested for a penalized or clustered model."
    elif results.plan.version == 1:
        yield "To test proportional hazards, repeat the analysis."


def _describe_event(follow_up: FollowUp) -> Iterator[Block]:
    settings, codes = (
        follow_up.settings,
        {"no": "no (0)", "yes": "yes (1)"} if follow_up.event.type == "boolean" else {},
    )
    yield (
        f"The event is {settings.event} = {' or '.join(codes.get(value, value) for value in follow_up.event_values)}, and "
        f"any other value means censoring. Follow-up is censored at {settings.time} = {settings.horizon:g}, so later "
        f"events are not counted."
    )
    if suggests_censoring(settings.event) and not settings.event_value:
        yield Notice(f"Check the event's value. The name {settings.event} suggests a column that marks censored rows.")


def _count_followed_times(curve: SurvivalCurve, rules: Disclosure) -> int:
    """Return the number of grid points at which enough patients are at risk for an estimate."""
    return int(np.count_nonzero(curve.at_risk >= max(1, rules.min_count)))


def _describe_medians(curves: Mapping[str, SurvivalCurve], group: str, time: str, rules: Disclosure) -> Table:
    rows, tidy = [], list[Record]()
    rules = _select_size_rules(curves, rules)
    for name, curve in curves.items():
        size, followed = rules.count(int(curve.at_risk[0])), curve.times[: _count_followed_times(curve, rules)]
        events = rules.count(int(curve.events.sum())) if size else None
        times = [
            each if events is not None and (math.isinf(each) or each in followed) else None
            for each in (curve.median, *curve.median_interval())
        ]
        texts = [REDACTED if each is None else f"{each:g}" if math.isfinite(each) else "not reached" for each in times]
        rows.append(
            [
                name,
                format_count(size),
                format_count(events),
                REDACTED if events is None else "{} ({} to {})".format(*texts),
            ]
        )
        tidy.append(
            {
                "strata": name,
                "nobs": size,
                "nevent": events,
                **dict(zip(("median", "conf.low", "conf.high"), times, strict=True)),
            }
        )
    return Table(
        "survival_groups",
        "Median survival",
        [group, "rows", "events", f"median survival in {time} (95% CI)"],
        rows,
        tidy=tidy,
    )


def _select_size_rules(curves: Mapping[str, SurvivalCurve], rules: Disclosure) -> Disclosure:
    return rules.unrounded(*(int(own.sum()) for curve in curves.values() for own in (curve.events, curve.censored)))


def _describe_follow_up(curves: Mapping[str, SurvivalCurve], group: str, time: str, rules: Disclosure) -> Table:
    named = [*curves.items()]
    if len(named) > 1:
        totals = np.sum([(curve.at_risk, curve.events, curve.censored) for curve in curves.values()], axis=0)
        named.insert(0, ("all", SurvivalCurve(named[0][1].times, *totals)))
    rows = []
    tidy: list[Record] = []
    for name, curve in named:
        median = curve.median_follow_up
        is_shown = rules.allows(int(curve.censored.sum() or curve.at_risk[0]))
        text = "not reached" if math.isinf(median) else "at least " * bool(median == curve.times[-1]) + f"{median:g}"
        rows.append([name, text if is_shown else REDACTED])
        tidy.append({"strata": name, "median": median if is_shown and median < curve.times[-1] else None})
    note = "The median of the reverse Kaplan-Meier curve, up to the horizon."
    return Table("follow_up", "Median follow-up", [group, f"median of {time}"], rows, note, tidy=tidy)


def _find_chosen_times(curve: SurvivalCurve, follow_up: FollowUp, rules: Disclosure) -> dict[int, bool]:
    """Return the position of each of the `times`, and whether enough patients and events lie behind its estimate."""
    is_shown = {}
    start = 0
    for index in sorted({int(np.abs(curve.times - time).argmin()) for time in follow_up.settings.times}):
        events = rules.count(int(curve.events[start : index + 1].sum()))
        is_shown[index] = events is not None and rules.allows(int(curve.at_risk[index]))
        start = index + 1 if is_shown[index] else start
    return is_shown


def _estimate_survival(curve: SurvivalCurve, rules: Disclosure) -> list[Estimate]:
    points = zip(curve.survival.tolist(), *(bound.tolist() for bound in curve.interval()), strict=True)
    shown = ([rules.shorten(number, SURVIVAL_DECIMALS) for number in point] for point in points)
    return [Estimate(value, low, high) if low < high else Estimate(value) for value, low, high in shown]


def _describe_chosen_times(
    curves: Mapping[str, SurvivalCurve], group: str, follow_up: FollowUp, rules: Disclosure
) -> Table:
    rows = []
    tidy: list[Record] = []
    for name, curve in curves.items():
        estimates = _estimate_survival(curve, rules)
        for index, is_shown in _find_chosen_times(curve, follow_up, rules).items():
            estimate = estimates[index] if is_shown and not math.isnan(estimates[index].value) else None
            rows.append([name, f"{curve.times[index]:g}", format_estimate(estimate) if is_shown else REDACTED])
            tidy.append({"strata": name, "time": float(curve.times[index]), **tidy_estimate(estimate)})
    head = [group, label_with_unit(follow_up.time), "survival (95% CI)"]
    note = "An estimate is redacted if few patients are at risk, or a few events separate it from the previous one."
    return Table("survival_times", "Survival at chosen times", head, rows, note * (not rules.is_exact), 2, tidy=tidy)


def _list_steps(curve: SurvivalCurve, follow_up: FollowUp, rules: Disclosure) -> list[_Step]:
    """Return steps that each have enough events, except where the curve must pass through a value of the tables."""
    followed = _count_followed_times(curve, rules)
    fixed = {index + 1 for index, is_shown in _find_chosen_times(curve, follow_up, rules).items() if is_shown}
    if rules.allows(int(curve.events.sum())):
        fixed.add(int(np.searchsorted(curve.times, curve.median)) + 1)
    ends = {0, *(end for end in fixed if end <= followed)}
    for start, stop in pairwise([*sorted(ends), followed]):
        ends |= {start + run.stop for run in rules.merge_bins(curve.events[start:stop].tolist())}
    if not curve.events[max(ends) : followed].any():
        ends.add(followed)
    runs = [slice(*bounds) for bounds in pairwise(sorted(ends))]
    times = [0.0, *curve.times.tolist()]
    estimates = _estimate_survival(curve, rules)
    steps = []
    for run in runs:
        counts = curve.at_risk[run.start], curve.events[run].sum(), curve.censored[run].sum()
        estimate = estimates[run.stop - 1]
        steps.append(
            _Step(times[run.start], times[run.stop], tuple(rules.count(int(count)) for count in counts), estimate)
        )
    return steps


def _describe_curves(
    curves: Mapping[str, SurvivalCurve], groups: str | None, follow_up: FollowUp, rules: Disclosure
) -> Iterator[Block]:
    group = groups or "group"
    time = label_with_unit(follow_up.time)
    series, rows, tidy = dict[str, list[tuple[float, ...]]](), [], list[Record]()
    for name, curve in curves.items():
        for start, end, counts, estimate in _list_steps(curve, follow_up, rules):
            point = (end, *(estimate.value if number is None else number for number in estimate))
            series.setdefault(name, [(0.0, 1.0, 1.0, 1.0)]).append(point)
            rows.append([name, f"{start:g} to {end:g}", *map(format_count, counts), format_estimate(estimate)])
            sizes = dict(zip(("n.risk", "n.event", "n.censor"), counts, strict=True))
            tidy.append({"time": end, **sizes, **tidy_estimate(estimate), "strata": name, "start": start})
    if omitted := [name for name in curves if name not in series]:
        yield Notice(f"These groups have too few patients or events for a curve: {', '.join(omitted)}.")
    if not series:
        return
    at_risk, caption = _count_at_risk(curves, follow_up, rules), "Kaplan-Meier curves, with 95% confidence bands."
    if not rules.is_exact:
        caption += (
            f" Each step combines at least {rules.min_count} events, and drops to the pooled estimate at the last of them. "
            "A step also ends at the median and at each chosen time, and can then have fewer. "
            "Between steps, the pooled curve lies between the two levels, and the band spans both levels' intervals. "
            f"A curve ends when fewer than {rules.min_count} patients are at risk, or too few events remain."
        )
    yield Plot(
        "survival",
        "survival",
        caption,
        series,
        time,
        {name: at_risk[name] for name in series},
        groups or "",
    )
    head = [group, time, "at risk", "events", "censored", "survival at the end (95% CI)"]
    yield Table("survival", "Kaplan-Meier estimates", head, rows, is_plot_data=True, tidy=tidy)
    tidy = [
        {"time": tick, "n.risk": count, "strata": name} for name, own in at_risk.items() for tick, count in own.items()
    ]
    rows = [[name, *map(format_count, own.values())] for name, own in at_risk.items()]
    head = [group, *(f"{tick:g}" for tick in next(iter(at_risk.values())))]
    yield Table("survival_at_risk", "Numbers at risk", head, rows, is_plot_data=True, tidy=tidy)


def _count_at_risk(
    curves: Mapping[str, SurvivalCurve], follow_up: FollowUp, rules: Disclosure
) -> dict[str, dict[float, int | None]]:
    """Return each group's numbers at risk at time 0 and at evenly spaced points of the grid."""
    last = max(_count_followed_times(curve, rules) for curve in curves.values())
    regular = np.flatnonzero(np.isin(follow_up.grid[:last], follow_up.regular_grid)).tolist()
    rules = _select_size_rules(curves, rules)
    strides = (factor * 10**power for power in range(5) for factor in (1, 2, 5))
    stride = next(stride for stride in strides if stride * MAX_RISK_TABLE_INTERVALS >= len(regular))
    ticks = {0.0: 0} | {float(follow_up.grid[index]): index for index in regular[stride - 1 :: stride]}
    return {
        name: {tick: rules.count(int(curve.at_risk[index])) for tick, index in ticks.items()}
        for name, curve in curves.items()
    }
