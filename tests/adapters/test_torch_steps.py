"""A site that accumulates gradients takes as many optimizer steps per round as the others."""

import pytest
import torch
from sklearn.datasets import load_digits
from torch.utils.data import DataLoader, TensorDataset

from swarmp2p import TorchLearner, simulate
from swarmp2p.adapters.torch_steps import MAX_BATCHES_PER_STEP, OptimizerStepObserver
from swarmp2p.testing.memory_swarm import run_memory_swarm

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


def test_the_model_learns_the_classes_of_a_site_that_accumulates_alone():
    learners = {name: make_learner(site, (1, 1, 8)[site]) for site, name in enumerate(SITES)}
    run_memory_swarm(learners, rounds=12, sync_interval=20)
    rows = Y % 3 == 2
    assert (learners["south"].model(X[rows]).argmax(1) == Y[rows]).float().mean() > 0.6


def test_simulated_members_take_the_same_number_of_steps():
    learners = [make_learner(site, accumulates) for site, accumulates in enumerate((1, 2, 4))]
    simulate(lambda member: learners[member], members=3, rounds=3, sync_interval=5)
    assert [learner.count_batches() for learner in learners] == [15, 30, 60]


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        pytest.param("sss", 3, id="a step per batch"),
        pytest.param("...s...s..", 2, id="accumulation"),
        pytest.param("...", 3, id="no optimizer"),
        pytest.param("s" + "." * (MAX_BATCHES_PER_STEP + 2), 3, id="an optimizer that is no longer used"),
    ],
)
def test_a_batch_counts_unless_it_only_accumulates(pattern, expected):
    optimizers = [torch.optim.SGD([torch.zeros(1, requires_grad=True)]) for _ in range(2)]
    observer = OptimizerStepObserver()
    steps = 0
    for batch in pattern:
        if batch == "s":
            for optimizer in optimizers:
                optimizer.step()
        steps = observer.count_batch(steps)
    assert steps == expected
