"""What the readers of Parquet, SPSS, Stata and SAS files share. Their columns have types, so numbers need no parsing."""

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular.data_dictionary import SiteSettings
from swarmp2p.tables.encodings import ENCODING_HINT
from swarmp2p.tables.header_detection import HEADER_SEARCH_ROWS, Row, find_header_and_column_positions
from swarmp2p.tables.number_parsing import cell_text
from swarmp2p.tables.reader_interface import ColumnMetadata, ReadRequest, RowBatch

PARQUET, SPSS, STATA, SAS, SAS_TRANSPORT = "Parquet", "SPSS", "Stata", "SAS", "SAS transport"
_SUFFIXES_AND_SIGNATURES = {
    PARQUET: ((".parquet", ".pq"), (b"PAR1\x15",)),
    SPSS: ((".sav", ".zsav"), (b"$FL2@", b"$FL3@")),
    STATA: ((".dta",), (b"<stata_dta>",)),
    SAS: ((".sas7bdat",), (bytes(12) + b"\xc2\xea\x81\x60",)),
    SAS_TRANSPORT: ((".xpt", ".xport"), (b"HEADER RECORD*******LIB",)),
}

Columns = dict[int, NDArray[Any]]
"""Cells by column position: floats with NaN for missing values, or objects with an empty string for them."""


def detect_typed_format(path: Path) -> str:
    """Return the format that a file's first bytes or else its suffix indicate, or an empty string for any other file."""
    try:
        with path.open("rb") as file:
            start = file.read(32)
    except OSError as error:
        raise ConfigError(f"Cannot read the table file {path}: {error.strerror}.", "Check its permissions.") from None
    formats = _SUFFIXES_AND_SIGNATURES.items()
    by_suffix = next((name for name, (suffixes, _) in formats if path.suffix.lower() in suffixes), "")
    return next((name for name, (_, signatures) in formats if start.startswith(signatures)), by_suffix)


class TypedFile(ABC):
    """A `TableSource` whose rows are numbered from 1. `names` gives each field's column name, or is None for all."""

    mark = "."
    hides_formats = False
    chosen_sheet = ""

    def __init__(self, path: Path, file_format: str, names: Mapping[str, str] | None, settings: SiteSettings) -> None:
        self._path, self._format, self._settings = path, file_format, settings
        self.metadata: Mapping[int, ColumnMetadata] = {}
        with self._explain_errors():
            self.header = find_header_and_column_positions([self._read_header()], names, path)
            used = sorted({*self.header.positions.values()})
            self._check_size(used)
            first = next(self._read_columns(used, used, HEADER_SEARCH_ROWS), {})
        self.sample: dict[int, Row] = {}
        for number, cells in enumerate(zip(*map(_as_objects, first.values()), strict=True), 1):
            row = dict(zip(first, map(cell_text, cells), strict=True))
            self.sample[number] = [row.get(position, "") for position in range(self.header.width)]

    @abstractmethod
    def _read_header(self) -> Row:
        """Read the file's description, and return its column names."""

    @abstractmethod
    def _check_size(self, used: Sequence[int]) -> None:
        """Raise `ConfigError` if the columns `used` would not fit into memory."""

    @abstractmethod
    def _read_columns(self, used: Sequence[int], texts: Collection[int], sample_rows: int = 0) -> Iterator[Columns]:
        """Yield the columns `used` in batches. With `sample_rows`, only a first batch of that size is needed."""

    def read_batches(self, request: ReadRequest) -> Iterator[RowBatch]:
        """Yield all rows in batches, and raise `ConfigError` if the file is damaged."""
        count = 0
        with self._explain_errors():
            for columns in self._read_columns(sorted([*request.numbers, *request.texts]), {*request.texts}):
                size, skipped = max(map(len, columns.values()), default=0), int(request.skip_units and not count)
                numeric = [position for position in request.numbers if columns[position].dtype.kind == "f"]
                values = np.array([columns.pop(position)[skipped:] for position in numeric]).T
                cells = {position: _as_objects(column[skipped:]) for position, column in columns.items()}
                yield RowBatch(np.arange(count + skipped, count + size) + 1, cells, numeric, values)
                count += size

    @contextmanager
    def _explain_errors(self) -> Iterator[None]:
        try:
            yield
        except ConfigError:
            raise
        except Exception as error:  # The errors of the parsers have no common base class.
            is_encoding = self._format != PARQUET and (isinstance(error, UnicodeError) or "encoding" in str(error))
            raise ConfigError(
                f"Cannot read the {self._format} file {self._path}: {str(error).rstrip('. ') or repr(error):.300}.",
                ENCODING_HINT if is_encoding else "It seems to be damaged or incomplete. Copy or export it again.",
            ) from None


def widen_float32(values: NDArray[Any]) -> NDArray[np.float64]:
    """Return the decimals that single-precision numbers stand for: 1.1, as in a CSV file, and not 1.10000002."""
    distinct, indices = np.unique(values.astype(np.float32), return_inverse=True)
    return distinct.astype(str).astype(np.float64)[indices]


def _as_objects(column: NDArray[Any]) -> NDArray[Any]:
    return np.where(np.isnan(column), "", column.astype(object)) if column.dtype.kind == "f" else column
