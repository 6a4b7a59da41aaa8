"""Reading and writing weights, and compatibility with the safetensors library."""

import errno
import sys
from pathlib import Path
from typing import Any

import ml_dtypes
import numpy as np
import pytest
import safetensors.numpy
import safetensors.torch
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmp2p.common.identity import Key, save_key
from swarmp2p.core.errors import ConfigError, MalformedModel, QuotaExceeded, SchemaMismatch, SwarmError
from swarmp2p.core.tensor_schema import ModelFileSchema, parse_schema, require_chunk_aligned_elements
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.ml.merge import tensors
from swarmp2p.ml.merge.mean_kernels import MEAN_KERNELS_BY_DTYPE
from swarmp2p.ml.merge.mean_rules import WeightedMean
from swarmp2p.ml.merge.tensors import (
    detect_array_framework,
    infer_weights_schema,
    read_schema,
    read_weights,
    write_weights,
    write_weights_with_chunk_callback,
)
from tests.ml.merge.files import merge_file

NUMPY = [np.dtype(name) for name in ["f8", "f4", "f2", "i8", "i4", "i2", "i1", "u8", "u4", "u2", "u1", "?"]]
TORCH = [getattr(torch, name) for name in tensors._SAFETENSORS_DTYPE_BY_NAME]


def numpy_model() -> dict[str, Any]:
    model: dict[str, Any] = {f"layer.{d.name}": np.arange(6).reshape(2, 3).astype(d) for d in NUMPY}
    model["half"] = np.array([1.5, -2, 0], ml_dtypes.bfloat16)
    model["scalar"] = np.float32(4.5)
    model["zero-dimensional"] = np.array(7, np.int64)
    model["empty"] = np.zeros((0, 4), np.float32)
    return model


def torch_model() -> dict[str, Any]:
    model = {f"layer.{dtype}": torch.arange(6).reshape(2, 3).to(dtype) for dtype in TORCH}
    model["scalar"] = torch.tensor(4.5, dtype=torch.bfloat16)
    model["empty"] = torch.zeros((3, 0))
    return model


def test_numpy_round_trip(tmp_path: Path) -> None:
    path = tmp_path / "model.safetensors"
    model = numpy_model()
    schema = write_weights(model, path)
    assert schema == read_schema(path) == infer_weights_schema(model)
    require_chunk_aligned_elements(schema)
    back = read_weights(path, like=model)
    assert back.keys() == model.keys()
    for name, value in model.items():
        assert back[name].dtype == value.dtype
        assert back[name].shape == value.shape
        assert np.array_equal(back[name], value)
        assert back[name].flags.writeable
    assert list(tmp_path.iterdir()) == [path]


def test_torch_round_trip(tmp_path: Path) -> None:
    path = tmp_path / "model.safetensors"
    model = torch_model()
    write_weights(model, path)
    for kind in (model, "torch"):
        back = read_weights(path, like=kind)
        assert back.keys() == model.keys()
        for name, value in model.items():
            assert back[name].dtype == value.dtype
            assert back[name].shape == value.shape
            assert torch.equal(back[name], value)
    assert safetensors.torch.load_file(path).keys() == model.keys()


def test_torch_and_numpy_give_the_same_file(tmp_path: Path) -> None:
    values = np.linspace(-1, 1, 12, dtype=np.float32).reshape(3, 4)
    schema = write_weights({"w": values, "b": np.int64(3)}, tmp_path / "numpy")
    assert write_weights({"b": torch.tensor(3), "w": torch.from_numpy(values)}, tmp_path / "torch") == schema
    assert (tmp_path / "numpy").read_bytes() == (tmp_path / "torch").read_bytes()


