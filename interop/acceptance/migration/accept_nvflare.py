"""NVIDIA FLARE jobs give the same models in a swarm as in NVIDIA FLARE's own simulator, or are refused."""

import json
import shutil
from functools import cache

import numpy as np
import pytest
from safetensors.numpy import load_file

from interop.acceptance.migration.support import APPS, assert_same_model, offline_host, train_with_a_killed_member
from interop.support.cli_runner import edit

EXPORT = """
import sys, numpy, torch
numpy.savez("model.npz", **{name: numpy.asarray(value) for name, value in torch.load(sys.argv[1])["model"].items()})
"""


@pytest.fixture(scope="module")
def nvflare_result(tmp_path_factory):
    """A function that returns the last model of a run with two clients in NVIDIA FLARE's simulator."""

    @cache
    def simulate(kind):
        directory = tmp_path_factory.mktemp("nvflare")
        with offline_host() as terminal:
            site = terminal(shutil.copytree(APPS / "nvflare", directory / "app"))
            output = site("python", "job.py", kind, "--workspace", directory / "workspace")
            assert output.count("Aggregated 2/2 results") == 4, output
            if kind.startswith("numpy"):
                (file,) = directory.glob("workspace/test/server/**/server.npy")
                return {"numpy_key": np.load(file)}
            (file,) = directory.glob("workspace/test/server/**/FL_global_model.pt")
            site("python", "-c", EXPORT, file)
            return dict(np.load(site.folder / "model.npz"))

    return simulate


def create_project(site, kind, script="job.py", code=0):
    app = site.folder / "app" if (site.folder / "app").exists() else APPS / "nvflare"
    output = site("new", "project", "--from-nvflare", app / script, "--job-args", kind, code=code)
    if not code:
        site.cd("project")
    return output


@pytest.mark.parametrize("kind", ["numpy", "numpy-diff", "torch", "lightning"])
def test_a_simulation_matches_nvflare(terminal, tmp_path, nvflare_result, kind):
    site = terminal(tmp_path)
    create_project(site, kind, f"{kind.removesuffix('-diff')}_client.py")
    assert "loss" in site("simulate", "--members", 2)
    assert_same_model(load_file(site.folder / "simulated/1/global_model.safetensors"), nvflare_result(kind))
    if kind == "numpy":
        lines = (site.folder / "simulated/1/metrics.jsonl").read_text().splitlines()
        assert [json.loads(line)["step"] for line in lines] == [0, 1, 2, 3]


def test_a_swarm_with_a_killed_member_matches_nvflare(terminal, tmp_path, nvflare_result):
    expected = nvflare_result("numpy")
    founder, partner = (terminal(tmp_path / name) for name in "ab")
    create_project(founder, "numpy")
    train_with_a_killed_member(founder, [partner], ["", ""])
    for site in (founder, partner):
        assert_same_model(load_file(site.folder / "results/global_model.safetensors"), expected)


@pytest.mark.short
def test_a_simulation_expands_site_names_and_rounds_weights_like_a_swarm(terminal, tmp_path):
    site, app = terminal(tmp_path), shutil.copytree(APPS / "nvflare", tmp_path / "app")
    edit(app / "job.py", "train_args=args.kind", 'train_args="{SITE_NAME}.csv"')
    edit(app / "numpy_client.py", "received + change", 'received * 0 + (sys.argv[1] == "site-2.csv")')
    edit(app / "numpy_client.py", ": len(x)}", ': {"site-1.csv": 104.2, "site-2.csv": 100}[sys.argv[1]]}')
    create_project(site, "numpy")
    site("simulate", "--members", 2, "--rounds", 1)
    assert load_file(site.folder / "simulated/0/global_model.safetensors")["numpy_key"].tolist() == [0.5] * 4


FILTER = """from nvflare.app_common.filters import ExcludeVars
recipe.add_client_output_filter(ExcludeVars("bias"), ["train"])
recipe.execute("""
CROSS_SITE = """from nvflare.recipe.utils import add_cross_site_evaluation
add_cross_site_evaluation(recipe)
recipe.execute("""


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("recipe.execute(", FILTER, "The job adds ExcludeVars to its recipe"),
        ("recipe.execute(", CROSS_SITE, "The job adds CrossSiteModelEval to its recipe"),
        ("train_args=args.kind", 'aggregation_weights={"site-1": 2}', "the argument aggregation_weights"),
        ("train_args=args.kind", 'stop_cond="loss < 1"', "the argument stop_cond"),
        ("train_args=args.kind", 'train_args="{WORKSPACE}/x"', "the placeholder {WORKSPACE}"),
        ("num_clients=args.clients", "num_clients=5", "The job samples min_clients=2 of 5 clients"),
        ("recipe = NumpyFedAvgRecipe(", 'recipe = type("Own", (NumpyFedAvgRecipe,), {})(', "the recipe Own"),
        ("recipe.execute(", "print(", "job.py does not execute a recipe"),
    ],
)
def test_new_refuses_a_job_by_name(terminal, tmp_path, old, new, message):
    edit(shutil.copytree(APPS / "nvflare", tmp_path / "app") / "job.py", old, new)
    assert message in create_project(terminal(tmp_path), "numpy", code=1)


@pytest.mark.parametrize(
    ("file", "old", "new", "message"),
    [
        ("draft.toml", '"weighted_mean"', '"fedavgm"', "the swarm's aggregation rule is fedavgm"),
        ("program/app/job.py", "recipe.execute(", FILTER, "The job adds ExcludeVars to its recipe"),
        ("program/app/numpy_client.py", "while flare", "if flare", "ended without sending a model for current_round=1"),
        ("program/app/numpy_client.py", "flare.send(result)", "1 / 0", "ZeroDivisionError"),
    ],
)
def test_problems_at_run_time_are_named(terminal, tmp_path, file, old, new, message):
    site = terminal(tmp_path)
    create_project(site, "numpy")
    edit(site.folder / file, old, new)
    assert message in site("simulate", "--members", 2, code=1)
