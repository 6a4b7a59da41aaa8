"""A reader for the recent lines of a CSV file to which a sensor logger appends."""

import csv
import io
import logging
import math
import os
import re
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import BinaryIO

import numpy as np
from numpy.typing import NDArray

WINDOW_BYTES = 100_000
"""How much of the end of the file is used, which is about 2,000 readings. Older ones no longer describe the machine."""
MAX_HEADER_LINE = 20
MAYBE_THOUSANDS = re.compile(r"[+-]?[1-9]\d{0,2}[.,]\d{3}")
UNGROUPED_THOUSANDS = re.compile(r"[+-]?[1-9]\d{3}")

Table = NDArray[np.float64]
"""Readings in their own units. Each row has the sensors' values, followed by the number of the state."""
_log = logging.getLogger(__name__)


def split_fields(line: bytes, delimiter: str) -> list[str]:
    text = line.decode(errors="replace").lstrip("\ufeff").replace("\N{MINUS SIGN}", "-").lower()
    return [field.strip() for field in next(csv.reader([text], delimiter=delimiter, skipinitialspace=True))]


def read_header(file: BinaryIO, columns: Sequence[str]) -> tuple[list[str], str]:
    """Return all names in the header and their delimiter, and move to the next line. A title may precede the header."""
    lines = file.read(WINDOW_BYTES).splitlines(keepends=True)[:MAX_HEADER_LINE] or [b""]
    splits = [(split_fields(line, mark), mark, number) for number, line in enumerate(lines, 1) for mark in ",;\t|"]
    names, delimiter, number = max(splits, key=lambda split: len({*columns} & {*split[0]}))
    if wrong := ", ".join(name for name in columns if names.count(name) != 1):
        text = lines[number - 1].strip().decode(errors="replace")
        raise ValueError(f"It needs a header in UTF-8 that names {wrong} once, but line {number} is {text!r:.150}")
    file.seek(sum(map(len, lines[:number])))
    while not names[-1]:
        names.pop()
    return names, delimiter


def read_recent_lines(file: BinaryIO) -> dict[int, bytes]:
    """Return the lines in the window by their offsets, without empty ones or one that is still being written."""
    after_header = file.tell()
    offset = file.seek(max(after_header, file.seek(0, os.SEEK_END) - WINDOW_BYTES))
    begins_midline = offset > after_header
    lines = {}
    for line in file.read(WINDOW_BYTES).splitlines(keepends=True):
        if not begins_midline and line.endswith((b"\n", b"\r")) and line.strip(b" ,;\t|\r\n"):
            lines[offset] = line.rstrip(b"\r\n")
        begins_midline = False
        offset += len(line)
    return lines


def find_line_number(file: BinaryIO, offset: int) -> int:
    """Count the lines up to `offset`. Only a warning needs this, because it reads the whole file."""
    newlines = io.IncrementalNewlineDecoder(None, translate=True)
    file.seek(0)
    number = 1
    while chunk := file.read(min(WINDOW_BYTES, offset - file.tell())):
        number += newlines.decode(chunk.decode("latin-1"), final=file.tell() == offset).count("\n")
    return number


def parse_number(name: str, text: str, decimal_mark: str) -> float:
    try:
        value = float(text.replace(",", "."))
    except ValueError:
        value = math.nan
    if not abs(value) < 1e38:
        raise ValueError(f"{name} is not a plain, finite number")
    if any(mark in text for mark in ".," if mark != decimal_mark):
        raise ValueError(f"{name} is ambiguous (write no thousands separators, and set DECIMAL_MARK to . or ,)")
    return value