def test_any_memory_order_is_written_in_c_order(tmp_path: Path) -> None:
    plain = np.arange(24, dtype=np.float32).reshape(4, 6)
    forms = {
        "fortran": np.asfortranarray(plain),
        "strided": np.repeat(plain, 2, axis=1)[:, ::2],
        "backwards": plain[::-1, ::-1][::-1, ::-1],
        "big-endian": plain.astype(">f4"),
        "read-only": np.broadcast_to(plain, plain.shape),
        "transposed torch": torch.from_numpy(plain.T.copy()).T,
        "requires grad": torch.nn.Parameter(torch.from_numpy(plain.copy())),
        "view with an offset": torch.cat([torch.zeros(3), torch.from_numpy(plain).reshape(-1)])[3:].reshape(4, 6),
    }
    write_weights(forms, tmp_path / "file")
    for name, value in safetensors.numpy.load_file(tmp_path / "file").items():
        assert np.array_equal(value, plain), name


def test_a_state_dict_can_be_loaded_again(tmp_path: Path) -> None:
    torch.manual_seed(1)
    model = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.BatchNorm1d(4))
    write_weights(model.state_dict(), tmp_path / "file")
    torch.manual_seed(2)
    other = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.BatchNorm1d(4))
    other.load_state_dict(read_weights(tmp_path / "file", like=other.state_dict()))
    assert all(torch.equal(a, b) for a, b in zip(model.state_dict().values(), other.state_dict().values(), strict=True))


def test_header_of_the_given_schema_is_preserved(tmp_path: Path) -> None:
    """Updates must copy the initial model's header exactly, even if another program wrote it."""
    genesis = tmp_path / "genesis.safetensors"
    first: dict[str, Any] = {"b": np.zeros(3, np.float32), "a": np.zeros((2, 2), np.float16)}
    safetensors.numpy.save_file(first, genesis, {"format": "pt"})
    schema = read_schema(genesis)
    second: dict[str, Any] = {"a": np.ones((2, 2), np.float16), "b": np.full(3, 2, np.float32)}
    write_weights(second, tmp_path / "arrays", schema)
    safetensors.numpy.save_file(second, tmp_path / "plain", {"other": "metadata"})
    write_weights(tmp_path / "plain", tmp_path / "copied", schema)
    write_weights(tmp_path / "plain", tmp_path / "plain", schema)
    for name in ("arrays", "copied", "plain"):
        data = (tmp_path / name).read_bytes()
        assert data.startswith(schema.head)
        assert len(data) == schema.size
        assert all(np.array_equal(value, second[key]) for key, value in safetensors.numpy.load(data).items())
    canonical = write_weights(genesis, tmp_path / "canonical")
    assert canonical != schema
    assert canonical == infer_weights_schema(genesis) == infer_weights_schema(first)
    assert detect_array_framework(genesis) == "numpy"


@pytest.mark.parametrize(
    ("weights", "message"),
    [
        ({"w": np.zeros((2, 3), np.float32)}, r"Tensor 'b' F32 \[3\] is missing"),
        (
            {"w": np.zeros((3, 2), np.float32), "b": np.zeros(3, np.float32)},
            r"'w' is F32 \[3, 2\], expected F32 \[2, 3\]",
        ),
        ({"w": torch.zeros(2, 3), "b": torch.zeros(3).bfloat16()}, r"'b' is BF16 \[3\], expected F32 \[3\]"),
        ({"w": np.zeros((2, 3)), "b": np.zeros(3, np.float32)}, r"'w' is F64 \[2, 3\], expected F32"),
        (
            {"w": np.zeros((2, 3), "f4"), "b": np.zeros(3, "f4"), "c": np.zeros(1)},
            r"Tensor 'c' F64 \[1\] is not part of the expected model",
        ),
        ({}, "is missing"),
        ({"w": [1.0, 2.0]}, "'w' has the type list, but an array is required"),
        ({"w": None}, "'w' has the type NoneType, but an array is required"),
        ({"w": np.array(["a"])}, "'w' has the dtype <U1"),
        ({"w": np.array([None])}, "'w' has the dtype object"),
        ({"w": np.zeros(2, ml_dtypes.float8_e4m3fn)}, "'w' has the dtype float8_e4m3fn"),
        ({"w": torch.zeros(2).to_sparse()}, "'w' is sparse"),
        ({"w": torch.zeros(2, device="meta")}, "on the meta device"),
        ({3: np.zeros(1)}, "Invalid tensor name: 3"),
        ({"__metadata__": np.zeros(1)}, "Invalid tensor name: '__metadata__'"),
        ({"\udcff": np.zeros(1)}, "JSON|Unicode"),
        ([np.zeros(1)], "must be a mapping, not list"),
        ("model.safetensors", "must be a mapping, not str"),
    ],
)
def test_mismatched_or_unsupported_weights_are_rejected_with_the_cause(
    weights: Any, message: str, tmp_path: Path
) -> None:
    schema = infer_weights_schema({"w": np.zeros((2, 3), np.float32), "b": np.zeros(3, np.float32)})
    with pytest.raises(SchemaMismatch, match=message) as caught:
        write_weights(weights, tmp_path / "file", schema)
    assert caught.value.hint
    assert list(tmp_path.iterdir()) == []


