"""Swarms that a release has finished open with their models, and unfinished ones end as they did in that release."""

from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from interop.released.make_finished import ARCHIVES, FINISHERS, MODELS_DIR, RELEASED, find_homes
from interop.released.make_studies import extract_archive
from swarmp2p import load_weights
from tools.revisions import ROOT

NAMES = sorted(path.name.removesuffix(".tar.xz") for path in ARCHIVES.glob("*.tar.xz"))
NEEDS = {
    "paced_fleets": ["validator"],
    "consortia": ["validator", "sandbox"],
    "masked_table_projects": ["sandbox"],
}


def long_case(name):
    return pytest.param(name, marks=[pytest.mark.long, pytest.mark.needs(*NEEDS.get(name.partition("-")[0], ()))])


def assert_released_models(disks: Path, models: Path, tolerance: float = 0.0) -> None:
    homes = [*find_homes(disks)]
    assert len(homes) >= 3
    for home in homes:
        for which in ("latest", "best"):
            loaded = load_weights(disks / home, which, framework="numpy")
            expected = load_file(models / home / f"{which}.safetensors")
            assert loaded.keys() == expected.keys()
            for tensor, values in expected.items():
                np.testing.assert_allclose(loaded[tensor], values, rtol=0, atol=tolerance, err_msg=f"{home} {tensor}")


def finish(name: str, disks: Path) -> None:
    with ExitStack() as stack:
        FINISHERS[name.partition("-")[0]](stack, disks, ROOT)


@pytest.mark.parametrize("name", NAMES)
def test_each_home_of_a_finished_swarm_has_its_latest_and_best_model(name, tmp_path):
    extract_archive(ARCHIVES / f"{name}.tar.xz", tmp_path)
    assert_released_models(tmp_path, tmp_path / MODELS_DIR)


# A finished app's founder exits at once, and its members would wait for its chain.
@pytest.mark.parametrize("name", [long_case(name) for name in NAMES if "_apps-" not in name])
def test_the_members_of_a_finished_swarm_start_again_and_keep_their_models(name, tmp_path):
    extract_archive(ARCHIVES / f"{name}.tar.xz", tmp_path)
    finish(name, tmp_path)
    assert_released_models(tmp_path, tmp_path / MODELS_DIR)


@pytest.mark.parametrize(
    "name",
    ["learner_apps-116b3d5b", *map(long_case, ["callback_apps-116b3d5b", "nested-116b3d5b", "wide_apps-af3d4f08"])],
)
def test_an_unfinished_swarm_keeps_its_method_and_terms_and_ends_with_the_models_of_its_release(name, tmp_path):
    kind, _, commit = name.partition("-")
    disks = tmp_path / "disks"
    extract_archive(RELEASED / kind / f"{commit}.tar.xz", disks)
    manifests = {path: path.read_text() for path in disks.glob("*/state/swarm.toml")}
    finish(name, disks)
    extract_archive(ARCHIVES / f"{name}.tar.xz", tmp_path / "finished")
    assert_released_models(disks, tmp_path / "finished" / MODELS_DIR, tolerance=1e-3)
    assert {path: path.read_text() for path in manifests} == manifests
