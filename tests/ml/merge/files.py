"""Helpers that run a merge rule on whole files or single chunks."""

from collections.abc import Sequence
from typing import Any

import numpy as np

from swarmp2p.core.tensor_schema import ModelFileSchema, canonical_model_file_schema
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.ml.merge.chunk_layout import ChunkReadFunction, FileChunkBytes
from swarmp2p.ml.merge.mean_kernels import MEAN_KERNELS_BY_DTYPE
from swarmp2p.ml.merge.rule import RoundInputs, RoundMerge, Rule

MIXED: list[tuple[str, str, tuple[int, ...]]] = []
MIXED += [
    (f"{dtype}.{part}", dtype, (20_000 + 7_001 * part,) + part * (1,))
    for dtype in MEAN_KERNELS_BY_DTYPE
    for part in range(2)
]
MIXED += [("scalar", "F32", ()), ("empty", "F16", (0, 3))]
"""Tensors of every mergeable dtype, which together span several chunks."""


def source(data: FileChunkBytes) -> ChunkReadFunction:
    """Return a chunk reader for an in-memory file."""
    view = memoryview(data).cast("B")
    return lambda index: view[index * CHUNK_SIZE : (index + 1) * CHUNK_SIZE]


def weights_of(case: dict[str, Any]) -> ModelFileSchema:
    """Return the weights schema of a test vector."""
    shapes = case.get("shapes") or {"w": [case["count"]]}
    return canonical_model_file_schema((name, case["dtype"], tuple(shape)) for name, shape in shapes.items())


def begin(
    rule: Rule,
    schema: ModelFileSchema,
    files: Sequence[FileChunkBytes],
    weights: Sequence[int],
    heads: Sequence[FileChunkBytes] = (),
    groups: Sequence[Sequence[int]] = (),
) -> RoundMerge:
    """Start a merge of in-memory updates and previous models."""
    return rule.begin(RoundInputs(schema, [*map(source, files)], weights, [*map(source, heads)], groups))


def merge_file(
    rule: Rule,
    schema: ModelFileSchema,
    files: Sequence[FileChunkBytes],
    weights: Sequence[int],
    heads: Sequence[FileChunkBytes] = (),
    groups: Sequence[Sequence[int]] = (),
) -> bytes:
    """Merge every chunk and return the model file."""
    merge = begin(rule, schema, files, weights, heads, groups)
    return b"".join(bytes(merge.chunk(index)) for index in range(schema.chunks))


def merge_chunk(
    rule: Rule,
    schema: ModelFileSchema,
    index: int,
    chunks: Sequence[FileChunkBytes],
    weights: Sequence[int],
    out: bytearray | memoryview | None = None,
) -> memoryview:
    """Merge one chunk, given that chunk of each plain update."""

    def always(data: FileChunkBytes) -> ChunkReadFunction:
        return lambda _: data

    return rule.begin(RoundInputs(schema, list(map(always, chunks)), weights)).chunk(index, out)


def model_of(*rows: Sequence[float]) -> tuple[ModelFileSchema, list[bytes]]:
    schema = canonical_model_file_schema([("w", "F64", (len(rows[0]),))])
    return schema, [schema.head + np.array(row, np.float64).tobytes() for row in rows]


def merged_values(rule: Rule, vectors: Any, weights: Sequence[int] | None = None, heads: Any = ()) -> Any:
    schema, files = model_of(*vectors)
    before = [schema.head + np.asarray(head, np.float64).tobytes() for head in heads]
    merged = merge_file(rule, schema, files, weights or [1] * len(files), before)
    return np.frombuffer(merged, np.float64, offset=len(schema.head))
