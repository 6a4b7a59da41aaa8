"""The interface between the readers of file formats and the code that interprets cells."""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from swarmp2p.common.memory_limits import read_available_memory
from swarmp2p.core.errors import ConfigError
from swarmp2p.tables.header_detection import Header, Row

_TOO_LARGE_HINT = (
    "Export fewer rows or columns, or raise the memory limit of the container or service. If the table should be small, "
    "the file is damaged, so export it again."
)


@dataclass(frozen=True, slots=True)
class ReadRequest:
    """The columns and rows to read from a table file. Columns are identified by position.

    Attributes:
        numbers: The columns that may be converted to numbers directly.
        texts: The columns whose cells are needed as written.
        missing_spellings: The spellings that certainly mean a missing value, for each column.
        words: The known categories, in the form that `normalize_text` returns.
        skip_units: Whether to skip the first row below the header, because it holds units.
        keep_empty: Whether a row of empty cells is a record.
    """

    numbers: Sequence[int]
    texts: Sequence[int]
    missing_spellings: Mapping[int, frozenset[str]]
    words: Collection[str]
    skip_units: bool
    keep_empty: bool

    @property
    def bytes_per_row(self) -> int:
        """The memory that a row's number and its cells take once they are read."""
        return 8 + 8 * len(self.numbers) + 4 * len(self.texts)


@dataclass(frozen=True, slots=True)
class RowBatch:
    """A batch of consecutive rows of a table file.

    Attributes:
        rows: The row numbers, as a spreadsheet application shows them.
        cells: The unconverted cells by column position.
        converted: The positions of the columns in `values`.
        values: The numbers that the parser has converted, with shape (rows, columns).
        mark: The decimal mark that the parser assumed.
        decimal_places: A function that counts the digits after that mark in some columns, as
            `CsvBlockRowIndex.decimal_places` does. It is None if the file stores numbers in binary.
        integer_columns: The converted columns that are known to have no decimal mark.
    """

    rows: NDArray[np.intp]
    cells: Mapping[int, NDArray[Any]]
    converted: Sequence[int] = ()
    values: NDArray[np.float64] = field(default_factory=lambda: np.empty((0, 0)))
    mark: str = "."
    decimal_places: Callable[[NDArray[np.intp], str], NDArray[np.int8]] | None = None
    integer_columns: Collection[int] = ()


@dataclass(frozen=True, slots=True)
class ColumnMetadata:
    """The metadata of a column in a Parquet, SPSS, Stata or SAS file."""

    title: str = ""
    value_labels: Mapping[str, str] = field(default_factory=dict)
    """The label of each code that is not a missing value, in the order of the codes."""
    missing_values: tuple[str, ...] = ()
    """The codes for a missing value, and their labels."""
    category_order: tuple[str, ...] = ()


class TableSource(Protocol):
    """A table file whose header has been found.

    Attributes:
        sample: The first rows below the header that are not blank, by row number.
        mark: The decimal mark with which numbers are converted directly.
        hides_formats: Whether the file may have percentages that cannot be told from plain numbers.
        chosen_sheet: The sheet that was chosen among several with content, if the site has named none.
        metadata: What the file declares about its columns, by position.
    """

    header: Header
    sample: dict[int, Row]
    mark: str
    hides_formats: bool
    chosen_sheet: str
    metadata: Mapping[int, ColumnMetadata]

    def read_batches(self, request: ReadRequest) -> Iterator[RowBatch]:
        """Yield all rows below the header, in batches."""


def require_memory(path: Path, needed_bytes: float) -> None:
    """Raise `ConfigError` if reading a table would take more memory than this process has left."""
    if needed_bytes > (available := read_available_memory()):
        raise ConfigError(
            f"The table {path} is too large: reading it needs at least {needed_bytes / 2**20:,.0f} MiB of further memory, "
            f"and this process has {available / 2**20:,.0f} MiB left.",
            _TOO_LARGE_HINT,
        )


@contextmanager
def explaining_lack_of_memory(path: Path) -> Iterator[None]:
    """Convert a failed allocation while reading a table to `ConfigError`."""
    try:
        yield
    except MemoryError:
        raise ConfigError(f"The table {path} is too large for this process's memory.", _TOO_LARGE_HINT) from None
