"""Tables for display, as text for a terminal and as HTML."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from html import escape
from typing import TypeAlias

from swarmp2p.common.terminal import escape_to_single_line

TableCell: TypeAlias = tuple[str, str]
"""A table cell, given as its main text and a secondary text in smaller type."""

MAX_COLUMNS_AT_HALF_WIDTH = 5


@dataclass(frozen=True, slots=True)
class DisplayTable:
    """A table with a title, a note and column headings. The first cell of each row is its label."""

    title: str
    note: str
    head: Sequence[str]
    rows: Sequence[Sequence[TableCell]]

    def lines(self) -> Iterator[str]:
        """Yield the table as aligned lines of text for a terminal."""
        texts = [self.head, *([*map(_join_cell, row)] for row in self.rows)]
        yield self.title
        yield from (f"  {line}" for line in align_columns(texts))
        yield self.note


def _join_cell(cell: TableCell) -> str:
    text, small = cell
    return f"{text} ({small})" if small else text


def align_columns(rows: Sequence[Sequence[str]], gap: str = "  ") -> list[str]:
    """Return one line for each row, with the columns aligned on the left."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return [gap.join(map(str.ljust, row, widths)).rstrip() for row in rows]


def make_table(title: str, note: str, head: Sequence[str], rows: Iterable[Sequence[str]]) -> DisplayTable:
    """Build a table from text that other sites may have written, with all control characters escaped."""
    clean = escape_to_single_line
    return DisplayTable(
        clean(title), clean(note), [*map(clean, head)], [[(clean(cell), "") for cell in row] for row in rows]
    )


def render_table_html(table: DisplayTable) -> str:
    """Render a table with its title and note as an HTML section, in which all text is escaped."""
    title, head = escape(table.title), "".join(f'<th scope="col">{escape(text)}</th>' for text in table.head)
    rows = "".join(f"<tr>{''.join(f'<td>{escape(_join_cell(cell))}</td>' for cell in row)}</tr>" for row in table.rows)
    body = (
        f'<div class="scroll" tabindex="0" role="group" aria-label="{title}">'
        f"<table><thead><tr>{head}</tr></thead><tbody>{rows}</tbody></table></div>"
    )
    note = f'<p class="quiet">{escape(table.note)}</p>' if table.note else ""
    width = " wide" if len(table.head) > MAX_COLUMNS_AT_HALF_WIDTH else ""
    return f'<section class="card{width}"><h2>{title}</h2>{body if rows else ""}{note}</section>'
