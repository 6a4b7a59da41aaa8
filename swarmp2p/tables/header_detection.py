"""Finds a table among the rows of a file: the header below any titles, and the totals and footnotes at the end."""

import logging
import re
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from swarmp2p.common.toml_output import toml_key
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular.data_dictionary import compose_accents, normalize_text
from swarmp2p.tables.number_parsing import is_number

log = logging.getLogger(__name__)

HEADER_SEARCH_ROWS, FOOTER_SEARCH_ROWS = 50, 10
"""The number of rows that are searched for the header at the start, and for totals and footnotes at the end."""
_SUMMARY_LABEL_PATTERN = re.compile(
    r"(grand |column )?(totals?|totale|sum|summe|suma|somme|gesamt(summe|ergebnis)?|insgesamt|ergebnis|totaal|razem"
    r"|mean|average|median|mittelwert|durchschnitt|moyenne|итого|合計|合计)\s*(\(.*\))?:?",
    re.IGNORECASE,
)
Row = Sequence[str]


@dataclass(frozen=True)
class Header:
    """The row of a table that holds the column names.

    Attributes:
        row: The row's index in the file.
        cells: The texts of its cells.
        positions: The column index of each field.
    """

    row: int
    cells: Row
    positions: dict[str, int]

    @cached_property
    def width(self) -> int:
        """The number of columns up to the last one that has a name."""
        return _row_width_without_empty_tail(self.cells)


def _row_width_without_empty_tail(row: Row) -> int:
    return next((position for position in range(len(row), 0, -1) if row[position - 1]), 0)


def _count_filled_cells(row: Row) -> int:
    return sum(map(bool, row))


def best_header_match(rows: Sequence[Row], wanted: Collection[str]) -> tuple[int, int, int]:
    """Find the row that contains the most `wanted` column names.

    Returns:
        The number of matching names in that row, its number of filled cells, and its negated index.
    """
    best = (0, 0, 0)
    for index, row in enumerate(rows):
        best = max(
            best,
            (
                len({normalize_text(cell) for cell in row}.intersection(wanted)),
                _count_filled_cells(row),
                -index,
            ),
        )
        if best[0] == len(wanted) > 1:
            break
    return best


def score_csv_separator(widths: Sequence[int]) -> tuple[bool, int]:
    """Rate a separator by the rows' cell counts. The right one splits most rows, and into equally many cells.

    Returns:
        Whether at least half of the rows are split, and a score that is higher for a better separator.
    """
    split = Counter(width for width in widths if width > 1)
    return split.total() * 2 >= len(widths), max(split.values(), default=0) + split.total()


