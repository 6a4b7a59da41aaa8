"""Update codecs: accuracy, error feedback and value ranges."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from swarmp2p.core.errors import InvalidUpdate, MalformedModel, SchemaMismatch
from swarmp2p.core.tensor_schema import ModelFileSchema, canonical_model_file_schema
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.ml.merge.floats import FLOATS
from swarmp2p.ml.merge.genesis import validated_initial_model_schema
from swarmp2p.ml.merge.mean_kernels import MEAN_KERNELS_BY_DTYPE
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.ml.merge.tensors import read_schema, read_weights, write_weights
from swarmp2p.ml.merge.validate import validate_model_update_file
from tests.ml.merge.files import MIXED, merge_file
from tests.ml.merge.noise_files import file_with

DENSE = ["bf16", "f16", "int8", "int4"]
LOSSY = [*DENSE, "sparse", "topk"]
SIZE = 200_001
"""An element count that spans more than two batches and is not a multiple of the block size."""


def model(folder: Path, name: str, values: Any) -> Path:
    path = folder / name
    write_weights({"w": np.asarray(values, np.float32), "n": np.arange(3)}, path)
    return path


def values(dtype: str, data: bytes) -> Any:
    """Elements as numbers."""
    stored = np.frombuffer(data, MEAN_KERNELS_BY_DTYPE[dtype][0])
    return (stored.astype(np.uint32) << np.uint32(16)).view(np.float32) if dtype == "BF16" else stored


def decoded(wire: str, update: Path, head: Path) -> Any:
    """Decode an update by merging it on its own."""
    rule = rule_from_draft(f"krum;wire={wire};down=plain")
    heads = [head.read_bytes()][: rule.heads]
    schema = read_schema(head)
    merged = merge_file(rule, schema, [update.read_bytes()], [1], heads)
    tensor = schema.by_name()["w"]
    return np.frombuffer(merged[tensor.start : tensor.stop], np.float32)


@pytest.mark.parametrize("wire", DENSE)
def test_update_approximates_the_weights_and_the_residual_holds_the_error(wire: str, tmp_path: Path) -> None:
    rng = np.random.default_rng(1)
    before = rng.normal(size=SIZE).astype(np.float32)
    weights = before + rng.normal(scale=0.01, size=SIZE).astype(np.float32)
    head, own = model(tmp_path, "head", before), model(tmp_path, "own", weights)
    update, left = tmp_path / "update", tmp_path / "left"
    rule = rule_from_draft(f"weighted_mean;wire={wire};down=plain")
    rule.wire.encode(own, head, None, update, left)
    validate_model_update_file(update, rule.update_schema(read_schema(head)))
    assert rule.wire.sent(read_schema(update)) < {"int4": 0.15, "int8": 0.27}.get(wire, 0.51) * own.stat().st_size
    said = decoded(wire, update, head)
    largest = np.abs(weights).max()
    step = {"bf16": largest / 256, "f16": largest / 2048, "int8": 0.06 / 63, "int4": 0.06 / 7}[wire]
    assert 0 < np.abs(said - weights).max() <= step
    np.testing.assert_array_equal(read_weights(left)["w"], weights - said)
    assert set(read_weights(left)) == {"w"}


@pytest.mark.parametrize("wire", ["bf16", "f16"])
def test_half_precision_rounding_matches_torch(wire: str, tmp_path: Path) -> None:
    values = torch.randn(5000, generator=torch.Generator().manual_seed(3)) * 3
    head = model(tmp_path, "head", np.zeros(5000))
    rule_from_draft(f"krum;wire={wire};down=plain").wire.encode(
        model(tmp_path, "own", values.numpy()), head, None, tmp_path / "update", tmp_path / "left"
    )
    rounded = values.to(torch.bfloat16 if wire == "bf16" else torch.float16).float().numpy()
    np.testing.assert_array_equal(decoded(wire, tmp_path / "update", head), rounded)


def test_sparse_codec_keeps_the_largest_of_each_32_elements(tmp_path: Path) -> None:
    """Each column of a 32 by 32 block keeps one element, with its sign and approximate magnitude."""
    count, rng = 5000, np.random.default_rng(1)
    head, change = model(tmp_path, "head", np.zeros(count)), rng.normal(size=count).astype(np.float32)
    own, update, left = model(tmp_path, "own", change), tmp_path / "update", tmp_path / "left"
    rule = rule_from_draft("weighted_mean;wire=sparse")
    rule.wire.encode(own, head, None, update, left)
    validate_model_update_file(update, rule.update_schema(read_schema(head)))
    said = decoded("sparse", update, head)
    for first in range(0, count, 1024):
        block, told = change[first : first + 1024], said[first : first + 1024]
        scale = np.abs([block[column::32][np.abs(block[column::32]).argmax()] for column in range(32)]).max()
        for column in range(32):
            place = np.abs(block[column::32]).argmax()
            wanted = min((0, 0.25, 0.5, 1), key=lambda size: abs(size * scale - abs(block[column::32][place])))
            assert told[column::32][place] == np.copysign(np.float32(wanted) * scale, block[column::32][place])
            assert np.count_nonzero(told[column::32]) == (wanted > 0)
    np.testing.assert_array_equal(read_weights(left)["w"], change - said)
    assert update.stat().st_size - len(read_schema(update).head) < 0.012 * 4 * count + 24


@pytest.mark.integration
@pytest.mark.parametrize("wire", ["bf16", "f16", "int8.3", "int4"])
def test_small_changes_add_up_by_error_feedback(wire: str, tmp_path: Path) -> None:
    """Each change is far below the codec's resolution, so it would be lost without error feedback."""
    head_values = np.full(256, 1.0, np.float32)
    change = np.full(256, 2e-4, np.float32)
    change[0] = 0.1  # sets the scale of the block on int8
    residual: Path | None = None
    for round_ in range(40):
        head = model(tmp_path, "head", head_values)
        own = model(tmp_path, "own", head_values + change)
        left = tmp_path / f"left{round_}"
        rule_from_draft(f"krum;wire={wire};down=plain").wire.encode(own, head, residual, tmp_path / "update", left)
        residual = left
        head_values = decoded(wire, tmp_path / "update", head)
    assert head_values[1:] == pytest.approx(
        1.008, abs={"bf16": 2**-7, "f16": 2**-10, "int8.3": 1e-3, "int4": 0.02}[wire]
    )
    assert head_values[0] == pytest.approx(5.0, rel=0.01)
    still = np.full(256, 1.0, np.float32)
    for _ in range(3):  # the same without feedback
        head = model(tmp_path, "head", still)
        own = model(tmp_path, "own", still + change)
        rule_from_draft(f"krum;wire={wire};down=plain").wire.encode(
            own, head, None, tmp_path / "update", tmp_path / "left"
        )
        still = decoded(wire, tmp_path / "update", head)
    assert (still[1:] == 1.0).all()


