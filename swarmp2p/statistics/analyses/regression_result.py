"""The result of a regression and its parts. All values are exact, and small counts are not redacted."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal, NamedTuple

import numpy as np

from swarmp2p.ml.calibration import CalibrationTotals


class Estimate(NamedTuple):
    """A point estimate with the bounds of its 95% confidence interval, which are None if it has no valid interval."""

    value: float
    low: float | None = None
    high: float | None = None


@dataclass(frozen=True, slots=True)
class Term:
    """One column of a design matrix: the intercept, a numeric predictor, a category's indicator, or a site's indicator.

    Attributes:
        column: The predictor's name in the data dictionary. It is empty for the intercept and for a site effect.
        category: The category that the term indicates, or None unless the predictor is categorical or Boolean.
        reference: The category with which `category` is compared.
        site: The index of the site that the term compares with site 0, or None unless the term is a site effect.
        expression: The name of a transformed column, such as `log(nodes)`.
        contrast: What the coefficient of a transformed column compares, such as "per 10 years".
        parts: The terms whose product an interaction is. Its `column` joins their names with colons.
    """

    column: str = ""
    category: str | None = None
    reference: str | None = None
    site: int | None = None
    expression: str = ""
    contrast: str = ""
    parts: tuple["Term", ...] = ()

    @property
    def is_intercept(self) -> bool:
        """Whether the term is the intercept."""
        return not self.column and self.site is None

    def __str__(self) -> str:
        if self.parts:
            return " × ".join(map(str, self.parts))
        if self.site is not None:
            return f"site {self.site} vs site 0"
        if self.category is not None:
            return f"{self.column}={self.category} vs {self.reference}"
        return self.expression or self.column or "intercept"


@dataclass(frozen=True, slots=True)
class Coefficient:
    """The coefficient of one term, per unit of the original column.

    Attributes:
        term: The term to which the coefficient belongs.
        estimate: The coefficient, or None if it cannot be estimated. A ridge estimate has no interval.
        standard_error: The standard error, or None if there is no interval.
        p_value: The two-sided p-value of the test that the coefficient is 0, or None if there is no interval.
        support: The smallest count of patients, or of patients with or without an event, on which the estimate rests.
    """

    term: Term
    estimate: Estimate | None
    standard_error: float | None = None
    p_value: float | None = None
    support: int = 0

    @property
    def ratio(self) -> Estimate | None:
        """The exponentiated estimate, which is an odds, rate or hazard ratio. It has no meaning in a linear model."""
        if self.estimate is None:
            return None
        value, low, high = self.estimate
        with np.errstate(over="ignore"):
            if low is None or high is None:
                return Estimate(float(np.exp(value)))
            return Estimate(*np.exp([value, low, high]).tolist())


class SubgroupEffect(NamedTuple):
    """A predictor's effect among the rows that have the categories in `subgroup`, which is keyed by column."""

    subgroup: Mapping[str, str]
    coefficient: Coefficient


class HypothesisTest(NamedTuple):
    """A test of one or more coefficients, with the smallest `support` among them."""

    statistic: float
    degrees_of_freedom: int
    p_value: float
    support: int


class Count(NamedTuple):
    """A number of rows, and the number of patients to whom they belong."""

    rows: int
    patients: int


class RowFlow(NamedTuple):
    """The way from the rows read to the rows analyzed. Each excluded row counts toward one reason."""

    read: Count
    excluded: Mapping[str, Count]
    analyzed: Count


class GroupSize(NamedTuple):
    """The number of analyzed rows in a category or at a site, and the number of events among them.

    The events of a Poisson model are the sum of its outcome. A linear model has None.
    """

    rows: int
    events: int | None


class ConfusionCounts(NamedTuple):
    """The numbers of cases by prediction and outcome. A risk at or above the threshold is a positive prediction."""

    true_positives: int
    false_positives: int
    false_negatives: int
    true_negatives: int


class RiskHistogram(NamedTuple):
    """The numbers of cases in fine bins of predicted risk, in ascending order, for `roc_curve_from_counts`.

    Most bins hold few cases. Merge them with `find_cuts_between_large_bins` before you publish a curve.
    """

    events: tuple[int, ...]
    non_events: tuple[int, ...]


