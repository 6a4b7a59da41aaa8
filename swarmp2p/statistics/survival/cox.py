"""Learners for Cox proportional hazards models, which compute a site's sums for each round."""

import math
from dataclasses import replace
from typing import Any

import numpy as np

from swarmp2p.core.errors import ConfigError, SchemaMismatch
from swarmp2p.ml.metrics import MIN_CLASS_SIZE_TO_DISCLOSE
from swarmp2p.statistics.survival.cox_model import CoxModel
from swarmp2p.statistics.survival.design_matrix import design_matrix
from swarmp2p.statistics.survival.fixed_point_sums import WIDE_RANGE_FIXED_POINT_FORMAT, FloatArray
from swarmp2p.statistics.survival.follow_up_data import (
    SiteTimeToEventData,
    parse_time_grid,
    require_one_value_per_subject,
)
from swarmp2p.statistics.survival.learner import (
    NamedArrays,
    SharedAnalysisSettings,
    SummaryStatisticsLearner,
    WeightsOrPath,
    load_weights,
)
from swarmp2p.statistics.survival.newton import PooledCoxAnalysis, StratifiedCoxAnalysis
from swarmp2p.statistics.survival.partial_likelihood import cumulative_hazard

TIED_EVENT_TIME_METHODS = ("efron", "breslow")


class _CoxLearner(SummaryStatisticsLearner[CoxModel]):
    """The base class of the pooled and the stratified Cox learner."""

    def __init__(
        self,
        x: Any,
        cases: SiteTimeToEventData,
        grid: FloatArray | None,
        sites: int,
        ties: str,
        penalty: float,
        min_count: int,
    ) -> None:
        if not (isinstance(min_count, int | np.integer) and min_count >= 1):
            raise ConfigError(f"Invalid value for `min_count`: {min_count!r:.60}.", "Pass a positive integer.")
        if ties not in TIED_EVENT_TIME_METHODS:
            raise ConfigError(f"Invalid value for `ties`: {ties!r:.60}.", 'Pass "efron" or "breslow".')
        if not (isinstance(penalty, int | float | np.number) and 0 <= penalty < math.inf):
            raise ConfigError(
                f"Invalid value for `penalty`: {penalty!r:.60}.", "Pass a non-negative number, such as 1."
            )
        self._x, names = design_matrix(x)
        require_one_value_per_subject("x", len(self._x), len(cases))
        if not names:
            raise ConfigError(
                "The Cox model's covariate table `x` has no columns.",
                "Pass at least one covariate, or use KaplanMeierLearner for survival curves without covariates.",
            )
        with np.errstate(over="ignore"):
            moments = np.array([self._x.sum(axis=0), (self._x**2).sum(axis=0)])
        for name in (
            name
            for name, column_moments in zip(names, moments.T, strict=True)
            if not WIDE_RANGE_FIXED_POINT_FORMAT.can_represent(column_moments)
        ):
            raise ConfigError(
                f"Column {name} has values that are too large to be summed exactly across sites.",
                "At every site, convert the column to a larger unit, such as kilograms instead of grams.",
            )
        self._survival_cases, self._constant_sums = cases, {"counts": cases.counts, "moments": moments}
        analysis_type, times = (StratifiedCoxAnalysis, ()) if grid is None else (PooledCoxAnalysis, (*grid.tolist(),))
        analysis = analysis_type(SharedAnalysisSettings(analysis_type.NAME, sites, names, times, ties, float(penalty)))
        self._step_sums, self._min_count = analysis.step_sums, min_count
        super().__init__(analysis, np.column_stack([cases.raw, self._x]), columns=names)

    def _compute_sums(self, state: NamedArrays) -> NamedArrays:
        min_count = self._min_count if self._analysis.plan.sites > 1 else 1
        return {**self._constant_sums, **self._step_sums(self._survival_cases, self._x, state, min_count)}


