"""One swarmp2p member of `benchmarks.speed.compare.learning`.

It prints {"ready": 1}, waits for a line of input, and trains until its input closes. The first member also saves each
merged model and prints {"model": n, "at": seconds}.
"""

import json
import sys
import time
from pathlib import Path

import torch
import trio

from benchmarks.support.round_peer import send_message
from examples.network import ClassifierLearner
from swarmp2p import SwarmPeer


class GatedLearner(ClassifierLearner):
    """A learner that waits for the start signal, and saves its merged models in `output_folder` if one is given."""

    def __init__(self, data_file: Path, output_folder: Path | None) -> None:
        super().__init__(*torch.load(data_file, weights_only=False), rate=0.05, batch_size=30)
        self._folder = output_folder
        self._models = 0
        self.started = trio.Event()
        self._token = trio.lowlevel.current_trio_token()

    def train(self, interval: int) -> None:
        if not self.started.is_set():
            send_message(ready=1)
            sys.stdin.readline()
            trio.from_thread.run_sync(self.started.set, trio_token=self._token)
        super().train(interval)

    def evaluate(self) -> None:
        if self._folder is not None:
            self._models += 1
            torch.save(self.model.state_dict(), self._folder / f"{self._models}.pt")
            send_message(model=self._models, at=time.monotonic())


async def main() -> None:
    options = json.loads(sys.argv[1])
    folder = Path(options["folder"])
    index = options["index"]
    torch.manual_seed(index)
    learner = GatedLearner(folder / f"member{index}.pt", None if index else folder)
    async with SwarmPeer.open(
        options["manifest"], learner=learner, weight=learner.weight, home=options["home"],
        invitation=options["invitation"], listen=[f"/ip4/{options['address']}/tcp/0"],
    ):  # fmt: skip
        await learner.started.wait()
        await trio.to_thread.run_sync(sys.stdin.read)


if __name__ == "__main__":
    trio.run(main)
