"""Compares a swarmp2p round with hivemind's all-reduce, in alternating turns on models of equal size.

Both are timed from "all tensors are ready" to "all peers have the result", on established, encrypted connections. With
--rate, each emulated host runs one peer of each system. swarmp2p's time includes publishing under a CID, the
blockchain, and the recomputation of every slice by f other members. hivemind's time includes matchmaking, and is also
shown without it. While one system runs, the other's processes are idle.

hivemind starts as soon as all peers have joined, uses one PyTorch thread, and compresses only if swarmp2p does. An
all-reduce that returns a wrong mean is left out. Between turns, a virtual machine's host may reclaim unused memory,
which makes a round of 100 MiB up to 50% longer than in `swarmp2p bench round`.

With --against, the benchmark instead compares whole deployments of swarmp2p, Flower and NVIDIA FLARE on limited links.
It measures their round time, their memory, and their recovery when the coordinating host is killed.

There, each member adds different noise to the model instead of training, and the benchmark checks that every update has
the right weight in the final model. A round lasts from when the last member has one model until the last has the next.
Memory is the highest VmHWM of any process, including mapped files and the training code. The restart test sends SIGKILL
to every process on the coordinating host at the start of the last round, and runs until all members have the final
model. If a system gives its job up, the benchmark submits a new one from the last checkpoint, and does not count the
time that the system took to report the failure.

The coordinator is Flower's SuperLink, NVIDIA FLARE's server or swarmp2p's blockchain. It runs on the first member's
host, which is the best place for a server, because that member's traffic then needs no link. The command prints each
system's settings. It fails if a system computes a wrong mean, or if a swarmp2p round takes more than half as long as
another system's. It compares float32 with float32, and int4 with the other system's fastest setting. `make
bench-deployments` installs both systems from PyPI, and needs root, tc and openssl.
"""

import argparse
import json
import os
import statistics
import sys
import time
from dataclasses import asdict, dataclass, replace
from functools import partial
from typing import Any

from benchmarks.speed.compare.averagers import (
    COMPRESSION,
    MATCHMAKING_SECONDS,
    PYTHON,
    THREADS,
    AllReduceTiming,
    Hivemind,
    running_hivemind,
)
from benchmarks.speed.compare.deployments import report
from benchmarks.speed.primitives import Primitives, measure, show_bound
from benchmarks.speed.round import show_links
from benchmarks.support.links import Links, add_options, links_for
from benchmarks.support.peers import (
    BLOCK_TIME,
    WARM_UP,
    Peers,
    RoundTiming,
    Setting,
    chain_host,
    on_anvil,
    running_peers,
)
from benchmarks.support.processes import BackgroundLoad, cpu_seconds, wait_until_quiet

CASES = (Setting(mib=100, f=0), Setting(mib=100, f=1), Setting(mib=10, f=0))
LINKED_CASES = (*(Setting(mib=25, wire=wire) for wire in ("plain", "int8", "int4")), Setting(mib=25, f=1, wire="int4"))
INT4_GOALS_AND_BOUNDS = {0: (0.5, 0.6), 1: (0.6, 0.7)}
"""By f, the ratio to hivemind's time that int4 aims for at 100 Mbit/s, and the ratio above which --check fails."""
TURNS = 7
IDLE_SECONDS = 4.0
"""The duration of the final measurement of idle CPU use."""


@dataclass
class Comparison:
    """The measurements of both systems in one setting."""

    setting: Setting
    ours: list[RoundTiming]
    theirs: list[AllReduceTiming]
    """hivemind's successful rounds."""
    faults: list[str]
    """The errors of hivemind's failed rounds."""
    speed: Primitives
    idle: dict[str, float]
    """The fraction of a core that each group of processes uses while idle."""
    others: float
    """The fraction of a core that other programs used during the measurement."""

    @property
    def ratio(self) -> float:
        return _median(self.ours) / _median(self.theirs)


def _median(rounds: list[Any]) -> float:
    return statistics.median(each.seconds for each in rounds) if rounds else float("nan")


def compare(setting: Setting, turns: int, early: bool, links: Links | None, rpc: str) -> Comparison:
    """Warm up both systems, and then time them in turns, alternating which one goes first."""
    total = turns + WARM_UP
    with running_hivemind(setting, early, links) as theirs, running_peers(setting, total + 1, rpc, links) as ours:
        background_load = BackgroundLoad()
        pairs = [_time_both(ours, theirs, number + 1) for number in range(total)][WARM_UP:]
        ours.wait_until_ready(total + 1)
        theirs.wait_until_ready(total + 1)
        others = background_load.share()
        wait_until_quiet([os.getpid()])
        idle = _measure_idle_cpu(ours, theirs)
        ours.check(total + 1)
    done = [reduced for _, reduced in pairs]
    speed = measure()
    good = [each for each in done if each.fault is None]
    faults = [each.fault for each in done if each.fault]
    return Comparison(setting, [timed for timed, _ in pairs], good, faults, speed, idle, others)


def _time_both(ours: Peers, theirs: Hivemind, number: int) -> tuple[RoundTiming, AllReduceTiming]:
    results: dict[str, Any] = {}
    both: list[tuple[str, Peers | Hivemind]] = [("ours", ours), ("theirs", theirs)]
    for name, peers in both if number % 2 else reversed(both):
        ours.wait_until_ready(number + ("ours" in results))
        theirs.wait_until_ready(number + ("theirs" in results))
        wait_until_quiet([os.getpid()])
        results[name] = peers.round(number)
    return results["ours"], results["theirs"]