def test_error_for_extra_tensors_suggests_the_share_option(tmp_path: Path) -> None:
    adapter = {"adapter": np.zeros(3, np.float32)}
    with pytest.raises(SchemaMismatch, match="`share`"):
        write_weights(adapter | {"frozen": np.zeros(9, np.float32)}, tmp_path / "file", infer_weights_schema(adapter))


def test_invalid_output_path_is_rejected(tmp_path: Path) -> None:
    key = tmp_path / "key"
    save_key(Key.from_seed("somebody"), key)
    for place, said in (
        (tmp_path / "nosuch" / "model.safetensors", "the directory .* does not exist"),
        (tmp_path, "it is a directory"),
        (key, "Refusing to overwrite .*, because it is a secret key"),
    ):
        with pytest.raises(ConfigError, match=said):
            write_weights({"w": np.zeros(3, np.float32)}, place)


def test_empty_model_round_trips(tmp_path: Path) -> None:
    path = tmp_path / "file"
    schema = write_weights({}, path)
    assert schema.size == 16
    assert read_weights(path) == read_weights(path, "torch") == safetensors.numpy.load_file(path) == {}


def test_malformed_model_error_names_the_file(tmp_path: Path) -> None:
    path = tmp_path / "model.safetensors"
    write_weights({"w": np.zeros(100, np.float32)}, path)
    data = path.read_bytes()
    torch.save({"w": torch.zeros(3)}, tmp_path / "model.pt")
    with pytest.raises(MalformedModel, match=r"model\.pt: .*zip archive") as caught:
        read_weights(tmp_path / "model.pt")
    assert "save_file" in caught.value.hint
    for broken in (b"", data[:5], data[:50], data[:-1], data + b"\0", b"\0" * 500):
        path.write_bytes(broken)
        for use in (read_schema, read_weights, infer_weights_schema, lambda p: write_weights(p, tmp_path / "out")):
            with pytest.raises(MalformedModel, match=r"model\.safetensors: "):
                use(path)
    assert not (tmp_path / "out").exists()


@settings(max_examples=100)
@given(st.binary(max_size=200))
def test_reading_arbitrary_bytes_raises_only_swarm_error(tmp_path_factory: pytest.TempPathFactory, data: bytes) -> None:
    path = tmp_path_factory.getbasetemp() / "garbage"
    path.write_bytes(data)
    with pytest.raises(SwarmError):
        read_weights(path)


class FailingArray:
    """An array whose conversion to NumPy fails after the first time."""

    dtype = np.dtype("f4")

    def __init__(self) -> None:
        self.asked = 0

    def __array__(self, dtype: Any = None, copy: Any = None) -> Any:
        self.asked += 1
        if self.asked > 1:
            raise RuntimeError("the device is gone")
        return np.zeros(3, np.float32)


