"""The MONAI example and a pretrained ResNet each train in the sandbox, with two members in processes of their own."""

import json
import re
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import nibabel
import numpy as np
import pytest
from huggingface_hub import hf_hub_download
from safetensors.numpy import load_file

from interop.support.cli_runner import LIMIT, Command, Site, edit, tickets_of
from swarmp2p.common.ports import free_ports

ROOT = Path(__file__).parents[3]
RESNET = "timm/resnet18.a1_in1k"


@pytest.fixture
def sites(tmp_path):
    with ExitStack() as stack:
        north, south = Site(stack, tmp_path / "north"), Site(stack, tmp_path / "south")
        for site in (north, south):
            site.variables |= {"OMP_NUM_THREADS": "1", "HF_HOME": str(site.folder / "huggingface")}
            site.variables.pop("HF_HUB_CACHE", None)
        yield north, south


def write_example_data(name: str, folder: Path) -> Path:
    subprocess.run([sys.executable, "-m", f"examples.{name}", folder], cwd=ROOT, check=True)
    return folder


def open_swarm(north: Site, rounds: int) -> tuple[Command, str]:
    edit(north.folder / "draft.toml", "max_rounds = 20", f"max_rounds = {rounds}")
    edit(north.folder / "draft.toml", "timing.interval = 10", "timing.interval = 120")
    edit(north.folder / "draft.toml", "Trying out swarmp2p, on made-up data.", "Run the example.")
    opened = north.start("open", "south", "--listen", f"127.0.0.1:{free_ports(1)[0]}", "--share-results", "exact")
    return opened, *tickets_of(opened, "south")


def train(north: Site, south: Site, opened: Command, rounds: int) -> dict:
    """Train to the end, check that both sites have the same model, and return its results by site."""
    said = south("run")
    assert said.count("included 2") == rounds, said
    opened.until(r"Saved the best model to best_model\.safetensors")
    assert len({(site.folder / "best_model.safetensors").read_bytes() for site in (north, south)}) == 1
    deadline = time.monotonic() + LIMIT
    while True:  # The partner's last results may still be on their way.
        results = next(model for model in json.loads(north("sites", "--json"))["models"] if model["best"])
        if len(results["sites"]) == 2:
            break
        assert time.monotonic() < deadline, results
    print(north("sites"))
    assert "Traceback" not in said + opened.interrupt()
    return results


def test_two_hospitals_segment_lesions(sites, tmp_path):
    (north, south), scans = sites, write_example_data("segmentation", tmp_path / "scans")
    north("new", "lesions", "--for", "monai")
    edit(north.cd("lesions") / "program/train.py", "SYNTHETIC = True", "SYNTHETIC = False")
    for site, folder in (("north", north.folder), ("south", south.folder / "lesions")):
        (folder / "data").mkdir(parents=True, exist_ok=True)
        for name in ("imagesTr", "labelsTr"):
            (folder / "data" / name).symlink_to(scans / site / name)
    opened, ticket = open_swarm(north, 4)
    south("accept", ticket, "--folder", "lesions", "--yes", "--share-results", "exact")
    assert "runs in a bubblewrap sandbox" in (south.cd("lesions") / "REVIEW.md").read_text()
    results = train(north, south, opened, 4)

    rows = [row for row in results["details"]["case_scores"] if row["score"] == "Dice"]
    assert sorted(row["cases"] for row in rows) == [6, 8, 14]
    assert {"south", "together"} < {row["name"] for row in rows}
    assert all(row["metrics"]["mean"]["low"] > 0.7 for row in rows), rows

    # The south scanner has other voxels than the model, and a reversed axis.
    truth, dice = nibabel.load(scans / "south/new_truth.nii.gz"), {}
    for model in ("first", "best"):
        out = south.folder / f"{model}.nii.gz"
        south("python", "program/predict.py", scans / "south/new.nii.gz", out, "--model", f"{model}_model.safetensors")
        predicted = nibabel.load(out)
        assert predicted.shape == truth.shape
        assert np.allclose(predicted.affine, truth.affine)
        found, actual = predicted.get_fdata(), truth.get_fdata()
        dice[model] = 2 * (found * actual).sum() / (found.sum() + actual.sum())
    print(dice)
    assert dice["first"] < 0.4
    assert dice["best"] > 0.8


def test_two_sites_fine_tune_a_pretrained_resnet(sites, tmp_path):
    (north, south), images = sites, write_example_data("pretrained", tmp_path / "images")
    north("new", "digits", "--for", "torch")
    shutil.copy(ROOT / "examples/pretrained/train.py", north.cd("digits") / "program")
    (north.folder / "data/images").symlink_to(images / "north")
    north("pretrained", "add", RESNET)
    edit(north.folder / "draft.toml", "sync_interval = 20", "sync_interval = 15")
    opened, ticket = open_swarm(north, 4)

    south("accept", ticket, given="n\n", code=1)
    assert [
        path for path in south.folder.rglob("*") if re.search("huggingface|models--|/me/pretrained", str(path))
    ] == []
    review = (south.cd("digits") / "REVIEW.md").read_text()
    revision = re.search(rf"The model `{RESNET}` at revision `(\w{{40}})`", review)[1]
    assert "runs in a bubblewrap sandbox" in review
    assert "downloads them from `https://huggingface.co`" in review
    (south.folder / "data/images").symlink_to(images / "south")
    assert f"Fetching the pretrained model {RESNET}" in south("accept", "--yes")
    results = train(north, south, opened, 4)
    assert all(row["metrics"]["accuracy"]["value"] > 0.8 for row in results["sites"]), results["sites"]

    published = load_file(hf_hub_download(RESNET, "model.safetensors", revision=revision, cache_dir=tmp_path / "hub"))
    first, best = (load_file(south.folder / f"{name}_model.safetensors") for name in ("first", "best"))
    backbone = [name for name in published if name.endswith("weight") and not name.startswith("fc.")]
    assert len(backbone) == 40
    for name in backbone:
        assert np.array_equal(first[name], published[name]), name
        assert not np.array_equal(best[name], published[name]), name
        assert np.corrcoef(best[name].ravel(), published[name].ravel())[0, 1] > 0.9, name