class ReadingsFile:
    """A CSV file with a column for each of `sensors`, and a column "state" with a name in `states` or its index.

    Each kind of problem is logged when it appears, and again whenever it has become ten times as common.
    """

    def __init__(self, path: str | os.PathLike[str], sensors: Sequence[str], states: Sequence[str]) -> None:
        self._path = path
        self._sensors = [name.lower() for name in sensors]
        self._states = [name.lower() for name in states]
        self._columns = [*self._sensors, "state"]
        self._table: Table = np.empty((0, len(self._columns)))
        self._parsed: object = None
        self._reported_error = ""
        self._reported_counts: dict[str, int] = {}

    def read(self, check: Callable[[Table], None] | None = None) -> Table:
        """Return the valid recent readings, or the previous ones while the file is missing or has no usable header.

        A reading is skipped if `check` raises `ValueError` for the values of its sensors.
        """
        try:
            with open(self._path, "rb") as file:
                names, delimiter = read_header(file, self._columns)
                lines = read_recent_lines(file)
                if (source := (names, [*lines.values()], check)) != self._parsed:
                    self._table = self._parse(file, names, delimiter, lines, check)
                    self._parsed = source
            self._reported_error = ""
        except (OSError, ValueError) as error:
            cause = getattr(error, "strerror", None) or str(error)
            if cause != self._reported_error:
                _log.warning("Waiting for readings in %s. %s.", self._path, cause)
            self._reported_error = cause
        return self._table

    def _parse(
        self,
        file: BinaryIO,
        names: list[str],
        delimiter: str,
        lines: dict[int, bytes],
        check: Callable[[Table], None] | None,
    ) -> Table:
        decimal_mark = self._find_decimal_mark(names, delimiter, lines)
        rows = []
        problems = defaultdict(list)
        for offset, line in lines.items():
            fields = split_fields(line, delimiter)
            if {*self._columns} <= {*fields}:  # A logger may repeat its header when it restarts.
                if fields[: len(names)] != names:
                    raise ValueError(f"Line {find_line_number(file, offset)} changes the header, so start a new file")
                continue
            try:
                row = self._parse_reading(names, fields, decimal_mark)
                if check is not None:
                    check(row[:-1])
                rows.append(row)
            except ValueError as error:
                problems[str(error)].append(offset)
        self._reported_counts = {cause: self._reported_counts.get(cause, 0) for cause in problems}
        for cause, offsets in problems.items():
            if len(offsets) >= 10 * self._reported_counts[cause]:
                self._reported_counts[cause] = len(offsets)
                number = find_line_number(file, offsets[-1])
                others = f" and {len(offsets) - 1} before it" if len(offsets) > 1 else ""
                text = lines[offsets[-1]].decode(errors="replace")
                _log.warning("Skipping line %d of %s%s, because %s: %.150r", number, self._path, others, cause, text)
        return np.array(rows).reshape(-1, len(self._columns))

    def _find_decimal_mark(self, names: list[str], delimiter: str, lines: dict[int, bytes]) -> str:
        """Return the mark that the variable `DECIMAL_MARK` names or that most values use, or "" if it is unknown."""
        if mark := os.environ.get("DECIMAL_MARK"):
            return mark
        texts = [
            text
            for line in lines.values()
            for name, text in zip(names, split_fields(line, delimiter), strict=False)
            if name in self._sensors
        ]
        if not any(map(UNGROUPED_THOUSANDS.match, texts)):  # Then a value such as 1,450 is no evidence.
            texts = [text for text in texts if not MAYBE_THOUSANDS.fullmatch(text)]
        balance = sum(("," in text) - ("." in text) for text in texts)
        if balance > 0:
            return ","
        return "." if balance < 0 or delimiter == "," else ""

    def _parse_reading(self, names: list[str], fields: list[str], decimal_mark: str) -> Table:
        """Return a row of the table, or raise `ValueError` with a cause that is the same for all similar lines."""
        if len(fields) < len(names) or any(fields[len(names) :]):
            raise ValueError(f"it does not have the header's {len(names)} fields")
        texts = dict(zip(names, fields, strict=False))
        values = [parse_number(name, texts[name], decimal_mark) for name in self._sensors]
        for index, state in enumerate(self._states):
            if texts["state"] == state or re.fullmatch(rf"{index}([.,]0+)?", texts["state"]):
                return np.array([*values, index])
        raise ValueError(f"state is neither 0 to {len(self._states) - 1} nor one of {', '.join(self._states)}")
