"""Simulations whose learners live in worker processes, one for each GPU. No real GPU is needed or used."""

import os
import sys
import threading

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from swarmp2p import ConfigError, LearnerFailed, simulate
from swarmp2p.simulation.gpus import gpu_variables, select_gpus, visible_gpus
from tests.simulation.simulate_support import NUMBERS, Average


@pytest.fixture(autouse=True)
def two_gpus(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,7")


def results_of(history):
    rounds = [(each.merged, each.metrics, each.members) for each in history.rounds]
    return rounds, history.alone, history.at_home, history.central, history.held_out


@pytest.mark.integration
@pytest.mark.parametrize("keep_learners", [True, pytest.param(False, marks=pytest.mark.long)])
def test_workers_give_the_results_of_one_process(keep_learners):
    options = {"members": 3, "rounds": 3, "compare": True, "leave_one_out": True, "keep_learners": keep_learners}
    options |= {"evaluate": lambda learner: {"mean": float(learner.weights["mean"][0])}} if keep_learners else {}
    here, there = simulate(Average, NUMBERS, **options), simulate(Average, NUMBERS, gpus="all", **options)
    assert results_of(there) == results_of(here)


@pytest.mark.integration
def test_members_take_the_gpus_in_turn_and_may_exchange_files(tmp_path, monkeypatch):
    monkeypatch.delitem(sys.modules, "torch", raising=False)  # Otherwise, each worker takes seconds to import it.

    class InFiles(Average):
        def evaluate(self):
            assert sys.modules["loky.process_executor"]._MAX_MEMORY_LEAK_SIZE > 1e15, "loky must keep a grown worker"
            return {"gpu": int(os.environ["CUDA_VISIBLE_DEVICES"]), "process": os.getpid()}

        def get_weights(self):
            save_file(self.weights, path := tmp_path / f"{os.getpid()}-{id(self)}.safetensors")
            return path

        def set_weights(self, weights):
            self.weights = load_file(weights)

    history = simulate(InFiles, NUMBERS, members=3, rounds=2, gpus=[1, 0], maximize=True)
    members = history.rounds[-1].members.values()
    assert [metrics["gpu"] for metrics in members] == [7, 4, 7]
    assert np.array_equal(history.final["mean"], simulate(Average, NUMBERS, members=3, rounds=2).final["mean"])
    for metrics in members:
        with pytest.raises(ProcessLookupError):
            os.kill(int(metrics["process"]), 0)


@pytest.mark.long
def test_failures_in_a_worker_reach_the_caller():
    with pytest.raises(ZeroDivisionError) as raised:
        simulate(lambda numbers: 1 / 0, NUMBERS, gpus=[0])
    assert "in <lambda>" in raised.value.__notes__[0]
    with pytest.raises(LearnerFailed, match="The worker process for GPU 4 ended unexpectedly"):
        simulate(lambda numbers: os._exit(1), NUMBERS, gpus=[0])
    lock = threading.Lock()
    with pytest.raises(ConfigError, match=r"Cannot send the learners or their data to a worker process: .*lock"):
        simulate(lambda numbers: lock and Average(numbers), NUMBERS, gpus=[0])


@pytest.mark.integration
def test_members_of_one_worker_cannot_share_an_optimizer():
    class Optimizer:
        pass

    class Sharing(Average):
        optimizer = Optimizer()

        def find_stateful_optimizer(self):
            return self.optimizer

    with pytest.raises(ConfigError, match="same Optimizer"):
        simulate(Sharing, NUMBERS, members=2, rounds=1, gpus=[0])


@pytest.mark.parametrize("selection", ["", "2", "0,x", "-1", [], [2], 1, True])
def test_an_invalid_selection_is_refused(selection):
    with pytest.raises(ConfigError, match=r"Invalid selection of GPUs.* from 0 to 1"):
        select_gpus(selection)


def test_the_driver_lists_the_gpus_unless_the_variable_does(monkeypatch, tmp_path):
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES")
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ConfigError, match="no GPU was found"):
        simulate(Average, NUMBERS, gpus="all")
    (program := tmp_path / "nvidia-smi").write_text("#!/bin/sh\necho 'GPU 0: A (UUID: a)'; echo 'GPU 1: B (UUID: b)'")
    program.chmod(0o755)
    assert visible_gpus() == ["0", "1"]
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    assert visible_gpus() == []


def test_each_rank_of_a_script_gets_a_gpu():
    values = [gpu_variables("abcd", member, ranks=2)["CUDA_VISIBLE_DEVICES"] for member in range(3)]
    assert values == ["a,b", "c,d", "a,b"]
    assert gpu_variables([], 0) == {}


def test_ray_takes_no_list_of_gpus():
    with pytest.raises(ConfigError, match="assigns its GPUs itself"):
        simulate(Average, NUMBERS, gpus=[0], ray="auto")
