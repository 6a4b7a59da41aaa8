"""Predictions of a built-in regression for new rows."""

import logging

import numpy as np
import pandas as pd
from scipy import special

from swarmp2p.core.errors import ConfigError
from swarmp2p.statistics.analyses.design import Design
from swarmp2p.statistics.analyses.formula import read_formula
from swarmp2p.statistics.analyses.outcome import category_names, find_column, read_values
from swarmp2p.statistics.analyses.regression_result import RegressionResult
from swarmp2p.statistics.analyses.results import StatisticsResults
from swarmp2p.statistics.analyses.settings import RegressionSettings
from swarmp2p.statistics.survival.fixed_point_sums import FloatArray

_log = logging.getLogger(__name__)


class RegressionPredictor:
    """The regression `name`, or the only one, which needs just its own `columns` to predict.

    Raises:
        ConfigError: If there is no such regression, or it has site effects.
    """

    def __init__(self, results: StatisticsResults, name: str | None) -> None:
        self._model, settings = _choose_regression(results, name)
        self._plan = results.plan
        self._design = Design(read_formula(results.plan, settings, "regression"), "regression", ())
        self.columns = [*self._design.columns]

    def predict(self, rows: pd.DataFrame) -> pd.DataFrame:
        """Return one row of predictions for each of `rows`."""
        model = self._model
        predictor = _compute_linear_predictor(model, self._design, rows)
        if (gaps := np.isnan(predictor)).any():
            _log.warning(
                "%d of %d rows have no prediction, because they lack a predictor or person-time, or have a "
                "category that no analyzed row had. The first is data row %d.",
                gaps.sum(),
                len(gaps),
                gaps.argmax() + 1,
            )
        if model.family != "logistic":
            return pd.DataFrame({"prediction": np.exp(predictor) if model.family == "poisson" else predictor})
        categories = category_names(find_column(self._plan, model.outcome, "outcome")) or ("0", "1")
        event, other = (
            "_or_".join(model.positive),
            "_or_".join(each for each in categories if each not in model.positive),
        )
        risk = special.expit(predictor)
        classes = pd.Series(np.where(risk >= model.threshold, event, other)).mask(gaps)
        return pd.DataFrame({"prediction": classes, f"probability_{other}": 1 - risk, f"probability_{event}": risk})


def _choose_regression(results: StatisticsResults, name: str | None) -> tuple[RegressionResult, RegressionSettings]:
    planned = {key: each.regression for key, each in results.plan.settings.split().items() if each.regression}
    if not planned:
        raise ConfigError("These analyses have no regression to predict with.", "Add [regression] to analysis.toml.")
    key = f"regression:{name}" if name else next(iter(planned)) if len(planned) == 1 else "regression"
    if key not in planned:
        names = ", ".join(filter(None, (each.partition(":")[2] for each in planned)))
        problem = f"There is no regression named {name!r}." if name else "These analyses have several regressions."
        raise ConfigError(problem, f"Choose one with --name: {names}." if names else "Omit --name.")
    if not isinstance(model := results.all_models.get(key), RegressionResult):
        raise ConfigError("That regression has no result.", "Run `swarmp2p report` to see why.")
    if planned[key].site_effects:
        raise ConfigError(
            "A regression with site effects cannot predict for new rows.", "Fit it without `site_effects`."
        )
    return model, planned[key]


def _compute_linear_predictor(model: RegressionResult, design: Design, rows: pd.DataFrame) -> FloatArray:
    usable = np.array(rows.notna().all(axis=1))
    for column in (column for column in design.columns if column.name in model.category_sizes):
        sizes = [model.category_sizes[column.name][category].rows for category in category_names(column)]
        usable &= np.isin(read_values(rows, column), np.flatnonzero(sizes))
    if offset := design.formula.offset:
        usable &= read_values(rows, offset.column) != 0
    intercept, *slopes = (each.estimate.value if each.estimate else 0.0 for each in model.coefficients)
    predictor = np.full(len(rows), np.nan)
    predictor[usable] = intercept + design.matrix(rows, usable) @ slopes + design.offset(rows, usable)
    return predictor
