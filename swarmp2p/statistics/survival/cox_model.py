"""A fitted Cox model, with the statistics for a publication and its predicted survival curves."""

import math
from dataclasses import dataclass
from typing import Any

import numpy as np

from swarmp2p.core.errors import ConfigError
from swarmp2p.statistics.survival.design_matrix import encode_new_cases
from swarmp2p.statistics.survival.fixed_point_sums import FloatArray
from swarmp2p.statistics.survival.follow_up_data import SurvivalAnalysisSampleSizes, critical_z_value


@dataclass(frozen=True, slots=True, eq=False)
class CoxModel(SurvivalAnalysisSampleSizes):
    """A Cox proportional hazards model fitted to the subjects of all sites.

    Printing it shows a summary table. Arrays have one value per covariate column, unless they are described as having
    one per time point.
    """

    columns: tuple[str, ...]
    coefficients: FloatArray
    covariance: FloatArray
    log_likelihood: float
    """The partial log-likelihood."""
    ties: str
    """The method for events at the same time, `"efron"` or `"breslow"`."""
    stratified: bool
    """Whether each site has its own baseline hazard."""
    means: FloatArray
    """The column means over all cases. The baseline hazard is that of a case with these values."""
    times: FloatArray
    """The times of the baseline hazard, which are normally the agreed grid.

    A stratified model has the site's own times, or none if it was read without a site's data.
    """
    baseline_hazard: FloatArray
    """Breslow's estimate of the cumulative baseline hazard, per time."""
    penalty: float = 0.0
    """The strength of the ridge penalty."""

    @property
    def aliased(self) -> tuple[str, ...]:
        """The columns that were dropped as constant or linearly dependent on earlier ones. Their statistics are NaN."""
        return tuple(name for name, value in zip(self.columns, self.coefficients, strict=True) if np.isnan(value))

    @property
    def standard_errors(self) -> FloatArray:
        """The standard error of each coefficient."""
        return np.sqrt(np.diag(self.covariance))

    @property
    def hazard_ratios(self) -> FloatArray:
        """The hazard ratio for an increase of one unit in each column."""
        with np.errstate(over="ignore"):  # The ratio overflows for a column with tiny values.
            return np.exp(self.coefficients)

    def interval(self, level: float = 0.95) -> tuple[FloatArray, FloatArray]:
        """Compute Wald confidence intervals for the hazard ratios.

        Args:
            level: The confidence level.

        Returns:
            The lower and the upper bounds, each with one value per column.

        Raises:
            ConfigError: If `level` is not strictly between 0 and 1.
        """
        half_width = critical_z_value(level) * self.standard_errors
        with np.errstate(over="ignore"):
            return np.exp(self.coefficients - half_width), np.exp(self.coefficients + half_width)

    @property
    def p_values(self) -> FloatArray:
        """The two-sided p-value of the Wald test that each coefficient is 0."""
        return np.array([math.erfc(abs(z) / math.sqrt(2)) for z in self.coefficients / self.standard_errors])

    @property
    def baseline_survival(self) -> FloatArray:
        """The survival probability at each time point for a subject whose covariates equal the means.

        Raises:
            ConfigError: If the model has no baseline hazard.
        """
        curve: FloatArray = self.survival(self.means[None])[0]
        return curve

    def survival(self, x: Any) -> FloatArray:
        """Predict a survival curve for each row of a table.

        Args:
            x: A table with the model's columns. A data frame's columns and categories are matched by name.

        Returns:
            The probability of having had no event, with one row per case and one column per time.

        Raises:
            ConfigError: If a column is missing, a category is unknown, or the model has no baseline hazard.
        """
        if not self.times.size:
            raise ConfigError(
                "Cannot predict survival curves from the shared stratified Cox model, because each site keeps "
                "its baseline hazard locally.",
                "To predict for a site, use the model returned by learner.result() at that site.",
            )
        rows = encode_new_cases(x, self.columns)
        curves: FloatArray = np.exp(-np.outer(self.relative_risks(rows), self.baseline_hazard))
        return curves

    def relative_risks(self, rows: FloatArray) -> FloatArray:
        """Compute each subject's hazard relative to the baseline hazard. Columns dropped as constant or collinear
        (`aliased`) have no effect.

        Args:
            rows: A numeric design matrix, with one row per subject and one column for each name in `columns`.

        Returns:
            The relative hazard of each row.
        """
        risks: FloatArray = np.exp((rows - self.means) @ np.nan_to_num(self.coefficients))
        return risks

    def __str__(self) -> str:
        width = max(map(len, ["column", *self.columns]))
        title = f"Cox model{', stratified by site' * self.stratified}, {self.ties.capitalize()}'s ties"
        title += f", ridge penalty {self.penalty:g}" if self.penalty else ""
        lines = [
            self.heading(title),
            f"{'column':<{width}}  coefficient      error  hazard ratio      95% interval        p",
        ]
        statistics = self.coefficients, self.standard_errors, self.hazard_ratios, *self.interval(), self.p_values
        for name, value, error, ratio, lower, upper, p in zip(self.columns, *statistics, strict=True):
            if np.isnan(value):
                lines.append(f"{name:<{width}}  dropped: constant, or collinear with earlier columns")
                continue
            interval = f"{lower:#.4g} to {upper:#.4g}"
            lines.append(f"{name:<{width}}  {value:>#11.4g} {error:>#10.4g}  {ratio:>#12.4g}  {interval:>16} {p:>8.2g}")
        return "\n".join(lines)
