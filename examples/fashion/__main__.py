"""A simulation in which ten shops with few kinds of clothes each learn all ten kinds: `python -m examples.fashion`."""

import gzip
from pathlib import Path

import numpy as np
import torch
from torch.nn import Conv2d, Flatten, Linear, MaxPool2d, ReLU, Sequential

from examples.held_out import with_validation
from examples.network import ClassifierLearner
from examples.report import report
from swarmp2p import simulate
from swarmp2p.simulation import History, by_label

DATASET_DIR = Path("/usr/share/datasets/fashion-mnist")
"""The directory in which Debian's `dataset-fashion-mnist` package installs the data."""
TRAIN_SIZE, TEST_SIZE = 6000, 5000


def load(split: str) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the standardized 28 x 28 images and the labels of the `"train"` or the `"t10k"` split."""
    pixels = np.frombuffer(
        gzip.decompress((DATASET_DIR / f"{split}-images-idx3-ubyte.gz").read_bytes()), np.uint8, offset=16
    )
    labels = np.frombuffer(
        gzip.decompress((DATASET_DIR / f"{split}-labels-idx1-ubyte.gz").read_bytes()), np.uint8, offset=8
    )
    images = torch.from_numpy(pixels.reshape(-1, 1, 28, 28).astype(np.float32))
    return (images / 255 - 0.286) / 0.353, torch.from_numpy(labels.astype(np.int64))


def make_learner(x: torch.Tensor, y: torch.Tensor, batch_size: int = 30) -> ClassifierLearner:
    """Create a learner for a convolutional network with 194,000 weights."""
    model = Sequential(
        Conv2d(1, 16, 3, padding=1), ReLU(), MaxPool2d(2), Conv2d(16, 32, 3, padding=1), ReLU(), MaxPool2d(2),
        Flatten(), Linear(1568, 120), ReLU(), Linear(120, 10),
    )  # fmt: skip
    return ClassifierLearner(model, x, y, rate=0.05, batch_size=batch_size)


def train(
    seed: int = 0,
    *,
    method: str = "fedavg",
    rule: str = "weighted_mean",
    apply: str = "nesterov;momentum=0.9",
    rounds: int = 120,
    tuning: bool = False,
    compare: bool = True,
    validate: bool = True,
) -> History:
    """Simulate the swarm and, with `compare`, also train each shop alone and a model on the pooled data.

    In 120 rounds of 5 batches, ten members see as many images as in 30 epochs. With `tuning`, models are evaluated on
    unused images of the training set instead of the test set.

    This example sets its own momentum, because the method `auto` is about four points less accurate on this task.
    """
    images, labels = load("train")
    test_images, test_labels = (images, labels) if tuning else load("t10k")
    batches = list(zip(test_images[-TEST_SIZE:].split(100), test_labels[-TEST_SIZE:].split(100), strict=True))

    def evaluate(learner: ClassifierLearner) -> dict[str, float]:
        correct = [(learner.predict(x).argmax(1) == y).sum() for x, y in batches]
        return {"accuracy": float(sum(correct) / TEST_SIZE)}

    make = with_validation(make_learner) if validate else make_learner
    return simulate(
        make, (images[:TRAIN_SIZE], labels[:TRAIN_SIZE]), members=10, partition=by_label(alpha=0.1),
        method=method, rule=rule, apply=apply, metric="loss",
        rounds=rounds, sync_interval=5, evaluate=evaluate, compare=compare, seed=seed,
    )  # fmt: skip


if __name__ == "__main__":
    report(train(), "fashion.png")
