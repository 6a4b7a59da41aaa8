"""Lightning's Trainer as a swarm member. The scripts in `lightning_trainers.py` run in subprocesses."""

from pathlib import Path

import numpy as np
import pytest

from swarmp2p.common.ports import free_ports
from swarmp2p.control.terms.manifest import Metric
from swarmp2p.testing.local_swarm import local_swarm
from tests.adapters.processes import in_processes

PROGRAMS = "tests.adapters.lightning_trainers"


@pytest.mark.long
def test_three_trainers_match_federated_averaging_in_plain_pytorch(tmp_path: Path, chain_url: str) -> None:
    """The first trainer has spare epochs, and stops when the swarm does."""
    samples = {0: 64, 1: 32, 2: 16}
    epochs = {0: 100, 1: 6, 2: 12}
    first, expected = in_processes(PROGRAMS, "reference", (3, 4, samples))[0]
    names = ["alice", "bob", "carol"]
    with local_swarm(
        first, names, rounds=3, sync_interval=4, folder=tmp_path, rpc=chain_url,
        metric=Metric("loss", False, None, 0.0), fraction=1.0, interval_seconds=9.0, grace=5,
    ) as swarm:  # fmt: skip
        members = [(swarm, name, number, samples[number], epochs[number]) for number, name in enumerate(names)]
        done = in_processes(PROGRAMS, "run_learner", *members)
    assert len({member["head"] for member in done}) == 1
    for number, member in enumerate(done):
        assert member["steps"] == 12
        for name, value in member["model"].items():
            np.testing.assert_allclose(value, expected[name], rtol=0, atol=1e-6, err_msg=name)
        epoch = samples[number] // 16
        assert [step for step, _ in member["seen"]] == list(range(epoch, 13, epoch))
        assert len(member["metrics"]) == 3
        assert member["seen"][-1][1] == member["metrics"][-1]


def test_two_ddp_ranks_train_as_one_member(tmp_path: Path, chain_url: str) -> None:
    """Each has half of a batch, and both end with the swarm's model."""
    first, expected = in_processes(PROGRAMS, "reference", (3, 4, {0: 64}))[0]
    port = free_ports(1)[0]
    metric = Metric("loss", False, None, 0.0)
    with local_swarm(
        first, ["alice"], rounds=3, sync_interval=4, folder=tmp_path, rpc=chain_url, metric=metric
    ) as swarm:  # fmt: skip
        models = in_processes(PROGRAMS, "take_part_as_one", *((swarm, "alice", rank, port) for rank in (0, 1)))
    for name, value in expected.items():
        np.testing.assert_allclose(models[0][name], value, rtol=0, atol=1e-6, err_msg=name)
        np.testing.assert_array_equal(models[0][name], models[1][name])


def test_interrupted_training_resumes_from_its_checkpoint(tmp_path: Path, chain_url: str) -> None:
    """The swarm merges every 2 steps, which are an epoch, and stops after step 10 of 200."""
    first = in_processes(PROGRAMS, "reference", (0, 0, {}))[0][0]
    metric = Metric("loss", False, None, 0.0)
    with local_swarm(
        first, ["alice"], rounds=5, sync_interval=2, folder=tmp_path, rpc=chain_url, metric=metric
    ) as swarm:  # fmt: skip
        done = in_processes(PROGRAMS, "break_off_and_go_on", (swarm, "alice"))[0]
    assert done["before"] == [1, 2]  # It crashed at step 5, and the last checkpoint is from step 4.
    assert done["after"][-3:] == [3, 4, 5]
    assert None not in done["metrics"][-3:]
    assert done["steps"] == 10
    for name, value in done["head"].items():
        np.testing.assert_array_equal(done["model"][name], value)
        np.testing.assert_array_equal(done["checkpoint"][name], value)


def test_unknown_metric_error_has_a_short_traceback(tmp_path: Path, chain_url: str) -> None:
    first = in_processes(PROGRAMS, "reference", (0, 0, {}))[0][0]
    with local_swarm(first, ["alice"], folder=tmp_path, rpc=chain_url, metric="accuracy") as swarm:
        shown = in_processes(PROGRAMS, "what_is_shown", (swarm, "alice"))[0]
    assert shown.endswith(
        "LearnerFailed: The evaluation results do not include the metric val_accuracy. Set `metric` to one of: val_loss.\n"
    )
    assert shown.count('  File "') < 9


def test_sigterm_interrupts_the_wait_for_other_members(tmp_path: Path, chain_url: str) -> None:
    """Bob never starts, and Lightning's own signal handler only sets a flag."""
    first = in_processes(PROGRAMS, "reference", (0, 0, {}))[0][0]
    with local_swarm(
        first, ["alice", "bob"], rounds=5, sync_interval=2, folder=tmp_path, rpc=chain_url, metric="accuracy"
    ) as swarm:
        assert in_processes(PROGRAMS, "told_to_end_while_waiting", (swarm, "alice")) == ["SIGTERMException"]


@pytest.mark.parametrize("reloads", [True, False])
def test_modes_are_kept_and_the_weight_follows_the_dataset(reloads: bool, tmp_path: Path, chain_url: str) -> None:
    first = in_processes(PROGRAMS, "reference", (0, 0, {}))[0][0]
    metric = Metric("loss", False, None, 0.0)
    with local_swarm(first, ["a"], rounds=3, sync_interval=1, folder=tmp_path, rpc=chain_url, metric=metric) as swarm:
        done = in_processes(PROGRAMS, "train_on_growing_data", (swarm, "a", reloads))[0]
    assert done["modes"] == {(True, False, True)}
    assert done["weights"][:3] == [32, 64, 64]
    assert ["reload_dataloaders_every_n_epochs" in text for text in done["warnings"]] == ([] if reloads else [True])
