"""Markdown fragments for reviews. Text from other parties can neither hide, link nor format anything in them."""

import re
from collections.abc import Iterable, Sequence

from swarmp2p.common.terminal import escape_to_single_line


def escape_plain_text(text: str) -> str:
    """Escape `text` for use inside a paragraph or a table cell."""
    return re.sub(r"([\\`*_\[\]<>#|&~$])", r"\\\1", escape_to_single_line(" ".join(text.split())))


def code_span(text: str) -> str:
    """Format `text` as inline code. Characters that could end the code, the cell or the line become escape sequences."""
    escaped = (
        f"\\x{ord(char):02x}" if char in "`|\\" else char if char.isprintable() else ascii(char)[1:-1] for char in text
    )
    return f"`{''.join(escaped)}`"


def code_block(lines: Iterable[str], language: str = "text") -> list[str]:
    """Format `lines` as a Markdown code block, whose fence is longer than any run of backticks in them."""
    lines = [line.encode(errors="backslashreplace").decode() for line in lines]
    longest = max((len(run) for line in lines for run in re.findall("`+", line)), default=0)
    fence = "`" * max(3, longest + 1)
    return [fence + language, *lines, fence, ""]


def format_table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> list[str]:
    """Format a table whose cells are already escaped."""
    return [*(f"| {' | '.join(row)} |" for row in (headings, ["---"] * len(headings), *rows)), ""]


def join_paragraphs(*texts: str) -> list[str]:
    """Separate texts with blank lines, leaving out the empty ones."""
    return [line for text in texts if text for line in (text, "")]
