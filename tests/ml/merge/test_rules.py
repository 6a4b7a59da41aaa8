"""Every merge rule matches its exact reference, regardless of partitioning and order."""

import json
import math
import random
import tracemalloc
from collections.abc import Callable, Sequence
from functools import cache
from itertools import cycle
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmp2p.core.errors import ConfigError, InvalidUpdate, SchemaMismatch
from swarmp2p.core.tensor_schema import ITEM_SIZE_BY_DTYPE, ModelFileSchema, canonical_model_file_schema
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.ml.merge.codec_choice import describes_stored_rule
from swarmp2p.ml.merge.codecs import UPDATE_CODECS_BY_NAME
from swarmp2p.ml.merge.floats import FLOATS
from swarmp2p.ml.merge.mean_kernels import MEAN_KERNELS_BY_DTYPE
from swarmp2p.ml.merge.registry import (
    BUILTIN_RULES,
    SUPERSEDED_MERGE_RULE_VERSIONS,
    rule_from_draft,
    rule_from_id,
)
from swarmp2p.ml.merge.rule import MAX_PARALLEL_AGGREGATORS, RoundInputs, Rule
from swarmp2p.ml.merge.validate import validate_model_update_chunk
from tests.long_runs import long_cases
from tests.ml.merge import rule_reference, rule_vectors
from tests.ml.merge.files import MIXED, begin, merge_file, source, weights_of
from tests.ml.merge.noise_files import file_with, finite

CASES = json.loads(rule_vectors.VECTORS.read_text())["cases"]
WHOLE_VECTOR = {"geometric_median", "krum", "multi_krum", "norm_clipping"}
EARLIER_IDS = [f"{rule.NAME}/{rule.VERSION};wire=int8" for rule in SUPERSEDED_MERGE_RULE_VERSIONS]
WIRES = ("plain", "bf16", "f16", "int8", "int4", "sparse", "topk")
IDS = [f"{name};wire={wire}" for name in sorted(BUILTIN_RULES) for wire in WIRES] + EARLIER_IDS
COVERING_IDS = {
    *(f"{name};wire={wire}" for name, wire in zip(sorted(BUILTIN_RULES), cycle(WIRES))),
    *(f"weighted_mean;wire={wire}" for wire in WIRES),
    *EARLIER_IDS,
}
"""Every rule with one wire format, and the default rule with all of them."""


@pytest.mark.parametrize("case", CASES, ids=[f"{case['rule']}-{case['dtype']}-{case['name']}" for case in CASES])
def test_rules_match_the_recorded_vectors(case: dict[str, Any]) -> None:
    rule = rule_from_id(case["rule"])
    model = rule.model_schema(weights_of(case))
    update = rule.update_schema(model)
    files = [update.head + bytes.fromhex(data) for data in case["updates"]]
    heads = [model.head + bytes.fromhex(data) for data in case["heads"]]
    merged = merge_file(rule, model, files, case["weights"], heads)
    assert merged[: len(model.head)] == model.head
    assert merged[len(model.head) :].hex() == case["expected"]


@pytest.mark.long
def test_recorded_vectors_match_the_reference() -> None:
    assert json.loads(rule_vectors.VECTORS.read_text()) == rule_vectors.vectors()


@cache  # Hypothesis validates each new strategy, which takes longer than drawing from it.
def tensors(dtype: str, count: int, *, positive: bool = False) -> st.SearchStrategy[bytes]:
    """Elements of any bits that an update may have: zeros of both signs, denormals, large ones."""
    item = ITEM_SIZE_BY_DTYPE[dtype]
    edge = st.sampled_from([0, 1, 2, 3, 2 ** (8 * item - 1), 2 ** (8 * item - 1) + 1, 2 ** (8 * item - 1) - 1])
    bits = (edge | st.integers(0, 2 ** (8 * item) - 1)).map(lambda each: finite(dtype, each))
    if dtype in FLOATS and dtype != "F16":  # beyond 1e36 no update is valid
        place, width = {"F64": (52, 11), "F32": (23, 8), "BF16": (7, 8)}[dtype]
        most, top = (1 << width - 1) - 1 + 118, 1 << place + width - 1
        bits = bits.map(lambda each: each & ~top if each >> place & (1 << width) - 1 > most else each)
    if positive:
        bits = bits.map(lambda each: each & ~(1 << (8 * item - 1)))
    lists = st.lists(bits, min_size=count, max_size=count)
    return lists.map(lambda elements: b"".join(each.to_bytes(item, "little") for each in elements))


