"""CSV output that prevents text from other members from becoming a spreadsheet formula. All CSV is written here."""

import csv
import io
import re
from collections.abc import Iterable, Iterator

_NUMBER_PATTERN = re.compile(r"[+-]?(?:\d++\.?\d*+|\.\d++)(?:[eE][+-]?\d++)?")
_SPREADSHEET_FORMULA_START_PATTERN = re.compile(
    r"""(^|[;\t\r\n])(?=(?:"|[^\S\t\r\n])*+[=+\-@\uff1d\uff0b\uff0d\uff20])"""
)
"""A position at which some spreadsheet would start a cell with a formula. Depending on the locale and the import settings,
spreadsheets split lines at semicolons or tabs instead of commas, and then ignore the quotes around a cell."""


def escape_formulas(text: str) -> str:
    """Insert an apostrophe wherever a spreadsheet could take part of `text` for a formula. Numbers stay unchanged."""
    return text if _NUMBER_PATTERN.fullmatch(text) else _SPREADSHEET_FORMULA_START_PATTERN.sub(r"\1'", text)


def format_csv(rows: Iterable[Iterable[object]]) -> str:
    """Format rows as comma-separated text. None becomes an empty cell, and formulas in strings are escaped."""
    out = io.StringIO()
    csv.writer(out, lineterminator="\n").writerows(
        [escape_formulas(cell) if isinstance(cell, str) else cell for cell in row] for row in rows
    )
    return out.getvalue()


def iter_csv(rows: Iterable[Iterable[object]]) -> Iterator[str]:
    """Yield the lines of `format_csv`, for a table that is too long for memory."""
    return (format_csv([row]) for row in rows)
