"""Tests of the update codec `topk` and of the sparse encoding of merged models."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from swarmp2p.core.errors import InvalidUpdate
from swarmp2p.core.tensor_schema import ModelFileSchema, canonical_model_file_schema
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content.exchange.compression import ZSTD_ZEROS_ONLY_ENCODING, compress_chunk
from swarmp2p.ml.merge.chunk_layout import make_bytes_chunk_reader
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.ml.merge.rule import Rule
from swarmp2p.ml.merge.tensors import read_weights, write_weights
from swarmp2p.ml.merge.top_k import TOP_K_BLOCK_BYTES, decode_top_k, encode_top_k
from tests.ml.merge.files import merge_file
from tests.ml.merge.quantization_reference import top_k_in

RULE = rule_from_draft("weighted_mean;wire=topk")
ELEMENTS = 100_003
SCHEMA = canonical_model_file_schema([("w", "F32", (ELEMENTS,))])


def model_bytes(values: Any, schema: ModelFileSchema = SCHEMA) -> bytes:
    return schema.head + np.asarray(values, f"<f{int(schema.tensors[0].dtype[1:]) // 8}").tobytes()


def encode_update(folder: Path, weights: Any, head: Any) -> bytes:
    (folder / "weights").write_bytes(model_bytes(weights))
    (folder / "head").write_bytes(model_bytes(head))
    RULE.wire.encode(folder / "weights", folder / "head", None, folder / "update", folder / "residual")
    return (folder / "update").read_bytes()


def transmit(rule: Rule, schema: ModelFileSchema, merged: bytes, head: bytes) -> float:
    """Check that a receiver rebuilds every chunk exactly, and return the transmitted fraction of the model's size."""
    steps, sent = rule.steps(schema), 0
    assert steps is not None
    for index in range(schema.chunks):
        new, old = make_bytes_chunk_reader(merged)(index), make_bytes_chunk_reader(head)(index)
        delta, rebuilt = steps.encode(index, new, old), memoryview(bytearray(len(new)))
        assert len(delta) == steps.length(index) <= len(new)
        steps.decode(index, delta, old, rebuilt)
        assert rebuilt == new
        sent += len(compress_chunk(delta, ZSTD_ZEROS_ONLY_ENCODING))
    return sent / schema.size


def test_each_block_keeps_its_largest_changes() -> None:
    difference = np.random.default_rng(1).normal(size=3 * 4096).astype(np.float32)
    decoded = decode_top_k(*encode_top_k(difference))
    for block, result in zip(difference.reshape(3, -1), decoded.reshape(3, -1), strict=True):
        largest = np.sort(np.argsort(np.abs(block))[-128:])
        np.testing.assert_array_equal(np.flatnonzero(result), largest)
        np.testing.assert_allclose(result[largest], block[largest], rtol=0.26)


@pytest.mark.parametrize("positions", [[], [0], [4095], range(128), range(3968, 4096), range(31, 4096, 32)], ids=str)
def test_changes_may_lie_anywhere_in_a_block(positions: Any) -> None:
    difference = np.zeros(4096, np.float32)
    difference[list(positions)] = -3
    np.testing.assert_array_equal(decode_top_k(*encode_top_k(difference)), difference)


def test_the_lowest_positions_win_ties() -> None:
    assert list(np.flatnonzero(decode_top_k(*encode_top_k(np.ones(4096, np.float32))))) == list(range(128))


@pytest.mark.parametrize("share_of_ones", [0, 0.1, 0.5, 0.9, 1])
def test_arbitrary_bytes_decode_as_specified(share_of_ones: float) -> None:
    stored = np.packbits(np.random.default_rng(2).random(4 * 8 * TOP_K_BLOCK_BYTES) < share_of_ones)
    expected = [float(multiple) for multiple in top_k_in(stored.tobytes(), 4 * 4096)]
    assert decode_top_k(stored, np.ones(4, np.float32)).tolist() == expected


def test_a_change_beyond_float32_is_refused(tmp_path: Path) -> None:
    write_weights({"w": np.array([1e35, 0.0]) * 1e10}, tmp_path / "weights")
    write_weights({"w": np.zeros(2)}, tmp_path / "head")
    with pytest.raises(InvalidUpdate, match="differs too much from the latest global model"):
        RULE.wire.encode(tmp_path / "weights", tmp_path / "head", None, tmp_path / "update", tmp_path / "residual")


