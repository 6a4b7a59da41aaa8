"""The round of a project folder beside that of the bare engine, with two members and no training.

The bare engine is that of `swarmp2p bench round --peers 2 --f 1`. The folders are made with `new`, `open`, `accept` and
`run`, and have a sandboxed script and the embedded chain. Both swarms run at once and take turns. A round lasts from when
the members' tensors are ready until both members have loaded the merged model. Afterward, the folders run rounds without
pauses and finish, because that needs the most disk space. The command fails if a bound is exceeded.

The bounds are 1.25 times the bare round's time, six model files plus 10 MB, the space that `accept` asked for, and 200
MB of anonymous memory per node. Hard links count once.
"""

import argparse
import statistics
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from benchmarks.support.peers import BLOCK_TIME, WARM_UP, Setting, on_anvil, running_peers
from benchmarks.support.processes import BackgroundLoad, wait_until_quiet
from benchmarks.support.project_swarm import Node, Usage, measure_usage, running_folders

MAX_TIME_RATIO = 1.25
MAX_MODELS_ON_DISK = 6
MAX_SMALL_FILE_BYTES = 10 * 10**6
"""The space for databases and logs, in addition to the model files."""
MAX_NODE_MEMORY_BYTES = 200 * 10**6
UNPAUSED_ROUNDS = 4


@dataclass
class Rounds:
    """The seconds of each counted round, and the usage of each member's node and script in it."""

    seconds: list[float] = field(default_factory=list)
    nodes: list[Usage] = field(default_factory=list)
    scripts: list[Usage] = field(default_factory=list)


def time_folder_round(nodes: Sequence[Node], number: int, rounds: Rounds) -> None:
    """Run the round `number` of the folders until both scripts are ready for the next one, and add it to `rounds`."""
    before = [node.usage() for node in nodes]
    for node in nodes:
        node.allow_rounds(number)
    end = max(node.time_of("loaded", number) for node in nodes)
    rounds.seconds.append(end - min(node.time_of("started", number) for node in nodes))
    for node in nodes:
        node.time_of("ready", number + 1)
    for node, earlier in zip(nodes, before, strict=True):
        own, script = node.usage()
        rounds.nodes.append(own - earlier[0])
        rounds.scripts.append(script - earlier[1])


def print_usage(label: str, usages: Sequence[Usage], model_bytes: float) -> None:
    """Print the mean usage per member and round."""
    cpu = statistics.mean(item.cpu_seconds for item in usages)
    written = statistics.mean(item.written for item in usages)
    print(f"  {label:24s} {cpu:6.2f} CPU seconds, {written / 1e6:8.1f} MB written ({written / model_bytes:.2f} models)")


def check_bound(label: str, value: float, bound: float) -> bool:
    """Print a figure beside its bound, and return whether it is within the bound, as printed."""
    is_within = round(value, 2) <= bound
    print(f"{'ok  ' if is_within else 'FAIL'} {label}: {value:,.2f} (at most {bound:,g})")
    return is_within


def run(mib: float, count: int, rpc: str) -> bool:
    """Measure `count` rounds of each swarm, print the results, and return whether all of them are within their bounds."""
    paused = WARM_UP + count
    engine = Rounds()
    folder = Rounds()
    with (
        tempfile.TemporaryDirectory(prefix="swarmp2p-bench-") as parent,
        running_folders(Path(parent), mib, paused + UNPAUSED_ROUNDS) as (nodes, needed),
    ):
        with running_peers(Setting(peers=2, mib=mib, f=1), paused, rpc) as peers:
            peers.wait_until_ready(1)
            for node in nodes:
                node.time_of("ready", 1)
            for number in range(1, paused + 1):
                if number in (1, WARM_UP + 1):
                    engine = Rounds()
                    folder = Rounds()
                    background_load = BackgroundLoad()
                wait_until_quiet([*peers.pids, *(node.pid for node in nodes)])
                before = {pid: measure_usage({pid}) for pid in peers.pids}
                engine.seconds.append(peers.round(number).seconds)
                engine.nodes += [measure_usage({pid}) - earlier for pid, earlier in before.items()]
                wait_until_quiet([*peers.pids, *(node.pid for node in nodes)])
                time_folder_round(nodes, number, folder)
                print(
                    f"round {number}: engine {engine.seconds[-1]:.2f} s, folder {folder.seconds[-1]:.2f} s", flush=True
                )
            others = background_load.share()
        start = time.monotonic()
        for node in nodes:
            node.allow_rounds(paused + UNPAUSED_ROUNDS)
        period = (max(node.time_of("loaded", paused + UNPAUSED_ROUNDS) for node in nodes) - start) / UNPAUSED_ROUNDS
        for node in nodes:
            node.wait_for("Saved the best model")
        model_bytes = (nodes[0].folder / "first_model.safetensors").stat().st_size

    print(f"2 members, {mib:g} MiB, {count} rounds each in turns; other programs used {others:.0%} of a core")
    for label, seconds in {"bare engine": engine.seconds, "project folder": folder.seconds}.items():
        print(f"  {label:24s} median {statistics.median(seconds):.2f} s ({min(seconds):.2f} to {max(seconds):.2f})")
    print(f"  {'folder without pauses':24s} {period:.2f} s per round, including the script's pass over its weights")
    print("per member and round:")
    for label, usages in {"bare engine": engine.nodes, "node": folder.nodes, "script": folder.scripts}.items():
        print_usage(label, usages, model_bytes)
    ratio = statistics.median(folder.seconds) / statistics.median(engine.seconds)
    results = [check_bound("round time of the folder over that of the engine", ratio, MAX_TIME_RATIO)]
    for node in nodes:
        name = node.folder.name
        total = node.peak_disk
        results.append(
            check_bound(
                f"{name}: peak of all files, in models",
                total / model_bytes,
                round(MAX_MODELS_ON_DISK + MAX_SMALL_FILE_BYTES / model_bytes, 2),
            )
        )
        print(*(f"       {file}" for file in node.files_at_peak), sep="\n")
        results.append(
            check_bound(f"{name}: all files in MB, against what `accept` asks for", total / 1e6, needed / 1e6)
        )
        memory = node.peak_memory / 1e6
        results.append(check_bound(f"{name}: anonymous memory of the node in MB", memory, MAX_NODE_MEMORY_BYTES / 1e6))
    return all(results)


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="make bench-folder", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--mib", type=float, default=200, help="the size of the float32 model")
    parser.add_argument("--rounds", type=int, default=7, help=f"the rounds that count, after {WARM_UP} to warm up")
    args = parser.parse_args()
    if args.mib <= 0 or args.rounds < 1:
        parser.error("--mib and --rounds must be positive")
    raise SystemExit(not on_anvil(BLOCK_TIME, partial(run, args.mib, args.rounds)))


if __name__ == "__main__":
    main()
