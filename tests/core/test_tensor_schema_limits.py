"""The sizes and limits in a safetensors header."""

import pytest

from swarmp2p.core.errors import MalformedModel
from swarmp2p.core.tensor_schema import (
    TensorByteRangeInChunk,
    canonical_model_file_schema,
    parse_header_length,
    parse_schema,
    schema_with_given_tensor_order,
    split_chunk_by_tensor,
)
from tests.core.schema_vectors import head_of


@pytest.mark.parametrize(
    ("dtypes", "size"),
    [
        ("U64 I64 F64 C64", 24),
        ("F32 U32 I32", 12),
        ("BF16 F16 U16 I16", 6),
        ("F8_E5M2FNUZ F8_E4M3FNUZ F8_E8M0 F8_E4M3 F8_E5M2 I8 U8 BOOL", 3),
    ],
)
def test_three_elements_have_the_size_that_safetensors_specifies(dtypes, size):
    for dtype in dtypes.split():
        schema = parse_schema(head_of({"a": {"dtype": dtype, "shape": [3], "data_offsets": [0, size]}}))
        assert schema.size == len(schema.head) + size


def test_a_header_may_have_16_mib():
    assert parse_header_length((16_777_208).to_bytes(8, "little"), file_size=16_777_216) == 16_777_216
    with pytest.raises(MalformedModel, match="limit"):
        parse_header_length((16_777_209).to_bytes(8, "little"))


@pytest.mark.parametrize(("largest", "excessive"), [((1,) * 32, (1,) * 33), ((2**63 - 1,), (2**63,))])
def test_a_shape_may_reach_the_limits_of_numpy(largest, excessive):
    assert canonical_model_file_schema([("a", "U8", largest)]).tensors[0].shape == largest
    with pytest.raises(MalformedModel, match="invalid shape"):
        canonical_model_file_schema([("a", "U8", excessive)])


@pytest.mark.parametrize(("start", "problem"), [(0, "overlaps"), (2, "gap")])
def test_tensors_must_follow_each_other_exactly(start, problem):
    first = {"dtype": "U8", "shape": [1], "data_offsets": [0, 1]}
    with pytest.raises(MalformedModel, match=problem):
        parse_schema(head_of({"a": first, "b": first | {"data_offsets": [start, start + 1]}}))


def test_a_header_that_fills_a_chunk_leaves_the_next_one_to_the_tensors():
    tensors = [("a", "U8", (3,)), ("empty", "U8", (0,)), ("b", "U8", (2,))]
    schema = schema_with_given_tensor_order(tensors, min_header_bytes=262_144)
    assert split_chunk_by_tensor(schema, 0) == (TensorByteRangeInChunk(None, 0, 262_144),)
    parts = [(part.tensor.name, part.start, part.stop) for part in split_chunk_by_tensor(schema, 1)]
    assert parts == [("a", 0, 3), ("b", 3, 5)]
    for index in (-1, 2):
        with pytest.raises(IndexError):
            schema.chunk_size(index)
