"""Lower bounds on the counts behind a numeric predictor with two values, such as 0 and 1, which no site sends.

They follow from the columns' moments and from the information matrix, so they need no further sums.
"""

import math
from collections.abc import Mapping, Sequence

import numpy as np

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
        if _is_numeric(term) and count_two_values(rows, moments[:, index])
    }


def bound_regression_counts(
    family: str,
    outcome: str,
    terms: Sequence[Term],
    moments: FloatArray,
    scales: Standardization,
    likelihood: LogLikelihoodWithDerivatives,
) -> dict[str, int]:
    """Return the attribute `two_valued` of a `RegressionResult`.

    Args:
        family: "logistic", "linear" or "poisson".
        outcome: The name of the outcome column.
        terms: The columns of the design matrix, beginning with the intercept.
        moments: The sums of those columns and of their squares, with the outcome last.
        scales: The columns' centers and scales.
        likelihood: The likelihood of the standardized columns at the estimates, without a penalty.
    """
    rows, identity, two_valued = round(moments[0, 0]), np.eye(len(terms)), {}
    unit = scales.outcome_scale if family == "poisson" else 1.0
    information, gradient = unit * likelihood.information, unit * likelihood.gradient
    if outcomes := count_two_values(rows, moments[:, -1]):
        two_valued[outcome] = min(outcomes[1], rows - outcomes[1])
    for index, term in enumerate(terms):
        if _is_numeric(term) and (values := count_two_values(rows, moments[:, index])):
            low, count = values
            # The indicator of the higher value, as a combination of the standardized columns.
            high = scales.scale[index] * identity[index] + (scales.center[index] - low) * identity[0]
            two_valued[term.column] = min(
                _bound_events(family, size, float(level @ information @ level), float(level @ gradient))
                for size, level in ((rows - count, identity[0] - high), (count, high))
            )
    return two_valued


def limit_support(terms: Sequence[Term], support: Sequence[int], two_valued: Mapping[str, int]) -> list[int]:
    """Lower each term's `support` to the bounds of its two-valued columns."""
    return [
        min(count, *(two_valued.get(part.column, count) for part in term.parts or [term]))
        for term, count in zip(terms, support, strict=True)
    ]


def _is_numeric(term: Term) -> bool:
    return bool(term.column) and term.category is None and not term.parts


def _bound_events(family: str, rows: int, weight: float, score: float) -> int:
    """Return a lower bound on a group's rows, events and non-events, given the sums of its weights and residuals."""
    if family == "linear":
        return rows
    if family == "poisson":
        return min(rows, round(weight + score))
    # The sum of p(1 - p) is largest if all risks are equal, which limits how few events or non-events are expected.
    return _round_up(rows / 2 - math.sqrt(max(0.0, rows**2 / 4 - weight * rows)) - abs(score))


def _round_up(bound: float) -> int:
    return max(0, math.ceil(bound - 0.01))
