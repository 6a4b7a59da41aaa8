"""With secure aggregation, the files in which a training script hands over its weights are deleted before masking."""

from contextlib import closing

import numpy as np
import trio

from interop.adapters.confined_support import folder, training_by  # noqa: F401
from swarmp2p.ml.merge.tensors import read_weights
from swarmp2p.sandbox.dry_run import TrainingScriptRunner, load_project_swarm_settings
from swarmp2p.sandbox.proxy_learner import TrainingScriptProxyLearner
from tests.quick_swarm import open_quick_swarm


class Unchanged:
    """Returns every model as it received it."""

    def __init__(self, weights):
        self.weights = weights

    def train(self, interval): ...

    def evaluate(self): ...

    def get_weights(self):
        return self.weights

    def set_weights(self, weights):
        self.weights = {name: np.array(value) for name, value in weights.items()}


async def test_no_weight_file_of_the_script_remains_while_a_member_waits_to_mask(folder, tmp_path):  # noqa: F811
    terms, program, scratch = load_project_swarm_settings(folder), training_by(folder, "pass"), folder / "me/scratch"
    start, seen = TrainingScriptRunner(folder, folder / "me").starter(program, folder / "program", terms), []

    def inspect(step, *_):
        if step in ("publish", "mask"):
            seen.append([*scratch.rglob("given*")])

    async def run_learner(swarm, name, learner, on_step=None):
        async with swarm.peer(name, learner, on_step=on_step) as peer:
            async for _ in peer.rounds():
                pass

    with closing(TrainingScriptProxyLearner(start, scratch, terms)) as script:
        first = {name: np.array(value) for name, value in read_weights(script.get_weights()).items()}
        assert len([*scratch.rglob("given*")]) == 1
        rule = "weighted_mean;wire=masked"
        async with (
            open_quick_swarm(first, ["a", "b", "c"], rounds=2, folder=tmp_path / "homes", rule=rule) as swarm,
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(run_learner, swarm, "a", script, inspect)
            for name in "bc":
                nursery.start_soon(run_learner, swarm, name, Unchanged(first))
    assert len(seen) >= 4
    assert not any(seen)
