"""The validation of a fitted regression: on all rows, by subgroup, and on each site that was left out of a fit."""

from collections.abc import Container, Sequence

import numpy as np
from scipy import special

from swarmp2p.ml.disclosure.sums import PatientSum, declare_shared, stack
from swarmp2p.statistics.analyses import validation
from swarmp2p.statistics.analyses.analysis import AnalysisPlan, NamedSums, SiteData
from swarmp2p.statistics.analyses.design import find_categorical_column, has_one_outcome
from swarmp2p.statistics.analyses.outcome import BoolArray, category_codes, category_names
from swarmp2p.statistics.analyses.regression_fit import Fit, SiteRows, Standardization
from swarmp2p.statistics.analyses.regression_result import ModelWarning, Performance, Term
from swarmp2p.statistics.analyses.settings import RegressionSettings
from swarmp2p.statistics.survival.fixed_point_sums import WIDE_RANGE_FIXED_POINT_FORMAT, FloatArray
from swarmp2p.statistics.survival.learner import NamedArrays, TensorShapesAndFormats

MAX_LOG_RATE = 40.0
"""The bound on a Poisson model's linear predictor during validation, which keeps its squared errors encodable."""


class RegressionValidation:
    """The sums that validate a regression, and the performance that follows from their totals.

    The array `performance` has one row of totals for all rows, one for each subgroup, and one for each held-out site.

    Raises:
        ConfigError: If a subgroup column has no categories.
    """

    def __init__(self, plan: AnalysisPlan, settings: RegressionSettings) -> None:
        self._plan, self._settings, self._family = plan, settings, settings.family
        self._columns = [
            find_categorical_column(plan, name, "regression.subgroups") for name in dict.fromkeys(settings.subgroups)
        ]
        self.subgroup_columns = {f"performance by {column.name!r}": column for column in self._columns}
        """The columns by the names of their releases."""
        self._subgroups = [(column.name, category) for column in self._columns for category in category_names(column)]
        self._first_site_row = 1 + len(self._subgroups)

    def sum_layout(self) -> TensorShapesAndFormats:
        """Return the layout of `local_sums`. The array `pearson_and_deviance` holds those two statistics."""
        rows = self._first_site_row + self._plan.sites * self._settings.leave_one_site_out
        if self._family == "logistic":
            return {
                "performance": ((rows, validation.RISK_TOTALS_LENGTH), validation.RISK_TOTALS_FORMAT),
                "roc_bins": ((self._first_site_row, 2, validation.ROC_BINS), validation.ROC_COUNT_FORMAT),
            }
        layout = {"performance": ((rows, validation.ERROR_TOTALS_LENGTH), WIDE_RANGE_FIXED_POINT_FORMAT)}
        poisson = {"pearson_and_deviance": ((2,), WIDE_RANGE_FIXED_POINT_FORMAT)} if self._family == "poisson" else {}
        return {**layout, **poisson}

    def local_sums(
        self,
        site: SiteData,
        rows: SiteRows,
        y: FloatArray,
        standardization: Standardization,
        fits: Sequence[Fit],
        spread: float,
        mean_outcome: float,
        withheld: Container[str],
    ) -> NamedSums:
        """Return one site's sums. Performance is measured on one row per patient, so that its counts are patients.

        Args:
            site: The site.
            rows: Its analyzed rows.
            y: Their standardized outcomes.
            standardization: The centers and scales of the design matrix.
            fits: The fit to all sites, followed by any fits without one site.
            spread: The standard deviation of the first fit's linear predictor over all sites.
            mean_outcome: The mean of the outcome over all sites.
            withheld: The names of the releases that are not sent.
        """
        sums = {name: declare_shared(np.zeros(shape)) for name, (shape, _) in self.sum_layout().items()}
        first = rows.selected.first_of_each_patient()
        predictor, selections = standardization.predict(rows, fits[0].coefficients), [first]
        for name, column in self.subgroup_columns.items():
            sent = first & (name not in withheld)
            codes = category_codes(site.table, column)[rows.selected.mask]
            selections += [sent & (codes == code) for code in range(len(category_names(column)))]
        edges = None
        if self._family == "logistic":
            center = validation.find_roc_bin_center(float(fits[0].coefficients[0]), mean_outcome)
            edges = validation.find_roc_bin_edges(center, spread)
            sums["roc_bins"] = stack(validation.count_roc_bins(y[each], predictor[each], edges) for each in selections)
        for row, selected in enumerate(selections):
            sums["performance"][row] = self._sum_performance(rows, selected, y, predictor, edges)
        if self._family == "poisson":
            rate = np.exp(predictor.clip(-MAX_LOG_RATE, MAX_LOG_RATE))
            terms = np.array([(y - rate) ** 2 / rate, 2 * special.kl_div(y, rate)])
            sums["pearson_and_deviance"] = rows.selected.group.sum(terms.T)
        if self._settings.leave_one_site_out and not (fit := fits[1 + site.index]).failed:
            held_out = standardization.predict(rows, fit.coefficients)
            sums["performance"][self._first_site_row + site.index] = self._sum_performance(
                rows, first, y, held_out, None
            )
        return sums

    def _sum_performance(
        self, rows: SiteRows, selected: BoolArray, y: FloatArray, predictor: FloatArray, edges: FloatArray | None
    ) -> PatientSum:
        group = rows.selected.group.where(selected)
        predictor = predictor[selected]
        if self._family == "logistic":
            return validation.sum_risks(group, y[selected], predictor, self._settings.threshold, edges)
        predicted = predictor if self._family == "linear" else np.exp(np.minimum(predictor, MAX_LOG_RATE))
        return validation.sum_errors(group, y[selected], predicted)

    def read_apparent(
        self, totals: NamedArrays, scale: float
    ) -> tuple[Performance, dict[str, dict[str, Performance]], list[ModelWarning]]:
        """Return the performance on all rows and by subgroup, with warnings. `scale` is the outcome's scale."""
        overall = self._read(totals, 0, scale)
        subgroups: dict[str, dict[str, Performance]] = {column.name: {} for column in self._columns}
        warnings = self._warn_of_miscalibration(totals, 0, overall, "")
        for row, (name, category) in enumerate(self._subgroups, 1):
            if totals["performance"][row].any():
                subgroups[name][category] = performance = self._read(totals, row, scale)
                context = f" This applies to the subgroup {name}={category}."
                warnings += self._warn_of_miscalibration(totals, row, performance, context, column=name)
        return overall, subgroups, warnings

    def read_held_out(
        self, totals: NamedArrays, scale: float, fits: Sequence[Fit], terms: Sequence[Term]
    ) -> tuple[tuple[Performance | None, ...], list[ModelWarning]]:
        """Return the performance on each held-out site, with warnings. `terms` names the columns of the `fits`."""
        results: list[Performance | None] = []
        warnings = []
        for site, fit in enumerate(fits[1:]):
            if fit.failed:
                text = "This site has no validation, because the model has no finite estimates without its rows."
                warnings.append(ModelWarning(text, site))
                results.append(None)
                continue
            performance = self._read(totals, self._first_site_row + site, scale)
            results.append(performance)
            for index in np.flatnonzero(fits[0].kept & ~fit.kept).tolist():
                text = (
                    f"The term {str(terms[index])!r} cannot be estimated without this site, so the model that is "
                    f"validated on this site omits it."
                )
                warnings.append(ModelWarning(text, site, terms[index].column))
            if self._family == "logistic" and has_one_outcome(performance.size, is_binary=True):
                text = "This site has no AUC, because all its complete rows have the same outcome."
                warnings.append(ModelWarning(text, site))
            context = " This applies to this site when the model is fitted to the other sites."
            warnings += self._warn_of_miscalibration(totals, self._first_site_row + site, performance, context, site)
        return tuple(results), warnings

    def _read(self, totals: NamedArrays, row: int, scale: float) -> Performance:
        own = totals["performance"][row]
        if self._family != "logistic":
            return validation.read_error_performance(own, self._family, scale, is_all_rows=row == 0)
        bins = totals["roc_bins"][row] if row < self._first_site_row else None
        return validation.read_risk_performance(own, bins, is_all_rows=row == 0)

    def _warn_of_miscalibration(
        self,
        totals: NamedArrays,
        row: int,
        performance: Performance,
        context: str,
        site: int | None = None,
        column: str | None = None,
    ) -> list[ModelWarning]:
        text = validation.describe_miscalibration(totals["performance"][row], self._family)
        return [ModelWarning(text + context, site, column, performance.support)] if text else []
