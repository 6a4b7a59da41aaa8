"""Trains on all of Fashion-MNIST, with members that each have three or four majority classes and few other images.

Prints the merged model's test accuracy for each number of members and epochs, from one seed.

The CNN is that of examples/fashion, and members merge after every 10 batches of 50. A class's specialists get 80% of
its images, and the rest is spread over all members.
"""

import argparse
from collections.abc import Sequence
from functools import partial
from itertools import count

import numpy as np
import torch

from examples.fashion.__main__ import load, make_learner
from examples.network import ClassifierLearner
from swarmp2p import simulate

MEMBERS = (6, 12)
EPOCHS = (2, 5, 10)
MAJORITY_FRACTION = 0.8
"""The fraction of a class that goes to the members whose majority class it is. The rest is split evenly among all."""
BATCH_SIZE = 50
SYNC_INTERVAL = 10
"""The number of batches between two merges."""
CLASSES = 10


def assign_majority_classes(members: int) -> list[list[int]]:
    """Assign three or four classes to each member, covering all classes as evenly as possible."""
    sizes = [3 + member % 2 for member in range(members)]
    ends = np.cumsum(sizes).tolist()
    return [[(end - back) % CLASSES for back in range(size, 0, -1)] for end, size in zip(ends, sizes, strict=True)]


def partition_rows(labels: np.ndarray, _: object, members: int, rng: np.random.Generator) -> Sequence[np.ndarray]:
    """Return the row indices of each member."""
    parts_by_member: list[list[np.ndarray]] = [[] for _ in range(members)]
    majority_classes = assign_majority_classes(members)
    for label in range(CLASSES):
        rows = rng.permutation(np.flatnonzero(labels == label))
        majority_count = int(len(rows) * MAJORITY_FRACTION)
        holders = [member for member in range(members) if label in majority_classes[member]]
        for member, part in zip(holders, np.array_split(rows[:majority_count], len(holders)), strict=True):
            parts_by_member[member].append(part)
        for member, part in enumerate(np.array_split(rows[majority_count:], members)):
            parts_by_member[member].append(part)
    return [np.concatenate(parts) for parts in parts_by_member]


def measure_accuracies(members: int, rule: str, apply: str) -> list[float]:
    """Return the test accuracy after each number of epochs in `EPOCHS`, all from a single run."""
    images, labels = load("train")
    test_images, test_labels = load("t10k")
    test = [(test_images[at : at + 500], test_labels[at : at + 500]) for at in range(0, len(test_labels), 500)]

    rounds = [epochs * len(labels) // (members * BATCH_SIZE * SYNC_INTERVAL) for epochs in EPOCHS]
    merges = count(1)

    def evaluate(learner: ClassifierLearner) -> float | None:
        if next(merges) not in (1, *rounds):
            return None
        return float(np.mean([float((learner.predict(x).argmax(1) == y).float().mean()) for x, y in test]))

    history = simulate(
        partial(make_learner, batch_size=BATCH_SIZE), (images, labels), members=members,
        partition=partial(partition_rows, labels.numpy()), rule=rule, apply=apply, rounds=rounds[-1],
        sync_interval=SYNC_INTERVAL, method="fedavg", evaluate=evaluate,
    )  # fmt: skip
    return [float(history.rounds[each - 1].metrics["metric"]) for each in rounds]


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.learning.majority_classes",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--rule", default="weighted_mean;wire=int4")
    parser.add_argument("--apply", default="nesterov;momentum=0.9")
    options = parser.parse_args()
    torch.manual_seed(0)
    print("members  " + "  ".join(f"{epochs:2} epochs" for epochs in EPOCHS), flush=True)
    for members in MEMBERS:
        scores = measure_accuracies(members, options.rule, options.apply)
        print(f"{members:7}", *(f"{each:9.3f}" for each in scores), sep="  ", flush=True)


if __name__ == "__main__":
    main()