@st.composite
def rounds(draw: st.DrawFn, name: str) -> tuple[Rule, ModelFileSchema, list[bytes], list[int], list[bytes]]:
    wire = draw(st.sampled_from(sorted(UPDATE_CODECS_BY_NAME)))
    down = draw(st.sampled_from(["plain", "int8", "int4", "sparse"]))
    versioned = name if "/" in name else f"{name}/{BUILTIN_RULES[name].VERSION}"  # else the wire would be its newest
    rule = rule_from_draft(f"{versioned};wire={wire};down={down}")
    dtype = draw(st.sampled_from(sorted(MEAN_KERNELS_BY_DTYPE)))
    count, members = draw(st.integers(1, 4)), draw(st.integers(1, 7))
    shapes: dict[str, tuple[int, ...]] = {"w": (count,)}
    if name not in WHOLE_VECTOR and draw(st.booleans()):
        shapes = {"b": (2,), "c": (1,), "w": (1, count)}
    model = rule.model_schema(canonical_model_file_schema((key, dtype, shape) for key, shape in shapes.items()))
    update = rule.update_schema(model)

    def file(schema: ModelFileSchema) -> bytes:
        return schema.head + b"".join(
            draw(tensors(t.dtype, math.prod(t.shape), positive=t.name.endswith((":v", ":scale"))))
            for t in schema.tensors
        )

    weights = draw(st.lists(st.integers(1, 2**32 - 1), min_size=members, max_size=members))
    return rule, model, [file(update) for _ in range(members)], weights, [file(model) for _ in range(rule.heads)]


@pytest.mark.integration
@pytest.mark.parametrize("name", [*sorted(BUILTIN_RULES), *(text.partition(";")[0] for text in EARLIER_IDS)])
@pytest.mark.parametrize("examples", [20, *long_cases([60])])
def test_rule_matches_the_exact_reference(name: str, examples: int) -> None:
    """With -0, denormals and numbers up to 1e35, on every wire, for every dtype."""

    @settings(max_examples=examples)
    @given(rounds(name))
    def check(case: tuple[Rule, ModelFileSchema, list[bytes], list[int], list[bytes]]) -> None:
        rule, model, files, weights, heads = case
        merged = merge_file(rule, model, files, weights, heads)
        assert merged[len(model.head) :] == rule_reference.expected(rule, model, files, weights, heads)

    check()


@pytest.mark.parametrize("name", ["fedadam", "fedyogi", "fedadam/1", "fedyogi/1"])
def test_adaptive_rules_match_the_reference_when_squares_overflow(name: str) -> None:
    rule = rule_from_draft(name)
    model = rule.model_schema(canonical_model_file_schema([("w", "F32", (1, 3))]))
    update = rule.update_schema(model)
    steps = np.array([2.0**63, 2.0**64, -(2.0**65)], np.float32).tobytes()
    files, heads = [update.head + steps], [model.head + bytes(model.size - len(model.head))]
    merged = merge_file(rule, model, files, [1], heads)
    assert merged[len(model.head) :] == rule_reference.expected(rule, model, files, [1], heads)


# ---- partitioning and order


