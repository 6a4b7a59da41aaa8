"""Helpers that `test_rule_definitions.py` shares with other tests."""

from collections.abc import Sequence
from typing import Any

import numpy as np

from swarmp2p.core.tensor_schema import ModelFileSchema, canonical_model_file_schema
from swarmp2p.ml.merge.rule import Rule
from tests.ml.merge.files import merge_file


def model_of(*rows: Sequence[float]) -> tuple[ModelFileSchema, list[bytes]]:
    schema = canonical_model_file_schema([("w", "F64", (len(rows[0]),))])
    return schema, [schema.head + np.array(row, np.float64).tobytes() for row in rows]


def merged_values(rule: Rule, vectors: Any, weights: Sequence[int] | None = None, heads: Any = ()) -> Any:
    schema, files = model_of(*vectors)
    before = [schema.head + np.asarray(head, np.float64).tobytes() for head in heads]
    merged = merge_file(rule, schema, files, weights or [1] * len(files), before)
    return np.frombuffer(merged, np.float64, offset=len(schema.head))
