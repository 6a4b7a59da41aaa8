"""The result of a built-in survival analysis. All values are exact, and small counts are not redacted."""

from collections.abc import Mapping
from dataclasses import dataclass

from swarmp2p.statistics.analyses.regression_result import (
    Coefficient,
    Estimate,
    GroupSize,
    HypothesisTest,
    ModelWarning,
    RowFlow,
    SubgroupEffect,
)
from swarmp2p.statistics.survival.kaplan_meier import KaplanMeier, LogRankTestResult


@dataclass(frozen=True, slots=True, eq=False)
class CoxResult:
    """A Cox proportional hazards model that was fitted to the complete rows of all sites.

    Attributes:
        size: The numbers of complete rows and of events up to the horizon.
        excluded_rows: The number of rows that were not analyzed.
        coefficients: The predictors' terms in the order of the settings. `Coefficient.ratio` is the hazard ratio.
        category_sizes: The size of every category, including the reference, by categorical or Boolean predictor.
        stratified: Whether each site has its own baseline hazard.
        ties: The method for events at the same time, "efron" or "breslow".
        ridge: The strength of the ridge penalty.
        log_likelihood: The partial log-likelihood, without the penalty.
        concordance: Harrell's C-index over the pairs of rows within each site, or None if no pair is comparable.
        two_valued: A lower bound on the events of either value, for each numeric predictor that holds two consecutive
            integers, such as 0 and 1.
        flow: The rows that were read, excluded and analyzed.
        patients: The numbers of analyzed patients and of those with an event.
        joint_tests: The Wald test of each effect that has several coefficients.
        proportional_hazards: The test of each effect, and of "all terms". It is empty for a penalized or clustered
            model, and in version 1.
        warnings: The warnings that a reader of the model needs.
        strata: The columns by which the baseline hazard differs within each site.
        subgroup_effects: The effect of each predictor of an interaction within the categories of the others.
    """

    size: GroupSize
    excluded_rows: int
    coefficients: tuple[Coefficient, ...]
    category_sizes: Mapping[str, Mapping[str, GroupSize]]
    stratified: bool
    ties: str
    ridge: float
    log_likelihood: float
    concordance: Estimate | None
    two_valued: Mapping[str, int]
    flow: RowFlow
    patients: tuple[int, ...]
    joint_tests: Mapping[str, HypothesisTest]
    proportional_hazards: Mapping[str, HypothesisTest]
    warnings: tuple[ModelWarning, ...]
    strata: tuple[str, ...] = ()
    subgroup_effects: tuple[SubgroupEffect, ...] = ()


@dataclass(frozen=True, slots=True, eq=False)
class SurvivalResult:
    """Kaplan-Meier curves, log-rank tests and an optional Cox model.

    Attributes:
        kaplan_meier: The curves by category of `groups`, or one curve named "all". Categories without rows have no
            curve. The curves hold exact counts for each point of the time grid, and their steps reveal those counts.
            `kaplan_meier.log_rank` is the unstratified log-rank test.
        groups: The name of the column by which the curves are compared, if any.
        excluded_rows: The number of rows that are in no curve.
        stratified_log_rank: The log-rank test stratified by site, or None if no site has groups to compare.
        cox: The Cox model, or None if the settings name no predictors or a warning says why it cannot be fitted.
        warnings: The warnings that a reader of the analysis needs.
        flow: The rows that were read, excluded and included in the curves.
        event_values: The values of the event column that count as an event.
    """

    kaplan_meier: KaplanMeier
    groups: str | None
    excluded_rows: int
    stratified_log_rank: LogRankTestResult | None
    cox: CoxResult | None
    warnings: tuple[ModelWarning, ...]
    flow: RowFlow
    event_values: tuple[str, ...]
