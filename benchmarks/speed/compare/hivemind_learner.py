"""One hivemind peer of `benchmarks.speed.compare.learning`.

It runs in hivemind's own environment, and prints the same messages as swarm_learner.py.
"""

import json
import select
import sys
import time
from pathlib import Path
from typing import Any

import hivemind  # type: ignore[import-not-found]
import torch
from hivemind_peer import send_message, start_dht  # type: ignore[import-not-found]

BATCH_SIZE = 30
BATCHES = 5
"""A member's batches per global step, which equals swarmp2p's batches per merge."""
LEARNING_RATE = 0.005
"""Adam's learning rate. On this task, Adam needs half as many steps as SGD with momentum."""
MATCHMAKING_SECONDS = 3.0
"""The time for which matchmaking runs before a step is due. A full group starts immediately."""
REFRESH_INTERVAL = 0.5
POLL_INTERVAL = 0.02
"""Seconds between two checks of the progress tracker, which queries the other peers every `REFRESH_INTERVAL`."""


def make_optimizer(model: torch.nn.Module, dht: Any, options: dict[str, Any]) -> Any:
    members = options["members"]
    eight_bits = hivemind.compression.Uniform8BitQuantization()
    return hivemind.Optimizer(
        dht=dht, run_id="fashion", params=model.parameters(),
        optimizer=lambda params: torch.optim.Adam(params, lr=LEARNING_RATE),
        batch_size_per_step=BATCH_SIZE, target_batch_size=members * BATCH_SIZE * BATCHES, offload_optimizer=False,
        matchmaking_time=MATCHMAKING_SECONDS, averaging_timeout=30, grad_compression=eight_bits,
        # Each peer rounds the mean gradient differently, so the weights drift apart unless they are averaged too.
        state_averaging_compression=hivemind.compression.Float16Compression(),
        averager_opts={"target_group_size": members, "min_group_size": members, "request_timeout": MATCHMAKING_SECONDS / 2},
        tracker_opts={
            "min_refresh_period": REFRESH_INTERVAL, "default_refresh_period": REFRESH_INTERVAL,
            "max_refresh_period": 4 * REFRESH_INTERVAL,
        },
    )  # fmt: skip


def main() -> None:
    options = json.loads(sys.argv[1])
    folder = Path(options["folder"])
    index = options["index"]
    torch.set_num_threads(1)
    torch.manual_seed(index)
    model, images, labels = torch.load(folder / f"member{index}.pt", weights_only=False)
    dht = start_dht(options)
    optimizer = make_optimizer(model, dht, options)
    epoch = 0
    trained = 0
    send_message(ready=1)
    sys.stdin.readline()
    while not select.select([sys.stdin], [], [], 0)[0]:
        if trained < BATCHES:
            rows = torch.randperm(len(labels))[:BATCH_SIZE]
            optimizer.zero_grad()
            torch.autograd.backward(torch.nn.functional.cross_entropy(model(images[rows]), labels[rows]))
            optimizer.step()
            trained += 1
        else:  # More training would take CPU time from the averaging peers, which it would not on separate machines.
            while (
                not optimizer.tracker.ready_to_update_epoch and not select.select([sys.stdin], [], [], POLL_INTERVAL)[0]
            ):
                pass
            optimizer.step(batch_size=0)
        if optimizer.local_epoch > epoch:
            epoch = optimizer.local_epoch
            trained = 0
            if not index:
                torch.save(model.state_dict(), folder / f"{epoch}.pt")
                send_message(model=epoch, at=time.monotonic())
    optimizer.shutdown()
    dht.shutdown()


if __name__ == "__main__":
    main()
