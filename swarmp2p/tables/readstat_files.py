"""Reads SPSS, Stata and SAS files, with their labels and declared missing values."""

import mmap
import re
from collections.abc import Collection, Iterator, Sequence
from typing import Any

import numpy as np
import pyreadstat
from numpy.typing import NDArray

from swarmp2p.core.errors import ConfigError
from swarmp2p.tables.header_detection import Row
from swarmp2p.tables.number_parsing import UnreadableCell, cell_text
from swarmp2p.tables.reader_interface import ColumnMetadata, require_memory
from swarmp2p.tables.suspicious_numbers import USUAL_MISSING_CODES
from swarmp2p.tables.typed_files import SAS, SAS_TRANSPORT, SPSS, STATA, Columns, TypedFile, widen_float32

_READERS: dict[str, Any] = {
    SPSS: pyreadstat.read_sav,
    STATA: pyreadstat.read_dta,
    SAS: pyreadstat.read_sas7bdat,
    SAS_TRANSPORT: pyreadstat.read_xport,
}
_BYTES_PER_CELL = 56
"""pyreadstat returns a Python object for each cell."""
_TRANSPORT_RECORD_BYTES, _TRANSPORT_HEADER = 80, b"HEADER RECORD*******"


class ReadStatFile(TypedFile):
    """A `TableSource` for an SPSS, Stata or SAS file. Values that the file declares as missing are read as empty."""

    def _read(self, **options: Any) -> Any:
        encoding = self._settings.encoding_of(self._path) or None
        return _READERS[self._format](str(self._path), output_format="dict", encoding=encoding, **options)

    def _read_header(self) -> Row:
        # Only with this option does pyreadstat report which values an SPSS file declares as missing.
        self._file = self._read(metadataonly=True, **({"user_missing": True} if self._format == SPSS else {}))[1]
        self._row_bytes = max(1, sum(self._file.variable_storage_width.values()))
        self._require_complete()
        self.metadata = dict(enumerate(map(self._describe, self._file.column_names)))
        return [*self._file.column_names]

    def _require_complete(self) -> None:
        """Detect the truncations after which pyreadstat would silently return fewer rows or labels."""
        with self._path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
            if (data[:11] == b"<stata_dta>" and b"</stata_dta>" not in data[-100:]) or (
                self._format == SAS_TRANSPORT and not self._is_complete_transport_file(data)
            ):
                raise ValueError("its end is missing")

    def _is_complete_transport_file(self, data: mmap.mmap) -> bool:
        self._check_size([0])  # The search for a second table reads the whole file.
        start = data.find(_TRANSPORT_HEADER + b"OBS") + _TRANSPORT_RECORD_BYTES
        if data.find(_TRANSPORT_HEADER + b"MEMB", start) >= 0:
            raise ConfigError(f"{self._path} contains several tables.", "Export one table to a file of its own.")
        rows, padding = divmod(len(data) - start, self._row_bytes)
        declared = data[start - 32 : start - 17].strip()  # Version 5 always has 0 here.
        return (
            len(data) % _TRANSPORT_RECORD_BYTES == 0
            and not data[len(data) - padding :].strip(b" \0")
            and not (declared.isdigit() and rows < int(declared))
        )

    def _value_labels(self, name: str) -> dict[Any, str]:
        """Return a column's labels, except those of special missing values such as Stata's `.a`."""
        is_text = self._file.readstat_variable_types[name] == "string"
        labels = self._file.variable_value_labels.get(name, {}).items()
        return {code: label.strip() for code, label in labels if isinstance(code, str) == is_text and label.strip()}

    def _describe(self, name: str) -> ColumnMetadata:
        labels, missing = self._value_labels(name), set[Any]()
        for low, high in ((each["lo"], each["hi"]) for each in self._file.missing_ranges.get(name, ())):
            codes = {low, high, *labels, *USUAL_MISSING_CODES}
            missing |= {low} if low == high else {code for code in codes if low <= code <= high and abs(code) < 1e15}
        valid = [] if _are_numbers(labels.values()) else sorted(labels.keys() - missing)
        return ColumnMetadata(
            self._file.column_names_to_labels.get(name) or "",
            {cell_text(code): labels[code] for code in valid},
            (*map(cell_text, sorted(missing)), *(labels[code] for code in labels if code in missing)),
        )

    def _check_size(self, used: Sequence[int]) -> None:
        rows = max(self._file.number_rows or 0, 0) or self._path.stat().st_size // self._row_bytes
        require_memory(self._path, rows * len(used) * _BYTES_PER_CELL)

    def _read_columns(self, used: Sequence[int], texts: Collection[int], sample_rows: int = 0) -> Iterator[Columns]:
        names = {position: self.header.cells[position] for position in used}
        columns = self._read_named([*names.values()], sample_rows)
        yield {position: columns[name] for position, name in names.items()}

    def _read_named(self, names: list[str], sample_rows: int) -> dict[str, NDArray[Any]]:
        try:
            columns = self._read(usecols=names, row_limit=sample_rows)[0]
        except OverflowError:  # pyreadstat does not say which column has a date that Python cannot represent.
            if half := len(names) // 2:
                return self._read_named(names[:half], sample_rows) | self._read_named(names[half:], sample_rows)
            cells = self._read(usecols=names, row_limit=sample_rows, disable_datetime_conversion=True)[0][names[0]]
            cell = UnreadableCell(names[0], "has a date outside the years 1 to 9999", "Correct that date")
            return {names[0]: np.full(len(cells), cell, object)}
        return {name: self._convert(name, columns.pop(name)) for name in names}

    def _convert(self, name: str, cells: Sequence[Any]) -> NDArray[Any]:
        if _are_numbers((labels := self._value_labels(name)).values()):
            cells = [float(labels[cell]) if cell in labels else cell for cell in cells]
        if not {*map(type, cells)} <= {int, float, type(None)}:
            return np.array(["" if cell is None else cell_text(cell) for cell in cells], object)
        values = np.array(cells, np.float64)
        return widen_float32(values) if self._file.readstat_variable_types[name] == "float" else values


def _are_numbers(labels: Collection[str]) -> bool:
    """Return whether labels are the real values, as when R saves a factor with the levels 0 and 1 as the codes 1 and 2."""
    return bool(labels) and all(re.fullmatch(r"-?\d{1,15}(\.\d+)?", label) for label in labels)
