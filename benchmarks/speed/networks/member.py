"""One member of the benchmark's swarm. Its argument is a JSON object, and it reports events as JSON lines.

It also runs with `--revision`, so it needs only the API of release 0.3.0 and imports nothing from the benchmarks.
"""

import hashlib
import importlib
import json
import sys
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
from safetensors.numpy import save_file

from swarmp2p import BlockingSwarmPeer

LAYER_HEIGHT, LAYER_WIDTH = 2048, 1024
"""The shape of a full layer, which is as large as one of hivemind's tensors."""
BATCH_ROWS = 32


class RandomWalk:
    """A user's own learner, whose updates cannot be compressed. It holds exactly one copy of the model."""

    weight = 1

    def __init__(self, seed: int, mib: float) -> None:
        self._rng = np.random.default_rng(seed)
        self._values: Any = self._rng.standard_normal(int(mib * 2**18), np.float32)

    def train(self, interval: int) -> None:
        for block in np.array_split(self._values, 1 + self._values.size // 2**16):
            block += self._rng.standard_normal(block.size, np.float32) / 25

    def evaluate(self) -> None:
        return None

    def get_weights(self) -> dict[str, Any]:
        return {"values": self._values}

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        np.copyto(self._values, weights["values"])


def make_torch_learner(seed: int, mib: float) -> Any:
    """Return a `TorchLearner` with default settings, whose gradients are noise from a table and so cost no time."""
    import torch

    from swarmp2p import TorchLearner

    torch.set_num_threads(1)
    torch.manual_seed(seed)
    rows = max(1, int(mib * 2**18) // LAYER_WIDTH)
    heights = [min(LAYER_HEIGHT, rows - first) for first in range(0, rows, LAYER_HEIGHT)]
    model = torch.nn.ParameterList(torch.randn(height, LAYER_WIDTH) for height in heights)
    optimizer = torch.optim.SGD(model.parameters(), lr=1 / 25)
    noise = torch.randn(2 * heights[0] * LAYER_WIDTH)

    def step(_: torch.Tensor) -> None:
        for layer in model:
            first = int(torch.randint(len(noise) // 2, ()))
            layer.grad = noise[first : first + layer.numel()].view_as(layer)
        optimizer.step()

    return TorchLearner(model, [torch.zeros(BATCH_ROWS)], step, weight=1000)


def hash_model(learner: Any) -> str:
    weights = learner.get_weights() if isinstance(learner, RandomWalk) else learner.model.state_dict()
    digest = hashlib.sha256()
    for name in sorted(weights):
        digest.update(np.asarray(weights[name]).data)
    return digest.hexdigest()[:16]


def report(event: str, **fields: Any) -> None:
    print(json.dumps({"event": event, **fields}), flush=True)


def read_number(path: str, label: str, column: int) -> int:
    return int(Path(path).read_text().partition(label)[2].split()[column])


def read_anonymous_memory() -> int:
    return read_number("/proc/self/status", "RssAnon:", column=0) * 1024


class PeakMemory(threading.Thread):
    """A sampler of this process's anonymous memory. Mapped model files do not count, as the kernel can drop them."""

    bytes = 0

    def run(self) -> None:
        while True:
            self.bytes = max(self.bytes, read_anonymous_memory())
            time.sleep(0.05)


class MessageCounter:
    """A count of the members' messages that this process validates. It stays 0 in a release with other internals."""

    count = 0

    def install(self) -> None:
        with suppress(ImportError, AttributeError):
            try:
                module = importlib.import_module("swarmp2p.peer.notices.message_delivery")
            except ImportError:  # An earlier release is being measured.
                module = importlib.import_module("swarmp2p.peer.message_delivery")
            delivery = module.MessageDelivery
            subscribe = delivery.subscribe

            def subscribe_and_count(own: Any, topic: str, is_valid: Any, *args: Any, **kwargs: Any) -> Any:
                def count(*message: Any) -> Any:
                    self.count += 1
                    return is_valid(*message)

                return subscribe(own, topic, count, *args, **kwargs)

            delivery.subscribe = subscribe_and_count


def main() -> None:
    options = json.loads(sys.argv[1])
    memory_before = read_anonymous_memory()
    learner = (make_torch_learner if options.get("is_ready_made") else RandomWalk)(options["seed"], options["mib"])
    learner_memory = read_anonymous_memory() - memory_before
    memory = PeakMemory(daemon=True)
    memory.start()
    is_founder = "create" in options
    messages = MessageCounter()
    messages.install()
    trains = options.get("trains", True)
    if not trains:
        options["create"]["initial_model"] = f"{options['home']}.safetensors"
        save_file(learner.get_weights(), options["create"]["initial_model"])
    steps: list[tuple[str, float]] = []
    common = {"home": options["home"], "on_step": lambda name, *_: steps.append((name, time.monotonic()))}
    if is_founder:
        opening = BlockingSwarmPeer.create(learner=learner if trains else None, **common, **options["create"])
    else:
        opening = BlockingSwarmPeer.join(options["ticket"], learner=learner, **common)
    with opening as peer:
        if is_founder:
            tickets = []
            for holder in range(1, options["create"]["members"] - trains + 1):
                seat = {} if options["seats"] is None else {"seat": holder < options["seats"]}
                tickets.append(peer.ticket(f"member-{holder}", **seat))
            report("tickets", tickets=tickets)
        for round_ in peer.rounds():
            sent = read_number("/proc/net/dev", "eth0:", column=8)
            report(
                "round",
                number=round_.number,
                included=round_.included,
                at=time.monotonic(),
                sent=sent,
                received=read_number("/proc/net/dev", "eth0:", column=0),
                messages=messages.count,
            )
    peak_memory = memory.bytes - learner_memory
    report("end", model=hash_model(learner) if trains else None, peak_memory=peak_memory, steps=steps)
    sys.stdin.read()  # The benchmark treats an exit as a failure.


if __name__ == "__main__":
    main()