@dataclass(frozen=True, slots=True, eq=False)
class Performance:
    """The performance of a model on a set of rows.

    Attributes:
        size: The numbers of rows and events.
        metrics: The metrics that are defined for these rows, by name and in display order. A logistic model has "AUC",
            "Brier", "observed/expected", "sensitivity", "specificity", "PPV" and "NPV". The last four reveal
            `confusion`. A linear model has "RMSE", "MAE" and "R²". A Poisson model has "RMSE", "MAE" and
            "observed/expected".
        confusion: A logistic model's counts at the threshold.
        calibration: A logistic model's calibration totals. Call `merge_small_bins` before you publish their curve.
        risks: The counts for a logistic model's ROC curve. Only the performance on all rows has them.
    """

    size: GroupSize
    metrics: Mapping[str, Estimate]
    confusion: ConfusionCounts | None = None
    calibration: CalibrationTotals | None = None
    risks: RiskHistogram | None = None

    @property
    def support(self) -> int:
        """The smallest count of rows, events or non-events on which the metrics rest."""
        rows, events = self.size
        return rows if events is None else min(events, rows - events if self.confusion else rows)


class ModelWarning(NamedTuple):
    """A warning about a model. Its text contains no count.

    Attributes:
        text: One or more complete sentences. If `site` is set, the text calls it "this site", so put its name first.
        site: The index of the site that the warning is about.
        column: The column that the warning is about.
        support: The smallest count on which the warning rests, if it describes the outcomes of a subgroup or a site.
    """

    text: str
    site: int | None = None
    column: str | None = None
    support: int | None = None


@dataclass(frozen=True, slots=True, eq=False)
class RegressionResult:
    """A regression model that was fitted to the complete rows of all sites.

    Attributes:
        family: The kind of model.
        outcome: The name of the outcome column.
        positive: The outcome's categories that count as the event, unless it is a count or a measurement.
        size: The numbers of complete rows and of events.
        excluded_rows: The number of rows that were not analyzed.
        coefficients: The intercept, then the predictors' terms in the order of the settings, then any site effects.
        category_sizes: The size of every category, including the reference, by categorical or Boolean predictor. A
            category's coefficient discloses something about both the category and its reference.
        site_sizes: The size of each site if the model has site effects or is validated by site, and otherwise empty.
        ridge: The strength of the ridge penalty.
        threshold: The risk from which a logistic model's prediction counts as positive.
        deviance: The residual deviance, which is the residual sum of squares in a linear model.
        dispersion: Pearson's statistic per residual degree of freedom. It is the residual variance in a linear model,
            and None in a logistic model.
        performance: The apparent performance, which is measured on the rows to which the model was fitted.
        subgroups: The apparent performance by subgroup column and category. Categories without rows are left out, and
            so are rows whose subgroup is missing.
        held_out: For each site, the performance on its rows of a model that was fitted to all other sites, or None if
            that model could not be fitted. It is empty without `leave_one_site_out`.
        warnings: The warnings that a reader of the model needs.
        two_valued: The numeric columns that hold two consecutive integers, such as 0 and 1. A predictor has a lower
            bound on the rows, events and non-events of either value. The outcome has the count of its rarer value.
        flow: The rows that were read, excluded and analyzed.
        patients: The numbers of analyzed patients, of those with an event (unless the model is linear), and of those
            with a row without the event (if it is logistic).
        joint_tests: The Wald test of each effect that has several coefficients.
        person_time: The total person-time in the offset's unit, or None without an offset.
        subgroup_effects: The effect of each predictor of an interaction within the categories of the others.
    """

    family: Literal["logistic", "linear", "poisson"]
    outcome: str
    positive: tuple[str, ...]
    size: GroupSize
    excluded_rows: int
    coefficients: tuple[Coefficient, ...]
    category_sizes: Mapping[str, Mapping[str, GroupSize]]
    site_sizes: tuple[GroupSize, ...]
    ridge: float
    threshold: float
    deviance: float
    dispersion: float | None
    performance: Performance
    subgroups: Mapping[str, Mapping[str, Performance]]
    held_out: tuple[Performance | None, ...]
    warnings: tuple[ModelWarning, ...]
    two_valued: Mapping[str, int]
    flow: RowFlow
    patients: tuple[int, ...]
    joint_tests: Mapping[str, HypothesisTest]
    person_time: float | None
    subgroup_effects: tuple[SubgroupEffect, ...] = ()

    @property
    def ratio_name(self) -> str | None:
        """The name of an exponentiated coefficient, or None for a linear model."""
        return {"logistic": "odds ratio", "poisson": "rate ratio"}.get(self.family)
