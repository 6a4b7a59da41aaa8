"""The factors of a model formula. Each turns one column of the table into columns of the design matrix.

No factor has a parameter that is estimated from a site's rows, so all sites build the same design matrix.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TypeAlias

import numpy as np
import pandas as pd

from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular.data_dictionary import ColumnDefinition
from swarmp2p.statistics.analyses.outcome import BoolArray, category_names, read_values
from swarmp2p.statistics.analyses.regression_result import Term
from swarmp2p.statistics.survival.fixed_point_sums import FloatArray

FUNCTIONS: Mapping[str, Callable[[FloatArray], FloatArray]] = {
    "log": np.log,
    "log2": np.log2,
    "log10": np.log10,
    "sqrt": np.sqrt,
    "square": np.square,
}


@dataclass(frozen=True, slots=True)
class Categorical:
    """One indicator for each category but the reference."""

    column: ColumnDefinition
    reference: str

    @property
    def name(self) -> str:
        """The factor's name in the results."""
        return self.column.name

    @property
    def categories(self) -> tuple[str, ...]:
        """The categories, beginning with the reference."""
        return tuple(dict.fromkeys([self.reference, *category_names(self.column)]))

    def terms(self) -> list[Term]:
        """Describe the columns of `evaluate`."""
        return [Term(self.name, category, self.reference) for category in self.categories[1:]]

    def codes(self, table: pd.DataFrame, rows: BoolArray) -> np.ndarray:
        """Return the position of each row's value in `categories`."""
        positions = {category: position for position, category in enumerate(self.categories)}
        recoded = np.array([positions[category] for category in category_names(self.column)])
        return np.asarray(recoded[read_values(table, self.column)[rows].astype(np.intp)])

    def evaluate(self, table: pd.DataFrame, rows: BoolArray) -> FloatArray:
        """Return the factor's columns for `rows`, none of which may lack a value."""
        return np.asarray(self.codes(table, rows)[:, None] == np.arange(1, len(self.categories)), np.float64)


@dataclass(frozen=True, slots=True)
class Numeric:
    """The single column `function((value + shift) / step)`."""

    column: ColumnDefinition
    name: str = field(compare=False)
    shift: float = 0.0
    step: float = 1.0
    function: str = ""

    def terms(self) -> list[Term]:
        """Describe the column of `evaluate`."""
        if self.name == self.column.name:
            return [Term(self.name)]
        contrast = f"per unit of {self.name}"
        if not self.function:
            contrast = f"per {self.step:,.10g} {self.column.unit or 'unit' + 's' * (self.step != 1)}"
            contrast += f", centered at {-self.shift:.10g}" * bool(self.shift)
        elif not self.shift:
            contrast = {"log2": "per doubling", "log10": "per tenfold increase"}.get(self.function, contrast)
        return [Term(self.column.name, expression=self.name, contrast=contrast)]

    def evaluate(self, table: pd.DataFrame, rows: BoolArray) -> FloatArray:
        """Return the factor's column for `rows`, or raise `ConfigError` if the function is undefined for one."""
        values = read_values(table, self.column)[rows][:, None]
        if self.name == self.column.name:
            return values
        with np.errstate(all="ignore"):
            values = (values + self.shift) / self.step
            values = FUNCTIONS[self.function](values) if self.function else values
        if not np.isfinite(values).all():
            raise ConfigError(
                f"The term {self.name!r} is undefined for some values of the column {self.column.name!r}, such as zeros "
                f"or negative numbers.",
                "Correct those values, list them in `missingValues`, or add a constant to a predictor, as in log(x + 1).",
            )
        return values


@dataclass(frozen=True, slots=True)
class Spline:
    """A restricted cubic spline. Each coefficient is the difference between the curve at one knot and at the first."""

    column: ColumnDefinition
    knots: tuple[float, ...]

    @property
    def name(self) -> str:
        """The factor's name in the results."""
        return f"rcs({self.column.name})"

    def terms(self) -> list[Term]:
        """Describe the columns of `evaluate`."""
        first, *others = (f"{knot:.10g}" for knot in self.knots)
        reference = f"{first} {self.column.unit}".strip()
        return [
            Term(self.column.name, expression=f"{self.name}{knot}", contrast=f"{knot} vs {reference} (spline)")
            for knot in others
        ]

    def evaluate(self, table: pd.DataFrame, rows: BoolArray) -> FloatArray:
        """Return the factor's columns for `rows`. They are linear beyond the outer knots."""
        from scipy.interpolate import CubicSpline

        basis = CubicSpline(self.knots, np.eye(len(self.knots))[:, 1:], bc_type="natural")
        values = read_values(table, self.column)[rows]
        inside = values.clip(self.knots[0], self.knots[-1])
        return np.asarray(basis(inside) + (values - inside)[:, None] * basis(inside, 1))


Factor: TypeAlias = Categorical | Numeric | Spline
Effect: TypeAlias = tuple[Factor, ...]
"""A main effect, which has one factor, or an interaction. The intercept has no factor."""


def plain_factor(column: ColumnDefinition) -> Categorical | Numeric:
    """Return the factor that a column's name alone stands for, or raise `ConfigError` if it cannot be a predictor."""
    if column.is_numeric:
        return Numeric(column, column.name)
    if len(categories := category_names(column)) < 2:
        raise ConfigError(
            f"The predictor {column.name!r} is neither numeric nor has two or more categories.",
            "List its categories in data.toml, or remove it from the model in analysis.toml.",
        )
    return Categorical(column, categories[0])


def is_nonlinear(factor: Factor) -> bool:
    """Return whether a factor does more than code or rescale its column."""
    return isinstance(factor, Spline) or (isinstance(factor, Numeric) and bool(factor.function))


def name_effect(effect: Effect) -> str:
    """Return an effect's name, such as `arm:sex`."""
    return ":".join(factor.name for factor in effect)
