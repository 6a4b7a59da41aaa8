"""The app whose homes are archived: `app.py --listen ADDRESS --invite NAME...`, or `app.py --ticket TICKET`.

It uses only the documented API, so that every release since 0.3.0 runs it. `--experiment` needs 0.4.0, and
`--auto` needs 0.5.0.
"""

import argparse
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from swarmp2p import BlockingSwarmPeer, Learner

SCORES = (0.1, 0.5, 0.8, 0.6, 0.55, 0.7, 0.75, 0.9, 0.65)
"""The accuracy of the model of each round. Rounds 5 and 6 beat the last archived model, but not the best one."""
ROUNDS = len(SCORES) - 1
ARCHIVED_ROUNDS = 4
AUTO_FIRST_ROUNDS = 3
"""The first limit of the swarm with `--auto`. Its last model is not its best, so more rounds need a new contract."""
AUTO_ARCHIVED_ROUNDS = 5
AUTO_SYNC_INTERVAL = 4
CLASS_COUNTS = {"north": (100, 20, 0), "south": (0, 40, 10), "east": (3, 0, 12)}
DAYS = 3650
HOME = "state"


def wait_for_permission() -> None:
    while not Path("../continue").exists():
        time.sleep(0.05)


class RoundCounter:
    """A learner whose model counts the rounds. After `ARCHIVED_ROUNDS`, it waits for the file `../continue`."""

    weight = 10

    def __init__(self) -> None:
        self._rounds = 0

    def train(self, interval: int) -> None:
        if self._rounds == ARCHIVED_ROUNDS:
            wait_for_permission()
        self._rounds += 1

    def evaluate(self) -> float:
        return SCORES[self._rounds]

    def get_weights(self) -> dict[str, NDArray[np.float32]]:
        return {"rounds": np.array([self._rounds], np.float32)}

    def set_weights(self, weights: Mapping[str, NDArray[np.float32]]) -> None:
        self._rounds = round(float(weights["rounds"][0]))


def create_auto_learner(site: str) -> Learner:
    """Return a site's deterministic PyTorch learner, which waits for `../continue` after `AUTO_ARCHIVED_ROUNDS`."""
    import torch

    from swarmp2p.adapters.torch_learner import TorchLearner

    rng = np.random.default_rng(CLASS_COUNTS[site])
    labels = np.repeat(range(3), CLASS_COUNTS[site])
    features = rng.normal(np.eye(3)[labels]).astype(np.float32)
    torch.manual_seed(0)
    model = torch.nn.Sequential(
        torch.nn.Linear(3, 6, bias=False), torch.nn.BatchNorm1d(6), torch.nn.Tanh(), torch.nn.Linear(6, 3)
    )
    rounds = torch.zeros(1)
    model.register_buffer("rounds", rounds)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.02)

    def step(inputs: torch.Tensor, targets: torch.Tensor) -> None:
        optimizer.zero_grad()
        torch.autograd.backward(torch.nn.functional.cross_entropy(model(inputs), targets))
        optimizer.step()
        rounds.add_(1 / AUTO_SYNC_INTERVAL)
        if round(rounds.item(), 2) > AUTO_ARCHIVED_ROUNDS:
            print("waiting", flush=True)
            wait_for_permission()

    def evaluate() -> float:
        return SCORES[round(rounds.item())] - 1 / len(labels)

    batch = torch.from_numpy(features), torch.from_numpy(labels)
    return TorchLearner(model, [batch], step, evaluate=evaluate, weight=len(labels), optimizer=optimizer, method="auto")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--listen", default="127.0.0.1:0")
    parser.add_argument("--invite", nargs="+", default=[])
    parser.add_argument("--ticket")
    parser.add_argument("--experiment")
    parser.add_argument("--start-from")
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    parser.add_argument("--auto", action="store_true", help="train a network on the data of this directory's site")
    options = parser.parse_args()
    learner = create_auto_learner(Path.cwd().name) if options.auto else RoundCounter()
    common: dict[str, Any] = {"home": HOME, "learner": learner, "listen": options.listen}
    if options.experiment:
        common["experiment"] = options.experiment
    if options.invite:
        if options.start_from:
            common["start_from"] = options.start_from
        if options.auto:
            common["sync_interval"] = AUTO_SYNC_INTERVAL
        opening = BlockingSwarmPeer.create(
            **common,
            members=1 + len(options.invite),
            rounds=options.rounds,
            metric="accuracy",
            draft={"timing": {"abandon_after": DAYS * 86_400}},
        )
    else:
        opening = BlockingSwarmPeer.join(options.ticket, **common)
    with opening as peer:
        for name in options.invite:
            print("ticket", name, peer.ticket(name, days=DAYS, ticket_days=DAYS), flush=True)
        print("started", flush=True)
        for merged in peer.models("best"):
            print("best", round(float(merged.weights["rounds"][0])), flush=True)
        print("head", peer.head, flush=True)


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)
