"""Quantization is bit-identical with and without the C extension."""

from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

import numpy as np
import pytest

from swarmp2p.core.tensor_schema import canonical_model_file_schema
from swarmp2p.ml.merge import quantization
from swarmp2p.ml.merge.floats import LIMITS, TensorElementArray
from swarmp2p.ml.merge.quantization import (
    CURVED_STEPS,
    INT4_STEPS,
    INT8_STEPS,
    StepFormat,
    add_quantized_delta,
    quantize_delta,
)
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.ml.merge.tensors import write_weights
from tests.ml.merge.files import merge_file
from tests.ml.merge.noise_files import file_with

SIZES = (1, 2, 255, 256, 257, 511, 1000, 4096)


@pytest.fixture
def compiled() -> ModuleType:
    return pytest.importorskip("swarmp2p.ml.merge._steps", reason="not built", exc_type=ImportError)  # type: ignore[no-any-return]


def differences() -> Iterator[TensorElementArray]:
    """Yield deltas of many lengths: ordinary, tiny, huge, rounding ties and zeros."""
    numbers = np.random.default_rng(5)
    for size in SIZES:
        yield numbers.normal(size=size).astype(np.float32)
        yield numbers.normal(size=size) * 10.0 ** numbers.integers(-45, 36, size)
        yield numbers.integers(-14, 15, size).astype(np.float32) / 2
        yield np.zeros(size, np.float32)


def encode(difference: TensorElementArray, form: StepFormat, coarse: bool) -> list[bytes]:
    with np.errstate(all="ignore"):
        return [each.tobytes() for each in quantize_delta(difference, np.zeros_like(difference), form, coarse=coarse)]


@pytest.mark.parametrize("coarse", [False, True])
@pytest.mark.parametrize("form", [INT4_STEPS, INT8_STEPS, CURVED_STEPS])
def test_compiled_quantization_matches_numpy(
    compiled: ModuleType, form: StepFormat, coarse: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    fast = [encode(difference, form, coarse) for difference in differences()]
    monkeypatch.setattr(quantization, "_steps", None)
    assert [encode(difference, form, coarse) for difference in differences()] == fast


@pytest.mark.parametrize("dtype", ["F32", "F16"])
@pytest.mark.parametrize("form", [INT4_STEPS, INT8_STEPS, CURVED_STEPS])
def test_compiled_dequantization_matches_numpy_at_any_offset(
    compiled: ModuleType, form: StepFormat, dtype: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    numbers = np.random.default_rng(6)
    for count in SIZES:
        for first in (0, 1, 2, 255, 256, 1023):
            stored = numbers.integers(0, 256, -(-(first + count) * form.bits // 8) - first * form.bits // 8, np.uint8)
            scales = (numbers.normal(size=-(-(first % 256 + count) // 256)) * LIMITS[dtype] / 9).astype(np.float32)
            scales /= 127**3 if form.is_curved else 1
            fast = (numbers.normal(size=count) * LIMITS[dtype] / 2).astype(np.float32)
            slow = fast.copy()
            add_quantized_delta(dtype, fast, stored, scales, form, first, fast)
            with monkeypatch.context() as without:
                without.setattr(quantization, "_steps", None)
                add_quantized_delta(dtype, slow, stored, scales, form, first, slow)
            assert fast.tobytes() == slow.tobytes()
            assert np.abs(fast).max() <= LIMITS[dtype]


@pytest.mark.parametrize("wire", ["int4", "int8"])
def test_compiled_encoding_matches_numpy(
    compiled: ModuleType, wire: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Compares the update and the new residual, with and without a previous residual."""
    numbers, encode = np.random.default_rng(7), rule_from_draft(f"weighted_mean;wire={wire}").wire.encode
    ways = {f"w{number}": way.astype(np.float32) for number, way in enumerate(differences())}
    head = {name: numbers.normal(size=way.size).astype(np.float32) for name, way in ways.items()}
    write_weights(head, tmp_path / "head")
    write_weights({name: head[name] + way for name, way in ways.items()}, tmp_path / "own")

    def twice() -> Iterator[bytes]:
        for residual in (None, tmp_path / "left"):
            encode(tmp_path / "own", tmp_path / "head", residual, tmp_path / "update", tmp_path / "left")
            yield from ((tmp_path / name).read_bytes() for name in ("update", "left"))

    fast = list(twice())
    monkeypatch.setattr(quantization, "_steps", None)
    assert list(twice()) == fast


@pytest.mark.parametrize(
    "text",
    ["weighted_mean;wire=int4", "weighted_mean/1;wire=int4", "weighted_mean;wire=int8", "fedadam", "fedyogi;wire=int8"],
)
def test_compiled_merge_matches_numpy(compiled: ModuleType, text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The chunks start at odd offsets in their tensors, and one tensor is non-trainable."""
    rule = rule_from_draft(text)
    model = rule.model_schema(
        canonical_model_file_schema([("b", "F32", (77,)), ("v", "F32", (3, 333)), ("w", "F32", (3, 50_001))])
    )
    files = [file_with(rule.update_schema(model), seed) for seed in (1, 2, 3)]
    inputs = rule, model, files, [3_000_000_019, 7, 1_000_003], [file_with(model, 9)]
    fast = merge_file(*inputs)
    monkeypatch.setattr(quantization, "_steps", None)
    assert merge_file(*inputs) == fast


def test_c_extension_rejects_invalid_buffers(compiled: ModuleType) -> None:
    values, scales, stored = np.zeros(300, np.float32), np.zeros(2, np.float32), np.zeros(150, np.uint8)
    one, out, rates = np.ones(1, np.float32), values.copy(), (0.5,) * 8
    sound = {
        compiled.nearest: (values, values, values, 4, False, False, 1.0, stored, scales, out),
        compiled.mean: (values, (stored,), (scales,), one, 0, 4, False, 1.0, out),
        compiled.adaptive: (values, (values,), one, values, values, rates, False, 0, out),
    }
    wrong = {
        compiled.nearest: [(3, 5), (4, True)],
        compiled.mean: [
            (1, ()),
            (1, (stored[1:],)),
            (2, (scales, scales)),
            (2, (scales[1:],)),
            (4, 1),
            (4, 250),
            (4, -1),
            (5, 5),
        ],
        compiled.adaptive: [(1, ()), (1, (values[1:],)), (7, 3)],
    }
    for call, arguments in sound.items():
        call(*arguments)
        short = [(at, each[1:]) for at, each in enumerate(arguments) if at and isinstance(each, np.ndarray)]
        for at, other in (*short, *wrong[call]):
            with pytest.raises(ValueError, match="the sizes do not fit"):
                call(*arguments[:at], other, *arguments[at + 1 :])
        with pytest.raises(ValueError, match="contiguous"):
            call(values[::2], *arguments[1:])
        with pytest.raises(BufferError):
            call(*arguments[:-1], bytes(1200))
