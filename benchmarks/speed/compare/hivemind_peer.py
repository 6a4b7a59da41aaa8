"""One hivemind peer of `benchmarks.speed.compare`: a DHT node and an averager that holds tensors of a given size.

It runs in hivemind's own environment (`tools/hivemind`), so it cannot import swarmp2p. Like
`benchmarks.support.round_peer`, it prints {"ready": n} before each all-reduce and waits for a line of input. It then
prints {"event": kind, "at": seconds} for three events: "group" when matchmaking ends, "over" when the all-reduce
succeeds or fails, and "checked" with the largest difference from the mean, which it recomputes from all peers' seeds.
"""

import json
import multiprocessing
import sys
import time
from typing import Any

import hivemind  # type: ignore[import-not-found]
import torch
from hivemind.averaging import DecentralizedAverager  # type: ignore[import-not-found]
from hivemind.averaging.control import AveragingStage, StepControl  # type: ignore[import-not-found]

LAYER_ELEMENTS = 2 * 2**20
"""The maximum size of a tensor, as in the models of the swarmp2p peers."""
POLL_INTERVAL = 0.002
"""Seconds between two checks of an all-reduce's stage, which is a byte in shared memory without notifications."""


def send_message(**fields: Any) -> None:
    sys.stdout.write(json.dumps(fields) + "\n")
    sys.stdout.flush()


def random_model(mib: float, seed: int) -> list[torch.Tensor]:
    """Return a random float32 model of `mib` MiB."""
    elements = int(mib * 2**18)
    rng = torch.Generator().manual_seed(seed)
    return [torch.randn(min(LAYER_ELEMENTS, elements - at), generator=rng) for at in range(0, elements, LAYER_ELEMENTS)]


def expected_mean(mib: float, peers: int) -> list[torch.Tensor]:
    """Return the correct result of the all-reduce."""
    total = random_model(mib, 1)
    for seed in range(2, peers + 1):
        for running_sum, part in zip(total, random_model(mib, seed), strict=True):
            running_sum += part
    return [each / peers for each in total]


def start_matchmaking(averager: DecentralizedAverager) -> StepControl:
    """Start matchmaking for an all-reduce that waits for a trigger."""
    step = averager.step(require_trigger=True, wait=False, timeout=60)
    assert isinstance(step, StepControl)
    return step


def report_progress(step: StepControl) -> None:
    """Report the end of matchmaking and the end of the all-reduce."""
    grouped = False
    while not step.done():
        if not grouped and step.stage is AveragingStage.RUNNING_ALLREDUCE:
            grouped = True
            send_message(event="group", at=time.monotonic())
        time.sleep(POLL_INTERVAL)
    over = time.monotonic()
    failed = step.exception()
    size = 0 if failed else len(step.result() or ())
    send_message(event="over", at=over, size=size, failed=repr(failed) if failed else None)


def serve(averager: DecentralizedAverager, options: dict[str, Any]) -> None:
    own = random_model(options["mib"], options["seed"])
    expected = expected_mean(options["mib"], options["peers"])
    number = 0
    while True:
        with averager.get_tensors() as buffers:
            for value, mine in zip(buffers, own, strict=True):
                value.copy_(mine)
        number += 1
        # If matchmaking finishes beforehand, only the all-reduce is timed.
        early = start_matchmaking(averager) if options["early"] else None
        while early is not None and early.stage is AveragingStage.LOOKING_FOR_GROUP:
            time.sleep(POLL_INTERVAL)
        send_message(ready=number)
        if not sys.stdin.readline():
            return
        step = early or start_matchmaking(averager)
        step.allow_allreduce()
        report_progress(step)
        with averager.get_tensors() as buffers:
            error = max(float((value - correct).abs().max()) for value, correct in zip(buffers, expected, strict=True))
        send_message(event="checked", error=error, at=time.monotonic())


def start_dht(options: dict[str, Any]) -> Any:
    """Start a DHT node once the parent has sent the initial peers, and report its addresses."""
    multiprocessing.set_start_method("fork", force=True)  # hivemind relies on it, and Python 3.14 has another default.
    initial_peers = json.loads(sys.stdin.readline())
    dht = hivemind.DHT(
        initial_peers=initial_peers, host_maddrs=[f"/ip4/{options['address']}/tcp/0"], start=True, auto_nat=False,
        nat_port_map=False, use_relay=False, client_mode=options.get("client_mode", False),
    )  # fmt: skip
    send_message(address=[str(each) for each in dht.get_visible_maddrs()])
    return dht


def main() -> None:
    options = json.loads(sys.argv[1])
    torch.set_num_threads(options["threads"])
    dht = start_dht(options)
    averager = DecentralizedAverager(
        random_model(options["mib"], options["seed"]),
        dht,
        start=True,
        prefix="benchmark",
        target_group_size=options["peers"],
        min_group_size=options["peers"],
        min_matchmaking_time=options["matchmaking"],
        request_timeout=options["matchmaking"] / 2,
        part_size_bytes=options["part"],
        compression=getattr(hivemind.compression, options["compression"])(),
        allow_state_sharing=False,
        bandwidth=options.get("bandwidth"),
        client_mode=options.get("client_mode", False),
    )
    try:
        serve(averager, options)
    finally:
        averager.shutdown()
        dht.shutdown()


if __name__ == "__main__":
    main()
