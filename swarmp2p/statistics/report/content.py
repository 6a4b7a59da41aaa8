"""The tables, curves and text of a publication. Their counts are already redacted and rounded."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, TypeAlias

from swarmp2p.ml.tabular.data_dictionary import ColumnDefinition
from swarmp2p.statistics.analyses.regression_result import Estimate
from swarmp2p.statistics.report.disclosure import REDACTED

UNDEFINED = "–"
NOT_FOR_PUBLICATION = "NOT FOR PUBLICATION"
MAX_FIXED_DIGITS = 10

Record: TypeAlias = Mapping[str, str | float | None]
"""A row of a tidy table. None stands for a redacted or undefined value."""


@dataclass(frozen=True, slots=True)
class Table:
    """A table of text, which is also exported as `name`.csv."""

    name: str
    title: str
    head: Sequence[str]
    rows: Sequence[Sequence[str]]
    note: str = ""
    label_columns: int = 1
    """The number of leading columns that name a row."""
    is_plot_data: bool = False
    """Whether the table only holds the values of a plot, so that it is exported but not displayed."""
    tidy: Sequence[Record] = ()
    """The same content as numbers, which is exported as `name`_tidy.csv."""


@dataclass(frozen=True, slots=True)
class Plot:
    """A figure, which is also exported as `name`.svg. Each series is a sequence of points, whose parts depend on the kind.

    A histogram has (label, count). A forest plot has one (value, low, high) in each series. An ROC curve has (x, y). A
    calibration or survival curve has (x, y, low, high). A bound that does not exist is NaN.
    """

    kind: Literal["histogram", "ratios", "differences", "roc", "calibration", "survival"]
    name: str
    caption: str
    series: Mapping[str, Sequence[tuple[float | str, ...]]]
    axis_label: str = ""
    at_risk: Mapping[str, Mapping[float, int | None]] = field(default_factory=dict)
    """Each survival curve's numbers at risk, by time."""
    legend_title: str = ""


@dataclass(frozen=True, slots=True)
class Notice:
    """A warning that readers should not overlook."""

    text: str


Block: TypeAlias = Table | Plot | Notice | str


@dataclass(frozen=True, slots=True)
class Publication:
    """Everything that is printed or written about the results, as blocks by section title."""

    title: str
    purpose: str
    summary: str
    results: Mapping[str, Sequence[Block]]
    appendix: Mapping[str, Sequence[Block]]
    """The sections that only the report has."""


def format_count(count: int | None) -> str:
    """Format a count, or the mark of a redacted one for None."""
    return REDACTED if count is None else str(count)


def format_estimate(estimate: Estimate | None, min_decimals: int = 0) -> str:
    """Format an estimate and its interval with as many decimals as give the interval's width two significant digits."""
    if estimate is None:
        return UNDEFINED
    value, low, high = estimate
    if low is None or high is None or not 0 < high - low < math.inf:
        return f"{value:z.{min_decimals}f}" if min_decimals else f"{value:z#.3g}".removesuffix(".")
    decimals, magnitude = _count_decimals(high - low), math.floor(math.log10(max(-low, high)))
    style = f"z.{max(decimals, min_decimals)}f"
    if max(decimals, magnitude) > MAX_FIXED_DIGITS:
        style = f"z.{max(1, decimals + magnitude)}e"
    return f"{value:{style}} ({low:{style}} to {high:{style}})"


def is_readable_ratio(log_ratio: Estimate) -> bool:
    """Return whether a ratio and its bounds can be told apart, and from 0 and 1, with a moderate number of digits."""
    return 1e-9 < max(abs(number or 0) for number in log_ratio) < 14


def format_ratio(log_ratio: Estimate) -> str:
    """Format the odds, rate or hazard ratio of a coefficient. An extreme one is written as exp(…)."""
    if not is_readable_ratio(log_ratio):
        return f"exp({format_estimate(log_ratio)})"
    ratios = [math.exp(number) for number in log_ratio if number is not None]
    smallest = min(ratios) if ratios[1:] else min(ratios[0], abs(ratios[0] - 1))
    return format_estimate(Estimate(*ratios), max(1 if min(ratios) >= 10 else 2, _count_decimals(smallest)))


def _count_decimals(number: float) -> int:
    return 1 - math.floor(math.log10(number))


def tidy_estimate(estimate: Estimate | None) -> Record:
    """Return an estimate under the column names of R's broom package."""
    return dict(zip(("estimate", "conf.low", "conf.high"), estimate or [None] * 3, strict=True))


def format_p_value(p_value: float | None) -> str:
    """Format a p-value as medical journals do."""
    if p_value is None:
        return UNDEFINED
    return "<0.001" if p_value < 0.001 else f"{p_value:.3f}" if p_value < 0.1 else f"{p_value:.2f}"


def label_with_unit(column: ColumnDefinition) -> str:
    """Return a column's title or name, followed by its unit if it has one."""
    return (column.title or column.name) + f" ({column.unit})" * bool(column.unit)
