"""The Hugging Face Trainer as a swarm member. The scripts in `trainers.py` run in subprocesses."""

import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from swarmp2p.common.extras import install_command
from swarmp2p.common.ports import free_ports
from swarmp2p.control.terms.manifest import Metric
from swarmp2p.testing.local_swarm import local_swarm
from tests.adapters.processes import in_processes

PROGRAMS = "tests.adapters.trainers"
LOSS = Metric("eval_loss", False, None, 0.0)


@pytest.mark.long
def test_three_trainers_match_federated_averaging_in_plain_pytorch(tmp_path: Path, chain_url: str) -> None:
    samples = {0: 64, 1: 32, 2: 16}
    first, expected = in_processes(PROGRAMS, "reference", (3, 4, samples))[0]
    with local_swarm(
        first, ["alice", "bob", "carol"], rounds=3, sync_interval=4, folder=tmp_path, rpc=chain_url,
        metric=LOSS, fraction=1.0, interval_seconds=9.0, grace=5,
    ) as swarm:  # fmt: skip
        members = [(swarm, name, number, samples[number], 12) for number, name in enumerate(["alice", "bob", "carol"])]
        done = in_processes(PROGRAMS, "run_learner", *members)
    assert len({member["head"] for member in done}) == 1
    for member in done:
        assert member["steps"] == 12
        assert len(member["metrics"]) == 3
        assert member["metrics"][-1] == member["loss"]
        for name, value in member["model"].items():
            np.testing.assert_allclose(value, expected[name], rtol=0, atol=1e-6, err_msg=name)


def test_only_lora_adapters_are_shared_and_frozen_weights_stay_unchanged(tmp_path: Path, chain_url: str) -> None:
    """Members stop after different numbers of steps, but end with the same model."""
    first = in_processes(PROGRAMS, "adapters", ())[0]
    names = ["alice", "bob", "carol"]
    with local_swarm(
        first, names, rounds=3, sync_interval=2, folder=tmp_path, rpc=chain_url, metric="accuracy"
    ) as swarm:
        members = [(swarm, name, number, (100, 6, 3)[number]) for number, name in enumerate(names)]
        done = in_processes(PROGRAMS, "adapt", *members)
    # Carol cannot validate, so she ends the training in round 2. The others may hear of that before they train for it.
    assert {member["steps"] for member in done[:2]} <= {2, 4}
    assert done[2]["steps"] == 3
    for member in done:
        assert member["head"].keys() == first.keys()
        assert all("lora" in name or "classifier" in name for name in first)
        for name, value in member["after"].items():
            if name in first:
                np.testing.assert_array_equal(value, done[0]["head"][name])
                assert name.endswith("lora_A.default.weight") or (value != first[name]).any()
            else:
                assert value.tobytes() == member["before"][name].tobytes()


def test_interrupted_training_resumes_from_its_checkpoint(tmp_path: Path, chain_url: str) -> None:
    """The swarm merges every 2 steps, when evaluations and checkpoints are due, too, and stops after step 10 of 100."""
    first = in_processes(PROGRAMS, "reference", (0, 0, {}))[0][0]
    with local_swarm(
        first, ["alice"], rounds=5, sync_interval=2, folder=tmp_path, rpc=chain_url, metric=LOSS
    ) as swarm:  # fmt: skip
        done = in_processes(PROGRAMS, "break_off_and_go_on", (swarm, "alice"))[0]
    assert done["before"] == [1, 2]  # It was interrupted at step 5, and the last checkpoint is from step 4.
    assert done["after"][-3:] == [3, 4, 5]
    assert done["steps"] == [10, 1]  # A Trainer always takes one step, even if the swarm has already stopped.
    assert done["updates"] == 10
    assert list(done["losses"]) == [6, 8, 10]
    assert list(done["losses"].values()) == done["metrics"][-3:]
    assert done["best"].endswith("checkpoint-10")
    for model in done["models"]:
        for name, value in model.items():
            np.testing.assert_array_equal(value, done["head"][name])


