"""Kaplan-Meier curves and the log-rank test, computed from each group's event and censoring counts per time."""

import math
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.common.files import require_safe_output_path
from swarmp2p.core.errors import ConfigError, SchemaMismatch
from swarmp2p.statistics.survival.fixed_point_sums import COUNT_FIXED_POINT_FORMAT, FloatArray
from swarmp2p.statistics.survival.follow_up_data import (
    SiteTimeToEventData,
    SurvivalAnalysisSampleSizes,
    critical_z_value,
    parse_time_grid,
    require_one_value_per_subject,
    sum_over_risk_sets,
)
from swarmp2p.statistics.survival.learner import (
    AnalysisProgress,
    FederatedStatisticalAnalysis,
    NamedArrays,
    SharedAnalysisSettings,
    SummaryStatisticsLearner,
    TensorShapesAndFormats,
    WeightsOrPath,
    load_weights,
)
from swarmp2p.statistics.survival.log_rank import LogRankTestResult as LogRankTestResult
from swarmp2p.statistics.survival.log_rank import log_rank_sums, log_rank_test

if TYPE_CHECKING:
    from matplotlib.figure import Figure

KAPLAN_MEIER_ANALYSIS_NAME = "Kaplan-Meier"
DEFAULT_SUBJECT_GROUP_NAME = "all"
"""The name of the only group when cases are not grouped."""


@dataclass(frozen=True, slots=True, eq=False)
class SurvivalCurve:
    """The Kaplan-Meier curve of one group. Each array has one value per grid time."""

    times: FloatArray
    at_risk: NDArray[np.int64]
    events: NDArray[np.int64]
    censored: NDArray[np.int64]

    @property
    def survival(self) -> FloatArray:
        """The estimated fraction without an event up to and including each time, or NaN beyond the longest follow-up."""
        survival = np.cumprod(1 - self.events / np.maximum(self.at_risk, 1))
        return np.where((self.at_risk > 0) | (survival == 0), survival, np.nan)

    @property
    def standard_error(self) -> FloatArray:
        """The standard error of `survival` by Greenwood's formula, or NaN where `survival` is 0."""
        at_risk = self.at_risk.astype(np.float64)
        with np.errstate(divide="ignore", invalid="ignore"):
            error: FloatArray = self.survival * np.sqrt(np.cumsum(self.events / (at_risk * (at_risk - self.events))))
        return error

    def interval(self, level: float = 0.95) -> tuple[FloatArray, FloatArray]:
        """Return the lower and upper confidence bounds of `survival` at each time.

        They use Greenwood's formula on the log(-log) scale, so they stay between 0 and 1.
        """
        survival = self.survival
        with np.errstate(divide="ignore", invalid="ignore"):
            power = np.exp(critical_z_value(level) * self.standard_error / (survival * -np.log(survival)))
            return survival**power, survival ** (1 / power)

    @property
    def median(self) -> float:
        """The first time at which `survival` is 0.5 or less, or infinity if there is none."""
        return self._first_time_at_half(self.survival)

    @property
    def median_follow_up(self) -> float:
        """The median of the reverse Kaplan-Meier curve, which swaps events and censoring, or infinity if there is none."""
        return SurvivalCurve(self.times, self.at_risk, self.censored, self.events).median

    def median_interval(self, level: float = 0.95) -> tuple[float, float]:
        """Return the Brookmeyer-Crowley confidence interval of the median survival time."""
        lower, upper = self.interval(level)
        return min(self._first_time_at_half(lower), self.median), self._first_time_at_half(upper)

    def _first_time_at_half(self, curve: FloatArray) -> float:
        return float(self.times[curve <= 0.5 + 1e-12].min(initial=math.inf))


