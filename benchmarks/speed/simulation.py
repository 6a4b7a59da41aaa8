"""Measures a simulation's overhead over its training time, on the task of examples/fashion."""

import argparse
import json
import resource
import time
from typing import Any

import torch

from examples.fashion.__main__ import load, make_learner
from examples.network import ClassifierLearner
from swarmp2p import simulate

IMAGES = 6000
BATCH_SIZE = 30


class TrainingTimer:
    """The total CPU time that learners spend training."""

    def __init__(self) -> None:
        self.seconds = 0.0

    def make_learner(self, x: torch.Tensor, y: torch.Tensor) -> ClassifierLearner:
        """Create a learner whose training time is added to `seconds`."""
        learner = make_learner(x, y)
        train = learner.train

        def timed(interval: int) -> None:
            started_at = time.process_time()
            train(interval)
            self.seconds += time.process_time() - started_at

        setattr(learner, "train", timed)  # noqa: B010 - mypy rejects an assignment to a method.
        return learner


def main() -> None:
    """Run one simulation, and print its time, memory and accuracy."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--members", type=int, default=10)
    parser.add_argument("--rounds", type=int, default=30, help="the number of rounds, of one epoch each")
    parser.add_argument("--rule", default="weighted_mean")
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    torch.set_num_threads(1)
    images, labels = load("train")
    timed = TrainingTimer()
    data = (images[:IMAGES], labels[:IMAGES])
    test_images = images[IMAGES : IMAGES + 1000]
    test_labels = labels[IMAGES : IMAGES + 1000]

    def evaluate(learner: Any) -> float:
        predicted = torch.cat([learner.predict(test_images[at : at + 100]).argmax(1) for at in range(0, 1000, 100)])
        return float((predicted == test_labels).float().mean())

    make_learner(*data).train(1)  # PyTorch imports more modules during its first training step.
    batches = max(1, IMAGES // args.members // BATCH_SIZE)
    started_at = time.process_time()
    history = simulate(
        timed.make_learner, data, members=args.members, rounds=args.rounds, sync_interval=batches,
        rule=args.rule, evaluate=evaluate, metric="accuracy",
    )  # fmt: skip
    total = time.process_time() - started_at
    results = {
        "members": args.members,
        "rounds": args.rounds,
        "batches": batches,
        "seconds": round(total, 1),
        "times_the_training": round(total / timed.seconds, 3),
        "memory_mib": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024,
        "accuracy": history.metric,
    }
    if args.json:
        print(json.dumps(results))
    else:
        print(f"{args.members} members, {args.rounds} rounds of {batches} batches:", end=" ")
        print(f"{total:.1f} s of CPU time, {total / timed.seconds:.3f} times that of training,", end=" ")
        print(f"{results['memory_mib']} MiB, accuracy {history.metric:.3f}")


if __name__ == "__main__":
    main()
