"""Reads the used columns of a Parquet file in batches."""

from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray
from pyarrow import parquet

from swarmp2p.tables.header_detection import Row
from swarmp2p.tables.number_parsing import UnreadableCell
from swarmp2p.tables.reader_interface import ColumnMetadata, require_memory
from swarmp2p.tables.typed_files import Columns, TypedFile, widen_float32

_CELLS_PER_BATCH = 1 << 20


class ParquetFile(TypedFile):
    """A `TableSource` for a Parquet file."""

    def _open(self) -> Any:
        return parquet.ParquetFile(self._path, pre_buffer=False, page_checksum_verification=True)

    def _read_header(self) -> Row:
        with self._open() as file:
            self._footer = file.metadata
            return [*file.schema_arrow.names]

    def _check_size(self, used: Sequence[int]) -> None:
        names = {self.header.cells[position] for position in used}
        groups = [*map(self._footer.row_group, range(self._footer.num_row_groups))]
        chunks = (group.column(index) for group in groups for index in range(group.num_columns))
        largest = max((chunk.total_uncompressed_size for chunk in chunks if chunk.path_in_schema in names), default=0)
        require_memory(self._path, 8 * (len(used) + 1) * sum(group.num_rows for group in groups) + largest)

    def _read_columns(self, used: Sequence[int], texts: Collection[int], sample_rows: int = 0) -> Iterator[Columns]:
        names, count = {position: self.header.cells[position] for position in used}, 0
        size = sample_rows or max(1000, _CELLS_PER_BATCH // max(1, len(used)))
        with self._open() as file:
            for batch in file.iter_batches(size, columns=[*names.values()], use_threads=False):
                count += len(batch)
                if sample_rows:
                    self.metadata = {position: _describe(batch[name]) for position, name in names.items()}
                yield {position: _convert(batch[name], position in texts) for position, name in names.items()}
        if count != self._footer.num_rows:
            raise ValueError(f"it has {count:,} rows instead of {self._footer.num_rows:,}")


def _describe(column: Any) -> ColumnMetadata:
    is_ordered = pa.types.is_dictionary(column.type) and column.type.ordered
    return ColumnMetadata(category_order=tuple(map(str, column.dictionary.to_pylist())) if is_ordered else ())


def _convert(column: Any, as_text: bool) -> NDArray[Any]:
    if pa.types.is_dictionary(column.type):
        column = column.dictionary_decode()
    kind = column.type
    if pa.types.is_floating(kind):
        values: NDArray[Any] = column.to_numpy(zero_copy_only=False)
        return values if kind == pa.float64() else widen_float32(values)
    # Integers stay text where they may be identifiers, which can be too long for a float.
    if pa.types.is_integer(kind) and not as_text:
        return np.asarray(column.to_numpy(zero_copy_only=False), np.float64)
    if pa.types.is_decimal(kind) and (kind.scale or not as_text):  # A direct cast does not give the nearest float.
        return _convert(column.cast(pa.string()).cast(pa.float64()), as_text)
    return _convert_to_text(column)


def _convert_to_text(column: Any) -> NDArray[Any]:
    if not pa.types.is_duration(column.type):  # Its text would be a number without the unit.
        with suppress(pa.ArrowInvalid, pa.ArrowNotImplementedError):
            encoded = column.cast(pa.large_string()).fill_null("").dictionary_encode()
            return np.array(encoded.dictionary.to_pylist(), object).take(np.asarray(encoded.indices))
    cell = UnreadableCell(str(column.type), "is an unsupported column type", "Export the column as numbers or text")
    return np.full(len(column), cell, object)
