"""One site's training, which is the same in every system, and the files through which the benchmark follows a run.

It also runs in hivemind's environment, so it needs only PyTorch and NumPy. As a program, it trains for Flower's clients.
"""

import json
import sys
import time
from collections.abc import Iterator
from multiprocessing.connection import Listener
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector

BATCH_SIZE = 32
LEARNING_RATE = 1e-3
POLL_INTERVAL = 0.01


def load_vector(model: torch.nn.Module, vector: torch.Tensor) -> None:
    with torch.no_grad():
        parameters = [*model.parameters()]
        for parameter, values in zip(
            parameters, torch.split(vector, [each.numel() for each in parameters]), strict=True
        ):
            parameter.copy_(values.view_as(parameter))


class Site:
    """A site's model, rows and Adam optimizer. Iterating over it yields random batches, once the benchmark has started."""

    def __init__(self, folder: str, index: int) -> None:
        torch.set_num_threads(1)
        torch.manual_seed(index)
        self._folder = Path(folder)
        self._index = index
        self.model, self._rows, self._validation = torch.load(self._folder / f"site{index}.pt", weights_only=False)
        self.weight = len(self._rows[1])
        self.optimizer = torch.optim.Adam(self.model.parameters(), LEARNING_RATE, fused=True)

    def wait_for_start(self) -> None:
        torch.set_flush_denormal(True)  # In this thread. Adam's moments for unused weights would slow down each step.
        (self._folder / f"ready{self._index}").touch()
        while not (self._folder / "start").exists():
            time.sleep(POLL_INTERVAL)

    def __iter__(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        self.wait_for_start()
        inputs, labels = self._rows
        while True:
            rows = torch.randint(self.weight, (BATCH_SIZE,))
            yield inputs[rows], labels[rows]

    def compute_gradients(self, inputs: torch.Tensor, labels: torch.Tensor) -> None:
        self.model.zero_grad()
        torch.autograd.backward(cross_entropy(self.model(inputs), labels))

    def step(self, inputs: torch.Tensor, labels: torch.Tensor) -> None:
        self.compute_gradients(inputs, labels)
        self.optimizer.step()

    def evaluate(self) -> dict[str, float]:
        inputs, labels = self._validation
        return {"loss": cross_entropy(self.model(inputs), labels).item()}

    def read_vector(self) -> torch.Tensor:
        return parameters_to_vector(self.model.parameters()).detach()

    def publish(self, vector: Any) -> None:
        """Give the benchmark a merged model, under the present time as its name. Only the first site does."""
        if self._index == 0:
            partial = self._folder / "partial.npy"
            name = f"models/{time.monotonic()}.npy"
            np.save(partial, np.asarray(vector, np.float32))
            partial.rename(self._folder / name)


def serve_flower(options: dict[str, Any]) -> None:
    """Train for each model that a ClientApp sends. Flower starts one for each round, which would have to load PyTorch."""
    site = Site(options["folder"], options["index"])
    batches = iter(site)
    has_trained = False
    with Listener(f"{options['folder']}/site{options['index']}.socket") as listener:
        print("{}", flush=True)
        while True:
            with listener.accept() as client:
                vector = np.frombuffer(client.recv_bytes(), np.float32)
                if has_trained:
                    site.publish(vector)
                load_vector(site.model, torch.tensor(vector))
                for _ in range(options["batches"]):
                    site.step(*next(batches))
                has_trained = True
                client.send((site.read_vector().numpy().tobytes(), site.weight))


if __name__ == "__main__":
    serve_flower(json.loads(sys.argv[1]))
