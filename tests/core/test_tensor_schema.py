"""Parsing and validation of safetensors headers, and the mapping of chunks to tensors."""

import json
from contextlib import suppress
from hashlib import sha256
from typing import Any

import pytest
import safetensors.numpy
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmp2p.core.errors import MalformedModel, SchemaMismatch
from swarmp2p.core.tensor_schema import (
    ITEM_SIZE_BY_DTYPE,
    MAX_SAFETENSORS_HEADER_BYTES,
    ModelFileSchema,
    canonical_model_file_schema,
    describe_schema_difference,
    parse_header_length,
    parse_schema,
    require_chunk_aligned_elements,
    split_chunk_by_tensor,
)
from swarmp2p.core.types import CHUNK_SIZE
from tests.core import schema_vectors
from tests.core.schema_vectors import BAD_HEADS, entry, head_of

deterministic = settings(max_examples=75)

names = st.text(st.characters(exclude_categories=["Cs"]), max_size=12).filter(lambda name: name != "__metadata__")
shapes = st.lists(st.integers(0, 9), max_size=4).map(tuple)


def models_with(dtypes: list[str]) -> st.SearchStrategy[list[tuple[str, str, tuple[int, ...]]]]:
    return st.lists(st.tuples(names, st.sampled_from(dtypes), shapes), max_size=8, unique_by=lambda tensor: tensor[0])


models = models_with(list(ITEM_SIZE_BY_DTYPE))


def test_file_written_by_safetensors_is_parsed() -> None:
    import numpy as np

    data = safetensors.numpy.save({"w": np.zeros((2, 3), np.float32), "n": np.zeros((), np.int64)}, {"format": "pt"})
    schema = parse_schema(data, len(data))
    assert [(t.name, t.dtype, t.shape) for t in schema.tensors] == [("n", "I64", ()), ("w", "F32", (2, 3))]
    assert (schema.size, schema.chunks, schema.chunk_size(0)) == (len(data), 1, len(data))
    assert schema.digest == sha256(schema.head).digest()
    assert data.startswith(schema.head)
    require_chunk_aligned_elements(schema)


@deterministic
@given(models, st.randoms(use_true_random=False))
def test_canonical_layout_is_order_independent_and_aligned(
    model: list[tuple[str, str, tuple[int, ...]]], chance: Any
) -> None:
    schema = canonical_model_file_schema(model)
    shuffled = list(model)
    chance.shuffle(shuffled)
    assert canonical_model_file_schema(shuffled) == schema
    assert parse_schema(schema.head + b"more", schema.size) == schema
    assert sorted((t.name, t.dtype, t.shape) for t in schema.tensors) == sorted(model)
    require_chunk_aligned_elements(schema)


@deterministic
@given(models_with([dtype for dtype in ITEM_SIZE_BY_DTYPE if "F8" not in dtype and dtype not in ("BF16", "C64")]))
def test_canonical_layout_matches_safetensors(model: list[tuple[str, str, tuple[int, ...]]]) -> None:
    import numpy as np

    numpy = {"BOOL": "?", **{f"{k}{8 * n}": f"{k.lower()}{n}" for k in "FIU" for n in (1, 2, 4, 8)}}
    data = safetensors.numpy.save({name: np.zeros(shape, numpy[dtype]) for name, dtype, shape in model})
    schema = canonical_model_file_schema(model)
    assert data[: len(schema.head)] == schema.head
    assert len(data) == schema.size


HUGE_HEADS = {
    "nested without end": head_of(b'{"a":' + b"[" * 100_000 + b"]" * 100_000 + b"}"),
    "a number of a million digits": head_of(b'{"a":' + b"9" * 1_000_000 + b"}"),
}


@pytest.mark.parametrize("head", (BAD_HEADS | HUGE_HEADS).values(), ids=(BAD_HEADS | HUGE_HEADS).keys())
def test_invalid_headers_are_rejected_with_a_hint(head: bytes) -> None:
    with pytest.raises(MalformedModel) as caught:
        parse_schema(head)
    assert caught.value.hint
    assert len(str(caught.value)) < 700


