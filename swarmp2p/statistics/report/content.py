"""The tables, curves and text of a publication. They hold only values that may be published, already rounded."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, TypeAlias

from swarmp2p.ml.tabular.data_dictionary import ColumnDefinition
from swarmp2p.statistics.analyses.regression_result import Estimate

SUPPRESSED, UNDEFINED = "*", "–"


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


@dataclass(frozen=True, slots=True)
class Plot:
    """A figure. Each series is a sequence of points, whose parts depend on the kind.

    A histogram has (label, count). A forest plot has one (value, low, high) in each series. An ROC curve has (x, y). A
    calibration or survival curve has (x, y, low, high). A bound that is not published is NaN.
    """

    kind: Literal["histogram", "ratios", "differences", "roc", "calibration", "survival"]
    caption: str
    series: Mapping[str, Sequence[tuple[float | str, ...]]]
    axis_label: str = ""
    source: str = ""
    """The name of the table with the plotted values, if that table is not displayed."""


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


def explain_marks(rows: Sequence[Sequence[str]], min_count: int) -> str:
    """Return the sentences that explain the marks of suppression in a table. They are empty if it has none."""
    texts, sentences = [text for row in rows for text in row], []
    if SUPPRESSED in texts:
        sentences.append(f"{SUPPRESSED} marks a value that is suppressed to protect a count below {min_count}.")
    if any(text.startswith("≈") for text in texts):
        sentences.append("≈ marks a rate that is rounded coarsely, because its counts are suppressed.")
    return " ".join(sentences)


def format_count(count: float | None) -> str:
    """Format a count, or the mark of a suppressed one for None."""
    return SUPPRESSED if count is None else str(round(count))


def format_estimate(estimate: Estimate | None, style: str = ".2f") -> str:
    """Format an estimate with its interval, if it has one."""
    if estimate is None:
        return UNDEFINED
    value, low, high = (
        None if number is None else format(number, "z" + style).removesuffix(".") for number in estimate
    )
    return f"{value} ({low} to {high})" if low and high else str(value)


def format_p_value(p_value: float | None) -> str:
    """Format a p-value as medical journals do."""
    if p_value is None:
        return UNDEFINED
    return "<0.001" if p_value < 0.001 else f"{p_value:.3f}" if p_value < 0.1 else f"{p_value:.2f}"


def label_with_unit(column: ColumnDefinition) -> str:
    """Return a column's name, followed by its unit if it has one."""
    return f"{column.name} ({column.unit})" if column.unit else column.name