def guess_header_row_index(rows: Sequence[Row]) -> int:
    """Return the index of the header when no column name is known: the first row that spans most of the table."""
    extents = sorted(_row_width_without_empty_tail(row) for row in rows if any(row))
    width = extents[len(extents) // 2] if extents else 0
    spanning = (
        index for index, row in enumerate(rows) if _count_filled_cells(row) * 2 + (not row[0]) > width and any(row)
    )
    index = next(spanning, next((index for index, row in enumerate(rows) if any(row)), 0))
    for below in range(index + 1, len(rows) - 1):
        row = rows[below]
        if not any(row):
            continue
        # A fuller row replaces a title or a row of group names only if it cannot be a record.
        repeats = any(
            cell and cell in later[position : position + 1]
            for later in rows[below + 1 :]
            for position, cell in enumerate(row)
        )
        if _count_filled_cells(row[1:]) <= _count_filled_cells(rows[index][1:]) or repeats or any(map(is_number, row)):
            break
        index = below
    return index


def find_header_and_column_positions(rows: Sequence[Row], names: Mapping[str, str] | None, path: Path) -> Header:
    """Find the header and the columns.

    Args:
        rows: The first rows of the file.
        names: The column name of each field, or None to take every column that has a name.
        path: The file, for messages.

    Raises:
        ConfigError: A column is absent or appears twice.
    """
    if not any(map(any, rows)):
        raise ConfigError(
            f"The table {path} is empty.", "Use a table that has a row of column names and at least one row of data."
        )
    wanted = {field: normalize_text(name) for field, name in (names or {}).items()}
    matches, _, negated = best_header_match(rows, {*wanted.values()}) if wanted else (0, 0, 0)
    index = -negated if matches else guess_header_row_index(rows)
    shown = [compose_accents(cell) for cell in rows[index]]
    cells = [*map(normalize_text, shown)]
    if names is None:
        wanted = {name: cell for name, cell in zip(shown, cells, strict=True) if cell}
        names = {name: name for name in wanted}
    counts = Counter(cells)
    if missing := [field for field, name in wanted.items() if name not in counts]:
        raise ConfigError(
            f"{path} is missing the required column{'s' if missing[1:] else ''} "
            f"{', '.join(repr(names[field]) for field in missing[:50])}"
            + (f" and {len(missing) - 50:,} more" if missing[50:] else "")
            + f". Its columns are: {', '.join(shown):.500}.",
            _advise_on_missing_columns({field: names[field] for field in missing[:50]}),
        )
    if duplicates := [names[field] for field, name in wanted.items() if counts[name] > 1]:
        raise ConfigError(f"{path} has more than one column named {duplicates[0]!r}.", "Rename one of them.")
    positions = {cell: position for position, cell in enumerate(cells)}
    return Header(index, rows[index], {field: positions[name] for field, name in wanted.items()})


def _advise_on_missing_columns(names: Mapping[str, str]) -> str:
    """Return the hint for columns that a table lacks, given the name under which each field was expected.

    A second line for a field that own.toml already maps would make that file invalid.
    """
    mapped = [f"{toml_key(field)}.column = {name!r}" for field, name in names.items() if name != field]
    unmapped = [f'{toml_key(field)}.column = "…"' for field, name in names.items() if name == field]
    lines = []
    if mapped:
        lines.append(
            f"The file own.toml applies to all your tables, and sets {', '.join(mapped)}. Use your site's column "
            "names and units in this table too, or correct that file."
        )
    if unmapped:
        lines.append(
            "Add these lines to the file own.toml next to the table, and fill in the name that each column has "
            'in your table, or "" if your site does not record it:'
        )
    return "\n".join([*lines, *unmapped])


def find_summary_rows(tail: Mapping[int, Row], is_value: Callable[[str], bool]) -> list[int]:
    """Return the numbers of the last rows that start with a word such as "Total", unless it is an ordinary value."""
    first_cells = {number: next(filter(None, row), "") for number, row in tail.items() if _count_filled_cells(row) > 1}
    return [
        number for number, word in first_cells.items() if _SUMMARY_LABEL_PATTERN.fullmatch(word) and not is_value(word)
    ]


def summary_rows_to_skip(numbers: Sequence[int], policy: str, path: Path) -> Sequence[int]:
    """Return the rows of totals or averages to leave out of a table, according to the site's `summary_rows` setting,
    which is passed as `policy`.

    Raises:
        ConfigError: There are such rows, and the setting is absent.
    """
    if numbers and not policy:
        raise ConfigError(
            f"{path}, row {numbers[0]} seems to be a total or an average of other rows.",
            'Delete the row, or set summary_rows = "skip" in the file own.toml next to the table. If the row is '
            'a real record, set summary_rows = "read".',
        )
    return numbers if policy == "skip" else ()


def find_footnote_rows(tail: Mapping[int, Row], header: Header, path: Path) -> list[int]:
    """Return the numbers of the last rows that are footnotes: lone texts in an unused first column, set off from the
    table.
    """
    notes: list[int] = []
    confirmed = 0
    for number, row in reversed([*tail.items()]):
        if any(row[1:]) or 0 in header.positions.values() or is_number(row[0]):
            break
        notes += [number] * bool(row[0])
        if not row[0] or (len(row) == 1 and " " in row[0]):
            confirmed = len(notes)
    if confirmed:
        log.warning(
            "%s: the text from row %d to the end looks like a footnote and is ignored.", path, notes[confirmed - 1]
        )
    return notes[:confirmed]