def test_sizes_are_checked() -> None:
    schema = canonical_model_file_schema([("a", "F32", (3,))])
    for size, word in ((schema.size - 1, "truncated"), (schema.size + 1, "too long"), (10, "truncated")):
        with pytest.raises(MalformedModel, match=word):
            parse_schema(schema.head, size)
    with pytest.raises(MalformedModel, match="truncated"):
        parse_schema(schema.head[:-1])
    with pytest.raises(MalformedModel, match="has only 3 bytes, which is too short"):
        parse_header_length(b"abc")
    with pytest.raises(MalformedModel, match="zip archive"):
        parse_header_length(b"PK\x03\x04\x00\x00\x08\x00")
    with pytest.raises(MalformedModel, match=r"declares a header of \d+ bytes, but the limit is"):
        parse_header_length((MAX_SAFETENSORS_HEADER_BYTES - 7).to_bytes(8, "little"))
    assert parse_header_length((MAX_SAFETENSORS_HEADER_BYTES - 8).to_bytes(8, "little")) == MAX_SAFETENSORS_HEADER_BYTES


@deterministic
@given(st.binary(max_size=300))
def test_random_bytes_raise_only_malformed_model(data: bytes) -> None:
    for head in (data, head_of(data), head_of(b"{" + data + b"}")):
        with suppress(MalformedModel):
            assert isinstance(parse_schema(head), ModelFileSchema)


json_values = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats()
    | st.text(max_size=5)
    | st.sampled_from(list(ITEM_SIZE_BY_DTYPE)),
    lambda inner: (
        st.lists(inner, max_size=4)
        | st.dictionaries(st.sampled_from(["dtype", "shape", "data_offsets", "x"]), inner, max_size=4)
    ),
    max_leaves=12,
)


@pytest.mark.integration
@deterministic
@given(st.dictionaries(st.text(max_size=5) | st.just("__metadata__"), json_values, max_size=3))
def test_random_json_raises_only_malformed_model(entries: dict[str, object]) -> None:
    with suppress(MalformedModel):
        parse_schema(head_of(entries))


@pytest.mark.integration
@deterministic
@given(models.filter(bool), st.data())
def test_damaged_header_is_rejected_or_reported_as_different(model: Any, data: st.DataObject) -> None:
    schema = canonical_model_file_schema(model)
    position = data.draw(st.integers(0, len(schema.head) - 1))
    damaged = bytearray(schema.head)
    damaged[position] ^= data.draw(st.integers(1, 255))
    try:
        other = parse_schema(damaged, schema.size)
    except MalformedModel:
        return
    assert describe_schema_difference(schema, other)


def test_misaligned_layouts_are_refused_by_name() -> None:
    tensors = {"flag": entry("BOOL", [1], [0, 1]), "weight": entry("F32", [1], [1, 5])}
    schema = parse_schema(head_of(tensors, b" " * (-len(json.dumps(tensors)) % 8)))
    with pytest.raises(
        SchemaMismatch, match=r"'weight' F32 \[1\] is misaligned in the model file: it starts at byte .* multiple"
    ) as caught:
        require_chunk_aligned_elements(schema)
    assert "write_weights" in caught.value.hint


def test_misaligned_header_length_is_rejected() -> None:
    tensors = {"w": entry("F64", [1], [0, 8])}
    padding = -len(json.dumps(tensors)) % 8
    require_chunk_aligned_elements(parse_schema(head_of(tensors, b" " * padding)))
    with pytest.raises(SchemaMismatch, match="'w'"):
        require_chunk_aligned_elements(parse_schema(head_of(tensors, b" " * (padding + 4))))


