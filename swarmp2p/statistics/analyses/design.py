"""The predictors of a model: their design matrix, the complete rows, and the sizes of their categories."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TypeAlias

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from scipy import special

from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular.data_dictionary import ColumnDefinition
from swarmp2p.statistics.analyses.analysis import AnalysisPlan, SiteData
from swarmp2p.statistics.analyses.outcome import category_codes, category_names, find_column
from swarmp2p.statistics.analyses.regression_result import Coefficient, Estimate, GroupSize, ModelWarning, Term
from swarmp2p.statistics.survival.fixed_point_sums import WIDE_RANGE_FIXED_POINT_FORMAT, FixedPointFormat, FloatArray
from swarmp2p.statistics.survival.learner import NamedArrays, TensorShapesAndFormats

BoolArray: TypeAlias = NDArray[np.bool_]
CategorySizes: TypeAlias = Mapping[str, Mapping[str, GroupSize]]

MIN_ROWS_PER_PARAMETER = 3
"""The number of rows that each parameter needs. With fewer, the sums come close to determining the rows."""
MIN_EVENTS_PER_PARAMETER = 10
"""The number of events per parameter below which a model gets a warning."""
GROUP_SIZE_FORMAT = FixedPointFormat(5, 0)
"""The format of numbers of rows and events, which holds totals of a count outcome up to 5e14."""


class Design:
    """The terms of a model's predictors, without an intercept or site effects.

    Args:
        plan: The plan whose data dictionary defines the columns.
        predictors: The names of the predictors.
        section: The section of `analysis.toml` that lists them, for error messages.
        outcomes: The names of the columns that the model predicts.

    Raises:
        ConfigError: If a column cannot be a predictor.
    """

    def __init__(self, plan: AnalysisPlan, predictors: Sequence[str], section: str, outcomes: Sequence[str]) -> None:
        setting = f"{section}.predictors"
        self.columns = [find_column(plan, name, setting) for name in predictors]
        self.terms: list[Term] = []
        for column in self.columns:
            categories = category_names(column)
            if column.name in outcomes or predictors.count(column.name) > 1:
                raise ConfigError(
                    f"The setting `{setting}` in analysis.toml lists the column {column.name!r}, which the model "
                    f"already uses.",
                    "List each predictor once, and do not list the outcome.",
                )
            if not column.is_numeric and len(categories) < 2:
                raise ConfigError(
                    f"The predictor {column.name!r} is neither numeric nor has two or more categories.",
                    f"List its categories in data.toml, or remove it from `{setting}` in analysis.toml.",
                )
            indicators = [Term(column.name, category, categories[0]) for category in categories[1:]]
            self.terms += indicators or [Term(column.name)]
        self._categorical = [column for column in self.columns if category_names(column)]

    def matrix(self, table: pd.DataFrame, complete: BoolArray, leading_columns: int = 0) -> FloatArray:
        """Return the design matrix of the `complete` rows, preceded by `leading_columns` columns of zeros."""
        x, position = np.zeros((complete.sum(), leading_columns + len(self.terms)), order="F"), leading_columns
        for column in self.columns:
            values, categories = read_values(table, column)[complete, None], len(category_names(column))
            block = values == np.arange(1, categories) if categories else values
            x[:, position : position + block.shape[1]] = block
            position += block.shape[1]
        return x

    def sum_layout(self) -> TensorShapesAndFormats:
        """Return the layout of the sums that `count_categories` returns."""
        return {
            f"categories.{index}": ((2, len(category_names(column))), GROUP_SIZE_FORMAT)
            for index, column in enumerate(self._categorical)
        }

    def count_categories(self, table: pd.DataFrame, complete: BoolArray, events: FloatArray) -> NamedArrays:
        """Return the numbers of rows and events in each category, given the `events` of each of the `complete` rows."""
        sums = {}
        for (name, (shape, _)), column in zip(self.sum_layout().items(), self._categorical, strict=True):
            codes = category_codes(table, column)[complete].astype(np.intp)
            sums[name] = np.array([np.bincount(codes, weights, shape[1]) for weights in (None, events)], np.float64)
        return sums

    def category_sizes(self, totals: NamedArrays, *, has_events: bool = True) -> CategorySizes:
        """Return the size of each category, given the totals of all sites' `count_categories`."""
        return {
            column.name: dict(zip(category_names(column), read_sizes(totals[name], has_events=has_events), strict=True))
            for name, column in zip(self.sum_layout(), self._categorical, strict=True)
        }

    def resolve_empty_categories(self, sizes: CategorySizes) -> tuple[list[Term], BoolArray, list[ModelWarning]]:
        """Compare each category with the first one that has rows.

        Returns:
            The terms with their actual references, which of them have a coefficient, and a warning for each empty
            category. If a term's category has become the reference, the term stands for the empty first category.
        """
        terms, used, warnings = [], [], []
        references = {name: next(key for key, size in each.items() if size.rows) for name, each in sizes.items()}
        for term in self.terms:
            if term.category is None:
                terms.append(term)
                used.append(True)
                continue
            reference = references[term.column]
            category = next(iter(sizes[term.column])) if term.category == reference else term.category
            terms.append(replace(term, category=category, reference=reference))
            used.append(sizes[term.column][category].rows > 0)
            if not used[-1]:
                text = (
                    f"No complete row has the category {category!r} of the column {term.column!r}, so that category has "
                    f"no coefficient. The reference category is {reference!r}."
                )
                warnings.append(ModelWarning(text, column=term.column, reveals_small_count=True))
        return terms, np.array(used), warnings


