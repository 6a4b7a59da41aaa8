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


class RandomWalk:
    """A learner whose updates cannot be compressed. It holds exactly one copy of the model."""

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


def report(event: str, **fields: Any) -> None:
    print(json.dumps({"event": event, **fields}), flush=True)


def read_number(path: str, label: str, column: int) -> int:
    return int(Path(path).read_text().partition(label)[2].split()[column])


class PeakMemory(threading.Thread):
    """A sampler of this process's anonymous memory. Mapped model files do not count, as the kernel can drop them."""

    bytes = 0

    def run(self) -> None:
        while True:
            self.bytes = max(self.bytes, read_number("/proc/self/status", "RssAnon:", column=0) * 1024)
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
    learner = RandomWalk(options["seed"], options["mib"])
    memory = PeakMemory(daemon=True)
    memory.start()
    is_founder = "create" in options
    messages = MessageCounter()
    messages.install()
    trains = options.get("trains", True)
    if not trains:
        options["create"]["initial_model"] = f"{options['home']}.safetensors"
        save_file(learner.get_weights(), options["create"]["initial_model"])
    if is_founder:
        opening = BlockingSwarmPeer.create(
            home=options["home"], learner=learner if trains else None, **options["create"]
        )
    else:
        opening = BlockingSwarmPeer.join(options["ticket"], home=options["home"], learner=learner)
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
                messages=messages.count,
            )
    peak_memory = memory.bytes - learner.get_weights()["values"].nbytes
    model = hashlib.sha256(learner.get_weights()["values"]).hexdigest()[:16] if trains else None
    report("end", model=model, peak_memory=peak_memory)
    sys.stdin.read()  # The benchmark treats an exit as a failure.


if __name__ == "__main__":
    main()