def test_differences_name_the_first_tensor() -> None:
    base = [("a", "F32", (2,)), ("b", "F32", (3,))]
    schema = canonical_model_file_schema(base)

    def against(*tensors: tuple[str, str, tuple[int, ...]]) -> str | None:
        return describe_schema_difference(schema, canonical_model_file_schema(tensors))

    assert against(*base) is None
    assert against(base[0]) == "Tensor 'b' F32 [3] is missing from the model."
    assert against(base[0], ("b", "F16", (3,))) == "Tensor 'b' is F16 [3], expected F32 [3]."
    assert against(base[0], ("b", "F32", (3, 1))) == "Tensor 'b' is F32 [3, 1], expected F32 [3]."
    assert against(*base, ("c", "I8", ())) == "Tensor 'c' I8 [] is not part of the expected model."
    turned = parse_schema(head_of({"b": entry(shape=[3], offsets=[0, 12]), "a": entry(shape=[2], offsets=[12, 20])}))
    assert "stored in a different order: tensor" in str(describe_schema_difference(schema, turned))


def test_metadata_difference_is_described() -> None:
    tensors = {"a": entry()}
    one = parse_schema(head_of({"__metadata__": {"x": "1"}, **tensors}))
    two = parse_schema(head_of({"__metadata__": {"x": "2"}, **tensors}))
    assert "metadata" in str(describe_schema_difference(one, two))


def test_invalid_tensor_names_and_dtypes_are_rejected() -> None:
    with pytest.raises(SchemaMismatch, match="is reserved or used more than once"):
        canonical_model_file_schema([("a", "F32", ()), ("a", "F32", ())])
    with pytest.raises(SchemaMismatch, match="is reserved or used more than once"):
        canonical_model_file_schema([("__metadata__", "F32", ())])
    with pytest.raises(SchemaMismatch, match="dtype F5"):
        canonical_model_file_schema([("a", "F5", ())])
    with pytest.raises(SchemaMismatch, match="not valid JSON"):
        canonical_model_file_schema([("\ud800", "F32", ())])


def test_segments_cover_each_byte_once() -> None:
    schema = canonical_model_file_schema(
        [("big", "F32", (200_000,)), ("none", "F32", (0,)), ("small", "BF16", (3,)), ("wide", "F64", (5, 7_000))]
    )
    seen: dict[str, int] = {}
    for index in range(schema.chunks):
        position = 0
        for part in split_chunk_by_tensor(schema, index):
            assert part.start == position < part.stop
            position = part.stop
            key = part.tensor.name if part.tensor else ""
            seen[key] = seen.get(key, 0) + part.stop - part.start
            if part.tensor:
                item = ITEM_SIZE_BY_DTYPE[part.tensor.dtype]
                assert (index * CHUNK_SIZE + part.start - part.tensor.start) % item == 0
                assert (part.stop - part.start) % item == 0
        assert position == schema.chunk_size(index)
    assert seen == {"": len(schema.head), "big": 800_000, "small": 6, "wide": 280_000}
    for index in (-1, schema.chunks):
        with pytest.raises(IndexError):
            split_chunk_by_tensor(schema, index)


def test_header_may_span_several_chunks() -> None:
    schema = canonical_model_file_schema([(f"layer.{number:06}.weight", "F32", (2,)) for number in range(9_000)])
    assert len(schema.head) > 2 * CHUNK_SIZE
    assert [part.tensor for part in split_chunk_by_tensor(schema, 1)] == [None]
    parts = split_chunk_by_tensor(schema, len(schema.head) // CHUNK_SIZE)
    assert parts[0].tensor is None
    assert parts[1].tensor == schema.tensors[0]


def test_empty_model_has_only_a_header() -> None:
    schema = canonical_model_file_schema([])
    assert schema.head == b"\x08\0\0\0\0\0\0\0{}      "
    assert (schema.size, schema.chunks) == (16, 1)
    assert [part.tensor for part in split_chunk_by_tensor(schema, 0)] == [None]


def test_the_vectors_are_current() -> None:
    assert json.loads(schema_vectors.GOOD_FILE.read_text()) == schema_vectors.good()
    assert json.loads(schema_vectors.BAD_FILE.read_text()) == schema_vectors.bad()
    for case in schema_vectors.good()["cases"]:
        schema = parse_schema(bytes.fromhex(case["head"]), case["size"])
        assert {tensor.name: tensor.start for tensor in schema.tensors} == case["starts"]
        assert sha256(schema.head).hexdigest() == case["digest"]
