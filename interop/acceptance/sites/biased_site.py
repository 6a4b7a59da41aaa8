"""An app that trains a site of the accuracy benchmark with `method="auto"`. It pauses while a file `hold-SITE-N` exists.

Usage: biased_site.py SITE ROW TICKET

Site 0 founds the swarm, and takes `create`'s keywords as JSON instead of a ticket.
"""

import json
import sys
import time
from itertools import count
from pathlib import Path

import torch

from benchmarks.learning.biased_sites.runs import Experiment, Run
from benchmarks.learning.biased_sites.scenarios import SCENARIOS
from swarmp2p import BlockingSwarmPeer, TorchLearner


def load_experiment(row: str) -> Experiment:
    return Experiment(Run(next(scenario for scenario in SCENARIOS if str(scenario) == row), "auto", 0))


def make_learner(experiment: Experiment, site: int) -> TorchLearner:
    torch.manual_seed(site)
    learner = experiment.make_learner(site)
    learner.use_method("auto")
    return learner


def main() -> None:
    site = int(sys.argv[1])
    learner = make_learner(load_experiment(sys.argv[2]), site)
    train = learner.train
    batches = count()

    def train_unless_held(interval: int) -> None:
        for _ in range(interval):
            number, position = divmod(next(batches), 20)
            if not position:
                print(f"interval {number + 1}.", flush=True)
            while Path(f"hold-{site}-{number + 1}").exists():
                time.sleep(0.1)
            train(1)

    learner.train = train_unless_held  # type: ignore[method-assign]
    if site:
        with BlockingSwarmPeer.join(sys.argv[3], listen="127.0.0.1:0", home=f"site{site}", learner=learner) as peer:
            peer.run()
        return
    with BlockingSwarmPeer.create(home="site0", learner=learner, metric="accuracy", **json.loads(sys.argv[3])) as peer:
        for other in (1, 2, 3):
            print("ticket", other, peer.ticket(f"site{other}"), flush=True)
        print(peer.run().contributions)


if __name__ == "__main__":
    main()
