"""The predictors of a model: their design matrix and the sizes of their categories."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import reduce
from itertools import product
from typing import TypeAlias

import numpy as np
import pandas as pd

from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.disclosure.sums import PatientGroup, PatientSum, declare_counts, stack
from swarmp2p.ml.tabular.data_dictionary import ColumnDefinition
from swarmp2p.statistics.analyses.analysis import AnalysisPlan, NamedSums, TooFewPatientsError
from swarmp2p.statistics.analyses.factors import Categorical, Effect, name_effect
from swarmp2p.statistics.analyses.formula import Formula
from swarmp2p.statistics.analyses.outcome import DECLARE_CODES_HINT, BoolArray, category_names, find_column, read_values
from swarmp2p.statistics.analyses.regression_result import Coefficient, GroupSize, ModelWarning, Term
from swarmp2p.statistics.survival.fixed_point_sums import WIDE_RANGE_FIXED_POINT_FORMAT, FixedPointFormat, FloatArray
from swarmp2p.statistics.survival.learner import NamedArrays, TensorShapesAndFormats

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
        formula: The model's effects and offset.
        section: The model's table in `analysis.toml`, for error messages.
        outcomes: The names of the columns that the model predicts.

    Raises:
        ConfigError: If the model repeats a predictor, or uses an outcome as one.
    """

    def __init__(self, formula: Formula, section: str, outcomes: Sequence[str]) -> None:
        factors = [effect[0] for effect in formula.effects if len(effect) == 1] + (
            [formula.offset] if formula.offset else []
        )
        names = [factor.name for factor in factors]
        for factor in factors:
            if factor.column.name in outcomes or names.count(factor.name) > 1:
                raise ConfigError(
                    f"A model under [{section}] in analysis.toml lists the column {factor.column.name!r}, which the "
                    f"model already uses.",
                    "Write each predictor in only one way, and do not list the outcome.",
                )
        self.formula, self.columns = formula, [*dict.fromkeys(factor.column for factor in factors)]
        self._categorical = [factor for factor in factors if isinstance(factor, Categorical)]
        self.terms: list[Term] = []
        self.effect_by_term: list[Effect] = []
        for effect in formula.effects:
            for parts in product(*(factor.terms() for factor in effect)):
                self.terms.append(Term(":".join(part.column for part in parts), parts=parts) if parts[1:] else parts[0])
                self.effect_by_term.append(effect)

    def matrix(self, table: pd.DataFrame, complete: BoolArray, leading_columns: int = 0) -> FloatArray:
        """Return the design matrix of the `complete` rows, preceded by `leading_columns` columns of zeros."""
        x = np.zeros((complete.sum(), leading_columns + len(self.terms)), order="F")
        blocks = ([factor.evaluate(table, complete).T for factor in effect] for effect in self.formula.effects)
        for position, parts in enumerate((parts for block in blocks for parts in product(*block)), leading_columns):
            x[:, position] = reduce(np.multiply, parts)
        return x

    def offset(self, table: pd.DataFrame, complete: BoolArray) -> FloatArray:
        """Return the part of the `complete` rows' linear predictor that has no coefficient."""
        return self.formula.offset.evaluate(table, complete)[:, 0] if self.formula.offset else np.zeros(complete.sum())

    def group_by_effect(self, coefficients: Sequence[Coefficient]) -> dict[str, list[int]]:
        """Return the positions of the coefficients that have an estimate, by the name of their effect."""
        positions: dict[str, list[int]] = {}
        for index, (effect, coefficient) in enumerate(zip(self.effect_by_term, coefficients, strict=True)):
            if coefficient.estimate:
                positions.setdefault(name_effect(effect), []).append(index)
        return positions

    def sum_layout(self) -> TensorShapesAndFormats:
        """Return the layout of the sums that `count_categories` returns."""
        return {
            f"categories.{index}": ((2, len(factor.categories)), GROUP_SIZE_FORMAT)
            for index, factor in enumerate(self._categorical)
        }

    def count_categories(self, table: pd.DataFrame, complete: BoolArray, events: FloatArray) -> NamedSums:
        """Return the numbers of rows and events in each category, given the `events` of each of the `complete` rows."""
        sums = {}
        for (name, (shape, _)), factor in zip(self.sum_layout().items(), self._categorical, strict=True):
            codes = factor.codes(table, complete)
            sums[name] = declare_counts([np.bincount(codes, weights, shape[1]) for weights in (None, events)])
        return sums

    def category_sizes(self, totals: NamedArrays, *, has_events: bool = True) -> CategorySizes:
        """Return the size of each category, given the totals of all sites' `count_categories`."""
        return {
            factor.name: dict(zip(factor.categories, read_sizes(totals[name], has_events=has_events), strict=True))
            for name, factor in zip(self.sum_layout(), self._categorical, strict=True)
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
                warnings.append(ModelWarning(text, column=term.column))
        return terms, np.array(used), warnings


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
            DECLARE_CODES_HINT,
        )
    return column


def sum_moments(group: PatientGroup, x: FloatArray, names: Sequence[str]) -> PatientSum:
    """Return the sums of the columns of `x` and of their squares, or raise `ConfigError` if they cannot be encoded."""
    with np.errstate(over="ignore", invalid="ignore"):
        squares = np.square(x)
        totals = squares.sum(axis=0)
    for name, total in zip(names, totals, strict=True):
        if not WIDE_RANGE_FIXED_POINT_FORMAT.can_represent(total):
            raise ConfigError(
                f"The column {name!r} has values that are too large to be summed exactly across sites.",
                "Check the column for errors, or use a larger unit for it in data.toml.",
            )
    return stack([group.sum(x), group.sum(squares)])


def require_enough_rows(rows: float, parameters: int, whose: str) -> None:
    """Raise `ConfigError` if a model has too many parameters for its rows. `whose` says whose rows they are."""
    if rows < MIN_ROWS_PER_PARAMETER * parameters:
        raise TooFewPatientsError(
            f"A model with {parameters} parameters needs at least {MIN_ROWS_PER_PARAMETER * parameters} complete rows "
            f"{whose}, but there are fewer. A patient's rows count as one.",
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


def warn_of_few_events(events: int, parameters: int) -> list[ModelWarning]:
    """Return a warning if the events are too few for reliable estimates of the parameters."""
    if events >= MIN_EVENTS_PER_PARAMETER * parameters:
        return []
    text = (
        f"The model has fewer than {MIN_EVENTS_PER_PARAMETER} events (or, if those are rarer, non-events) per "
        f"coefficient, so its estimates may be biased and its apparent performance too optimistic."
    )
    return [ModelWarning(text)]
