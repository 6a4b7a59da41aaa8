"""Bounds on the counts that a model's coefficients can reveal, although no site sends those counts.

They follow from the columns' moments and from the information matrix, so they need no further sums.
"""

import math
from collections.abc import Mapping, Sequence
from itertools import combinations

import numpy as np
from scipy import special

from swarmp2p.statistics.analyses.regression_fit import Standardization
from swarmp2p.statistics.analyses.regression_result import Term
from swarmp2p.statistics.survival.fixed_point_sums import FloatArray
from swarmp2p.statistics.survival.newton_step import LogLikelihoodWithDerivatives

_TOLERANCE = 1e-4


def count_two_values(rows: int, moments: FloatArray) -> tuple[int, int] | None:
    """Return the lower value and the count of the higher one, if a column holds two consecutive integers such as 0 and 1.

    Among integer columns with a given mean, only such a column has the least possible variance.

    Args:
        rows: The number of values.
        moments: The sum of the values and the sum of their squares.
    """
    total, squares = moments.tolist()
    low, count = divmod(round(total), rows)
    least_squares = (rows - count) * low**2 + count * (low + 1) ** 2
    matches = abs(total - round(total)) < _TOLERANCE and abs(squares - least_squares) < _TOLERANCE
    return (low, count) if count and matches else None


def bound_cox_counts(
    terms: Sequence[Term], rows: int, moments: FloatArray, information: FloatArray, scores: FloatArray
) -> dict[str, int]:
    """Return a lower bound on the events of either value, for each two-valued numeric predictor of a Cox model.

    A value's expected events are at least the predictor's `information`, and differ from its events by its score.
    """
    return {
        term.column: _round_up(float(np.nan_to_num(information[index] - abs(scores[index]))))
        for index, term in enumerate(terms)
        if term.category is None and count_two_values(rows, moments[:, index])
    }


def bound_regression_counts(
    family: str,
    outcome: str,
    terms: Sequence[Term],
    moments: FloatArray,
    scales: Standardization,
    coefficients: FloatArray,
    likelihood: LogLikelihoodWithDerivatives,
) -> tuple[dict[str, int], dict[tuple[str, str], int]]:
    """Return the attributes `two_valued` and `smallest_cells` of a `RegressionResult`.

    Args:
        family: "logistic", "linear" or "poisson".
        outcome: The name of the outcome column.
        terms: The columns of the design matrix, beginning with the intercept.
        moments: The sums of those columns and of their squares, with the outcome last.
        scales: The columns' centers and scales.
        coefficients: The coefficients of the standardized columns.
        likelihood: The likelihood at those coefficients, without a penalty.
    """
    rows, identity = round(moments[0, 0]), np.eye(len(terms))
    # Each row of `originals` expresses an original column by the standardized ones, and so does each level's indicator.
    originals = np.diag(scales.scale) + np.outer(scales.center, identity[0])
    unit = scales.outcome_scale if family == "poisson" else 1.0
    information, gradient, slopes = (
        unit * likelihood.information,
        unit * likelihood.gradient,
        coefficients / scales.scale,
    )
    intercept = float(coefficients[0] - slopes @ scales.center + math.log(unit))
    two_valued, indicators, effects = {}, {}, {}
    if outcomes := count_two_values(rows, moments[:, -1]):
        two_valued[outcome] = min(outcomes[1], rows - outcomes[1])
    for name in dict.fromkeys(term.column for term in terms[1:]):
        indices = [index for index, term in enumerate(terms) if index and term.column == name]
        is_numeric = bool(name) and terms[indices[0]].category is None
        values = count_two_values(rows, moments[:, indices[0]]) if is_numeric else (0, 0)
        if values is None:
            continue
        low, count = values
        others = originals[indices] - low * identity[0]
        indicators[name] = np.vstack([identity[0] - others.sum(0), others])
        effects[name] = np.r_[0.0, slopes[indices]] + low * slopes[indices[0]]
        if is_numeric:
            two_valued[name] = min(
                _bound_events(family, size, float(level @ information @ level), float(level @ gradient))
                for size, level in zip((rows - count, count), indicators[name], strict=True)
            )
    if len(indicators) < len({term.column for term in terms[1:]}):
        return two_valued, {}
    cells = {}
    for first, second in combinations(indicators, 2):
        weights = indicators[first] @ information @ indicators[second].T
        sizes = weights / _find_largest_weights(family, intercept, effects, first, second)
        cells[first, second] = _round_up(float(sizes[weights > _TOLERANCE].min(initial=rows)))
    return two_valued, cells


def _bound_events(family: str, rows: int, weight: float, score: float) -> int:
    """Return a lower bound on a group's rows, events and non-events, given the sums of its weights and residuals."""
    if family == "linear":
        return rows
    if family == "poisson":
        return min(rows, round(weight + score))
    # The sum of p(1 - p) is largest if all risks are equal, which limits how few events or non-events are expected.
    return _round_up(rows / 2 - math.sqrt(max(0.0, rows**2 / 4 - weight * rows)) - abs(score))


def _find_largest_weights(
    family: str, intercept: float, effects: Mapping[str, FloatArray], first: str, second: str
) -> FloatArray:
    """Return the largest weight that a row can have in the information matrix, for each cell of two predictors' table."""
    base = intercept + np.add.outer(effects[first], effects[second])
    others = [values for name, values in effects.items() if name not in (first, second)]
    lowest, highest = base + sum(values.min() for values in others), base + sum(values.max() for values in others)
    if family == "logistic":
        nearest = np.clip(0.0, lowest, highest)
        return np.asarray(special.expit(nearest) * special.expit(-nearest))
    return np.asarray(np.exp(highest) if family == "poisson" else np.ones_like(base))


def _round_up(bound: float) -> int:
    return max(0, math.ceil(bound - 0.01))
