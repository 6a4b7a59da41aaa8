"""Mapping between file chunks and tensor elements, and readers for model files (docs/reference/protocol.md, section 8)."""

import mmap
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import IO, Protocol, TypeAlias

import numpy as np

from swarmp2p.common.caches import evict_oldest
from swarmp2p.core.errors import InvalidUpdate, SchemaMismatch
from swarmp2p.core.tensor_schema import (
    ITEM_SIZE_BY_DTYPE,
    ModelFileSchema,
    TensorByteRangeInChunk,
    TensorHeaderEntry,
    split_chunk_by_tensor,
)
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.ml.merge.floats import TensorElementArray, as_compute_dtype
from swarmp2p.ml.merge.mean_kernels import MEAN_KERNELS_BY_DTYPE

FileChunkBytes: TypeAlias = bytes | bytearray | memoryview
"""The bytes of one chunk."""

TENSOR_ELEMENTS_PER_BATCH = 65_536
"""The number of elements of a file that are processed at a time. It is a multiple of the codecs' block sizes."""

ChunkReadFunction: TypeAlias = Callable[[int], FileChunkBytes]
"""A function that returns a chunk of one file by its index. Its exceptions propagate through the merge."""


@dataclass(frozen=True, slots=True)
class TensorElementRange:
    """A range of a tensor's elements, in C order."""

    tensor: TensorHeaderEntry
    first: int
    count: int


@dataclass(frozen=True, slots=True)
class SameDtypeElementRun:
    """Adjacent elements of one dtype within a chunk, which can be processed in a single call."""

    dtype: str | None
    """The safetensors dtype, or None for bytes of the file header, which have no parts."""
    start: int
    stop: int
    """The end of the run. Like `start`, it is a byte offset from the beginning of the chunk."""
    parts: tuple[TensorElementRange, ...]


@lru_cache(maxsize=64)  # A rule and its codec request the same chunk one after the other.
def split_chunk_into_dtype_runs(
    schema: ModelFileSchema, chunk_index: int, separate: frozenset[str] = frozenset()
) -> tuple[SameDtypeElementRun, ...]:
    """Split a chunk of a model file into runs of adjacent tensor elements of one dtype, in file order.

    Consecutive tensors of one dtype form a single run, which saves a call per tensor in models with many small tensors.

    Args:
        schema: The schema of the file.
        chunk_index: The index of the chunk.
        separate: The names of tensors that must not share a run with tensors outside this set.

    Raises:
        SchemaMismatch: No rule can merge a tensor's dtype, or an element straddles two chunks.
    """
    runs: list[SameDtypeElementRun] = []
    previous_kind = None
    for segment in split_chunk_by_tensor(schema, chunk_index):
        tensor = segment.tensor
        if tensor is None:
            runs.append(SameDtypeElementRun(None, segment.start, segment.stop, ()))
            continue
        part, kind = (
            _chunk_segment_to_tensor_range(tensor, segment, chunk_index),
            (tensor.dtype, tensor.name in separate),
        )
        if kind == previous_kind:
            last = runs[-1]
            runs[-1] = SameDtypeElementRun(tensor.dtype, last.start, segment.stop, (*last.parts, part))
        else:
            runs.append(SameDtypeElementRun(tensor.dtype, segment.start, segment.stop, (part,)))
        previous_kind = kind
    return tuple(runs)


