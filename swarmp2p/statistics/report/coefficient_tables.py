"""The publishable description, coefficients and warnings of a regression or Cox model."""

import math
from collections.abc import Collection, Iterable, Iterator, Sequence

from swarmp2p.statistics.analyses.outcome import category_names, find_column, outcome_column
from swarmp2p.statistics.analyses.regression_result import Coefficient, ModelWarning, Term
from swarmp2p.statistics.analyses.results import StatisticsResults
from swarmp2p.statistics.report.content import (
    SUPPRESSED,
    UNDEFINED,
    Block,
    Notice,
    Plot,
    Table,
    format_estimate,
    format_p_value,
)


def describe_warnings(results: StatisticsResults, warnings: Iterable[ModelWarning]) -> list[Notice]:
    """Return a model's warnings. One that would reveal an empty or small cell is replaced by a general one."""
    texts, outcome, survival = [], outcome_column(results.plan), results.plan.settings.survival
    for warning in warnings:
        text = warning.text
        if warning.reveals_small_count:
            text = "Some estimates are unreliable or missing, because they rest on few or no rows or events."
            if warning.column and warning.column in (outcome and outcome.name, survival and survival.event):
                text = f"At least one site has few or no events. Check that all sites code the column {warning.column} alike."
            elif warning.column:
                text += f" The cause is an empty or rare value of the column {warning.column}."
        texts.append(text if warning.site is None else f"{results.site_names[warning.site]}: {text}")
    return [Notice(text) for text in dict.fromkeys(texts)]


def describe_predictors(results: StatisticsResults, name: str, predictors: Sequence[str]) -> Table:
    """Return the table of a model's predictors, with their units and reference categories."""
    rows = []
    for predictor in predictors:
        column = find_column(results.plan, predictor, "predictors")
        if column.is_numeric:
            rows.append([column.name, "numeric, linear term", column.unit or UNDEFINED, UNDEFINED])
        else:
            categories = category_names(column)
            rows.append([column.name, f"categories: {', '.join(categories)}", UNDEFINED, categories[0]])
    return Table(f"{name}_predictors", "Predictors", ["predictor", "coding", "unit", "reference in data.toml"], rows)


def describe_coefficients(
    results: StatisticsResults,
    name: str,
    coefficients: Sequence[Coefficient],
    ratio_name: str | None,
    withheld: Collection[Term],
    *,
    shows_errors: bool = True,
) -> Iterator[Block]:
    """Yield a model's coefficient table and its forest plot.

    Args:
        results: The results of all analyses.
        name: The beginning of the table's file name.
        coefficients: The model's coefficients.
        ratio_name: The name of an exponentiated coefficient, or None for a linear model.
        withheld: The terms whose coefficients are suppressed.
        shows_errors: Whether the standard errors may be published.
    """
    head = [f"{ratio_name} (95% CI)", "coefficient"] if ratio_name else ["coefficient (95% CI)"]
    rows, series = [], {}
    for each in coefficients:
        label = _label_term(results, each.term)
        if each.term in withheld or each.estimate is None:
            rows.append([label, *[SUPPRESSED if each.term in withheld else UNDEFINED] * (len(head) + 2)])
            continue
        effect, style = each.ratio if ratio_name else each.estimate, "#.4g"
        assert effect is not None
        if ratio_name:
            # A ratio per unit of a wide-ranging predictor needs a further digit to differ from 1.
            style = "#.4g" if abs(each.estimate.value) < 0.05 else "#.3g"
        texts = [UNDEFINED if ratio_name and each.term.is_intercept else format_estimate(effect, style)]
        texts += [f"{each.estimate.value:z.4g}"] if ratio_name else []
        error = UNDEFINED if each.standard_error is None else f"{each.standard_error:.3g}"
        rows.append([label, *texts, error if shows_errors else SUPPRESSED, format_p_value(each.p_value)])
        point = tuple(math.nan if number is None else float(format(number, style)) for number in effect)
        if not each.term.is_intercept and not any(math.isinf(x) or (ratio_name and x <= 0) for x in point):
            series[label] = [point]
    note = f"{SUPPRESSED} marks a value that could describe or reveal a count below {results.min_count}."
    head = ["term", *head, "standard error", "p"]
    yield Table(f"{name}_coefficients", "Coefficients", head, rows, note if withheld or not shows_errors else "")
    if series:
        caption = f"The {ratio_name or 'coefficient'} of each term, with its 95% confidence interval if it has one."
        yield Plot("ratios" if ratio_name else "differences", caption, series, ratio_name or "coefficient")


def _label_term(results: StatisticsResults, term: Term) -> str:
    if term.site is not None:
        return f"site: {results.site_names[term.site]} vs {results.site_names[0]}"
    if term.category is not None:
        return f"{term.column}: {term.category} vs {term.reference}"
    if term.is_intercept:
        return "intercept"
    unit = find_column(results.plan, term.column, "predictors").unit
    return f"{term.column}, per unit ({unit})" if unit else f"{term.column}, per unit"
