"""The sections about survival curves and Cox models."""

import math
from collections.abc import Iterator, Mapping
from dataclasses import astuple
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
    yield from _describe_curves(curves, group, time, rules)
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
        "The C-index compares pairs of rows within each site.",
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
        yield "To test proportional hazards, repeat the analysis with `version = 2` in analysis.toml."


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


def _list_steps(curve: SurvivalCurve, rules: Disclosure) -> list[_Step]:
    """Return steps that each have enough events, followed by any period without events."""
    followed = _count_followed_times(curve, rules)
    runs = rules.merge_bins(curve.events[:followed].tolist())
    covered = runs[-1].stop if runs else 0
    if covered < followed and not curve.events[covered:followed].any():
        runs.append(slice(covered, followed))
    times, estimates, steps = [0.0, *curve.times.tolist()], np.array([curve.survival, *curve.interval()]), []
    for run in runs:
        counts = curve.at_risk[run.start], curve.events[run].sum(), curve.censored[run].sum()
        value, low, high = (rules.shorten(number, SURVIVAL_DECIMALS) for number in estimates[:, run.stop - 1])
        estimate = Estimate(value, low, high) if low < high else Estimate(value)
        steps.append(
            _Step(times[run.start], times[run.stop], tuple(rules.count(int(count)) for count in counts), estimate)
        )
    return steps


def _describe_curves(curves: Mapping[str, SurvivalCurve], group: str, time: str, rules: Disclosure) -> Iterator[Block]:
    series, rows, tidy = dict[str, list[tuple[float, ...]]](), [], list[Record]()
    for name, curve in curves.items():
        for start, end, counts, estimate in _list_steps(curve, rules):
            point = (end, *(estimate.value if number is None else number for number in estimate))
            series.setdefault(name, [(0.0, 1.0, 1.0, 1.0)]).append(point)
            rows.append([name, f"{start:g} to {end:g}", *map(format_count, counts), format_estimate(estimate)])
            sizes = dict(zip(("n.risk", "n.event", "n.censor"), counts, strict=True))
            tidy.append({"time": end, **sizes, **tidy_estimate(estimate), "strata": name, "start": start})
    if omitted := [name for name in curves if name not in series]:
        yield Notice(f"These groups have too few patients or events for a curve: {', '.join(omitted)}.")
    if not series:
        return
    at_risk, caption = _count_at_risk(curves, rules), "Kaplan-Meier curves, with 95% confidence bands."
    if not rules.is_exact:
        caption += (
            f" Each step combines at least {rules.min_count} events, and drops to the pooled estimate at the last of them. "
            "Between steps, the pooled curve lies between the two levels, and the band spans both levels' intervals. "
            f"A curve ends when fewer than {rules.min_count} patients are at risk."
        )
    yield Plot("survival", "survival", caption, series, time, {name: at_risk[name] for name in series})
    head = [group, time, "at risk", "events", "censored", "survival at the end (95% CI)"]
    yield Table("survival", "Kaplan-Meier estimates", head, rows, is_plot_data=True, tidy=tidy)
    tidy = [
        {"time": tick, "n.risk": count, "strata": name} for name, own in at_risk.items() for tick, count in own.items()
    ]
    rows = [[name, *map(format_count, own.values())] for name, own in at_risk.items()]
    head = [group, *(f"{tick:g}" for tick in next(iter(at_risk.values())))]
    yield Table("survival_at_risk", "Numbers at risk", head, rows, is_plot_data=True, tidy=tidy)


def _count_at_risk(curves: Mapping[str, SurvivalCurve], rules: Disclosure) -> dict[str, dict[float, int | None]]:
    """Return each group's numbers at risk at time 0 and at evenly spaced points of the grid."""
    times = next(iter(curves.values())).times.tolist()
    followed = max(_count_followed_times(curve, rules) for curve in curves.values())
    strides = (factor * 10**power for power in range(5) for factor in (1, 2, 5))
    stride = next(stride for stride in strides if stride * MAX_RISK_TABLE_INTERVALS >= followed)
    ticks = {0.0: 0} | {times[index]: index for index in range(stride - 1, followed, stride)}
    return {
        name: {tick: rules.count(int(curve.at_risk[index])) for tick, index in ticks.items()}
        for name, curve in curves.items()
    }