def read_values(table: pd.DataFrame, column: ColumnDefinition) -> FloatArray:
    """Return a column's numbers or category codes, with NaN for a missing value."""
    return category_codes(table, column) if category_names(column) else np.asarray(table[column.name], np.float64)


def read_events(table: pd.DataFrame, column: ColumnDefinition, positive: Sequence[str], rows: BoolArray) -> FloatArray:
    """Return 1 for each of the `rows` that has the event, and 0 for the others.

    Raises:
        ConfigError: If a numeric column has other values than 0 and 1.
    """
    values, categories = read_values(table, column)[rows], category_names(column)
    if categories:
        return np.isin(values, [categories.index(category) for category in positive]).astype(np.float64)
    if not np.isin(values, (0, 1)).all():
        raise ConfigError(
            f"The column {column.name!r} must say whether the event occurred, but has other values than 0 and 1.",
            "Code the event as 1 and its absence as 0, or define the column as a Boolean in data.toml.",
        )
    return values


def read_sizes(totals: FloatArray, *, has_events: bool) -> tuple[GroupSize, ...]:
    """Return the size of each group, given one array of the groups' rows and one of their events."""
    return tuple(GroupSize(round(rows), round(events) if has_events else None) for rows, events in totals.T.tolist())


def find_categorical_column(plan: AnalysisPlan, name: str, setting: str) -> ColumnDefinition:
    """Return the definition of the column that `setting` names, or raise `ConfigError` unless it has categories."""
    column = find_column(plan, name, setting)
    if not category_names(column):
        raise ConfigError(
            f"The setting `{setting}` in analysis.toml names the column {name!r}, which has no categories.",
            "Choose a categorical or Boolean column, or list the column's categories in data.toml.",
        )
    return column


def find_complete_rows(site: SiteData, columns: Sequence[ColumnDefinition], section: str) -> BoolArray:
    """Return which rows have a value in all `columns`, or raise `ConfigError` if they are too few to contribute."""
    present = {column.name: ~np.isnan(read_values(site.table, column)) for column in columns}
    complete: BoolArray = np.logical_and.reduce([*present.values()])
    if complete.sum() >= max(1, site.min_count):
        return complete
    problem = f"This site has fewer than {site.min_count} complete rows for [{section}], so it does not contribute."
    if complete.all():
        raise ConfigError(problem, "Add rows, or run the analysis without this site.")
    sparsest = min(present, key=lambda name: int(present[name].sum()))
    raise ConfigError(
        f"{problem} The column {sparsest!r} has {'the most missing' if present[sparsest].any() else 'no'} values here.",
        "If the site's table has the column under another name, map it in own.toml. Otherwise, run the analysis "
        "without this site or without that column.",
    )


def sum_moments(x: FloatArray, names: Sequence[str]) -> FloatArray:
    """Return the sums of the columns of `x` and of their squares, or raise `ConfigError` if they cannot be encoded."""
    with np.errstate(over="ignore", invalid="ignore"):
        moments = np.array([x.sum(axis=0), np.einsum("ij,ij->j", x, x)])
    for name, column_moments in zip(names, moments.T, strict=True):
        if not WIDE_RANGE_FIXED_POINT_FORMAT.can_represent(column_moments):
            raise ConfigError(
                f"The column {name!r} has values that are too large to be summed exactly across sites.",
                "Check the column for errors, or use a larger unit for it in data.toml.",
            )
    return moments


def require_enough_rows(rows: float, parameters: int, whose: str) -> None:
    """Raise `ConfigError` if a model has too many parameters for its rows. `whose` says whose rows they are."""
    if rows < MIN_ROWS_PER_PARAMETER * parameters:
        raise ConfigError(
            f"A model with {parameters} parameters needs at least {MIN_ROWS_PER_PARAMETER * parameters} complete rows "
            f"{whose}, but there are fewer.",
            "Use fewer predictors, or combine categories in data.toml.",
        )


def has_one_outcome(size: GroupSize, *, is_binary: bool) -> bool:
    """Return whether a group has rows but no events, or, if the outcome is binary, nothing but events."""
    return size.rows > 0 and (size.events == 0 or (is_binary and size.events == size.rows))


def separation_error(columns: Sequence[str], section: str) -> ConfigError:
    """Return the error for predictors whose coefficients have no finite estimate."""
    return ConfigError(
        f"The model has no finite estimate for {', '.join(map(repr, columns))}, because the outcome can be predicted "
        f"perfectly for some rows (separation).",
        f"Remove the predictor, combine its rare categories in data.toml, or set `ridge = 1` in [{section}].",
    )


def require_no_separating_category(sizes: CategorySizes, section: str, *, is_binary: bool) -> None:
    """Raise `ConfigError` if all rows of a category have an outcome that drives its coefficient to infinity."""
    for name, categories in sizes.items():
        if any(has_one_outcome(size, is_binary=is_binary) for size in categories.values()):
            raise separation_error([name], section)


def warn_of_collinear_term(term: Term) -> ModelWarning:
    """Return the warning for a term that was dropped from a model."""
    text = (
        f"The term {str(term)!r} has no coefficient, because it is constant or collinear with other terms. Their "
        f"coefficients include its effect."
    )
    return ModelWarning(text, column=term.column or None)


def warn_of_few_events(events: int, parameters: int, min_count: int) -> list[ModelWarning]:
    """Return a warning if the events are too few for reliable estimates of the parameters."""
    if events >= MIN_EVENTS_PER_PARAMETER * parameters:
        return []
    text = (
        f"The model has fewer than {MIN_EVENTS_PER_PARAMETER} events (or, if those are rarer, non-events) per "
        f"coefficient, so its estimates may be biased and its apparent performance too optimistic."
    )
    return [ModelWarning(text, reveals_small_count=events < min_count)]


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