@dataclass(frozen=True, slots=True, eq=False)
class KaplanMeier(SurvivalAnalysisSampleSizes):
    """The Kaplan-Meier survival curves of all sites' subjects combined. Printing it shows a summary table."""

    curves: Mapping[str, SurvivalCurve]
    """The curve of each group, by the group's name as a string. Without groups, the only key is `"all"`."""

    @property
    def log_rank(self) -> LogRankTestResult | None:
        """The log-rank test across the groups, or `None` if there is nothing to compare."""
        at_risk = np.array([curve.at_risk for curve in self.curves.values()], np.float64)
        events = np.array([curve.events for curve in self.curves.values()], np.float64)
        return log_rank_test(log_rank_sums(at_risk, events))

    def plot(self, path: str | Path | None = None, *, unit: str = "time") -> "Figure":
        """Plot the curves with their 95% confidence intervals, and the numbers at risk below them.

        Args:
            path: A file to write, in the format of its extension (`.pdf`, `.svg` or `.png`). With `None`, no file is
                written.
            unit: The unit of the times, such as `"months"`.

        Returns:
            The matplotlib figure.

        Raises:
            ConfigError: If matplotlib (the `plot` extra) is not installed.
        """
        require_package_extra_installed("plot", "matplotlib")
        from swarmp2p.ml.plots import plot_survival_curves, save_figure

        series = {name: (curve.survival, *curve.interval(), curve.at_risk) for name, curve in self.curves.items()}
        figure = plot_survival_curves(next(iter(self.curves.values())).times, series, unit)
        if path is not None:
            save_figure(figure, require_safe_output_path(Path(path)))
        return figure

    def __str__(self) -> str:
        width = max(map(len, ["group", *self.curves]))
        lines = [
            self.heading(KAPLAN_MEIER_ANALYSIS_NAME),
            f"{'group':<{width}}    cases   events   median  95% interval",
        ]
        for name, curve in self.curves.items():
            times = (curve.median, *curve.median_interval())
            median, lower, upper = (f"{time:g}" if math.isfinite(time) else "-" for time in times)
            lines.append(
                f"{name:<{width}} {curve.at_risk[0]:>8} {curve.events.sum():>8} {median:>8}  {lower} to {upper}"
            )
        if test := self.log_rank:
            lines.append(f"log-rank: chi2({test.degrees_of_freedom}) = {test.statistic:.2f}, p = {test.p_value:.2g}")
        return "\n".join(lines)


class KaplanMeierAnalysis(FederatedStatisticalAnalysis[KaplanMeier]):
    """An analysis that builds Kaplan-Meier curves from the event and censoring counts of a single round."""

    def sum_layout(self) -> TensorShapesAndFormats:
        return dict.fromkeys(
            ("events", "censored"), ((len(self.plan.names), len(self.plan.times)), COUNT_FIXED_POINT_FORMAT)
        )

    def advance(
        self, state: NamedArrays, sums: NamedArrays, counted: SurvivalAnalysisSampleSizes, cohort: int
    ) -> AnalysisProgress[KaplanMeier]:
        events, censored, times = sums["events"], sums["censored"], np.array(self.plan.times)
        counts = np.stack([sum_over_risk_sets(events + censored), events, censored], axis=1).astype(np.int64)
        curves = {
            name: SurvivalCurve(times, *group_counts)
            for name, group_counts in zip(self.plan.names, counts, strict=True)
        }
        return AnalysisProgress(KaplanMeier(**asdict(counted), curves=curves))


def count_by_group_and_time(cases: SiteTimeToEventData, group_index: NDArray[Any], groups: int) -> NamedArrays:
    """Return the numbers of `events` and of `censored` subjects, with one row per group and one column per time."""
    return {
        name: np.array([cases.sum_by_time(selected & (group_index == index)) for index in range(groups)])
        for name, selected in (("events", cases.event), ("censored", ~cases.event))
    }