@pytest.mark.integration
@pytest.mark.parametrize("text", [*sorted(COVERING_IDS), *long_cases(sorted({*IDS} - COVERING_IDS))])
def test_result_is_independent_of_chunk_order_and_leader_count(text: str) -> None:
    rule = rule_from_draft(text)
    model = rule.model_schema(canonical_model_file_schema(MIXED))
    update = rule.update_schema(model)
    files = [file_with(update, 50 * member) for member in range(4)]
    heads = [file_with(model, 7_000 + 50 * number) for number in range(rule.heads)]
    weights = [10, 2, 7, 3_000_000_000]
    whole = merge_file(rule, model, files, weights, heads)
    assert len(whole) == model.size > 3 * CHUNK_SIZE
    order = list(range(model.chunks))
    random.Random(2).shuffle(order)
    buffer = bytearray(CHUNK_SIZE)
    merge = begin(rule, model, files, weights, heads)
    for index in order:
        assert merge.chunk(index, buffer) == whole[index * CHUNK_SIZE : (index + 1) * CHUNK_SIZE]
    assert rule.max_leaders == (1 if text.partition(";")[0] in WHOLE_VECTOR else MAX_PARALLEL_AGGREGATORS)
    if rule.max_leaders > 1:
        for index in order:
            assert (
                _merge_isolated_chunk(rule, model, files, weights, heads, index)
                == whole[index * CHUNK_SIZE :][:CHUNK_SIZE]
            )


def _merge_isolated_chunk(
    rule: Rule,
    model: ModelFileSchema,
    files: Sequence[bytes],
    weights: Sequence[int],
    heads: Sequence[bytes],
    index: int,
) -> bytes:
    """Merge one chunk, given only the update chunks that the rule declares it needs."""
    wanted = rule.update_chunks(model, [index])
    parts = [{chunk: source(file)(chunk) for chunk in wanted} for file in files]
    there = [part.__getitem__ for part in parts]
    return bytes(rule.begin(RoundInputs(model, there, weights, [*map(source, heads)])).chunk(index))


@pytest.mark.parametrize("name", sorted(BUILTIN_RULES))
def test_the_order_of_arrival_does_not_matter(name: str) -> None:
    """Updates are sorted by address, because floating-point addition is not associative."""
    rule = rule_from_draft(name)
    model = rule.model_schema(canonical_model_file_schema([("w", "F32", (500,)), ("n", "I32", (9,))]))
    update = rule.update_schema(model)
    files = {bytes([member]) * 20: file_with(update, 50 * member) for member in range(7)}
    heads = [file_with(model, 900 + number) for number in range(rule.heads)]
    weights = {address: 7 + address[0] for address in files}
    results, unsorted = set(), set()
    for seed in range(5):
        arrival = list(files)
        random.Random(seed).shuffle(arrival)
        ordered = sorted(arrival)
        results.add(merge_file(rule, model, [files[a] for a in ordered], [weights[a] for a in ordered], heads))
        unsorted.add(merge_file(rule, model, [files[a] for a in arrival], [weights[a] for a in arrival], heads))
    assert len(results) == 1
    assert name != "weighted_mean" or len(unsorted) > 1


@pytest.mark.parametrize("name", sorted(BUILTIN_RULES))
def test_negative_zero_and_numpy_errstate_do_not_affect_the_result(name: str) -> None:
    rule = rule_from_draft(name)
    zeros = canonical_model_file_schema([(dtype, dtype, (300,)) for dtype in FLOATS])
    model = rule.model_schema(zeros)
    update = rule.update_schema(model)

    def minus(schema: ModelFileSchema, member: int) -> bytes:
        parts = [schema.head]
        for tensor in schema.tensors:
            item, data = ITEM_SIZE_BY_DTYPE[tensor.dtype], bytearray(tensor.stop - tensor.start)
            if not tensor.name.endswith(":v"):
                data[item - 1 :: item * (1 + member)] = b"\x80" * len(data[item - 1 :: item * (1 + member)])
            parts.append(bytes(data))
        return b"".join(parts)

    files = [minus(update, member) for member in range(4)]
    heads = [minus(model, number) for number in range(rule.heads)]
    with np.errstate(all="raise"):
        merged = merge_file(rule, model, files, [1, 2, 3, 4], heads)
    step_count = b"\x01" * (name == "flower_fedadam")
    assert merged == (model.head + step_count).ljust(model.size, b"\0")