def _measure_idle_cpu(ours: Peers, theirs: Hivemind) -> dict[str, float]:
    groups = {"ours": ours.pids, "theirs": theirs.pids, "all, chain and benchmark included": [os.getpid()]}
    before = {name: cpu_seconds(pids) for name, pids in groups.items()}
    time.sleep(IDLE_SECONDS)
    return {name: (cpu_seconds(pids) - before[name]) / IDLE_SECONDS for name, pids in groups.items()}


def show(case: Comparison, mbit: float | None) -> None:
    setting = case.setting
    print(f"{setting.peers} peers, {setting.mib:g} MiB, {setting.wire}, f = {setting.f}")
    for name, rounds in (("ours", case.ours), ("hivemind", case.theirs)):
        if not rounds:
            print(f"  {name:9s} no round gave a correct result")
            continue
        seconds = sorted(each.seconds for each in rounds)
        cpu = statistics.median(each.cpu for each in rounds)
        spread = f"{seconds[0]:.2f} to {seconds[-1]:.2f} in {len(seconds)}"
        print(f"  {name:9s} median {statistics.median(seconds):.2f} s ({spread}), CPU time {cpu:.2f} s")
    if case.theirs:
        all_reduce_seconds = statistics.median(each.seconds - each.grouped for each in case.theirs)
        print(
            f"  ours / hivemind {case.ratio:.2f}; hivemind's all-reduce without matchmaking {all_reduce_seconds:.2f} s",
            end="",
        )
        print(f", ours / that {_median(case.ours) / all_reduce_seconds:.2f}")
    if mbit is None:
        show_bound(setting, _median(case.ours), case.speed)
    else:
        show_links(setting, mbit, case.ours)
    for fault in case.faults:
        print(f"  hivemind's result was wrong, and is not counted: {fault}")
    idle = ", ".join(f"{name} {share:.0%}" for name, share in case.idle.items())
    print(
        f"  idle CPU use, as a share of one core: {idle}; other programs during the run: {case.others:.0%}",
        flush=True,
    )


def check_int4_ratio(f: int, ratio: float) -> bool:
    """Print a ratio beside its goal and its bound, and return whether it is within the bound."""
    goal, bound = INT4_GOALS_AND_BOUNDS[f]
    print(
        f"{'ok  ' if ratio <= bound else 'FAIL'} int4, f = {f}: {ratio:.2f} (goal {goal}, at most {bound})",
        file=sys.stderr,
    )
    return ratio <= bound


def _settings(args: argparse.Namespace) -> list[Setting]:
    """Return the default cases, which differ with --rate, overridden by the options in `args`."""
    defaults = CASES if args.rate is None else LINKED_CASES
    if args.rate is None and args.mib is not None:
        defaults = (Setting(),)
    overrides = {key: getattr(args, key) for key in ("peers", "mib", "f", "wire") if getattr(args, key) is not None}
    return [
        *dict.fromkeys(
            replace(case, **overrides, speculative=args.speculative, round_trip=2 * args.delay / 1000)
            for case in defaults
        )
    ]


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="swarmp2p bench compare", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--peers", type=int, default=4)
    parser.add_argument(
        "--mib", type=float, help="size of the float32 model; default: 100 with f = 0 and 1, and 10; with --rate 25"
    )
    parser.add_argument("--f", type=int, help="the number of colluding members that swarmp2p tolerates")
    parser.add_argument(
        "--speculative", action="store_true", help="let swarmp2p load merged models before they are final"
    )
    parser.add_argument(
        "--wire",
        choices=COMPRESSION,
        help="swarmp2p's codec; default: plain, and with --rate also int8 and int4. hivemind's minimum is 8 bits",
    )
    parser.add_argument(
        "--turns",
        type=int,
        help=f"timed rounds; default: {TURNS} after {WARM_UP} to warm up, or {report.DEFAULT_ROUNDS} with --against",
    )
    parser.add_argument("--early", action="store_true", help="exclude hivemind's matchmaking from the timing")
    add_options(parser)
    parser.add_argument(
        "--timeout",
        type=float,
        default=600,
        help="with --against: the time limit in seconds for each step",
    )
    parser.add_argument(
        "--against", nargs="+", choices=report.BASELINES,
        help=f"systems to run instead of hivemind; default: {report.DEFAULT_MIB} MiB at {report.DEFAULT_MBIT} Mbit/s",
    )  # fmt: skip
    parser.add_argument("--only", choices=["rounds", "restart"], help="with --against: run only this test")
    parser.add_argument(
        "--server-rate", type=float, metavar="MBIT",
        help="with --against: give the coordinator its own host with this rate, instead of the first member's host",
    )  # fmt: skip
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--check", action="store_true", help="with --wire int4: fail if a ratio exceeds its bound")
    args = parser.parse_args()
    if args.check and (args.wire != "int4" or args.f not in (None, *INT4_GOALS_AND_BOUNDS)):
        parser.error("--check needs --wire int4, and an f of 0 or 1.")
    if args.against:
        report.run(args)
        return
    if args.only or args.server_rate is not None:
        parser.error("--only and --server-rate need --against.")
    args.turns = TURNS if args.turns is None else args.turns
    if not PYTHON.exists():
        sys.exit("error: hivemind is not installed. Install it with: tools/hivemind python3")
    results = []
    with links_for(args, args.peers) as links:
        for setting in _settings(args):
            work = partial(compare, setting, args.turns, args.early, links)
            results.append(on_anvil(BLOCK_TIME, work, chain_host(links)))
            if not args.json:
                show(results[-1], args.rate)
    if args.json:
        cases = [{**asdict(case), "ratio": case.ratio} for case in results]
        print(json.dumps({**vars(args), "matchmaking": MATCHMAKING_SECONDS, "threads": THREADS, "cases": cases}))
    if args.check and False in [check_int4_ratio(case.setting.f, case.ratio) for case in results]:
        sys.exit(1)


if __name__ == "__main__":
    main()
