"""The result of the cohort analysis. Its values are not redacted, so publish them only through `statistics.report`."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from swarmp2p.ml.tabular.data_dictionary import ColumnDefinition
from swarmp2p.statistics.analyses.regression_result import RowFlow


@dataclass(frozen=True, slots=True)
class ColumnSummary:
    """The description of one column in one group of rows. None stands for a value that is undefined or was withheld."""

    counts: tuple[int | None, ...]
    """The number of rows in each category or histogram bin. A site sends no histogram unless the column has few values."""
    observed: int | None
    missing: int | None
    mean: float | None = None
    sd: float | None = None
    """The sample standard deviation, with n - 1 in the denominator."""
    quartiles: tuple[float, ...] | None = None
    """The smallest values that at least 25%, 50% and 75% of the values do not exceed, to four significant digits."""


@dataclass(frozen=True, slots=True)
class GroupSummary:
    """The description of a group of rows."""

    rows: int
    columns: Mapping[str, ColumnSummary]


@dataclass(frozen=True, slots=True)
class CohortColumn:
    """A described column, and the meaning of its counts."""

    definition: ColumnDefinition
    categories: tuple[str, ...] = ()
    """The name of each count of a categorical column. A binary outcome has two, whatever its number of categories."""
    edges: tuple[float, ...] = ()
    """The edges between the bins of a numeric column. A bin includes its lower edge, and the outer bins are open."""
    has_few_values: bool = False
    """Whether a numeric column has so few distinct values that its mean and standard deviation could reveal counts."""
    has_integers: bool = False

    @property
    def is_counted(self) -> bool:
        """Whether the column is described by counts instead of a mean and quartiles."""
        return self.has_few_values or not self.definition.is_numeric


@dataclass(frozen=True, slots=True)
class CodingWarning:
    """A sign that a site uses another unit or coding for a column. The message contains no count."""

    site: int
    column: str
    message: str


@dataclass(frozen=True, slots=True)
class CohortResult:
    """The description of all sites' rows ("Table 1")."""

    columns: tuple[CohortColumn, ...]
    overall: GroupSummary
    outcome: str | None = None
    """The column by which the rows are grouped. It is always among `columns`."""
    by_outcome: tuple[GroupSummary, ...] = ()
    """One group for each of the outcome's `categories`, and a last one for the rows without an outcome."""
    by_site: Mapping[int, GroupSummary] = field(default_factory=dict)
    """The sites that sent a description of their own rows, by index."""
    agreeing_sites: int = 0
    """The number of sites that agreed to be described. If one or two sites did not agree, `by_site` is still empty."""
    warnings: tuple[CodingWarning, ...] = ()
    """The warnings of the sites that agreed to be described."""
    flow: RowFlow = field(kw_only=True)
    withheld: tuple[str, ...] = ()
    """The explanations of the columns and groups that the sites did not send."""
