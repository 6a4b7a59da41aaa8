"""One of three sites that train a CNN on Fashion-MNIST, with the arguments of `interop.support.slow_site`."""

import time

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from examples.fashion.__main__ import load
from interop.support.slow_site import run_site
from swarmp2p import TorchLearner

ROWS = (1000, 1000, 10_000)


def make_model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Conv2d(1, 16, 5, 2, 2),
        nn.ReLU(),
        nn.Conv2d(16, 32, 3, 2, 1),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(32 * 49, 10),
    )


def accuracy(model: nn.Module, images: torch.Tensor, labels: torch.Tensor) -> float:
    with torch.no_grad():
        return float((model(images).argmax(1) == labels).float().mean())


def make_learner(site: int, delay: float) -> TorchLearner:
    """Create a site that sees every third class ten times as often as the others, and waits in each validation."""
    torch.set_num_threads(1)
    images, labels = (tensor[site::3] for tensor in load("train"))
    odds = np.where(labels.numpy() % 3 == site, 10, 1)
    rng = np.random.default_rng(site)
    rows = rng.permutation(rng.choice(len(odds), ROWS[site] * 11 // 10, replace=False, p=odds / odds.sum()))
    training, validation = np.split(rows, [ROWS[site]])
    model = make_model()
    optimizer = torch.optim.Adam(model.parameters())

    def step(batch: torch.Tensor, targets: torch.Tensor) -> None:
        optimizer.zero_grad()
        torch.autograd.backward(nn.functional.cross_entropy(model(batch), targets))
        optimizer.step()

    def evaluate() -> float:
        time.sleep(delay)
        return accuracy(model, images[validation], labels[validation])

    loader = DataLoader(TensorDataset(images[training], labels[training]), batch_size=32)
    return TorchLearner(model, loader, step, evaluate=evaluate)


if __name__ == "__main__":
    run_site(make_learner)
