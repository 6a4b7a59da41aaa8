"""A new swarm stores and sends a tied parameter once, and its saved models load into the user's module."""

from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
import torch
import trio
from safetensors.torch import load_file, save_file

from swarmp2p.adapters.torch_weights import TorchModel, save_initial_model
from swarmp2p.core.errors import SchemaMismatch
from swarmp2p.ml.merge.tensors import read_schema, require_weights_match_schema
from swarmp2p.ml.tied_tensors import TIED_TENSORS_METADATA_KEY, copy_with_aliases, copy_without_aliases, omitted_aliases
from swarmp2p.peer.state.model_files import save_learner_weights
from swarmp2p.sandbox import bubblewrap
from swarmp2p.sandbox.dry_run import dry_run_script_on_one_batch
from swarmp2p.sandbox.proxy_learner import TrainingScriptProxyLearner
from swarmp2p.simulation.swarm import simulate
from tests.quick_swarm import open_quick_swarm
from tests.sandbox.study_site import make_project, program_and_terms

SCRIPT = """
import torch
from swarmp2p.adapters.torch import SwarmCallback

model = torch.nn.ModuleDict({"embed": torch.nn.Embedding(8, 4), "head": torch.nn.Linear(4, 8)})
model.head.weight = model.embed.weight
with SwarmCallback(model=model, weight=1) as callback:
    while not callback.stopped:
        model.head.weight.data += 1
        callback.on_batch_end()
"""


def make_model(tied=True):
    model = torch.nn.ModuleDict({"embed": torch.nn.Embedding(8, 4), "head": torch.nn.Linear(4, 8)})
    if tied:
        model.head.weight = model.embed.weight
    torch.nn.init.zeros_(model.embed.weight)
    return model


class Adding(TorchModel):
    weight = 1

    def __init__(self, step, share=None):
        self.model, self._step = make_model(), step
        super().__init__(self.model, share)

    def train(self, interval):
        self.model.head.weight.data += self._step

    def evaluate(self): ...


@pytest.mark.parametrize(
    ("first_share", "member_share", "rule"),
    [
        (None, None, "weighted_mean"),
        (None, "!head.weight", "weighted_mean"),  # This is how a member of an earlier release joins a new swarm.
        (None, None, "fedadam"),
        ("*", None, "weighted_mean"),
        ("earlier release", None, "weighted_mean"),
    ],
)
async def test_members_train_together_and_the_export_has_all_names(tmp_path, first_share, member_share, rule):
    first, learners = tmp_path / "first.safetensors", {"a": Adding(1), "b": Adding(3, member_share)}
    if first_share == "earlier release":
        save_file({name: tensor.clone() for name, tensor in make_model().state_dict().items()}, first)
    else:
        save_initial_model(make_model(), first, first_share, method="fedavg")

    async def run_learner(swarm, name):
        async with swarm.peer(name, learners[name]) as peer:
            async for _ in peer.rounds():
                pass
            stored = read_schema(peer.context.content.path(peer.context.view.head)).by_name()
            assert ("head.weight" in stored) == (first_share is not None)
            await peer.export(tmp_path / f"{name}.safetensors", "head")

    async with open_quick_swarm(
        first, [*learners], rounds=2, folder=tmp_path / "homes", rule=rule, min_updates=2
    ) as swarm:
        with trio.fail_after(120):
            async with trio.open_nursery() as nursery:
                for name in learners:
                    nursery.start_soon(run_learner, swarm, name)
    for name, learner in learners.items():
        (model := make_model(tied=False)).load_state_dict(load_file(tmp_path / f"{name}.safetensors"))
        assert torch.equal(model.head.weight, learner.model.head.weight)
        assert torch.equal(model.embed.weight, model.head.weight)
        assert (model.head.weight == 4).all() if rule == "weighted_mean" else (model.head.weight > 0).all()


def test_a_simulation_from_an_initial_model_ends_with_all_names(tmp_path):
    save_initial_model(make_model(), tmp_path / "first")
    history = simulate(lambda: Adding(1), members=2, rounds=1, initial_model=tmp_path / "first")
    (model := make_model(tied=False)).load_state_dict(history.final)
    assert (model.head.weight == 1).all()


def test_a_member_whose_weights_are_not_tied_is_refused(tmp_path):
    save_initial_model(make_model(), tmp_path / "first", method="fedavg")
    with pytest.raises(SchemaMismatch, match=r"head\.weight"):
        require_weights_match_schema(read_schema(tmp_path / "first"), TorchModel(make_model(tied=False)).get_weights())


def test_a_complete_state_dict_has_the_merged_values_under_each_name():
    whole = TorchModel(make_model()).whole({"embed.weight": torch.ones(8, 4)})
    assert (whole["head.weight"] == 1).all()


def test_a_local_model_with_all_names_can_be_evaluated(tmp_path):
    save_initial_model(model := make_model(), tmp_path / "first", method="fedavg")
    save_file({name: tensor.clone() for name, tensor in model.state_dict().items()}, tmp_path / "own")
    copy_without_aliases(tmp_path / "own", tmp_path / "copy", read_schema(tmp_path / "first"))
    assert (tmp_path / "copy").read_bytes() == (tmp_path / "first").read_bytes()


@pytest.mark.parametrize("text", ["[", "[]", '{"a": []}', '{"a": "missing"}', '{"__metadata__": "w"}'])
def test_malformed_lists_of_aliases_are_ignored(tmp_path, text):
    save_file({"w": torch.ones(1)}, tmp_path / "model", {TIED_TENSORS_METADATA_KEY: text})
    assert omitted_aliases(read_schema(tmp_path / "model")) == {}


@pytest.mark.long
def test_a_project_folder_sends_the_tied_parameter_once(tmp_path):
    (tmp_path / "data").mkdir()
    runner, first = make_project(tmp_path / "project", tmp_path / "data", SCRIPT), tmp_path / "first"
    runner = replace(runner, sandboxed=bubblewrap.sandbox_unavailable_reason() is None)
    program, terms = program_and_terms(runner)
    dry_run_script_on_one_batch(runner, program, terms, None, first)
    schema = read_schema(first)
    assert omitted_aliases(schema) == {"head.weight": "embed.weight"}
    assert schema.metadata["format"] == "pt"
    start = runner.starter(program, runner.folder / "program", terms)
    with closing(TrainingScriptProxyLearner(start, runner.home / "scratch", terms)) as learner:
        learner.require_matching_model(schema)
        learner.set_weights(first)
        learner.train(1)
        save_learner_weights(learner, tmp_path / "update", schema)
    assert torch.equal(load_file(tmp_path / "update")["embed.weight"], load_file(first)["embed.weight"] + 1)


def test_a_released_model_is_exported_with_all_names(tmp_path):
    released = Path(__file__).parents[2] / "interop/released/tied/1.safetensors"
    copy_with_aliases(released, tmp_path / "exported", read_schema(released))
    (model := make_model(tied=False)).load_state_dict(load_file(tmp_path / "exported"))
    assert torch.equal(model.head.weight, torch.arange(32.0).reshape(8, 4))
