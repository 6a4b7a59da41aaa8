"""Files with PyTorch weights carry the metadata `format = "pt"`, without which Transformers 4 refuses them."""

import numpy as np
import pytest
import torch
import trio
from safetensors import safe_open
from safetensors.torch import save_file

from swarmp2p import save_initial_model, simulate
from swarmp2p.cli.local import new_command
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.dataplane.content.unixfs import hash_file
from swarmp2p.ml.merge.genesis import initial_model_file
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.ml.merge.tensors import write_weights_with_framework_metadata
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.sandbox.dry_run import (
    TrainingScriptRunner,
    dry_run_script_on_one_batch,
    load_project_swarm_settings,
)
from tests.quick_swarm import open_quick_swarm


class Counting:
    weight = 10

    def __init__(self):
        self.weights = {"w": torch.zeros(3)}

    def train(self, interval):
        self.weights = {"w": self.weights["w"] + 1}

    def evaluate(self):
        return float(self.weights["w"][0])

    def get_weights(self):
        return self.weights

    def set_weights(self, weights):
        self.weights = {"w": weights["w"].clone()}


def format_of(path):
    with safe_open(path, "np") as file:
        return (file.metadata() or {}).get("format")


def test_first_models_and_their_copies_name_the_format(tmp_path):
    save_initial_model(torch.nn.BatchNorm1d(2), tmp_path / "first", classes=["well", "ill"])
    write_weights_with_framework_metadata(tmp_path / "first", tmp_path / "copy")
    write_weights_with_framework_metadata({"w": np.zeros(3, np.float32)}, tmp_path / "numpy")
    assert [format_of(tmp_path / name) for name in ("first", "copy", "numpy")] == ["pt", "pt", None]


def test_the_model_of_a_simulation_names_the_format(tmp_path):
    simulate(Counting, members=2, rounds=1, metric="accuracy").save(tmp_path / "final")
    assert format_of(tmp_path / "final") == "pt"


def test_an_existing_first_model_keeps_its_bytes(tmp_path):
    save_file({"w": torch.zeros(3)}, tmp_path / "first", {"swarmp2p.classes": '["well", "ill"]'})
    before = hash_file(tmp_path / "first").digest
    with initial_model_file(rule_from_draft("weighted_mean"), tmp_path / "first") as genesis:
        assert hash_file(genesis).digest == before


@pytest.mark.parametrize(
    ("first", "rule", "expected"),
    [
        (torch.zeros(3), "weighted_mean", "pt"),
        (torch.zeros(3), "fedadam;wire=int8", "pt"),
        (np.zeros(3, np.float32), "weighted_mean", None),  # As in a swarm that an earlier release founded.
    ],
)
async def test_exports_have_the_format_of_the_first_model(tmp_path, first, rule, expected):
    async with open_quick_swarm({"w": first}, ["alice"], rounds=2, folder=tmp_path, rule=rule) as swarm:
        with trio.fail_after(60):
            async with swarm.peer("alice", Counting()) as peer:
                async for _ in peer.watch_best(tmp_path / "watched"):
                    pass
                await peer.export(tmp_path / "exported", "head")
                peer.export_held(tmp_path / "held", "head")
        assert [format_of(tmp_path / name) for name in ("watched", "exported", "held")] == [expected] * 3
        if rule == "weighted_mean":
            assert hash_file(tmp_path / "exported").digest == swarm.chain.model.state().head


def test_a_folder_gets_a_first_model_that_names_the_format(tmp_path):
    new_command.main([str(tmp_path / "heart"), "--for", "torch"], standalone_mode=False)
    folder = ProjectDir.require(tmp_path / "heart")
    running = TrainingScriptRunner(folder, folder / "me", sandboxed=False)
    dry_run_script_on_one_batch(
        running,
        TrainingScriptBundle.read(folder / "program"),
        load_project_swarm_settings(folder),
        None,
        initial_model_path=tmp_path / "first",
    )
    assert format_of(tmp_path / "first") == "pt"
