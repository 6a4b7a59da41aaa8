"""One hivemind peer. It runs in hivemind's own environment, and prints its addresses."""

import json
import select
import sys
from typing import Any

import hivemind  # type: ignore[import-not-found]
import torch

from benchmarks.speed.compare.hivemind_peer import start_dht
from benchmarks.speed.time_to_accuracy.training import BATCH_SIZE, POLL_INTERVAL, Site, load_vector

QUICKSTART_MATCHMAKING_SECONDS = 3.0
REFRESH_INTERVAL = 0.5
AVERAGING_TIMEOUT = 15


def has_ended(timeout: float = 0.0) -> bool:
    return bool(select.select([sys.stdin], [], [], timeout)[0])


def train_with_optimizer(site: Site, dht: Any, options: dict[str, Any]) -> None:
    """Train as in hivemind's quick start, where peers take local steps and average their float32 weights."""
    sites = options["sites"]
    optimizer = hivemind.Optimizer(
        dht=dht, run_id="benchmark", optimizer=site.optimizer, use_local_updates=True, batch_size_per_step=BATCH_SIZE,
        target_batch_size=sites * BATCH_SIZE * options["batches"], matchmaking_time=QUICKSTART_MATCHMAKING_SECONDS,
        averaging_timeout=AVERAGING_TIMEOUT, delay_state_averaging=False,
        averager_opts={"target_group_size": sites, "request_timeout": QUICKSTART_MATCHMAKING_SECONDS / 2},
        tracker_opts={"min_refresh_period": REFRESH_INTERVAL, "default_refresh_period": REFRESH_INTERVAL},
    )  # fmt: skip
    batches = iter(site)
    epoch = trained = 0
    while not has_ended():
        if trained < options["batches"]:
            site.compute_gradients(*next(batches))
            optimizer.step()
            trained += 1
        else:  # More training would take CPU time from the averaging peers, which it would not on separate machines.
            while not (optimizer.tracker.ready_to_update_epoch or has_ended(POLL_INTERVAL)):
                pass
            site.model.zero_grad()
            optimizer.step(batch_size=0)
        if optimizer.local_epoch > epoch:
            epoch, trained = optimizer.local_epoch, 0
            site.publish(site.read_vector())
    optimizer.shutdown()


def train_with_averager(site: Site, dht: Any, options: dict[str, Any]) -> None:
    """Average the sites' changes in float16, and apply the mean with Nesterov momentum, as DiLoCo does."""
    model = site.read_vector()
    velocity = torch.zeros_like(model)
    averager = hivemind.DecentralizedAverager(
        [torch.zeros_like(model)], dht, start=True, prefix="benchmark", target_group_size=options["sites"],
        min_group_size=options["sites"], min_matchmaking_time=options["matchmaking"],
        request_timeout=options["matchmaking"] / 2, compression=hivemind.compression.Float16Compression(),
        allow_state_sharing=False,
    )  # fmt: skip
    batches = iter(site)
    site.wait_for_start()
    while not has_ended():
        # The peers find each other while they train.
        step = averager.step(weight=site.weight, require_trigger=True, wait=False, timeout=AVERAGING_TIMEOUT)
        for _ in range(options["batches"]):
            site.step(*next(batches))
        with averager.get_tensors() as (change,):
            change.copy_(site.read_vector() - model)
        step.allow_allreduce()
        if step.exception() is None:
            with averager.get_tensors() as (change,):
                velocity = options["momentum"] * velocity + change
                model += change + options["momentum"] * velocity
            site.publish(model)
        load_vector(site.model, model)
    averager.shutdown()


def main() -> None:
    options = json.loads(sys.argv[1])
    site = Site(options["folder"], options["index"])
    dht = start_dht(options)
    (train_with_averager if options["is_tuned"] else train_with_optimizer)(site, dht, options)
    dht.shutdown()


if __name__ == "__main__":
    main()