@pytest.mark.parametrize("wire", LOSSY)
def test_residual_can_be_overwritten_in_place(wire: str, tmp_path: Path) -> None:
    rng = np.random.default_rng(1)
    head, own = (model(tmp_path, name, rng.normal(size=SIZE)) for name in ("head", "own"))
    before = tmp_path / "before"
    encode = rule_from_draft(f"weighted_mean;wire={wire}").wire.encode
    encode(own, head, None, tmp_path / "first", before)
    encode(own, head, before, tmp_path / "update", tmp_path / "left")
    encode(own, head, before, tmp_path / "again", before)
    assert before.read_bytes() == (tmp_path / "left").read_bytes()
    assert (tmp_path / "again").read_bytes() == (tmp_path / "update").read_bytes()


@pytest.mark.integration
def test_resubmitted_weights_converge_without_overshooting(tmp_path: Path) -> None:
    """Two members that have finished training submit the same weights in every round."""
    goals = np.random.default_rng(1).normal(size=(2, 2048)).astype(np.float32)
    head_values, rule = np.zeros(2048, np.float32), rule_from_draft("krum;wire=sparse;down=plain")
    left: list[Path | None] = [None, None]
    distances = []
    for round_ in range(80):
        head, said = model(tmp_path, "head", head_values), []
        for member, goal in enumerate(goals):
            rest = tmp_path / f"left{member}-{round_ % 2}"
            own = model(tmp_path, "own", goal)
            rule.wire.encode(own, head, left[member], tmp_path / "update", rest, again=True)
            left[member] = rest
            said.append(decoded("sparse", tmp_path / "update", head))
        head_values = (said[0] + said[1]) / 2
        distances.append(float(np.abs(head_values - goals.mean(axis=0)).mean()))
    assert distances[-1] < 0.8 * distances[0]
    assert max(distances) == distances[0]


def test_resubmission_sends_the_remaining_residual(tmp_path: Path) -> None:
    """A finished member that submits the merged model still contributes its last changes."""
    head, change = model(tmp_path, "head", np.zeros(1024)), np.linspace(1, 2, 1024, dtype=np.float32)
    rule, left = rule_from_draft("krum;wire=sparse;down=plain"), tmp_path / "left0"
    rule.wire.encode(model(tmp_path, "own", change), head, None, tmp_path / "update", left)
    said = decoded("sparse", tmp_path / "update", head)
    for round_ in range(1, 80):
        rest = tmp_path / f"left{round_}"
        rule.wire.encode(head, head, left, tmp_path / "update", rest, again=True)
        said, left = said + decoded("sparse", tmp_path / "update", head), rest
    np.testing.assert_allclose(said, change, atol=0.4)


