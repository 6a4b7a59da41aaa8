"""A whole round among real peers: from "all tensors ready" to "all hold the merged model", publishing included.

Each peer is a process with everything that `swarmp2p run` has: libp2p, TLS, a contract on anvil, all checks. The first
rounds are not counted: connections are made in them.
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
    Setting,
    Timed,
    chain_host,
    on_anvil,
    running_peers,
)
from benchmarks.support.processes import Bystanders

HIDING = ("neither", "speculative", "overlap", "speculative and overlap")


def measure(setting: Setting, rounds: int, links: Links | None, rpc: str) -> tuple[list[Timed], float]:
    """Timed rounds, the warm-up left out; and the share of a core that other programs computed meanwhile."""
    total = rounds + WARM_UP
    with running_peers(setting, total, rpc, links) as peers:
        bystanders = Bystanders()
        timed = [peers.round(number + 1) for number in range(total)]
        return timed[WARM_UP:], bystanders.share()


def waiting(setting: Setting, rounds: int, blocks: bool, links: Links | None, rpc: str) -> dict[str, list[float]]:
    """Seconds from merge to merge where learners take their time, by what the peers do to hide the waiting."""
    found = {}
    for way in HIDING:
        hiding = replace(setting, speculative="speculative" in way, overlap="overlap" in way)
        with running_peers(hiding, rounds + WARM_UP + 3, rpc, links) as peers, _blocks(rpc, peers, blocks):
            found[way] = peers.periods(rounds + WARM_UP + 1)[WARM_UP:]
    return found


@contextmanager
def _blocks(rpc: str, peers: Peers, waited_for: bool) -> Iterator[None]:
    """From when all have joined, transactions wait for anvil's next block, if that is asked for."""

    def at_once(mined: bool) -> None:
        call = ("evm_setAutomine", [True]) if mined else ("evm_setIntervalMining", [round(BLOCK_TIME)])
        asked = {"jsonrpc": "2.0", "id": 1, "method": call[0], "params": call[1]}
        if "error" in (answer := httpx.post(rpc, json=asked, trust_env=False).json()):
            raise SystemExit(f"error: anvil has refused {call[0]}: {answer['error']}")

    if waited_for:
        peers.wait_for("the start", peers.told(), ready=0)
        at_once(False)
    yield
    if waited_for:
        at_once(True)


def show_waiting(found: dict[str, list[float]], train: float) -> None:
    print(f"from one merge to the next, where an interval takes {train:g} s:")
    for way, periods in found.items():
        seconds = statistics.median(periods)
        print(f"  {way:25s} {seconds:.2f} s, {seconds / statistics.median(found[HIDING[0]]):.2f} of the first")


def show(setting: Setting, timed: list[Timed]) -> None:
    seconds = sorted(each.seconds for each in timed)
    what = f"{setting.peers} peers, {setting.mib:g} MiB, {setting.wire}, f = {setting.f}"
    print(f"{what}: median {statistics.median(seconds):.2f} s", end=" ")
    print(f"({seconds[0]:.2f} to {seconds[-1]:.2f} in {len(seconds)} rounds)")
    print(f"computing of all peers together: {statistics.median(each.cpu for each in timed):.2f} s")
    print(
        "steps of the last round, in seconds from the start: first and last peer, and the median of what they computed:"
    )
    for kind, at in sorted(timed[-1].steps.items(), key=lambda item: min(item[1])):
        cpu = timed[-1].cpu_steps.get(kind)
        print(f"  {kind:20s} {min(at):7.3f} {max(at):7.3f}", f"{statistics.median(cpu):7.3f}" if cpu else "")


def show_links(setting: Setting, mbit: float, timed: list[Timed]) -> None:
    """Bytes and seconds beside what the links allow."""
    model = setting.mib * 2**20
    models = [sorted(moved / model for moved in each.bytes_in) for each in timed]
    median = statistics.median(each for one in models for each in one)
    print(
        f"each on a link of {mbit:g} Mbit/s both ways, the chain's traffic included; in models of {setting.mib:g} MiB:"
    )
    print(f"  bytes in: median {median:.3f} ({min(one[0] for one in models):.3f} to", end=" ")
    print(
        f"{max(one[-1] for one in models):.3f}), to be {setting.models_in:.3f}: {median / setting.models_in:.3f} of it"
    )
    chain = statistics.median(each.from_chain for each in timed) / setting.peers
    print(f"  of which from the chain: {chain / model:.3f} ({chain / 1024:.0f} KiB)")
    bound = setting.models_in * model * 8 / (mbit * 1e6)
    seconds = statistics.median(each.seconds for each in timed)
    print(f"  the links alone take {bound:.2f} s: the round takes {seconds / bound:.2f} of it", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="swarmp2p bench round", description=__doc__)
    parser.add_argument("--peers", type=int, default=4)
    parser.add_argument("--mib", type=float, default=100, help="size of the float32 model")
    parser.add_argument("--leaders", type=int, default=16, help="slices at most (1: star)")
    parser.add_argument("--f", type=int, default=0, help="colluders withstood")
    parser.add_argument(
        "--speculative", action="store_true", help="peers take merged models over before they are final"
    )
    parser.add_argument("--wire", default="plain", choices=TOLERANCE)
    parser.add_argument("--rounds", type=int, default=5, help=f"that count, after {WARM_UP} to warm up")
    parser.add_argument(
        "--block-time", type=float, default=BLOCK_TIME, help="of anvil, which mines each transaction at once besides"
    )
    add_options(parser)
    parser.add_argument(
        "--train",
        type=float,
        metavar="SECONDS",
        help="instead: what `speculative` and `overlap` hide, where an interval takes so long",
    )
    parser.add_argument(
        "--blocks", action="store_true", help="with --train: transactions wait for a block, each second"
    )
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    setting = Setting(args.peers, args.mib, args.leaders, args.f, args.speculative, args.wire, 2 * args.delay / 1000)
    with links_for(args, args.peers) as links:
        if args.train is not None:
            work = partial(waiting, replace(setting, train=args.train), args.rounds, args.blocks, links)
            found = on_anvil(args.block_time, work, chain_host(links))
            print(json.dumps({**vars(args), "periods": found})) if args.json else show_waiting(found, args.train)
            return
        timed, others = on_anvil(args.block_time, partial(measure, setting, args.rounds, links), chain_host(links))
    speed = primitives.measure()
    if args.json:
        told = {"primitives": asdict(speed), "bound": primitives.bound(setting, speed, len(os.sched_getaffinity(0)))}
        print(json.dumps({**vars(args), "rounds": [asdict(each) for each in timed], "others": others, **told}))
        return
    show(setting, timed)
    print(f"other programs meanwhile: {others:.0%} of a core")
    primitives.show_bound(setting, statistics.median(each.seconds for each in timed), speed)
    if args.rate:
        show_links(setting, args.rate, timed)


if __name__ == "__main__":
    main()
