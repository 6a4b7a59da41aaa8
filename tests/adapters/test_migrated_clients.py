"""The privacy, arguments and results of migrated clients. Stubs stand in for the frameworks."""

import json
import os
import random
import runpy
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import numpy as np
import pytest
import torch

from swarmp2p import adapters
from swarmp2p.adapters.flower.state import StateSnapshots
from swarmp2p.adapters.migration.rng import private_randomness, seed_from_entropy
from swarmp2p.ml.rng import IsolatedRng

CLIENT_SCRIPT = """
import random, sys, numpy, torch
from nvflare.fuel.data_event.data_bus import DataBus

flare, rounds = DataBus().put_data.call_args.args[1], []
while flare.is_running():
    task = flare.receive()
    rounds.append(task.current_round)
    task.params["model"] += 1
    task.meta = {"rounds": [*rounds], "noise": [random.random(), numpy.random.rand(), torch.rand(4).tolist()]}
    task.meta["arguments"] = sys.argv[1:]
    flare.send(task)
    flare.log("round", task.current_round, None)
"""


def draw():
    return [random.random(), np.random.rand(), torch.rand(4).tolist()]


def assert_all_differ(first, second):
    assert all(one != other for one, other in zip(first, second, strict=True))


def load_with_stubs(monkeypatch, file, modules, **attributes):
    for name in modules:
        monkeypatch.setitem(sys.modules, name, MagicMock(**attributes))
    return runpy.run_path(str(Path(adapters.__file__).parent / file))


@pytest.fixture
def run_nvflare_script(monkeypatch, tmp_path):
    """A function that starts the client script after a seeded job script, and returns its results for some rounds."""
    names = "apis.fl_constant app_common.abstract.fl_model client.api_spec client.config client.in_process.api"
    modules = [f"nvflare.{name}" for name in (*names.split(), "fuel.data_event.data_bus")]
    module = load_with_stubs(
        monkeypatch, "nvflare/client_api.py", [*modules, "swarmp2p.adapters.nvflare.recipes"],
        FLModel=SimpleNamespace, InProcessClientAPI=dict, to_numpy=np.array,
    )  # fmt: skip
    monkeypatch.chdir(tmp_path)
    for name in ("argv", "path"):
        monkeypatch.setattr(sys, name, [*getattr(sys, name)])
    (tmp_path / "client.py").write_text(CLIENT_SCRIPT)
    plan = SimpleNamespace(name="job", script=tmp_path / "client.py", arguments=["{JOB_ID}/{SITE_NAME}.csv"])

    def run(rounds):
        with IsolatedRng(42).activate():
            script = module["ClientScript"](plan, "site-1")
            fields = {"params_type": "FULL", "metrics": None}
            results = [
                script.train(SimpleNamespace(current_round=r, params={"model": np.zeros(1)}, **fields)) for r in rounds
            ]
            script.finish()
        return results

    return run


def test_a_server_apps_seed_does_not_determine_the_client_apps_noise(monkeypatch, tmp_path):
    monkeypatch.setattr("swarmp2p.swarm_info", MagicMock())
    module = load_with_stubs(monkeypatch, "flower/client.py", ["flwr.app", "flwr.common.constant"])
    client = module["LocalClient"](lambda *_: SimpleNamespace(noise=draw(), has_error=lambda: False), {}, {})

    def train():
        with IsolatedRng(42).activate():
            return client.call(None, StateSnapshots(tmp_path), 1).noise

    assert_all_differ(train(), train())


def test_a_job_scripts_seed_does_not_determine_the_client_scripts_noise(run_nvflare_script):
    assert_all_differ(*(run_nvflare_script([0])[0].meta["noise"] for _ in range(2)))


def test_a_client_does_not_change_the_servers_random_numbers():
    with IsolatedRng(42).activate():
        expected = draw()
    with IsolatedRng(42).activate():
        with private_randomness():
            draw()
        assert draw() == expected


def test_pytorch_noise_cannot_be_found_by_trying_all_seeds():
    with private_randomness():
        assert not torch.equal(
            torch.rand(4), torch.rand(4, generator=torch.Generator().manual_seed(torch.initial_seed()))
        )
        assert torch.randn(100_000).std() == pytest.approx(1, abs=0.05)


def test_the_global_seeds_of_lightning_and_tensorflow_are_cleared(monkeypatch):
    monkeypatch.setenv("PL_GLOBAL_SEED", "42")
    monkeypatch.setitem(sys.modules, "tensorflow", tensorflow := MagicMock())
    with IsolatedRng(42).activate():
        seed_from_entropy()
    assert "PL_GLOBAL_SEED" not in os.environ
    tensorflow.random.set_seed.assert_called_once_with(None)


@pytest.mark.parametrize(("rounds", "seen"), [([0, 1], [0, 1]), ([2, 3], [0, 2, 3])])
def test_a_client_script_always_starts_with_round_0(run_nvflare_script, rounds, seen):
    assert run_nvflare_script(rounds)[-1].meta["rounds"] == seen


def test_a_replayed_round_0_reaches_neither_the_model_nor_the_log(run_nvflare_script):
    assert run_nvflare_script([2])[0].params["model"] == 1
    assert json.loads(Path("metrics.jsonl").read_text())["value"] == 2


def test_placeholders_in_a_client_scripts_arguments_are_expanded(run_nvflare_script):
    assert run_nvflare_script([0])[0].meta["arguments"] == ["job/site-1.csv"]


@pytest.mark.parametrize(("steps", "weight"), [(37.6, 38), (0.3, 1), (float("inf"), 1), (None, 1), (-2, 1), (7, 7)])
@pytest.mark.parametrize(("kind", "trained"), [("DIFF", 4), ("FULL", 3)])
def test_nvflare_results_may_be_partial_with_any_step_count(monkeypatch, caplog, steps, weight, kind, trained):
    monkeypatch.setattr("swarmp2p.swarm_info", MagicMock())
    result = SimpleNamespace(params={"a": np.full(1, 3.0)}, params_type=kind, meta={"steps": steps}, metrics={})
    own = [f"swarmp2p.adapters.nvflare.{name}" for name in ("client_api", "recipes")]
    module = load_with_stubs(
        monkeypatch, "nvflare/learner.py", ["nvflare.app_common.abstract.fl_model", *own],
        ClientScript=lambda *_: SimpleNamespace(train=lambda _: result), ParamsType=SimpleNamespace(DIFF="DIFF"),
        MetaKey=SimpleNamespace(NUM_STEPS_CURRENT_ROUND="steps"),
    )  # fmt: skip
    plan = MagicMock(initial_model={"a": np.ones(1), "b": np.ones(1)}, sends_differences=kind == "FULL", meta={})
    learner = module["NVFlareLearner"](plan, None)
    learner.train(1)
    assert (learner.get_weights(), learner.weight) == ({"a": trained, "b": 1}, weight)
    assert ("multiply it by 100" in caplog.text) == (steps == 0.3)
