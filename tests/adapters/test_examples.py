"""The training examples, which compare local, swarm and centralized training."""

import gzip
import re
import runpy
import sys
from pathlib import Path

import nbformat
import numpy as np
import pytest
from nbclient import NotebookClient

import examples
from examples.fashion import __main__ as fashion
from examples.report import report
from examples.thyroid import __main__ as thyroid

NOTEBOOK = Path(examples.__file__).parent / "notebook" / "swarm.ipynb"
PNG = b"\x89PNG"


def parse_scores(text: str) -> dict[str, float]:
    """Map the label of each line to its first number."""
    return {name: float(value) for name, value in re.findall(r"^ *(.+?) +(0\.\d+)", text, re.MULTILINE)}


@pytest.mark.parametrize(("name", "members", "behind"), [("heart", 4, 0.005), ("breast_cancer", 3, 0.01)])
def test_swarm_beats_local_training_and_approaches_centralized_training(
    name: str,
    members: int,
    behind: float,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delitem(sys.modules, f"examples.{name}.__main__", raising=False)  # runpy warns if already imported.
    runpy.run_module(f"examples.{name}", run_name="__main__")
    found = parse_scores(capsys.readouterr().out)
    alone = [value for key, value in found.items() if key not in ("alone", "swarm", "central")]
    assert len(alone) == members
    assert found["alone"] == pytest.approx(np.mean(alone), abs=1e-4)
    assert found["swarm"] > found["alone"] + 0.02
    assert found["swarm"] >= found["central"] - behind
    assert (tmp_path / f"{name}.png").read_bytes().startswith(PNG)


def test_thyroid_example_loads_its_data_and_reports_every_site(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    x, ill, source = thyroid.load()
    assert {name: int((source == name).sum()) for name in thyroid.SOURCES} == {"SVI": 2394, "SVHC": 956, "STMW": 255}
    assert np.nanmax(x[:, 0]) < 110
    assert ill.mean() == pytest.approx(0.27, abs=0.01)
    report(thyroid.train(rounds=2), str(tmp_path / "thyroid.png"))
    assert parse_scores(capsys.readouterr().out).keys() == {"STMW", "SVHC", "SVI", "alone", "swarm", "central"}


def test_fashion_mnist_example_trains_on_synthetic_images(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The files have the real dataset's format, and a bright stripe encodes the label."""
    labels = np.arange(400, dtype=np.uint8) % 10
    images = np.zeros((400, 28, 28), np.uint8)
    images[np.arange(400), 2 * labels + 4] = 255
    for part in ("train", "t10k"):
        (tmp_path / f"{part}-images-idx3-ubyte.gz").write_bytes(gzip.compress(bytes(16) + images.tobytes()))
        (tmp_path / f"{part}-labels-idx1-ubyte.gz").write_bytes(gzip.compress(bytes(8) + labels.tobytes()))
    monkeypatch.setattr(fashion, "DATASET_DIR", tmp_path)
    monkeypatch.setattr(fashion, "TRAIN_SIZE", 400)
    monkeypatch.setattr(fashion, "TEST_SIZE", 100)
    history = fashion.train(rounds=5)
    assert len(history.alone) == 10
    assert history.central[-1]["accuracy"] > 0.5


def test_notebook_runs_and_its_swarm_beats_local_training(tmp_path: Path) -> None:
    notebook = nbformat.read(NOTEBOOK, as_version=4)
    assert not any(cell.get("outputs") for cell in notebook.cells), "it is kept without what it shows"
    NotebookClient(notebook, timeout=600, kernel_name="python3").execute()
    shown = [output for cell in notebook.cells for output in cell.get("outputs", ())]
    text = "".join(output.get("text", "") for output in shown)
    found = {name: float(value) for value, name in re.findall(r"^(0\.\d+) (.+)$", text, re.MULTILINE)}
    assert found["swarm"] > found["cancer center"] + 0.1
    assert found["swarm"] > found["all data in one place"] - 0.02
    assert any("image/png" in output.get("data", {}) for output in shown)