@pytest.mark.parametrize("wire", DENSE)
def test_every_dtype_round_trips(wire: str, tmp_path: Path) -> None:
    rule = rule_from_draft(f"krum;wire={wire};down=plain")
    schema = canonical_model_file_schema(MIXED)
    own, head = tmp_path / "own", tmp_path / "head"
    own.write_bytes(file_with(schema, 3))
    head.write_bytes(file_with(schema, 4))
    rule.wire.encode(own, head, None, tmp_path / "update", tmp_path / "left")
    update = (tmp_path / "update").read_bytes()
    assert len(update) == rule.update_schema(schema).size
    merged = merge_file(rule, schema, [update], [1], [head.read_bytes()][: rule.heads])
    for tensor in schema.tensors:
        sent, got = own.read_bytes()[tensor.start : tensor.stop], merged[tensor.start : tensor.stop]
        wanted, made = values(tensor.dtype, sent), values(tensor.dtype, got)
        if tensor.dtype not in FLOATS or (wire in ("bf16", "f16") and tensor.dtype in ("F16", "BF16")):
            np.testing.assert_array_equal(made, wanted)
        else:
            np.testing.assert_allclose(made, wanted, rtol=2**-7, atol=64 / {"int4": 14, "int8": 63}.get(wire, 254))


def test_unchanged_block_has_scale_zero(tmp_path: Path) -> None:
    values = np.linspace(-1, 1, 4200, dtype=np.float32)
    head = model(tmp_path, "head", values)
    values[:256] += 1
    rule_from_draft("krum;wire=int8").wire.encode(
        model(tmp_path, "own", values), head, None, tmp_path / "update", tmp_path / "left"
    )
    update = read_weights(tmp_path / "update")
    assert list(update["w@0:scale"] > 0) == [True, *[False] * 16]
    np.testing.assert_array_equal(decoded("int8", tmp_path / "update", head)[256:], values[256:])


def test_f16_codec_rejects_out_of_range_values(tmp_path: Path) -> None:
    head = model(tmp_path, "head", np.zeros(4))
    large = model(tmp_path, "large", [0, 7e4, 0, 0])
    with pytest.raises(InvalidUpdate, match=r"'w' F32.*outside the range of the update codec f16") as caught:
        rule_from_draft("krum;wire=f16").wire.encode(large, head, None, tmp_path / "update", tmp_path / "left")
    assert "bf16" in caught.value.hint
    assert {path.name for path in tmp_path.iterdir()} == {"head", "large"}


def test_initial_model_outside_the_codec_range_is_rejected(tmp_path: Path) -> None:
    """Attention masks have such values. Tensors that already have 16 bits are sent unchanged."""
    genesis = model(tmp_path, "genesis", [0, -1e9])
    with pytest.raises(
        SchemaMismatch,
        match=r"'w' F32 \[2\] of the initial model has a value outside the float16 range of the update codec \(wire=f16\)",
    ) as caught:
        validated_initial_model_schema(genesis, rule_from_draft("weighted_mean;wire=f16"), 1e30)
    assert "bf16" in caught.value.hint
    for wire in {*LOSSY} - {"f16"}:
        validated_initial_model_schema(genesis, rule_from_draft(f"weighted_mean;wire={wire}"), 1e30)
    write_weights({"w": torch.tensor([0, -1e9], dtype=torch.bfloat16)}, genesis)
    validated_initial_model_schema(genesis, rule_from_draft("weighted_mean;wire=f16"), 1e30)


def test_residual_of_another_model_is_rejected(tmp_path: Path) -> None:
    head = model(tmp_path, "head", np.zeros(4))
    with pytest.raises(MalformedModel, match="belongs to a different model"):
        rule_from_draft("krum;wire=int8").wire.encode(head, head, head, tmp_path / "update", tmp_path / "left")


@pytest.mark.parametrize("wire", ["plain", *LOSSY])
def test_each_model_chunk_needs_few_update_chunks(wire: str) -> None:
    """Otherwise each of k leaders would have to fetch whole updates."""
    rule = rule_from_draft(f"weighted_mean;wire={wire};down=plain")
    schema: ModelFileSchema = canonical_model_file_schema(
        [(f"t{number:02}", "F32", (CHUNK_SIZE // 16,)) for number in range(64)]
    )
    update = rule.update_schema(schema)
    wanted = [rule.update_chunks(schema, [chunk]) for chunk in range(schema.chunks)]
    assert set.union(*wanted) == set(range(update.chunks)) == rule.update_chunks(schema, range(schema.chunks))
    most = {"plain": 1, "bf16": 2, "f16": 2, "int8": 3, "int4": 3, "sparse": 3, "topk": 3}[wire]
    assert max(map(len, wanted)) <= most
