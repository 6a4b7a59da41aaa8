"""The app whose homes are archived: `app.py --listen ADDRESS --invite NAME...`, or `app.py --ticket TICKET`.

It uses only the documented API, so that every release since 0.3.0 runs it. `--experiment` needs 0.4.0.
"""

import argparse
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from swarmp2p import BlockingSwarmPeer

SCORES = (0.1, 0.5, 0.8, 0.6, 0.55, 0.7, 0.75, 0.9, 0.65)
"""The accuracy of the model of each round. Rounds 5 and 6 beat the last archived model, but not the best one."""
ROUNDS = len(SCORES) - 1
ARCHIVED_ROUNDS = 4
DAYS = 3650
HOME = "state"


class RoundCounter:
    """A learner whose model counts the rounds. After `ARCHIVED_ROUNDS`, it waits for the file `../continue`."""

    weight = 10

    def __init__(self) -> None:
        self._rounds = 0

    def train(self, interval: int) -> None:
        while self._rounds == ARCHIVED_ROUNDS and not Path("../continue").exists():
            time.sleep(0.05)
        self._rounds += 1

    def evaluate(self) -> float:
        return SCORES[self._rounds]

    def get_weights(self) -> dict[str, NDArray[np.float32]]:
        return {"rounds": np.array([self._rounds], np.float32)}

    def set_weights(self, weights: Mapping[str, NDArray[np.float32]]) -> None:
        self._rounds = round(float(weights["rounds"][0]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--listen", default="127.0.0.1:0")
    parser.add_argument("--invite", nargs="+", default=[])
    parser.add_argument("--ticket")
    parser.add_argument("--experiment")
    options = parser.parse_args()
    common: dict[str, Any] = {"home": HOME, "learner": RoundCounter(), "listen": options.listen}
    if options.experiment:
        common["experiment"] = options.experiment
    if options.invite:
        opening = BlockingSwarmPeer.create(
            **common,
            members=1 + len(options.invite),
            rounds=ROUNDS,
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