# ---- limits and invalid input


@pytest.mark.integration
@pytest.mark.parametrize("text", IDS)
def test_updates_at_the_limit_give_finite_models(text: str) -> None:
    rule = rule_from_draft(text)
    model = rule.model_schema(canonical_model_file_schema([(dtype, dtype, (3,)) for dtype in FLOATS]))
    update = rule.update_schema(model)

    def full(schema: ModelFileSchema, sign: float) -> bytes:
        parts = [schema.head]
        for tensor in schema.tensors:
            top = {"F16": 65504, "I8": 127, "I64": 2**62}.get(tensor.dtype, 9e35)
            value = np.full((tensor.stop - tensor.start) // ITEM_SIZE_BY_DTYPE[tensor.dtype], sign * top)
            if tensor.dtype == "U8":  # two steps of 7, or of -7
                parts.append(bytes([0x77 if sign > 0 else 0x99]) * value.size)
            elif tensor.dtype == "BF16":
                parts.append((value.astype(np.float32).view(np.uint32) >> np.uint32(16)).astype("<u2").tobytes())
            else:
                parts.append(
                    np.abs(value).astype(MEAN_KERNELS_BY_DTYPE[tensor.dtype][0]).tobytes()
                    if tensor.name.endswith(":v")
                    else value.astype(MEAN_KERNELS_BY_DTYPE[tensor.dtype][0]).tobytes()
                )
        return b"".join(parts)

    for signs in ([1, 1, 1, 1, 1], [1, -1, 1, -1, 1]):
        files = [full(update, sign) for sign in signs]
        for other in (1.0, -1.0):
            heads = [full(model, other if number % 2 else -other) for number in range(rule.heads)]
            merged = merge_file(rule, model, files, [1, 2, 3, 4, 5], heads)
            for tensor in model.tensors:
                data: Any = np.frombuffer(merged[tensor.start : tensor.stop], MEAN_KERNELS_BY_DTYPE[tensor.dtype][0])
                if tensor.dtype == "BF16":
                    data = (data.astype(np.uint32) << np.uint32(16)).view(np.float32)
                assert np.isfinite(data).all()


@pytest.mark.parametrize("wire", sorted(UPDATE_CODECS_BY_NAME))
@pytest.mark.parametrize("bad", [float("nan"), float("inf"), -float("inf"), 1e31])
def test_nan_infinity_and_beyond_max_abs_are_refused_on_every_wire(wire: str, bad: float) -> None:
    rule = rule_from_draft(f"coordinate_median;wire={wire}")
    model = canonical_model_file_schema([("w", "F32", (600,))])
    update = rule.update_schema(model)
    file = bytearray(file_with(update, 1))
    validate_model_update_chunk(update, 0, file)
    name = max(update.by_name())  # the scales, if there are any
    tensor = update.by_name()[name]
    value = np.float32(bad)
    if tensor.dtype == "BF16":
        data = (value.reshape(1).view(np.uint32) >> np.uint32(16)).astype("<u2").tobytes()
    else:
        with np.errstate(over="ignore"):
            data = value.astype(MEAN_KERNELS_BY_DTYPE[tensor.dtype][0]).tobytes()
    file[tensor.stop - len(data) : tensor.stop] = data
    with pytest.raises(InvalidUpdate, match=f"'{name}'"):
        validate_model_update_chunk(update, 0, file)


@pytest.mark.parametrize("name", sorted(BUILTIN_RULES))
def test_invalid_merge_arguments_are_rejected(name: str) -> None:
    rule = rule_from_draft(name)
    model = rule.model_schema(canonical_model_file_schema([("w", "F32", (2,))]))
    update = rule.update_schema(model)
    file, heads = file_with(update, 1), [file_with(model, 2)] * rule.heads
    for count, weights in ((0, []), (1, [1, 2]), (1, [0]), (1, [2**32]), (257, [1] * 257)):
        with pytest.raises(ValueError, match="weights"):
            begin(rule, model, [file] * count, weights, heads)
    with pytest.raises(ValueError, match="previous global models"):
        begin(rule, model, [file], [1], [*heads, file])
    with pytest.raises(InvalidUpdate, match="expected"):
        begin(rule, model, [file[:-1]], [1], heads).chunk(0)
    with pytest.raises(IndexError):
        begin(rule, model, [file], [1], heads).chunk(1)


@pytest.mark.parametrize(
    ("text", "word"),
    [
        ("mode", "Unknown merge rule 'mode'"),
        ("trimmed_mean;beta=0.5", "Invalid parameter value for the rule trimmed_mean: beta=0.5"),
        ("trimmed_mean;beta=nan", "Invalid parameter value for the rule trimmed_mean: beta=nan"),
        ("trimmed_mean;trim=1", "no parameter 'trim'"),
        ("krum;f=1.5", "Invalid parameter value for the rule krum: f=1.5"),
        ("geometric_median;iterations=0", "iterations=0"),
        ("fedavgm;momentum=1", "momentum=1"),
        ("norm_clipping;norm=inf", "norm=inf"),
        ("weighted_mean;wire=zip", "wire=zip"),
        ("weighted_mean/2", "uses version 2 .* newest installed version is 1"),
        ("fedavgm/3", "uses version 3 .* newest installed version is 2"),
        ("Weighted Mean", "Unknown merge rule"),
        ("krum;f", "Invalid merge rule ID"),
    ],
)
def test_invalid_rule_is_rejected_with_a_hint(text: str, word: str) -> None:
    with pytest.raises(ConfigError, match=word) as caught:
        rule_from_draft(text)
    assert caught.value.hint


@pytest.mark.parametrize("name", sorted(BUILTIN_RULES))
def test_rule_ids_must_be_in_canonical_form(name: str) -> None:
    rule = rule_from_draft(name)
    assert rule_from_id(rule.id).id == rule.id
    assert rule.id.startswith(f"{name}/{BUILTIN_RULES[name].VERSION}")
    with pytest.raises(ConfigError, match="not in its full canonical form") as caught:
        rule_from_id(rule.id + ";wire=plain" if ";" not in rule.id else rule.id.partition(";")[0])
    assert rule.id in caught.value.hint


def test_drafts_get_the_newest_version_unless_they_name_one() -> None:
    for text, rule_id in {
        "fedavgm": "fedavgm/2;momentum=0.9;rate=1.0",
        "fedavgm/1;rate=0.5": "fedavgm/1;momentum=0.9;rate=0.5",
        "weighted_mean;wire=int8": "weighted_mean/1;down=int8.2;wire=int8.4",
        "weighted_mean;wire=int8.2": "weighted_mean/1;wire=int8.2",
        "weighted_mean;wire=bf16": "weighted_mean/1;down=int8.2;wire=bf16",
        "weighted_mean;wire=f16;down=plain": "weighted_mean/1;wire=f16",
        "weighted_mean/1;down=int4;wire=int4": "weighted_mean/1;down=int4;wire=int4",
        "weighted_mean/1;wire=int8": "weighted_mean/1;wire=int8",
        "weighted_mean;wire=int4": "weighted_mean/1;down=int4;wire=int4.2",
        "weighted_mean;wire=int4;down=plain": "weighted_mean/1;wire=int4.2",
        "weighted_mean;wire=sparse": "weighted_mean/1;down=int4;wire=sparse.2",
        "weighted_mean;wire=topk": "weighted_mean/1;down=sparse;wire=topk",
        "krum; f = 1; down = int8;": "krum/1;down=int8.2;f=1",
        "fedavgm/2;wire=int8": "fedavgm/2;momentum=0.9;rate=1.0;wire=int8",
    }.items():
        assert rule_from_draft(text).id == rule_from_id(rule_id).id == rule_id
    for kind in (*SUPERSEDED_MERGE_RULE_VERSIONS, *BUILTIN_RULES.values()):
        assert (kind.__doc__ or "").startswith(f"Rule `{kind.NAME}/{kind.VERSION}")
        assert type(rule_from_id(kind().id)) is kind


@pytest.mark.parametrize(
    ("text", "rule_id"),
    [
        ("fedavgm; wire = int8;", "fedavgm/2;momentum=0.9;rate=1.0;wire=int8.2"),
        ("fedavgm;wire=int8", "fedavgm/1;momentum=0.9;rate=1.0;wire=int8"),
        ("weighted_mean;wire=int4", "weighted_mean/1;down=int4;wire=int4"),
        ("weighted_mean;wire=sparse;down=int8", "weighted_mean/1;down=int8;wire=sparse"),
        ("fedadam;wire=bf16", "fedadam/2;beta1=0.9;beta2=0.99;rate=0.01;tau=0.001;wire=bf16"),
    ],
)
def test_unversioned_ids_resolve_to_the_rules_of_earlier_releases(text: str, rule_id: str) -> None:
    assert describes_stored_rule(text, rule_id)
    assert not describes_stored_rule(rule_id, rule_id)


def test_reserved_tensor_names_and_missing_moments_are_rejected() -> None:
    for text, taken in (("fedadam", "w:m"), ("weighted_mean/1;wire=int8.2", "w:scale")):
        rule, schema = rule_from_draft(text), canonical_model_file_schema([("w", "F32", (3,)), (taken, "F32", (3,))])
        derive = rule.update_schema if "wire" in text else rule.model_schema
        with pytest.raises(SchemaMismatch, match=taken) as caught:
            derive(schema)
        assert "Rename" in caught.value.hint
    with pytest.raises(SchemaMismatch, match="needs optimizer moment tensors in the model file"):
        rule_from_draft("fedyogi").check_schema(canonical_model_file_schema([("w", "F32", (3,))]))


@pytest.mark.integration
@pytest.mark.parametrize(
    "text", ["weighted_mean", "fedadam;wire=int8", *long_cases(["multi_krum", "geometric_median;wire=bf16"])]
)
def test_memory_does_not_grow_with_the_model(text: str) -> None:
    """Inputs are generated on demand, so only the merge's own memory is measured."""
    rule = rule_from_draft(text)
    unit = np.random.default_rng(1).normal(size=CHUNK_SIZE // 4).astype(np.float32).tobytes()

    def made(schema: ModelFileSchema) -> Callable[[int], memoryview]:
        return lambda index: memoryview(unit)[: schema.chunk_size(index)]

    def peak(chunks: int) -> int:
        model = rule.model_schema(canonical_model_file_schema([("w", "F32", (chunks * CHUNK_SIZE // 4,))]))
        update = rule.update_schema(model)
        inputs = RoundInputs(model, [made(update)] * 4, [1, 2, 3, 4], [made(model)] * rule.heads)
        buffer = bytearray(CHUNK_SIZE)
        tracemalloc.start()
        merge = rule.begin(inputs)
        for index in range(model.chunks):
            merge.chunk(index, buffer)
        _, most = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        return most

    few = peak(4)
    assert few < 40 * CHUNK_SIZE
    assert peak(40) < few + CHUNK_SIZE


@pytest.mark.integration
def test_merge_does_not_modify_its_inputs() -> None:
    for text in IDS:
        rule = rule_from_draft(text)
        model = rule.model_schema(
            canonical_model_file_schema([("w", "F32", (700,)), ("h", "BF16", (5,)), ("n", "U8", (5,))])
        )
        files = [file_with(rule.update_schema(model), member) for member in range(5)]
        heads = [file_with(model, 70 + number) for number in range(rule.heads)]
        copies = [bytearray(each) for each in (*files, *heads)]
        merge_file(rule, model, copies[:5], [1, 2, 3, 4, 5], copies[5:])
        assert [bytes(each) for each in copies] == [*files, *heads]
    assert source(b"ab")(0) == b"ab"