def test_omitted_changes_follow_in_the_next_update(tmp_path: Path) -> None:
    change = np.linspace(1, 2, 256, dtype=np.float32)
    write_weights({"w": change}, tmp_path / "weights")
    write_weights({"w": np.zeros_like(change)}, head := tmp_path / "head")
    RULE.wire.encode(tmp_path / "weights", head, None, tmp_path / "update", residual := tmp_path / "residual")
    np.testing.assert_array_equal(read_weights(residual)["w"][:128], change[:128])
    RULE.wire.encode(head, head, residual, tmp_path / "update", residual)
    update = read_weights(tmp_path / "update")
    sent = decode_top_k(update["w@0"], update["w@0:scale"])[:128]
    assert (sent > 0).all()
    np.testing.assert_allclose(sent + read_weights(residual)["w"][:128], 0.95 * change[:128], rtol=1e-6)


@pytest.mark.integration
@pytest.mark.parametrize(("members", "bound"), [(1, 0.013), (4, 0.04), (16, 0.1)])
def test_the_merged_model_is_as_sparse_as_its_updates(members: int, bound: float, tmp_path: Path) -> None:
    rng = np.random.default_rng(members)
    head, weights = rng.normal(size=ELEMENTS).astype(np.float32), [*range(10, 10 + members)]
    updates = [encode_update(tmp_path, head + rng.normal(scale=0.01, size=ELEMENTS), head) for _ in weights]
    merged, exact = (
        merge_file(rule, SCHEMA, updates, weights, [model_bytes(head)])
        for rule in (RULE, rule_from_draft("weighted_mean;wire=topk;down=plain"))
    )
    assert transmit(RULE, SCHEMA, merged, model_bytes(head)) < bound
    step, exact_step = (np.frombuffer(file, "<f4", offset=len(SCHEMA.head)) - head for file in (merged, exact))
    assert np.linalg.norm(step - exact_step) < 0.12 * np.linalg.norm(exact_step)


def test_a_member_with_little_weight_still_contributes(tmp_path: Path) -> None:
    head = np.zeros(ELEMENTS)
    updates = [encode_update(tmp_path, np.arange(ELEMENTS) % 32 == member, head) for member in range(2)]
    merged = np.frombuffer(
        merge_file(RULE, SCHEMA, updates, [99, 1], [model_bytes(head)]), "<f4", offset=len(SCHEMA.head)
    )
    np.testing.assert_allclose(merged[1::32], 0.01, rtol=0.2)


def test_frozen_weights_keep_their_bits(tmp_path: Path) -> None:
    head = np.random.default_rng(3).normal(size=ELEMENTS)
    merged = merge_file(RULE, SCHEMA, [encode_update(tmp_path, head, head)] * 7, [*range(1, 8)], [model_bytes(head)])
    assert merged == model_bytes(head)
    assert transmit(RULE, SCHEMA, merged, merged) < 0.001


@pytest.mark.parametrize("dtype", ["F32", "F64"])
@pytest.mark.parametrize("count", [1, 3, 4, 257, ELEMENTS])
@pytest.mark.parametrize("scale", [1e-38, 1e-7, 1e-5, 1e-2, 1e30])
def test_dense_changes_of_any_size_are_rebuilt_exactly(dtype: str, count: int, scale: float) -> None:
    rule, rng = rule_from_draft("weighted_mean;down=sparse"), np.random.default_rng(count)
    schema = canonical_model_file_schema([("w", dtype, (count,))])
    values = rng.normal(size=count) * rng.choice([-0.0, 1e-36, 1e-3, 1], count)
    head, update = model_bytes(values, schema), model_bytes(values + rng.normal(scale=scale, size=count), schema)
    sent = transmit(rule, schema, merge_file(rule, schema, [update], [1], [head]), head)
    assert sent < 0.19 or count < ELEMENTS


@pytest.mark.parametrize("rice", [0, 3, 255])
@pytest.mark.parametrize("count", [0, 1000, 2**32 - 1])
@pytest.mark.parametrize("share_of_ones", [0, 0.5, 1])
def test_a_malformed_delta_changes_only_its_own_chunk(rice: int, count: int, share_of_ones: float) -> None:
    """The receiver then rejects the chunk by its hash, so decoding must not raise an error of another kind."""
    steps, buffer = RULE.steps(SCHEMA), memoryview(bytearray(b"\xaa" * CHUNK_SIZE))
    assert steps is not None
    body = np.packbits(np.random.default_rng(4).random(8 * (steps.length(1) - 5)) < share_of_ones).tobytes()
    size = steps.size(1)
    steps.decode(1, bytes([rice]) + count.to_bytes(4, "little") + body, bytes(size), buffer[:size])
    assert buffer[size:] == b"\xaa" * (CHUNK_SIZE - size)
    assert np.count_nonzero(np.frombuffer(buffer[:size], "<u4")) <= count