def _chunk_segment_to_tensor_range(
    tensor: TensorHeaderEntry, segment: TensorByteRangeInChunk, chunk_index: int
) -> TensorElementRange:
    require_mergeable_dtype(tensor)
    item_size = ITEM_SIZE_BY_DTYPE[tensor.dtype]
    first = chunk_index * CHUNK_SIZE + segment.start - tensor.start
    if first % item_size or (segment.stop - segment.start) % item_size:
        raise SchemaMismatch(
            f"Tensor {tensor} is misaligned in the model file: a tensor element crosses a chunk boundary of the file.",
            "Create the swarm from a safetensors file in which each tensor is aligned to its element size.",
        )
    return TensorElementRange(tensor, first // item_size, (segment.stop - segment.start) // item_size)


UNSUPPORTED_DTYPE_HINT = (
    f"Convert the tensor to one of {', '.join(MEAN_KERNELS_BY_DTYPE)} or leave it out, and save the model file again."
)


def require_mergeable_dtype(tensor: TensorHeaderEntry) -> None:
    """Raise `SchemaMismatch` if the tensor's dtype has no defined mean."""
    if tensor.dtype not in MEAN_KERNELS_BY_DTYPE:
        raise SchemaMismatch(
            f"Tensor {tensor} cannot be aggregated, because averaging is not defined for the dtype {tensor.dtype}.",
            UNSUPPORTED_DTYPE_HINT,
        )


@lru_cache(maxsize=8)
def tensors_by_name(schema: ModelFileSchema) -> Mapping[str, TensorHeaderEntry]:
    """Return a cached mapping from name to tensor for a schema."""
    return schema.by_name()


def tensor_byte_ranges(schema: ModelFileSchema, parts: Iterable[TensorElementRange]) -> list[tuple[int, int]]:
    """Return the byte ranges `[start, stop)` that hold the tensor element ranges `parts` in a model file with this
    schema.

    Tensors are looked up by name, and adjacent ranges are joined.
    """
    ranges: list[tuple[int, int]] = []
    for part in parts:
        tensor = tensors_by_name(schema)[part.tensor.name]
        start = tensor.start + part.first * ITEM_SIZE_BY_DTYPE[tensor.dtype]
        stop = start + part.count * ITEM_SIZE_BY_DTYPE[tensor.dtype]
        if ranges and ranges[-1][1] == start:
            ranges[-1] = ranges[-1][0], stop
        elif stop > start:
            ranges.append((start, stop))
    return ranges


def chunk_indices_for_byte_ranges(ranges: Iterable[tuple[int, int]]) -> set[int]:
    """Return the indices of the chunks that overlap the given byte ranges."""
    return {chunk for start, stop in ranges for chunk in range(start // CHUNK_SIZE, -(-stop // CHUNK_SIZE))}


class ChunkedTensorReader:
    """A reader of tensor elements from a file that is available chunk by chunk.

    It caches the last `cache_size` chunks that it fetched, which adjacent runs need again. It is not thread-safe.
    """

    def __init__(self, schema: ModelFileSchema, source: ChunkReadFunction, cache_size: int = 1) -> None:
        self.schema = schema
        self._source = source
        self._cache_size = cache_size
        self._chunks: OrderedDict[int, memoryview] = OrderedDict()

    def chunk(self, index: int) -> memoryview:
        """Return the bytes of a chunk.

        Raises:
            InvalidUpdate: The source returned the wrong number of bytes.
        """
        cached = self._chunks.get(index)
        if cached is not None:
            return cached
        data = memoryview(self._source(index)).cast("B")
        size = self.schema.chunk_size(index)
        if len(data) != size:
            raise InvalidUpdate(
                f"Chunk {index} of a model file has {len(data)} bytes, but {size} were expected.",
                "The file must have exactly the size that the model's tensor layout requires.",
                chunk=index,
            )
        self._chunks[index] = data
        evict_oldest(self._chunks, self._cache_size)
        return data

    def read(self, parts: Sequence[TensorElementRange]) -> TensorElementArray:
        """Return the concatenated elements of the tensor ranges `parts` in this file's stored dtype. Do not modify the
        result.

        Tensors are looked up by name, so the parts may come from another schema that has the same tensors.
        """
        stored = MEAN_KERNELS_BY_DTYPE[tensors_by_name(self.schema)[parts[0].tensor.name].dtype][0]
        return np.frombuffer(self.read_bytes(tensor_byte_ranges(self.schema, parts)), stored)

    def read_bytes(self, ranges: Sequence[tuple[int, int]]) -> bytes | memoryview:
        """Return the concatenated bytes of the given byte ranges of the file."""
        if len(ranges) == 1:
            ((start, stop),) = ranges
            index, offset = divmod(start, CHUNK_SIZE)
            if offset + stop - start <= CHUNK_SIZE:
                return self.chunk(index)[offset : offset + stop - start]
        return b"".join(self._iter_views(ranges))

    def _iter_views(self, ranges: Iterable[tuple[int, int]]) -> Iterator[memoryview]:
        for start, stop in ranges:
            for index in range(start // CHUNK_SIZE, -(-stop // CHUNK_SIZE)):
                first = index * CHUNK_SIZE
                yield self.chunk(index)[max(start - first, 0) : stop - first]


class TensorElementReader(Protocol):
    """A source from which ranges of a model's tensor elements can be read."""

    @property
    def schema(self) -> ModelFileSchema: ...

    def read(self, part: TensorElementRange) -> TensorElementArray:
        """Return the elements of the tensor range `part` in their stored dtype. Do not modify the result."""


class MemoryMappedModelFile:
    """A read-only, memory-mapped view of the tensor elements in an open model file."""

    def __init__(self, schema: ModelFileSchema, file: IO[bytes]) -> None:
        self.schema = schema
        self._data = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)

    def read(self, part: TensorElementRange) -> TensorElementArray:
        """Return the elements of the tensor range `part` in this file's stored dtype.

        The part may come from another schema that has a tensor of the same name.
        """
        tensor = tensors_by_name(self.schema)[part.tensor.name]
        stored = MEAN_KERNELS_BY_DTYPE[tensor.dtype][0]
        return np.frombuffer(self._data, stored, part.count, tensor.start + part.first * stored.itemsize)


def make_bytes_chunk_reader(file: FileChunkBytes) -> ChunkReadFunction:
    """Return a function that serves the chunks of an in-memory file by index."""
    view = memoryview(file).cast("B")
    return lambda index: view[index * CHUNK_SIZE : (index + 1) * CHUNK_SIZE]


def make_file_chunk_reader(file: IO[bytes]) -> ChunkReadFunction:
    """Return a function that reads the chunks of an open file by index."""

    def chunk(index: int) -> bytes:
        file.seek(index * CHUNK_SIZE)
        return file.read(CHUNK_SIZE)

    return chunk


def iter_tensor_element_batches(schema: ModelFileSchema) -> Iterator[TensorElementRange]:
    """Yield all elements of a file, tensor by tensor, as ranges of at most `TENSOR_ELEMENTS_PER_BATCH` elements."""
    for tensor in schema.tensors:
        count = (tensor.stop - tensor.start) // ITEM_SIZE_BY_DTYPE[tensor.dtype]
        for first in range(0, count, TENSOR_ELEMENTS_PER_BATCH):
            yield TensorElementRange(tensor, first, min(TENSOR_ELEMENTS_PER_BATCH, count - first))


def read_in_compute_dtype(part: TensorElementRange, file: TensorElementReader) -> TensorElementArray:
    """Read the tensor range `part` from `file`, in the float dtype used for arithmetic (float32 for 16-bit floats). Do
    not modify the result.
    """
    return as_compute_dtype(part.tensor.dtype, file.read(part))
