"""Simulates thousands of members in nested swarms. Each has a few Fashion-MNIST images from about two classes."""

import argparse
import json
import resource
import time
from typing import Any

import numpy as np
from numpy.typing import NDArray

from examples.fashion.__main__ import load
from swarmp2p import simulate

LEARNING_RATE = 0.02


class LogisticLearner:
    """Logistic regression on the pixels, trained by full-batch gradient descent."""

    def __init__(self, images: NDArray[np.float32], labels: NDArray[np.int64]) -> None:
        self._images = images
        self._one_hot_labels = np.eye(10, dtype=np.float32)[labels]
        self._weights = {"pixels": np.zeros((784, 10), np.float32), "bias": np.zeros(10, np.float32)}

    def scores(self, images: NDArray[np.float32]) -> Any:
        return images @ self._weights["pixels"] + self._weights["bias"]

    def train(self, interval: int) -> None:
        for _ in range(interval):
            scores = self.scores(self._images)
            exponentials = np.exp(scores - scores.max(1, keepdims=True))
            scaled_error = (exponentials / exponentials.sum(1, keepdims=True) - self._one_hot_labels) * np.float32(
                LEARNING_RATE / len(scores)
            )
            self._weights["pixels"] -= self._images.T @ scaled_error
            self._weights["bias"] -= scaled_error.sum(0)

    def evaluate(self) -> None:
        """Report no metric, because a member has too few images to evaluate on."""

    def get_weights(self) -> dict[str, Any]:
        return self._weights

    def set_weights(self, weights: dict[str, Any]) -> None:
        self._weights = {name: np.array(each) for name, each in weights.items()}  # Copies keep no files open.


def partition_by_shards(data: Any, members: int, rng: np.random.Generator) -> list[NDArray[np.int64]]:
    """Sort the images by class, cut them into shards, and give each member two shards."""
    shards = np.array_split(np.argsort(data[1], kind="stable"), 2 * members)
    return [np.concatenate([shards[one], shards[other]]) for one, other in rng.permutation(2 * members).reshape(-1, 2)]


def main() -> None:
    """Run one simulation, and print its time, memory and accuracy."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--members", type=int, default=4096)
    parser.add_argument("--swarm-size", type=int, default=64)
    parser.add_argument("--rounds", type=int, default=5, help="the number of outer merges")
    parser.add_argument("--inner-rounds", type=int, default=2)
    parser.add_argument("--batches", type=int, default=5, help="the number of batches between two inner merges")
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    data, tests = ((images.numpy().reshape(-1, 784), labels.numpy()) for images, labels in map(load, ("train", "t10k")))

    def evaluate(learner: LogisticLearner) -> dict[str, float]:
        return {"accuracy": float((learner.scores(tests[0]).argmax(1) == tests[1]).mean())}

    started_at = time.monotonic()
    cpu_at_start = time.process_time()
    history = simulate(
        LogisticLearner, data, members=args.members, swarm_size=args.swarm_size, rounds=args.rounds,
        inner_rounds=args.inner_rounds, sync_interval=args.batches, partition=partition_by_shards, evaluate=evaluate,
        on_round=None if args.json else print,
    )  # fmt: skip
    results = {
        "members": len(history.parts),
        "swarms": history.rounds[-1].included,
        "seconds": round(time.monotonic() - started_at, 1),
        "computing": round(time.process_time() - cpu_at_start, 1),
        "memory_mib": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024,
        "accuracy": history.metric,
        "model": history.rounds[-1].merged,
    }
    template = (
        "{members} members in {swarms} swarms: {seconds} s, {computing} s of CPU time, {memory_mib} MiB,"
        " accuracy {accuracy:.3f}\n{model}"
    )
    print(json.dumps(results) if args.json else template.format(**results))


if __name__ == "__main__":
    main()
