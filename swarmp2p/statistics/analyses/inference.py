"""Confidence intervals and tests for the coefficients of a fitted model."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import product

import numpy as np
from scipy import special

from swarmp2p.statistics.analyses.design import Design
from swarmp2p.statistics.analyses.factors import Categorical
from swarmp2p.statistics.analyses.regression_result import Coefficient, Estimate, HypothesisTest, SubgroupEffect, Term
from swarmp2p.statistics.survival.fixed_point_sums import FloatArray
from swarmp2p.statistics.survival.newton_step import SINGULARITY_TOLERANCE

GLOBAL_TEST = "all terms"
MAX_SUBGROUPS = 100


def make_coefficient(term: Term, value: float, error: float | None, degrees: int | None = None) -> Coefficient:
    """Return a coefficient with its Wald interval and test.

    Args:
        term: The coefficient's term.
        value: The estimate, or NaN if there is none.
        error: The standard error, or None if no interval is valid.
        degrees: The degrees of freedom of Student's t distribution, or None for the normal distribution.
    """
    if np.isnan(value):
        return Coefficient(term, None)
    if not error:
        return Coefficient(term, Estimate(value))
    statistic = -abs(value / error)
    quantile = special.ndtri(0.975) if degrees is None else special.stdtrit(degrees, 0.975)
    tail = special.ndtr(statistic) if degrees is None else special.stdtr(degrees, statistic)
    half_width = float(quantile) * error
    return Coefficient(term, Estimate(value, value - half_width, value + half_width), error, 2 * float(tail))


def estimate_subgroup_effects(
    design: Design, coefficients: Sequence[Coefficient], covariance: FloatArray, degrees: int | None = None
) -> tuple[SubgroupEffect, ...]:
    """Return each predictor's effect in every combination of the categories with which it interacts.

    A predictor has none if it also interacts with a number, or if one of its terms has no estimate.
    """
    effects = []
    values = np.array([each.estimate.value if each.estimate else np.nan for each in coefficients])
    for index, (factor, *others) in enumerate(design.effect_by_term):
        related = [] if others else [at for at, effect in enumerate(design.effect_by_term) if factor in effect]
        partners = dict.fromkeys(each for at in related for each in design.effect_by_term[at] if each != factor)
        categories = {each.name: each.categories for each in partners if isinstance(each, Categorical)}
        is_estimable = 0 < len(categories) == len(partners) and np.isfinite(values[related]).all()
        if not is_estimable or math.prod(map(len, categories.values())) > MAX_SUBGROUPS:
            continue
        term = design.terms[index]
        for combination in product(*categories.values()):
            subgroup = dict(zip(categories, combination, strict=True))
            summed = [
                at
                for at in related
                if all(
                    part == term or (part.column, part.category) in subgroup.items()
                    for part in design.terms[at].parts or [design.terms[at]]
                )
            ]
            error = math.sqrt(max(0.0, covariance[np.ix_(summed, summed)].sum()))
            effect = make_coefficient(term, float(values[summed].sum()), error, degrees)
            effects.append(
                SubgroupEffect(subgroup, replace(effect, support=min(coefficients[at].support for at in summed)))
            )
    return tuple(effects)


def run_wald_tests(
    effects: Mapping[str, list[int]],
    coefficients: Sequence[Coefficient],
    covariance: FloatArray,
    degrees: int | None = None,
) -> dict[str, HypothesisTest]:
    """Test that all coefficients of an effect are 0, for each effect that has several.

    Args:
        effects: The positions of each effect's estimated coefficients.
        coefficients: The model's coefficients.
        covariance: Their covariance matrix.
        degrees: The residual degrees of freedom for an F test, or None for a chi-squared test.
    """
    values = np.array([each.estimate.value if each.estimate else 0.0 for each in coefficients])
    several = {name: indices for name, indices in effects.items() if len(indices) > 1}
    return _test_quadratic_forms(several, coefficients, values, covariance, np.diag(covariance), degrees)


def run_score_tests(
    effects: Mapping[str, list[int]],
    coefficients: Sequence[Coefficient],
    score: FloatArray,
    information: Sequence[FloatArray],
) -> dict[str, HypothesisTest]:
    """Test each effect of a Cox model, and all together, for a linear change over time (Grambsch and Therneau's test).

    Args:
        effects: The positions of each effect's estimated coefficients.
        coefficients: The model's coefficients.
        score: The sum of the Schoenfeld residuals, weighted by time.
        information: The information matrix, weighted by the powers 0, 1 and 2 of time.
    """
    kept, (plain, cross, squared) = [index for indices in effects.values() for index in indices], information
    variance = squared - cross[:, kept] @ np.linalg.solve(plain[np.ix_(kept, kept)], cross[kept])
    return _test_quadratic_forms({**effects, GLOBAL_TEST: kept}, coefficients, score, variance, np.diag(squared), None)


def _test_quadratic_forms(
    effects: Mapping[str, list[int]],
    coefficients: Sequence[Coefficient],
    values: FloatArray,
    covariance: FloatArray,
    magnitudes: FloatArray,
    degrees: int | None,
) -> dict[str, HypothesisTest]:
    """Return the tests whose covariance is not singular, relative to the `magnitudes` of its diagonal."""
    tests = {}
    for name, indices in effects.items():
        if not (magnitudes[indices] > 0).all():
            continue
        scale, count = np.sqrt(magnitudes[indices]), len(indices)
        block, scaled = covariance[np.ix_(indices, indices)] / np.outer(scale, scale), values[indices] / scale
        if np.linalg.eigvalsh(block)[0] > SINGULARITY_TOLERANCE:
            statistic = float(scaled @ np.linalg.solve(block, scaled))
            tail = (
                special.chdtrc(count, statistic)
                if degrees is None
                else special.fdtrc(count, degrees, statistic / count)
            )
            tests[name] = HypothesisTest(
                statistic, count, float(tail), min(coefficients[index].support for index in indices)
            )
    return tests