class CoxLearner(_CoxLearner):
    """A learner that fits a Cox proportional hazards model to all sites' subjects (cases), with one baseline hazard and
    risk sets across sites.

    It discloses sums of the covariates over the cases whose follow-up ends at each time. If that is only one case, the
    sums are that case's values (see docs/guides/training/survival.md). Call `result()` for the fitted model.

    Args:
        x: A table with one row per local case and the same columns at all sites. Each category of a categorical column
            is compared with the first.
        time: The follow-up time of each case.
        event: 1 or `True` if the follow-up ended in the event, and 0 if the case is censored.
        sites: The number of members that have cases.
        times: The time grid that all sites agreed on. An event's time is rounded up to the grid, and a censored one to
            the nearest point. Times beyond its end are censored there.
        ties: The method for events at the same time, `"efron"` or `"breslow"`.
        penalty: The strength of a ridge penalty on the standardized coefficients, like `theta` of R's `ridge`.
        min_count: The site withholds sums that the coefficients concentrate on fewer cases. Sites may differ in this.

    Raises:
        ConfigError: If a value is missing or invalid.

    Example:
        ```python
        learner = CoxLearner(table[["age", "stage"]], table["months"], table["died"], sites=3, times=range(1, 61))
        # After the swarm has stopped:
        print(learner.result())
        ```
    """

    def __init__(
        self,
        x: Any,
        time: Any,
        event: Any,
        *,
        sites: int,
        times: Any,
        ties: str = "efron",
        penalty: float = 0,
        min_count: int = MIN_CLASS_SIZE_TO_DISCLOSE,
    ) -> None:
        grid = parse_time_grid(times)
        super().__init__(x, SiteTimeToEventData(time, event, grid), grid, sites, ties, penalty, min_count)


class StratifiedCoxLearner(_CoxLearner):
    """A learner that fits a Cox proportional hazards model to all sites' subjects (cases), with a separate baseline
    hazard for each site.

    It discloses the site's log-likelihood and its derivatives, and no statistics for individual time points, so it
    needs no time grid. Call `result()` for the fitted model.

    Args:
        x: A table with one row per local case, as in `CoxLearner`.
        time: The follow-up time of each case.
        event: 1 or `True` if the follow-up ended in the event, and 0 if the case is censored.
        sites: The number of members that have cases.
        ties: The method for events at the same time, `"efron"` or `"breslow"`.
        penalty: The strength of a ridge penalty on the standardized coefficients.
        min_count: The site withholds sums that the coefficients concentrate on fewer cases. Sites may differ in this.

    Raises:
        ConfigError: If a value is missing or invalid.
    """

    def __init__(
        self,
        x: Any,
        time: Any,
        event: Any,
        *,
        sites: int,
        ties: str = "efron",
        penalty: float = 0,
        min_count: int = MIN_CLASS_SIZE_TO_DISCLOSE,
    ) -> None:
        super().__init__(x, SiteTimeToEventData(time, event, None), None, sites, ties, penalty, min_count)

    def result(self) -> CoxModel:
        """Return the fitted Cox model with this site's baseline hazard.

        Raises:
            SwarmError: If there is no result. The message explains why.
        """
        model, cases = super().result(), self._survival_cases
        risk = model.relative_risks(self._x)
        hazard = cumulative_hazard(cases.sum_by_time(cases.event), cases.sum_by_time(risk))
        return replace(model, times=cases.times, baseline_hazard=hazard)


def read_cox(model: WeightsOrPath) -> CoxModel:
    """Read the fitted Cox model from a swarm's last merged model.

    Args:
        model: The merged weights, or the path of their file.

    Returns:
        The fitted model. A stratified model has no baseline hazard, because that stays at each site.

    Raises:
        SwarmError: If the model holds no Cox result. The message explains why.
    """
    weights = load_weights(model)
    plan = SharedAnalysisSettings.from_weights(weights)
    for analysis_type in (PooledCoxAnalysis, StratifiedCoxAnalysis):
        if plan.analysis == analysis_type.NAME:
            return analysis_type(plan).decode_model(weights).result()
    raise SchemaMismatch(
        f"This model contains a {plan.analysis!r} analysis, not a Cox model.", "Read it with read_kaplan_meier()."
    )
