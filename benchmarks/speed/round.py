"""Times a round among real peers, from "all tensors are ready" to "all peers have the merged model".

Each peer is a process that does everything `swarmp2p run` does, including publishing, libp2p, TLS, a contract on anvil
and all checks. The first rounds are not counted, because peers connect during them.

The benchmark prints the time of each step. It compares the round with a lower bound from the speeds of hashing, TLS,
writing and averaging, which benchmarks/speed/primitives.py derives. With --rate, it also compares the round with the time
that the links need.
"""

import argparse
import json
import os
import statistics
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, replace
from functools import partial

import httpx

from benchmarks.speed import primitives
from benchmarks.support.links import Links, add_options, links_for
from benchmarks.support.peers import (
    BLOCK_TIME,
    TOLERANCE,
    WARM_UP,
    Peers,
    RoundTiming,
    Setting,
    chain_host,
    on_anvil,
    running_peers,
)
from benchmarks.support.processes import BackgroundLoad

LATENCY_MODES = ("neither", "speculative", "overlap", "speculative and overlap")


def measure(setting: Setting, rounds: int, links: Links | None, rpc: str) -> tuple[list[RoundTiming], float]:
    """Return the rounds after the warm-up, and the fraction of a core that other programs used."""
    total = rounds + WARM_UP
    with running_peers(setting, total, rpc, links) as peers:
        background_load = BackgroundLoad()
        timings = [peers.round(number + 1) for number in range(total)]
        return timings[WARM_UP:], background_load.share()


def measure_periods(
    setting: Setting, rounds: int, blocks: bool, links: Links | None, rpc: str
) -> dict[str, list[float]]:
    """Return the seconds between merges with simulated training time, for each mode of hiding latency."""
    results = {}
    for mode in LATENCY_MODES:
        variant = replace(setting, speculative="speculative" in mode, overlap="overlap" in mode)
        with running_peers(variant, rounds + WARM_UP + 3, rpc, links) as peers, _interval_mining(rpc, peers, blocks):
            results[mode] = peers.periods(rounds + WARM_UP + 1)[WARM_UP:]
    return results


@contextmanager
def _interval_mining(rpc: str, peers: Peers, enabled: bool) -> Iterator[None]:
    """If `enabled`, make transactions wait for anvil's next periodic block once all peers have joined."""

    def set_automine(automine: bool) -> None:
        call = ("evm_setAutomine", [True]) if automine else ("evm_setIntervalMining", [round(BLOCK_TIME)])
        request = {"jsonrpc": "2.0", "id": 1, "method": call[0], "params": call[1]}
        if "error" in (answer := httpx.post(rpc, json=request, trust_env=False).json()):
            raise SystemExit(f"error: anvil has refused {call[0]}: {answer['error']}")

    if enabled:
        peers.wait_for("the start", peers.messages(), ready=0)
        set_automine(False)
    yield
    if enabled:
        set_automine(True)


def show_periods(results: dict[str, list[float]], train: float) -> None:
    print(f"time between merges, with {train:g} s of training per round:")
    for mode, periods in results.items():
        seconds = statistics.median(periods)
        print(
            f"  {mode:25s} {seconds:.2f} s, {seconds / statistics.median(results[LATENCY_MODES[0]]):.2f} of the first"
        )


def show(setting: Setting, timings: list[RoundTiming]) -> None:
    seconds = sorted(each.seconds for each in timings)
    label = f"{setting.peers} peers, {setting.mib:g} MiB, {setting.wire}, f = {setting.f}"
    print(f"{label}: median {statistics.median(seconds):.2f} s", end=" ")
    print(f"({seconds[0]:.2f} to {seconds[-1]:.2f} in {len(seconds)} rounds)")
    print(f"total CPU time of all peers: {statistics.median(each.cpu for each in timings):.2f} s")
    print("steps of the last round, in seconds from the start: first and last peer, and the median CPU time:")
    for kind, at in sorted(timings[-1].steps.items(), key=lambda item: min(item[1])):
        cpu = timings[-1].cpu_steps.get(kind)
        print(f"  {kind:20s} {min(at):7.3f} {max(at):7.3f}", f"{statistics.median(cpu):7.3f}" if cpu else "")


def show_links(setting: Setting, mbit: float, timings: list[RoundTiming]) -> None:
    """Compare the received bytes and the round time with their theoretical minimums."""
    model = setting.mib * 2**20
    models = [sorted(received / model for received in each.bytes_in) for each in timings]
    median = statistics.median(each for one in models for each in one)
    print(
        f"each on a link of {mbit:g} Mbit/s both ways, the chain's traffic included; in models of {setting.mib:g} MiB:"
    )
    print(f"  bytes in: median {median:.3f} ({min(one[0] for one in models):.3f} to", end=" ")
    print(
        f"{max(one[-1] for one in models):.3f}), minimum {setting.models_in:.3f}, ratio {median / setting.models_in:.3f}"
    )
    chain = statistics.median(each.from_chain for each in timings) / setting.peers
    print(f"  of which from the chain: {chain / model:.3f} ({chain / 1024:.0f} KiB)")
    bound = setting.models_in * model * 8 / (mbit * 1e6)
    seconds = statistics.median(each.seconds for each in timings)
    print(f"  the links alone take {bound:.2f} s: the round takes {seconds / bound:.2f} times that", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="swarmp2p bench round", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--peers", type=int, default=4)
    parser.add_argument("--mib", type=float, default=100, help="size of the float32 model")
    parser.add_argument("--leaders", type=int, default=16, help="the maximum number of slices; 1 gives a star topology")
    parser.add_argument("--f", type=int, default=0, help="the number of colluding members tolerated")
    parser.add_argument("--speculative", action="store_true", help="load merged models before they are final")
    parser.add_argument("--wire", default="plain", choices=TOLERANCE)
    parser.add_argument("--rounds", type=int, default=5, help=f"timed rounds, after {WARM_UP} to warm up")
    parser.add_argument(
        "--block-time",
        type=float,
        default=BLOCK_TIME,
        help="seconds between anvil's periodic blocks; it also mines each transaction immediately",
    )
    add_options(parser)
    parser.add_argument(
        "--train",
        type=float,
        metavar="SECONDS",
        help="measure the time that `speculative` and `overlap` save instead, with this training time per round",
    )
    parser.add_argument("--blocks", action="store_true", help="with --train: mine transactions only once per second")
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    setting = Setting(args.peers, args.mib, args.leaders, args.f, args.speculative, args.wire, 2 * args.delay / 1000)
    with links_for(args, args.peers) as links:
        if args.train is not None:
            work = partial(measure_periods, replace(setting, train=args.train), args.rounds, args.blocks, links)
            results = on_anvil(args.block_time, work, chain_host(links))
            print(json.dumps({**vars(args), "periods": results})) if args.json else show_periods(results, args.train)
            return
        timings, others = on_anvil(args.block_time, partial(measure, setting, args.rounds, links), chain_host(links))
    speed = primitives.measure()
    if args.json:
        baseline = {
            "primitives": asdict(speed),
            "bound": primitives.bound(setting, speed, len(os.sched_getaffinity(0))),
        }
        print(json.dumps({**vars(args), "rounds": [asdict(each) for each in timings], "others": others, **baseline}))
        return
    show(setting, timings)
    print(f"other programs meanwhile: {others:.0%} of a core")
    primitives.show_bound(setting, statistics.median(each.seconds for each in timings), speed)
    if args.rate:
        show_links(setting, args.rate, timings)


if __name__ == "__main__":
    main()
