"""A site that accumulates gradients while the others do not is told how to catch up, and is marked until it has."""

import pytest
import torch
import trio
from sklearn.datasets import load_digits
from torch.utils.data import DataLoader, TensorDataset

from swarmp2p import TorchLearner, simulate
from swarmp2p.adapters.torch_steps import OptimizerStepObserver
from swarmp2p.core.errors import MessageRefused
from swarmp2p.core.optimizer_steps import StepRate
from swarmp2p.peer.notices.step_exchange import decode_step_notice, encode_step_notice
from swarmp2p.testing.memory_swarm import open_memory_swarm, run_memory_swarm

X, Y = map(torch.tensor, load_digits(return_X_y=True))
X = X.float() / 16
SITES = "east", "north", "south"


def make_learner(site, accumulates):
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(64, 32), torch.nn.ReLU(), torch.nn.Linear(32, 10))
    optimizer = torch.optim.AdamW(model.parameters(), 3e-3)
    batches = 0

    def step(x, y):
        nonlocal batches
        batches += 1
        (torch.nn.functional.cross_entropy(model(x), y) / accumulates).backward()
        if batches % accumulates == 0:
            optimizer.step()
            optimizer.zero_grad()

    loader = DataLoader(TensorDataset(X[site == Y % 3], Y[site == Y % 3]), 32 // accumulates)
    learner = TorchLearner(model, loader, step, optimizer=optimizer, method="auto")
    learner.count_batches = lambda: batches
    return learner


def make_learners(*accumulates):
    return {name: make_learner(site, accumulates[site]) for site, name in enumerate(SITES)}


def test_a_site_that_accumulates_alone_is_told_its_interval_and_marked(caplog):
    result = run_memory_swarm(make_learners(1, 1, 8), rounds=6, sync_interval=20)
    assert sum("sync_interval=160" in message for message in caplog.messages) == 1
    assert {each.name: each.role for each in result.contributions} == {
        "east": "trains",
        "north": "trains",
        "south": "few_steps",
    }
    assert "too few optimizer steps" in str(result.contributions[-1])


async def test_the_advised_interval_teaches_the_model_that_sites_classes(autojump_clock, caplog):
    learners = make_learners(1, 1, 8)
    results = []

    async def train(name):
        async with swarm.peer(name, learners[name], sync_interval=160 if name == "south" else None) as peer:
            results.append(await peer.run())

    async with (
        open_memory_swarm(learners["east"], SITES, rounds=12, sync_interval=20) as swarm,
        trio.open_nursery() as nursery,
    ):
        for name in SITES:
            nursery.start_soon(train, name)
    rows = Y % 3 == 2
    assert (learners["south"].model(X[rows]).argmax(1) == Y[rows]).float().mean() > 0.6
    assert {each.role for result in results for each in result.contributions} == {"trains"}
    assert "optimizer steps" not in caplog.text


def test_sites_that_accumulate_alike_train_for_the_swarms_interval_without_a_warning(caplog):
    learners = make_learners(4, 4, 4)
    result = run_memory_swarm(learners, rounds=3, sync_interval=20)
    assert [learner.count_batches() for learner in learners.values()] == [60] * 3
    assert {each.role for each in result.contributions} == {"trains"}
    assert "optimizer steps" not in caplog.text


def test_a_founder_is_advised_to_pass_a_function(caplog):
    run_memory_swarm(make_learners(4, 1, 1), rounds=3, sync_interval=20)
    assert "sync_interval=lambda _: 80," in caplog.text


def test_a_simulation_names_the_site_too(caplog):
    simulate(lambda member: make_learner(member, (1, 1, 4)[member]), members=3, rounds=3, sync_interval=20)
    assert sum("sync_interval=80" in message for message in caplog.messages) == 1


@pytest.mark.parametrize(
    ("gaps", "expected"),
    [
        ([1] * 6, 1),
        ([8] * 6, 8),
        pytest.param([8, 3] * 4, 8, id="a step at the end of each short epoch"),
        pytest.param([9, 1, 1, 2, 1, 1], 1, id="steps that mixed precision skips"),
        pytest.param([8, 8], None, id="too early to tell"),
    ],
)
def test_the_observer_finds_the_usual_number_of_batches_per_step(gaps, expected):
    optimizers = [torch.optim.SGD([torch.zeros(1, requires_grad=True)]) for _ in range(2)]
    observer = OptimizerStepObserver()
    for gap in gaps:
        for _ in range(gap - 1):
            observer.after_batch()
        for optimizer in optimizers:
            optimizer.step()
        observer.after_batch()
    assert observer.batches_per_step == expected


def test_a_notice_with_a_count_of_zero_is_refused():
    assert decode_step_notice(encode_step_notice(3, StepRate(20, 8))) == (20, 8)
    with pytest.raises(MessageRefused):
        decode_step_notice(encode_step_notice(3, StepRate(20, 0)))
