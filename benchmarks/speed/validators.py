"""The round time, memory and disk use of four sites' validators, and whether an idle chain stays idle.

Each member is `swarmp2p run` with a learner that needs no time, and uses its own node of `swarmp2p chain --sites 4`.
The command fails above 3 s per round or 200 MB per validator, and if the idle chain makes a block.
"""

import argparse
import json
import re
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from itertools import pairwise
from pathlib import Path

import psutil
import trio

from benchmarks.speed.many_rounds import CHAIN, PEER_SETTINGS, TIMING, WARM_UP, Swarm, Tiny, start_peer
from benchmarks.support.processes import BackgroundLoad, Processes, cpu_seconds
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.testing.local_swarm import local_swarm

MEMBERS = ["north", "south", "east", "west"]
BOUNDS = {"median round (s)": 3.0, "peak memory of a validator (MB)": 200.0, "blocks while idle": 0.0}
SETTLING_TIME = 30.0
"""Seconds in which the members send their last reports."""


def largest_disk_use_mb(chain: Path, pattern: str = "**/*") -> float:
    nodes = chain.glob("site-*/validator/*")
    return max(sum(path.stat().st_blocks * 512 for path in node.glob(pattern)) for node in nodes) / 1e6


def peak_memory_mb(pid: int) -> float:
    (kibibytes,) = re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
    return int(kibibytes) * 1024 / 1e6


async def read_height(url: str) -> int:
    async with RpcClient([url]) as rpc:
        return await rpc.block_number()


def time_rounds(swarm: Swarm, rounds: int) -> dict[str, float]:
    swarm.wait(WARM_UP)
    background_load = BackgroundLoad()
    ends = [time.monotonic()]
    for number in range(WARM_UP + 1, rounds):
        swarm.wait(number)
        ends.append(time.monotonic())
    seconds = sorted(end - start for start, end in pairwise(ends))
    return {
        "median round (s)": statistics.median(seconds),
        "p90 round (s)": seconds[len(seconds) * 9 // 10],
        "cores used by other programs": background_load.share(),
    }


def measure(rounds: int, idle_seconds: float) -> dict[str, float]:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="swarmp2p-bench-")))
        processes = stack.enter_context(closing(Processes()))
        options = ["--sites", str(len(MEMBERS)), "--port", "0", "--home", str(folder / CHAIN), "--json"]
        processes.start(CHAIN, [sys.executable, "-m", "swarmp2p", "chain", *options])
        processes.wait("the chain", lambda: processes.has_messages(CHAIN))
        urls = processes.last(CHAIN)["urls"]
        pids = [node.pid for node in psutil.Process(processes.pids[0]).children()]
        swarm = stack.enter_context(
            local_swarm(
                Tiny().get_weights(),
                MEMBERS,
                rounds=rounds,
                folder=folder,
                rpc=urls[0],
                settings=PEER_SETTINGS,
                metric="accuracy",
                **TIMING,
            )
        )
        for name, url in zip(MEMBERS, urls, strict=True):
            start_peer(processes, swarm, name, url)
        figures = time_rounds(Swarm(folder, processes, MEMBERS), rounds)
        time.sleep(SETTLING_TIME)
        height = trio.run(read_height, urls[0])
        cpu = cpu_seconds(pids)
        time.sleep(idle_seconds)
        return figures | {
            "blocks": height,
            "blocks while idle": trio.run(read_height, urls[0]) - height,
            "CPU of an idle validator (%)": 100 * (cpu_seconds(pids) - cpu) / len(pids) / idle_seconds,
            "peak memory of a validator (MB)": max(map(peak_memory_mb, pids)),
            "disk use of a validator (MB)": largest_disk_use_mb(folder / CHAIN),
            "of which the consensus log (MB)": largest_disk_use_mb(folder / CHAIN, "data/cs.wal/*"),
        }


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.speed.validators",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--rounds", type=int, default=1000)
    parser.add_argument("--idle", type=float, default=600, help="seconds for which the idle chain is watched")
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    figures = measure(args.rounds, args.idle)
    print(json.dumps(figures) if args.json else "\n".join(f"{name:34}{value:9.2f}" for name, value in figures.items()))
    if exceeded := [f"{name} is above {bound:g}" for name, bound in BOUNDS.items() if figures[name] > bound]:
        raise SystemExit(f"FAIL: {', '.join(exceeded)}")


if __name__ == "__main__":
    main()
