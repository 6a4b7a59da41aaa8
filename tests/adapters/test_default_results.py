"""With default settings, the model that users keep is a good one: on short intervals, small tables and biased sites."""

import math
from functools import partial
from pydoc_data.topics import topics

import pytest
import torch
from sklearn.datasets import load_diabetes
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss

from swarmp2p import TorchLearner, load_weights, simulate
from swarmp2p.testing.memory_swarm import run_memory_swarm

pytestmark = pytest.mark.integration


def network(inputs, hidden, outputs):
    return nn.Sequential(nn.Linear(inputs, hidden), nn.ReLU(), nn.Linear(hidden, outputs))


def make_learner(model, optimizer, loss, x, y, evaluate=None):
    def step(inputs, targets):
        optimizer.zero_grad()
        loss(model(inputs), targets).backward()
        optimizer.step()

    order = torch.cat([torch.randperm(len(y)) for _ in range(32_000 // len(y))])
    batches = [(x[rows], y[rows]) for rows in order.split(32)]
    return TorchLearner(model, batches, step, evaluate=evaluate, weight=len(y), optimizer=optimizer, method="auto")


@torch.no_grad()
def predict(model, weights, x):
    model.load_state_dict(weights)
    return model(x)


def accuracy(outputs, y):
    return float((outputs.argmax(1) == y).float().mean())


@pytest.mark.parametrize("clinics", [1, 2])
def test_the_exported_model_finds_the_cases_that_only_a_referral_center_has(tmp_path, clinics):
    torch.manual_seed(0)
    y = (torch.rand(6000) < 0.3).long()
    x = torch.randn(6000, 8) + 0.65 * (y[:, None] - 0.3)
    is_referred = torch.rand(4000) < torch.where(y[:4000] == 1, 0.95, 0.2)
    sites = torch.where(is_referred, 0, 1 + torch.arange(4000) % clinics)

    def make_site(member):
        model = network(8, 32, 2)
        validation, training = torch.where(sites == member)[0].tensor_split([200])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
        return make_learner(
            model,
            optimizer,
            cross_entropy,
            x[training],
            y[training],
            lambda: accuracy(model(x[validation]), y[validation]),
        )

    run_memory_swarm(
        {f"site{member}": make_site(member) for member in range(1 + clinics)},
        folder=tmp_path,
        rounds=12,
        metric="accuracy",
    )
    best, latest = (
        predict(network(8, 32, 2), load_weights(tmp_path / "site0", which), x[4000:]) for which in ("best", "latest")
    )
    assert accuracy(best, y[4000:]) >= accuracy(latest, y[4000:]) - 0.02
    assert accuracy(best[y[4000:] == 1], 1) > 0.5


def test_without_a_metric_the_latest_model_of_a_small_table_is_as_good_as_that_of_fedavg():
    x, y = (
        torch.tensor((each - each.mean(0)) / each.std(0)).float().view(442, -1)
        for each in load_diabetes(return_X_y=True)
    )

    def make_site(member):
        model = network(10, 64, 1)
        rows = slice(member, 300, 3)
        return make_learner(model, torch.optim.Adam(model.parameters(), fused=True), mse_loss, x[rows], y[rows])

    def r_squared(method):
        weights = simulate(make_site, members=3, rounds=40, method=method).final
        return 1 - float(mse_loss(predict(network(10, 64, 1), weights, x[300:]), y[300:]) / y[300:].var())

    assert r_squared("auto") >= r_squared("fedavg") - 0.03


class LanguageModel(nn.Module):
    """A character transformer whose output is its loss."""

    def __init__(self):
        super().__init__()
        self.tokens = nn.Embedding(128, 32)
        self.positions = nn.Embedding(16, 32)
        self.block = nn.TransformerEncoderLayer(32, 2, 96, 0, batch_first=True, norm_first=True)
        self.head = nn.Sequential(nn.LayerNorm(32), nn.Linear(32, 128))
        self.mask = nn.Transformer.generate_square_subsequent_mask(16)

    def forward(self, rows):
        hidden = self.block(self.tokens(rows[:, :-1]) + self.positions.weight, self.mask, is_causal=True)
        return cross_entropy(self.head(hidden).mT, rows[:, 1:])


def test_with_an_interval_of_five_a_language_model_is_as_good_as_that_of_fedavg():
    torch.manual_seed(0)
    text = " ".join("".join(topics.values()).split()).encode("ascii", "ignore")
    training, test = torch.tensor([*text[: 9000 * 17]]).view(-1, 17)[torch.randperm(9000)].tensor_split([8000])

    def make_site(steps, member):
        model = LanguageModel()
        rows = training[member::3]
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.005, fused=True)
        schedule = torch.optim.lr_scheduler.LambdaLR(
            optimizer, lambda step: min(10 * (step + 1) / steps, (1 + math.cos(math.pi * step / steps)) / 2)
        )

        def step(batch):
            optimizer.zero_grad()
            model(batch).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1)
            optimizer.step()
            schedule.step()

        return TorchLearner(model, rows.split(8), step, weight=len(rows), optimizer=optimizer)

    def test_loss(method):
        weights = simulate(partial(make_site, 200), members=3, rounds=40, sync_interval=5, method=method).final
        return float(predict(LanguageModel(), weights, test))

    assert test_loss("auto") <= 1.02 * test_loss("fedavg")
