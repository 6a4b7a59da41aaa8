"""`simulate` and real peers produce the same models with each training method and codec."""

from functools import partial
from itertools import product
from pathlib import Path

import pytest
import torch
import trio
from torch.nn import BatchNorm1d, Linear, Sequential
from torch.nn.functional import mse_loss

from swarmp2p import TorchLearner, simulate
from swarmp2p.ml.merge.training_methods import DEFAULT_PARAMETERS_BY_TRAINING_METHOD
from tests.combinations.cases import FEATURES
from tests.long_runs import long_cases
from tests.peer.memory_swarm_support import PATIENT
from tests.quick_swarm import open_quick_swarm

pytestmark = pytest.mark.integration

NAMES = ("alice", "bob", "carol")
ROUNDS = 4
CASES = [*product(DEFAULT_PARAMETERS_BY_TRAINING_METHOD, [*FEATURES["codec"], "masked"])]
SAMPLE = [("auto", "plain"), ("auto", "topk"), ("fedavg", "topk")]


def make_learner(method: str, member: int) -> TorchLearner:
    """Return a learner with its own data and weight. Its training draws no random numbers."""
    rng = torch.Generator().manual_seed(0)
    model = Sequential(Linear(8, 24), BatchNorm1d(24), Linear(24, 1))
    for parameter in model.parameters():
        parameter.data = torch.randn(parameter.shape, generator=rng) / 4
    x = torch.randn(32 + 8 * member, 8, generator=rng.manual_seed(1 + member))
    y = x.sum(1, keepdim=True) + member
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)

    def step(inputs: torch.Tensor, targets: torch.Tensor) -> None:
        optimizer.zero_grad()
        mse_loss(model(inputs), targets).backward()
        optimizer.step()

    def evaluate() -> dict[str, float]:
        return {"loss": mse_loss(model(x), y).item()}

    return TorchLearner(model, [(x, y)], step, evaluate=evaluate, optimizer=optimizer, method=method, weight=len(x))


async def list_models_of_peers(folder: Path, method: str, **settings: object) -> list[str]:
    models: dict[str, list[str]] = {}

    async def run_member(member: int, name: str) -> None:
        learner = make_learner(method, member)
        async with swarm.peer(name, learner, weight=learner.weight) as peer:
            models[name] = [str(each.merged) async for each in peer.rounds()]

    options = {"folder": folder, "min_updates": len(NAMES), "settings": PATIENT}
    async with open_quick_swarm(make_learner(method, 0), NAMES, **options, **settings) as swarm:
        with trio.fail_after(120):
            async with trio.open_nursery() as nursery:
                for member, name in enumerate(sorted(NAMES, key=lambda name: swarm.keys[name].address)):
                    nursery.start_soon(run_member, member, name)
    return models[NAMES[0]]


def list_simulated_models(method: str, **settings: object) -> list[str]:
    history = simulate(partial(make_learner, method), members=len(NAMES), **settings)
    return [each.merged for each in history.rounds]


@pytest.mark.parametrize(("method", "codec"), [*SAMPLE, *long_cases(case for case in CASES if case not in SAMPLE)])
async def test_a_simulation_has_the_cids_of_real_peers(tmp_path: Path, method: str, codec: str) -> None:
    settings = {"rule": f"weighted_mean;codec={codec}", "rounds": ROUNDS, "sync_interval": 2, "metric": "loss"}
    of_peers = await list_models_of_peers(tmp_path, method, **settings)
    simulated = await trio.to_thread.run_sync(partial(list_simulated_models, method, **settings))
    assert len({*simulated}) == ROUNDS
    assert simulated == of_peers
