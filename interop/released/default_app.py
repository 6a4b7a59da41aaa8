"""An app that passes neither `method` nor `metric`. It takes the options of `app.py`, and needs release 0.6.0.

With `--api learner`, a `TorchLearner` reports a bare accuracy and sends `int8` updates. With `--api callback`, a
training loop reports its loss and accuracy by name, and sends masked updates.
Release 0.6.0 trains both with FedAvg, and maximizes the accuracy. `--api wide` is the callback with a network whose
tensors are large enough for 16-bit masks.
"""

import argparse
import sys
import threading
from pathlib import Path
from typing import Any

import numpy as np
import torch

from swarmp2p import BlockingSwarmPeer, SwarmCallback, TorchLearner

ROUNDS = 6
SYNC_INTERVAL = 4
CLASS_COUNTS = {"north": (100, 20, 0), "south": (0, 40, 10), "east": (10, 0, 20)}
DAYS = 3650
WIDE = 1400
HOME = "state"
TERMS: dict[str, Any] = {
    "rounds": ROUNDS,
    "sync_interval": SYNC_INTERVAL,
    "draft": {"timing": {"abandon_after": DAYS * 86_400}},
}


class Training:
    """A site's deterministic training, which hangs once it has trained for `pause_after` rounds."""

    def __init__(self, site: str, pause_after: int | None, width: int) -> None:
        rng = np.random.default_rng(CLASS_COUNTS[site])
        labels = np.repeat(range(3), CLASS_COUNTS[site])
        self.batch = torch.from_numpy(rng.normal(np.eye(3)[labels]).astype(np.float32)), torch.from_numpy(labels)
        self.weight = len(labels)
        torch.manual_seed(0)
        self.model = torch.nn.Sequential(torch.nn.Linear(3, width), torch.nn.Tanh(), torch.nn.Linear(width, 3))
        self._optimizer = torch.optim.SGD(self.model.parameters(), lr=0.3 if width < WIDE else 0.003)
        self._steps, self._pause_after = 0, pause_after

    def step(self, inputs: torch.Tensor, targets: torch.Tensor) -> None:
        if self._steps // SYNC_INTERVAL == self._pause_after:
            print("waiting", flush=True)
            threading.Event().wait()
        self._optimizer.zero_grad()
        torch.autograd.backward(torch.nn.functional.cross_entropy(self.model(inputs), targets))
        self._optimizer.step()
        self._steps += 1

    def accuracy(self) -> float:
        inputs, targets = self.batch
        return float((self.model(inputs).argmax(1) == targets).float().mean())

    def metrics(self) -> dict[str, float]:
        inputs, targets = self.batch
        loss = torch.nn.functional.cross_entropy(self.model(inputs), targets).item()
        return {"loss": loss, "accuracy": self.accuracy()}


def print_ticket(name: str, ticket: str) -> None:
    print("ticket", name, ticket, flush=True)


def run_learner(training: Training, options: argparse.Namespace) -> None:
    learner = TorchLearner(
        training.model, [training.batch], training.step, evaluate=training.accuracy, weight=training.weight
    )
    common: dict[str, Any] = {"home": HOME, "learner": learner, "listen": options.listen}
    if options.invite:
        opening = BlockingSwarmPeer.create(**common, **TERMS, members=1 + len(options.invite), codec="int8")
    else:
        opening = BlockingSwarmPeer.join(options.ticket, **common)
    with opening as peer:
        for name in options.invite:
            print_ticket(name, peer.ticket(name, days=DAYS, ticket_days=DAYS))
        peer.run()


def run_callback(training: Training, options: argparse.Namespace) -> None:
    invite = {name: {"days": DAYS, "ticket_days": DAYS} for name in options.invite}
    create: Any = {"invite": invite, "on_ticket": print_ticket, "rule": "weighted_mean;codec=masked", **TERMS}
    with SwarmCallback(
        model=training.model,
        weight=training.weight,
        evaluate=training.metrics,
        home=HOME,
        listen=options.listen,
        ticket=options.ticket,
        create=create,
    ) as callback:
        while not callback.stopped:
            training.step(*training.batch)
            callback.on_batch_end()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--listen", default="127.0.0.1:0")
    parser.add_argument("--invite", nargs="+", default=[])
    parser.add_argument("--ticket")
    parser.add_argument("--api", choices=["learner", "callback", "wide"], required=True)
    parser.add_argument("--pause-after", type=int)
    options = parser.parse_args()
    run = run_learner if options.api == "learner" else run_callback
    run(Training(Path.cwd().name, options.pause_after, WIDE if options.api == "wide" else 6), options)


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)
