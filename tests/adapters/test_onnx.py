"""An exported ONNX file gives the same predictions as the merged PyTorch model."""

from pathlib import Path

import numpy as np
import onnxruntime
import pytest
import torch
from safetensors.torch import save_file

from swarmp2p import save_initial_model, swarm_scaler
from swarmp2p.adapters import onnx
from swarmp2p.adapters.onnx import export_onnx
from swarmp2p.core.errors import ConfigError, SchemaMismatch


class Net(torch.nn.Module):
    """Behaves differently in training mode and evaluation mode."""

    def __init__(self) -> None:
        super().__init__()
        self.seen = torch.nn.Sequential(torch.nn.Conv2d(1, 4, 3), torch.nn.BatchNorm2d(4), torch.nn.Dropout(0.5))
        self.told = torch.nn.Linear(144, 3)

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        return self.told(torch.relu(self.seen(images)).flatten(1))


def trained(seed: int) -> Net:
    torch.manual_seed(seed)
    net = Net()
    for _ in range(3):
        net(torch.rand(16, 1, 8, 8))  # Update the running statistics.
    return net


def predictions(path: Path, images: torch.Tensor) -> np.ndarray:
    session = onnxruntime.InferenceSession(path)
    return session.run(None, {session.get_inputs()[0].name: images.numpy()})[0]


def test_onnx_predictions_match_the_merged_model(tmp_path: Path) -> None:
    merged, mine = trained(1), trained(2)
    save_initial_model(merged, tmp_path / "best.safetensors", method="scaffold")  # SCAFFOLD adds extra tensors.
    before = {name: tensor.clone() for name, tensor in mine.state_dict().items()}
    path = export_onnx(mine, tmp_path / "best.safetensors", tmp_path / "model.onnx", torch.rand(1, 1, 8, 8))
    assert mine.training
    assert all(torch.equal(tensor, before[name]) for name, tensor in mine.state_dict().items())
    images = torch.rand(5, 1, 8, 8)
    with torch.no_grad():
        assert np.allclose(predictions(path, images), merged.eval()(images), atol=1e-5)
        assert not np.allclose(predictions(path, images), mine.eval()(images), atol=1e-2)
    assert {file.name for file in tmp_path.iterdir()} == {"best.safetensors", "model.onnx"}


def test_onnx_model_includes_the_swarms_feature_scaler(tmp_path: Path) -> None:
    """The model accepts raw rows with missing values, whatever the distribution of the exporting member's data."""
    rows = torch.normal(130.0, 18.0, (40, 3))
    merged, mine = (
        torch.nn.Sequential(swarm_scaler(x, fill_missing=True), torch.nn.Linear(3, 2)) for x in (rows, rows / 7 - 4)
    )
    merged(rows)
    save_file(merged.state_dict(), tmp_path / "best.safetensors")
    path = export_onnx(mine, tmp_path / "best.safetensors", tmp_path / "model.onnx", rows[:1])
    rows[3, 1] = torch.nan
    with torch.no_grad():
        assert np.allclose(predictions(path, rows), merged.eval()(rows), atol=1e-5)


def test_bfloat16_model_is_exported_as_float32(tmp_path: Path) -> None:
    model, x = torch.nn.Sequential(torch.nn.Linear(3, 2), torch.nn.BatchNorm1d(2)).bfloat16(), torch.rand(4, 3)
    save_file(model.state_dict(), tmp_path / "best.safetensors")
    path = export_onnx(model, tmp_path / "best.safetensors", tmp_path / "model.onnx", x[:1].bfloat16())
    assert model[0].weight.dtype == torch.bfloat16
    with torch.no_grad():
        assert np.allclose(predictions(path, x), model.float().eval()(x), atol=1e-5)


class Texts(torch.nn.Module):
    """Takes several inputs, of any length."""

    def __init__(self) -> None:
        super().__init__()
        self.words, self.head = torch.nn.Embedding(9, 4), torch.nn.Linear(4, 2)

    def forward(self, ids: torch.Tensor, mask: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"scores": self.head((self.words(ids) * mask[..., None]).sum(1))}