def test_a_failure_leaves_the_old_file(tmp_path: Path) -> None:
    path = tmp_path / "file"
    write_weights({"w": np.ones(3, np.float32)}, path)
    before = path.read_bytes()
    with pytest.raises(RuntimeError, match="device is gone"):
        write_weights({"w": FailingArray()}, path)
    assert path.read_bytes() == before
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.parametrize(
    ("number", "error"), [(errno.ENOSPC, QuotaExceeded), (errno.EDQUOT, QuotaExceeded), (errno.EIO, OSError)]
)
def test_disk_error_is_raised_and_leaves_no_file(
    number: int, error: type[Exception], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(descriptor: int) -> None:
        raise OSError(number, "as if")

    monkeypatch.setattr(tensors.os, "fsync", full)  # type: ignore[attr-defined]
    with pytest.raises(error):
        write_weights({"w": np.ones(3, np.float32)}, tmp_path / "file")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("kind", ["numpy", "torch"])
def test_loaded_tensors_are_writable_and_independent_of_the_file(tmp_path: Path, kind: tensors.ArrayFramework) -> None:
    path = tmp_path / "file"
    write_weights({"w": np.ones(3, np.float32), "half": np.ones(2, ml_dtypes.bfloat16)}, path)
    before = path.read_bytes()
    weights = read_weights(path, kind)
    for value in weights.values():
        value += 1
    assert path.read_bytes() == before
    path.unlink()
    assert [float(value.sum()) for value in weights.values()] == [6, 4]


@pytest.mark.parametrize("kind", ["numpy", "torch"])
def test_read_weights_selects_tensors_by_name(tmp_path: Path, kind: tensors.ArrayFramework) -> None:
    write_weights({"a": np.zeros(3, np.float32), "b": np.ones(3, np.int8)}, tmp_path / "file")
    assert read_weights(tmp_path / "file", kind, ["b", "c"]).keys() == {"b"}


@pytest.mark.parametrize("kind", ["numpy", "torch"])
def test_misaligned_tensors_are_aligned_on_load(tmp_path: Path, kind: tensors.ArrayFramework) -> None:
    head = (
        b'{"b":{"dtype":"BOOL","shape":[1],"data_offsets":[0,1]},"w":{"dtype":"F32","shape":[2],"data_offsets":[1,9]}}'
    )
    data = len(head).to_bytes(8, "little") + head + b"\1" + np.array([1.5, 2.5], "<f4").tobytes()
    (tmp_path / "file").write_bytes(data)
    value = read_weights(tmp_path / "file", kind)["w"]
    assert list(map(float, value)) == [1.5, 2.5]
    assert (value.data_ptr() if kind == "torch" else value.ctypes.data) % 4 == 0


def test_torch_is_required_only_for_torch_tensors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "file"
    monkeypatch.setitem(sys.modules, "torch", None)
    write_weights({"w": np.ones(3, np.float32)}, path)
    assert read_weights(path)["w"].sum() == 3
    with pytest.raises(SchemaMismatch, match="PyTorch is not installed"):
        read_weights(path, "torch")


@pytest.mark.parametrize(
    ("name", "dtype"),
    [
        *(
            ("float8_e4m3fn", "F8_E4M3"),
            ("float8_e5m2", "F8_E5M2"),
            ("float8_e8m0fnu", "F8_E8M0"),
        ),
        *(("float8_e4m3fnuz", "F8_E4M3FNUZ"), ("float8_e5m2fnuz", "F8_E5M2FNUZ"), ("float4_e2m1fn_x2", "F4")),
    ],
)
def test_unmergeable_dtype_is_rejected_with_a_conversion_hint(tmp_path: Path, name: str, dtype: str) -> None:
    """The file is valid safetensors, so the error must not call it invalid."""
    path = tmp_path / "file"
    safetensors.torch.save_file({"scale": torch.zeros(8, dtype=torch.uint8).view(getattr(torch, name))}, path)
    for use in (read_weights, lambda p: write_weights(p, tmp_path / "out")):
        with pytest.raises(SchemaMismatch, match=f"ensor 'scale' .*{dtype}.* cannot be aggregated") as caught:
            use(path)
        assert "Invalid" not in str(caught.value)
        assert "Convert the tensor to" in caught.value.hint


@pytest.mark.parametrize("dtype", [np.complex64, np.complex128])
@pytest.mark.parametrize("shape", [(), (3,), (3, 2)])
def test_a_complex_tensor_is_stored_as_pairs_and_read_as_complex(
    tmp_path: Path, dtype: type, shape: tuple[int, ...]
) -> None:
    values = np.full(shape, 1 - 2j, dtype)
    schema = write_weights({"z": values, "pairs": np.ones((3, 2), "f4")}, tmp_path / "numpy")
    assert schema.by_name()["z"].shape == (*shape, 2)
    write_weights(
        {"z": torch.from_numpy(values.conj().reshape(-1)).reshape(shape).conj(), "pairs": torch.ones(3, 2)},
        tmp_path / "torch",
    )
    assert (tmp_path / "torch").read_bytes() == (tmp_path / "numpy").read_bytes()
    for framework in ("numpy", "torch"):
        loaded = read_weights(tmp_path / "numpy", framework)
        np.testing.assert_array_equal(np.asarray(loaded["z"]), values, strict=True)
        assert loaded["pairs"].shape == (3, 2)


@pytest.mark.integration
@pytest.mark.parametrize("listed", ['["odd", "integers", "absent"]', "[3]", "{"])
def test_a_false_list_of_complex_tensors_is_ignored(tmp_path: Path, listed: str) -> None:
    tensors = {"odd": torch.ones(3), "integers": torch.ones(2, dtype=torch.int32)}
    safetensors.torch.save_file(tensors, tmp_path / "file", {"swarmp2p.complex": listed})
    torch.testing.assert_close(read_weights(tmp_path / "file", "torch"), tensors)


def merge_files(paths: list[Path], out: Path) -> ModelFileSchema:
    schema = read_schema(paths[0])
    inputs = [path.read_bytes() for path in paths]
    assert schema.chunks == 1
    out.write_bytes(merge_file(WeightedMean(), schema, inputs, [1] * len(inputs)))
    return schema


def test_a_merged_float32_model_opens_with_plain_safetensors(tmp_path: Path) -> None:
    for number in (1, 2):
        write_weights({"w": np.full((2, 2), number, np.float32)}, tmp_path / f"{number}")
    merge_files([tmp_path / "1", tmp_path / "2"], tmp_path / "merged")
    assert np.array_equal(safetensors.numpy.load_file(tmp_path / "merged")["w"], np.full((2, 2), 1.5))


def test_a_merged_bfloat16_model_opens_with_safetensors_torch(tmp_path: Path) -> None:
    for number in (1, 2):
        write_weights({"w": torch.full((2, 2), number, dtype=torch.bfloat16)}, tmp_path / f"{number}")
    merge_files([tmp_path / "1", tmp_path / "2"], tmp_path / "merged")
    merged = safetensors.torch.load_file(tmp_path / "merged")["w"]
    assert merged.dtype == torch.bfloat16
    assert torch.equal(merged, torch.full((2, 2), 1.5, dtype=torch.bfloat16))


def test_each_mergeable_dtype_can_be_read_and_written() -> None:
    assert set(tensors._SAFETENSORS_DTYPE_BY_NAME.values()) == set(MEAN_KERNELS_BY_DTYPE)
    assert parse_schema(infer_weights_schema({}).head).tensors == ()


@pytest.mark.parametrize("at_once", [1, 2, 8])
def test_chunk_callback_sees_every_chunk_and_does_not_change_the_file(tmp_path: Path, at_once: int) -> None:
    sizes = [3, 3 * CHUNK_SIZE // 4, 0, CHUNK_SIZE // 8, CHUNK_SIZE // 2 + 5]
    model = {f"layer{i}": np.arange(size, dtype=np.float32) + i for i, size in enumerate(sizes)}
    schema = write_weights(model, tmp_path / "plain")
    plain = (tmp_path / "plain").read_bytes()
    shown: list[int] = []

    def look(index: int, chunks: memoryview) -> None:
        assert chunks == plain[index * CHUNK_SIZE : (index + at_once) * CHUNK_SIZE]
        shown.append(index)

    write_weights_with_chunk_callback(model, tmp_path / "watched", schema, look, at_once)
    assert (tmp_path / "watched").read_bytes() == plain
    assert shown == [*range(0, schema.chunks, at_once)]
