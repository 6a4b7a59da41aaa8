"""An app with default settings whose validation can be slow. It uses only the API of 0.4.0.

Usage: slow_site.py SITE DELAY TICKET

Site 0 founds the swarm, and takes `create`'s keywords as JSON instead of a ticket.
"""

import json
import sys
import time
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from swarmp2p import BlockingSwarmPeer


class OwnCoordinate:
    """A learner whose batches add to the site's own coordinate, so that the model shows each site's influence."""

    weight = 100

    def __init__(self, site: int, delay: float) -> None:
        self._site = site
        self._delay = delay
        self._model = np.zeros(4, np.float32)

    def train(self, interval: int) -> None:
        self._model[self._site] += interval / 20

    def evaluate(self) -> float:
        time.sleep(self._delay)
        return float(self._model.sum())

    def get_weights(self) -> dict[str, NDArray[np.float32]]:
        return {"model": self._model}

    def set_weights(self, weights: Mapping[str, NDArray[np.float32]]) -> None:
        self._model = np.array(weights["model"])


def run_site(make_learner: Callable[[int, float], Any]) -> None:
    """Run the site that the command line describes until the swarm has stopped."""
    site = int(sys.argv[1])
    options: dict[str, Any] = {"home": f"site{site}", "learner": make_learner(site, float(sys.argv[2]))}
    if site:
        with BlockingSwarmPeer.join(sys.argv[3], listen="127.0.0.1:0", **options) as peer:
            peer.run()
        return
    terms = json.loads(sys.argv[3])
    with BlockingSwarmPeer.create(metric="accuracy", **options, **terms) as peer:
        for other in range(1, terms["members"]):
            print("ticket", other, peer.ticket(f"site{other}"), flush=True)
        peer.run()


if __name__ == "__main__":
    run_site(OwnCoordinate)
