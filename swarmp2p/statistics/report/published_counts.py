"""A record of the counts that earlier tables show or hide, so that a later table does not give one away.

A model counts complete rows only. Its counts therefore bound those of the cohort table, and the difference between the
two is the number of incomplete rows.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import TypeAlias

from swarmp2p.statistics.report.suppression import has_small

Cell: TypeAlias = frozenset[tuple[str, int]]
"""The rows that meet some conditions, each of which is a column's name and the position of a category."""

ALL_ROWS: Cell = frozenset()
MISSING = -1
"""The position that stands for a missing value."""
SITE = ""
"""The column name of a condition on the site."""
OTHER_SITES = -1
"""The position that stands for all sites that the cohort table does not show."""


def cell(column: str, position: int) -> Cell:
    """Return the rows in one category. Combine conditions with `|`."""
    return frozenset({(column, position)})


@dataclass(slots=True)
class PublishedCounts:
    """The counts that the tables so far show or hide."""

    min_count: int
    shown: defaultdict[Cell, list[int]] = field(default_factory=lambda: defaultdict(list))
    """Each cell's published counts. That of the cohort table comes first."""
    hidden: dict[Cell, int | None] = field(default_factory=dict)
    """The cohort table's suppressed and merged cells, with their counts unless a site has withheld them."""
    few_valued: set[str] = field(default_factory=set)
    """The numeric columns that the cohort table describes by counts."""

    def hides_part_of(self, column: str, *, by_site: bool = False) -> bool:
        """Return whether a count of a column is hidden overall or by outcome, or with `by_site` anywhere."""
        return any(column in names and (by_site or SITE not in names) for names in map(dict, self.hidden))

    def has_rare_value(self, column: str) -> bool:
        """Return whether a numeric column has few values, and the count of one is small overall or by outcome."""
        small = (dict(rows) for rows, count in self.hidden.items() if has_small(count or 0, self.min_count))
        return column in self.few_valued and any(
            SITE not in rows and rows.get(column, MISSING) != MISSING for rows in small
        )

    def admit(self, counts: Mapping[Cell, int], required_columns: Collection[str]) -> bool:
        """Return whether all of a model's counts may be published, and record them if so.

        Args:
            counts: The model's number of rows in each cell.
            required_columns: The columns in which a row must have values to be counted.
        """
        if not all(self._is_safe(rows, count, required_columns) for rows, count in counts.items()):
            return False
        for rows, count in counts.items():
            self.shown[rows].append(count)
        return True

    def _is_safe(self, rows: Cell, count: int, required_columns: Collection[str]) -> bool:
        earlier = self.shown.get(rows, [])
        if rows in self.hidden or has_small([count, *(other - count for other in earlier)], self.min_count):
            return False
        gaps = [rows | cell(column, MISSING) for column in required_columns]
        hidden = [self.hidden[gap] for gap in gaps if gap in self.hidden]
        known = [missing for missing in hidden if missing is not None]
        if len(known) < len(hidden):
            return False
        if not known:
            return True
        # The excluded rows are at least each column's missing values, and at most their sum. Both bounds need slack.
        excluded = earlier[0] - count
        overlap = sum(known) + sum(self.shown[gap][0] for gap in gaps if self.shown.get(gap)) - excluded
        return excluded - max(known) >= self.min_count and overlap >= min(max(known), self.min_count)