def test_resuming_skips_incomplete_checkpoints(tmp_path: Path, chain_url: str) -> None:
    """The swarm has merged 2 of its 4 rounds, of 2 steps each, and the last whole checkpoint is of step 2."""
    first = in_processes(PROGRAMS, "adapters", ())[0]
    with local_swarm(
        first, ["alice"], rounds=4, sync_interval=2, folder=tmp_path, rpc=chain_url, metric="accuracy"
    ) as swarm:
        done = in_processes(PROGRAMS, "go_on_after_half_a_checkpoint", (swarm, "alice"))[0]
    assert done["began"] == [None, str(tmp_path / "trainer" / "checkpoint-2")]
    assert (done["steps"], done["updates"]) == (6, {6})
    assert done["last"] == str(tmp_path / "trainer" / "checkpoint-6")
    for name in first:
        np.testing.assert_array_equal(done["model"][name], done["head"][name])


def test_tokenizers_are_compared_with_the_first_models(tmp_path: Path, chain_url: str) -> None:
    first = tmp_path / "first.safetensors"
    in_processes(PROGRAMS, "write_first_model_with_tokenizer", (first,))
    with local_swarm(first, ["alice"], folder=tmp_path, rpc=chain_url, metric="accuracy") as swarm:
        said = in_processes(PROGRAMS, "what_is_said_of_tokenizers", (swarm, "alice"))[0]
    assert said["same"] == ""
    assert said["words"].startswith("SchemaMismatch: The local vocabulary differs from that of the swarm's model.")
    assert said["template"].startswith(
        "SchemaMismatch: The local chat template differs from that of the swarm's model."
    )
    assert said["no template"].startswith("The local model does not record its chat template")
    assert said["case"].startswith("SchemaMismatch: The local tokenizer has the swarm's vocabulary, but tokenizes text")


def test_two_ddp_ranks_train_as_one_member(tmp_path: Path, chain_url: str) -> None:
    """Each has half of a batch, and both end with the swarm's model."""
    first, expected = in_processes(PROGRAMS, "reference", (3, 4, {0: 64}))[0]
    port = free_ports(1)[0]
    with local_swarm(
        first, ["alice"], rounds=3, sync_interval=4, folder=tmp_path, rpc=chain_url, metric=LOSS
    ) as swarm:  # fmt: skip
        models = in_processes(PROGRAMS, "take_part_as_one", *((swarm, "alice", rank, port) for rank in (0, 1)))
    for name, value in expected.items():
        np.testing.assert_allclose(models[0][name], value, rtol=0, atol=1e-6, err_msg=name)
        np.testing.assert_array_equal(models[0][name], models[1][name])


def test_invalid_trainer_setups_raise_specific_errors(tmp_path: Path, chain_url: str) -> None:
    first = in_processes(PROGRAMS, "reference", (0, 0, {}))[0][0]
    with local_swarm(first, ["alice"], folder=tmp_path, rpc=chain_url, metric=LOSS) as swarm:
        said = in_processes(PROGRAMS, "what_is_said", (swarm, "alice"))[0]
    for what, words in {
        "model": "Expected `trainer` to be a transformers.Trainer, but got BertForSequenceClassification.",
        "argument": "Unknown callback argument `metrics`. Did you mean `metric`?",
        "two": "`metric` and `evaluate` cannot be used together.",
        "length": "Cannot determine the number of training samples, because the batches have no dataset",
        "spread": "Sharded training (such as FSDP or DeepSpeed) is not supported",
        "share": "The local model does not match the swarm's model",
        "metric": "`metric` is 'eval_accuracy', but the swarm selects the model with the lowest eval_loss.",
    }.items():
        assert said[what].startswith(words)


def test_import_without_transformers_shows_the_install_command() -> None:
    program = "import sys; sys.modules['transformers'] = None; from swarmp2p import SwarmTrainerCallback"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.stderr.splitlines()[-1] == (
        "ModuleNotFoundError: SwarmTrainerCallback requires Hugging Face Transformers. Install it with: "
        + install_command("transformers")
    )


def test_a_normalization_layer_that_the_trainer_switches_to_training_mode_is_named(tmp_path: Path) -> None:
    warnings = in_processes(PROGRAMS, "warnings_about_modes", (tmp_path,))[0]
    assert ["the layer norm " in text for text in warnings.pop("kept")] == [True]
    assert warnings == {"insists": [], "whole": []}
