"""One peer of `benchmarks.speed.round`, whose learner holds random tensors and waits for a signal before each round.

The peer reports to its parent in JSON lines. Before each round, it prints {"ready": n} and waits for a line of input.
Events such as {"event": kind, "at": seconds} are buffered until then, so that printing does not distort the timing. In
both messages, "cpu" is the process's CPU time so far. If the input line is "check", the peer also reports the merged
model's largest difference from the mean as {"event": "checked", "error": difference}.
"""

import json
import sys
import time
from collections import deque
from collections.abc import Mapping
from typing import Any

import numpy as np
import trio

from swarmp2p import SwarmPeer

_buffered: deque[dict[str, Any]] = deque()


def buffer_message(**fields: Any) -> None:
    """Buffer a message until the next call of `send_message`."""
    _buffered.append(fields)


def send_message(**fields: Any) -> None:
    buffer_message(**fields)
    lines = [json.dumps(_buffered.popleft()) + "\n" for _ in range(len(_buffered))]
    sys.stdout.write("".join(lines))
    sys.stdout.flush()


def random_model(mib: float, seed: int) -> dict[str, np.ndarray]:
    """Return a random float32 model of `mib` MiB, in layers of at most 8 MiB."""
    elements = int(mib * 2**18)
    layer = 2 * 2**20
    rng = np.random.default_rng(seed)
    sizes = [min(layer, elements - at) for at in range(0, elements, layer)]
    return {f"layer{i:03d}": rng.standard_normal(size, dtype=np.float32) for i, size in enumerate(sizes)}


class SyntheticLearner:
    """A learner that does not train, so that only the swarm is timed.

    With `batch`, it sleeps for that many seconds per batch instead of waiting for the parent's signal.
    """

    def __init__(self, mib: float, seed: int, peers: int, batch: float | None = None) -> None:
        self._mib = mib
        self._peers = peers
        self._batch = batch
        self._weights = random_model(mib, seed)
        self._model = {name: np.zeros_like(value) for name, value in self._weights.items()}
        """The tensors into which the merged model is copied, as PyTorch's `load_state_dict` would do."""
        self._rounds = 0
        self._check = False

    def train(self, interval: int) -> None:
        if self._batch is not None:
            send_message(ready=0)
            time.sleep(interval * self._batch)
            return
        self._perturb()
        send_message(ready=self._rounds, cpu=time.process_time())
        self._check = sys.stdin.readline().strip() == "check"

    def _perturb(self) -> None:
        self._rounds += 1
        # Make each merged model differ from the previous one by noise, which is the worst case for compression.
        self._weights["layer000"] = np.roll(self._weights["layer000"], 1)

    def evaluate(self) -> float | None:
        return None

    def get_weights(self) -> Mapping[str, Any]:
        if self._batch is not None:
            self._perturb()
        return self._weights

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        for name, value in weights.items():
            np.copyto(self._model[name], value)
        buffer_message(event="loaded", at=time.monotonic(), cpu=time.process_time())
        if self._check:
            send_message(event="checked", error=self._error(self._model), at=time.monotonic())

    def _error(self, merged: Mapping[str, Any]) -> float:
        mean = {name: np.zeros_like(value) for name, value in self._weights.items()}
        for seed in range(1, self._peers + 1):
            for name, value in random_model(self._mib, seed).items():
                mean[name] += value / np.float32(self._peers)
        mean["layer000"] = np.roll(mean["layer000"], self._rounds)
        return max(float(np.abs(mean[name] - np.asarray(value)).max()) for name, value in merged.items())


async def main() -> None:
    options = json.loads(sys.argv[1])
    learner = SyntheticLearner(options["mib"], options["seed"], options["peers"], options["batch"])
    async with SwarmPeer.open(
        options["manifest"],
        learner=learner,
        weight=1,
        home=options["home"],
        invitation=options["invitation"],
        listen=[f"/ip4/{options['address']}/tcp/0"],
    ) as peer:
        offset = time.monotonic() - time.time()

        async def record_events() -> None:
            async for event in peer.events():
                at = event.time + offset
                buffer_message(
                    event=event.kind, round=event.round, at=at, cpu=time.process_time(), **_select_fields(event.data)
                )

        async with trio.open_nursery() as nursery:
            nursery.start_soon(record_events)
            async for _ in peer.rounds():
                pass
            nursery.cancel_scope.cancel()


def _select_fields(data: Mapping[str, Any]) -> dict[str, Any]:
    return {key: data[key] for key in ("phase", "cid", "slice") if key in data}


if __name__ == "__main__":
    trio.run(main)
