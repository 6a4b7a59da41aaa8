"""Parses numbers as people write them, with either decimal mark and with digits in groups."""

import math
import re
from dataclasses import dataclass
from typing import NamedTuple

OPPOSITE_DECIMAL_MARK = {".": ",", ",": "."}
_PLAIN_NUMBER_PATTERN = re.compile(r"[+-]?(?=[.,]?\d)\d*([.,])?\d*(?:[eE][+-]?\d+)?")
_AMBIGUOUS_DECIMAL_MARK_PATTERN = re.compile(r"[+-]?[1-9]\d{0,2}[.,]\d{3}")
_THOUSANDS_GROUPED_NUMBER_PATTERN = re.compile(r"([+-]?[1-9]\d{0,2}([.,'’\s])\d{3}(?:\2\d{3})*)(?:(?!\2)([.,])(\d*))?")


class ParsedNumber(NamedTuple):
    """A number parsed from a cell, with what its spelling implies about the decimal mark.

    Attributes:
        value: The value. If `ambiguous_mark` is set, this assumes that the mark is a decimal mark.
        required_mark: The decimal mark that the spelling requires, if any.
        ambiguous_mark: The mark in a number such as 1.012, which may also separate thousands.
        is_percent: Whether a percent sign follows the number.
    """

    value: float
    required_mark: str = ""
    ambiguous_mark: str = ""
    is_percent: bool = False


@dataclass(frozen=True, slots=True)
class Percentage:
    """A spreadsheet number that is displayed with a percent sign. `points` is 55 for 55%."""

    points: float

    def __str__(self) -> str:
        return f"{self.points:.15g}%"


@dataclass(frozen=True, slots=True)
class UnreadableCell:
    """A spreadsheet cell that has no usable value, with the reason and how to correct it."""

    text: str
    reason: str
    hint: str

    def __str__(self) -> str:
        return self.text


def parse_number(text: str) -> ParsedNumber | None:
    """Return the finite number that `text` spells, or None."""
    text = text.replace("−", "-")
    if is_percent := text.endswith("%"):
        text = text[:-1].rstrip()
    if match := _PLAIN_NUMBER_PATTERN.fullmatch(text):
        value, mark = float(text.replace(",", ".")), match[1] or ""
        if mark and _AMBIGUOUS_DECIMAL_MARK_PATTERN.fullmatch(text):
            return ParsedNumber(value, "", mark, is_percent)
        return ParsedNumber(value, mark, "", is_percent) if math.isfinite(value) else None
    if match := _THOUSANDS_GROUPED_NUMBER_PATTERN.fullmatch(text):
        value = float(f"{match[1].replace(match[2], '')}.{match[4] or 0}")
        return ParsedNumber(value, match[3] or OPPOSITE_DECIMAL_MARK.get(match[2], ""), "", is_percent)
    return None


def parse_limit(text: str) -> ParsedNumber | None:
    """Return the limit in a laboratory result such as ">90" or "< 0,5", or None for any other text."""
    return parse_number(match[1]) if (match := re.fullmatch(r"(?:[<>]=?|[≤≥])\s*+(.+)", text)) else None


def is_number(text: str) -> bool:
    """Return whether `text` spells a number."""
    return parse_number(text) is not None


def cell_text(cell: object) -> str:
    """Return a cell as text, without the `.0` that a spreadsheet's integers have internally."""
    return str(int(cell)) if isinstance(cell, float) and cell.is_integer() else str(cell).strip()