class KaplanMeierLearner(SummaryStatisticsLearner[KaplanMeier]):
    """A learner that computes the Kaplan-Meier curves of all sites' cases in one round that includes every site.

    It discloses how many of this site's cases in each group had the event or were censored at each time. Call
    `result()` for the curves.

    Args:
        time: The follow-up time of each local case.
        event: 1 or `True` if the follow-up ended in the event, and 0 if the case is censored.
        group: The group of each case. With `None`, all cases form one curve.
        sites: The number of members that have cases.
        times: The time grid that all sites agreed on. An event's time is rounded up to the grid, and a censored one to
            the nearest point. Times beyond its end are censored there.
        groups: All groups that any site may have, in the same order at all sites. Defaults to the categories of
            `group`.

    Raises:
        ConfigError: If a value is missing or invalid.

    Example:
        ```python
        learner = KaplanMeierLearner(months, died, arm, sites=3, times=range(1, 61), groups=["A", "B"])
        # After the swarm has stopped:
        print(learner.result())
        ```
    """

    def __init__(
        self, time: Any, event: Any, group: Any = None, *, sites: int, times: Any, groups: Iterable[Any] | None = None
    ) -> None:
        cases = SiteTimeToEventData(time, event, parse_time_grid(times))
        names, group_index = _group_names_and_indices(group, groups, len(cases))
        analysis = KaplanMeierAnalysis(
            SharedAnalysisSettings(KAPLAN_MEIER_ANALYSIS_NAME, sites, names, (*cases.times.tolist(),))
        )
        self._local_sums = {"counts": cases.counts, **count_by_group_and_time(cases, group_index, len(names))}
        super().__init__(analysis, np.column_stack([cases.raw, group_index]), classes=names)

    def _compute_sums(self, state: NamedArrays) -> NamedArrays:
        return self._local_sums


def _group_names_and_indices(
    group: Any, groups: Iterable[Any] | None, cases: int
) -> tuple[tuple[str, ...], NDArray[np.int64]]:
    """Return the names of the subject groups that each get a survival curve, and the index of each subject's group."""
    if group is None:
        if groups is not None:
            raise ConfigError(
                "`groups` was passed without `group`.", "Also pass `group`, with each subject's group label."
            )
        return (DEFAULT_SUBJECT_GROUP_NAME,), np.zeros(cases, np.int64)
    if groups is None:
        groups = getattr(getattr(group, "dtype", None), "categories", None)
    if not isinstance(groups, Iterable) or isinstance(groups, str | set | frozenset):
        raise ConfigError(
            f"Invalid value for `groups`: {groups!r:.60}.",
            "Pass a list of all group labels that any site may have, in the same order at every site.",
        )
    group_list, values = [*groups], np.asarray(group, object)
    indices = {name: index for index, name in enumerate(group_list)}
    if len({*map(str, indices)}) < len(group_list):
        raise ConfigError(f"`groups` contains a duplicate label: {group_list!r:.200}.", "List each group once.")
    if values.ndim != 1:
        raise ConfigError(
            f"`group` must be one-dimensional, but has the shape {values.shape}.", "Pass one group label per subject."
        )
    require_one_value_per_subject("group", len(values), cases)
    try:
        return (*map(str, group_list),), np.array([indices[value] for value in values])
    except KeyError as error:
        raise ConfigError(
            f"`group` contains the label {error.args[0]!r}, which is not in `groups` "
            f"({', '.join(map(str, group_list)):.200}).",
            "Add the label to `groups` at every site, or exclude those subjects.",
        ) from None


def read_kaplan_meier(model: WeightsOrPath) -> KaplanMeier:
    """Read the Kaplan-Meier curves from a swarm's last merged model.

    Args:
        model: The merged weights, or the path of their file.

    Returns:
        The curves of all sites' cases.

    Raises:
        SwarmError: If the model holds no Kaplan-Meier result. The message explains why.
    """
    weights = load_weights(model)
    plan = SharedAnalysisSettings.from_weights(weights)
    if plan.analysis != KAPLAN_MEIER_ANALYSIS_NAME:
        raise SchemaMismatch(
            f"This model contains a {plan.analysis!r} analysis, not Kaplan-Meier curves.", "Read it with read_cox()."
        )
    return KaplanMeierAnalysis(plan).decode_model(weights).result()