def test_export_combines_shared_and_local_tensors(tmp_path: Path) -> None:
    model, others = Texts(), Texts()
    save_file(
        {f"head.{name}": value for name, value in others.head.state_dict().items()}, tmp_path / "head.safetensors"
    )
    example = {"ids": torch.ones(1, 6, dtype=torch.int64), "mask": torch.ones(1, 6)}
    path = export_onnx(model, tmp_path / "head.safetensors", tmp_path / "texts.onnx", example, dynamic_dims=(0, 1))
    model.head = others.head
    inputs = {"ids": torch.randint(9, (3, 4)), "mask": torch.rand(3, 4)}
    found = onnxruntime.InferenceSession(path).run(None, {name: value.numpy() for name, value in inputs.items()})
    assert np.allclose(found[0], model(**inputs)["scores"].detach(), atol=1e-5)


class Branching(torch.nn.Linear):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return super().forward(x) if x.sum() > 0 else x


class Random(torch.nn.Linear):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return super().forward(x) + torch.rand(2)


def test_export_rejects_unsupported_models_wrong_weights_and_missing_packages(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, example = tmp_path / "model.onnx", torch.rand(1, 2)
    for model, why in (
        (Branching(2, 2), "cannot export this Branching"),
        (Random(2, 2), "outputs differ from the PyTorch model's by up to"),
    ):
        with pytest.raises(ConfigError, match=why):
            export_onnx(model, None, path, example)
    save_file(torch.nn.Linear(3, 2).state_dict(), tmp_path / "other.safetensors")
    with pytest.raises(SchemaMismatch, match="do not match this Linear module: size mismatch for weight"):
        export_onnx(torch.nn.Linear(2, 2), tmp_path / "other.safetensors", path, example)
    monkeypatch.setattr(onnx, "find_spec", lambda name: None if name == "onnxscript" else name)
    with pytest.raises(ConfigError, match=r"not installed: onnxscript. Install with: .* 'swarmp2p\[onnx\]'$"):
        export_onnx(torch.nn.Linear(2, 2), None, path, example)
    assert not path.exists()


@pytest.mark.parametrize(
    ("options", "frozen", "missing"),
    [
        ({}, None, None),
        ({"share": "trainable"}, "seen", None),
        ({"share": ["!told.*"]}, None, "('told.bias', 'told.weight')"),
        ({"share": ["!told.*"]}, "", "('told.bias', 'told.weight')"),
        ({"method": "fedbn"}, None, "('seen.1.bias', 'seen.1.running_mean', 'seen.1.running_var' and 1 more)"),
    ],
)
def test_only_trained_tensors_that_come_from_the_module_cause_a_warning(tmp_path, caplog, options, frozen, missing):
    model = trained(1)
    if frozen:
        model.get_submodule(frozen).requires_grad_(False)
    save_initial_model(model, tmp_path / "best.safetensors", **options)
    if frozen == "":
        model.requires_grad_(False)
    caplog.clear()
    onnx._copy_for_inference(model, tmp_path / "best.safetensors")
    assert [missing in text for text in caplog.messages] == ([True] if missing else [])


def test_a_complete_state_dict_replaces_all_tensors(tmp_path):
    torch.save(trained(1).state_dict(), tmp_path / "best.pt")
    loaded = onnx._copy_for_inference(trained(2), tmp_path / "best.pt")
    torch.testing.assert_close(loaded.state_dict(), trained(1).state_dict())
    with pytest.raises(SchemaMismatch, match=r"best\.pt"):
        onnx._copy_for_inference(Texts(), tmp_path / "best.pt")


class Forecaster(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.scaler = swarm_scaler(torch.rand(50, 2))
        self.memory = torch.nn.LSTM(2, 4, batch_first=True)

    def forward(self, windows: torch.Tensor) -> torch.Tensor:
        return self.memory(self.scaler(windows))[0][:, -1].sum(1).squeeze()


def test_a_file_from_a_one_row_example_takes_a_batch(tmp_path: Path) -> None:
    model, batch = Forecaster().eval(), torch.rand(5, 3, 2)
    path = export_onnx(model, None, tmp_path / "model.onnx", batch[:1])
    assert np.allclose(predictions(path, batch), model(batch).detach(), atol=1e-5)


class SumOfColumns(torch.nn.Module):
    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        return sum(rows[:, column] for column in range(int(rows.shape[1])))


def test_a_dimension_that_the_file_fixes_but_the_module_does_not_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"shapes \[\[2, 4\]\]") as caught:
        export_onnx(SumOfColumns(), None, tmp_path / "model.onnx", torch.rand(2, 3), dynamic_dims=(0, 1))
    assert "dynamic_dims" in caught.value.hint
    assert not [*tmp_path.iterdir()]
    export_onnx(torch.nn.Linear(3, 1), None, tmp_path / "model.onnx", torch.rand(1, 3), dynamic_dims=(0, 1))
