"""Measures a member, its commands and a late joiner in a swarm of 10,000 and one of 100,000 rounds.

The commands run side by side, and read the member's whole record while the blockchain is off. With --online, they read
the blockchain instead. Every round must then be executed, which takes a minute for 1,000, so pass fewer --rounds.

The member starts without the caches in `scans/`, so it reads its whole record, and merges a round. Only the newcomers'
learners ask for the number of their updates, because `make bench NAME=age` covers that for older members.

The newcomers join one after another. Their time runs from
the call of `join` to the first call of `train`, and the shortest counts, because other load only adds to it. Their
CPU time also includes the imports and the work of the founder and its chain.

The command fails if a peak of resident memory or the newcomers' time grows by more than 20% with the rounds. Generating
the homes takes about six minutes of CPU time and 3 GB in `~/.cache/swarmp2p-dev/long-histories`.
"""

import argparse
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import NamedTuple

import psutil

from benchmarks.speed.age.__main__ import MAX_CACHE_AGE, MAX_GROWTH, read_usage, wait_until_idle
from benchmarks.speed.age.histories import generate_homes, run_one_round
from benchmarks.speed.age.member import FOUNDER, MEMBER, NO_COUNT
from benchmarks.support.processes import Processes, cpu_seconds
from tools.build_cache import find_cache_root

COMMANDS = ("status", "rounds", "audit", "report")
NEWCOMER = "late joiner"
NEWCOMERS = 5
_LAUNCHER = """
import os, subprocess, sys
_, status, usage = os.wait4(subprocess.Popen(sys.argv[1:], stdout=sys.stderr).pid, 0)
print(status, usage.ru_maxrss, usage.ru_utime + usage.ru_stime)
"""
"""A small parent for a command, whose peak memory would otherwise include that of this process at the fork."""


class Figures(NamedTuple):
    peak_megabytes: float
    cpu_seconds: float
    seconds: float


def measure_command(name: str, home: Path, rounds: int, *, is_online: bool) -> Figures:
    """Run a command, and check that its output names the last round."""
    output, report = home.with_name(f"{name}.txt"), home.with_name("report")
    command = [sys.executable, "-m", "swarmp2p", name, "--home", str(home)]
    if name != "status" and not is_online:
        command.append("--offline")
    if name == "report":
        command += ["--out", str(report)]
    started_at = time.monotonic()
    with output.open("wb") as file:
        launcher = [sys.executable, "-S", "-c", _LAUNCHER, *command]
        usage = subprocess.run(launcher, stdout=subprocess.PIPE, stderr=file, cwd=home.parent, check=True).stdout
    seconds = time.monotonic() - started_at
    status, peak_kibibytes, cpu_time = map(float, usage.split())
    with (report / "rounds.csv" if name == "report" and not status else output).open() as file:
        if status or not any(str(rounds) in line for line in file):
            raise SystemExit(f"`swarmp2p {name}` has failed:\n{output.read_text()[-2000:]}")
    return Figures(peak_kibibytes * 1024 / 1e6, cpu_time, seconds)


def measure_newcomer(swarm: Processes, folder: Path, number: int) -> Figures:
    swarm.release()
    swarm.wait_for("a ticket", [FOUNDER], newcomer=number)
    ticket = (swarm.first(FOUNDER, newcomer=number) or {})["ticket"]
    founder_before = cpu_seconds(swarm.pids[:1])
    with closing(Processes()) as newcomer:
        home = folder / f"newcomer-{number}"
        newcomer.start(NEWCOMER, [sys.executable, "-m", "benchmarks.speed.age.member", str(home), "0", ticket])
        newcomer.wait_for("a newcomer's training", [NEWCOMER], training=True)
        founder_seconds = cpu_seconds(swarm.pids[:1]) - founder_before
        times = newcomer.first(NEWCOMER, training=True) or {}
        wait_until_idle([*swarm.pids, *newcomer.pids])  # It would be busy for hours if it copied the history.
        peak = read_usage(psutil.Process(newcomer.pids[0])).peak_megabytes
    return Figures(peak, times["cpu_seconds"] + founder_seconds, times["seconds"])


def measure(homes: Path, rounds: int, subjects: list[str], *, is_online: bool) -> Iterator[tuple[str, Figures]]:
    with tempfile.TemporaryDirectory(prefix="swarmp2p-bench-") as name, ExitStack() as stack:
        folder = Path(shutil.copytree(homes, Path(name, "homes")))
        started_at = time.monotonic()
        swarm = stack.enter_context(run_one_round(folder, NO_COUNT))
        wait_until_idle(swarm.pids)
        usage = read_usage(psutil.Process(swarm.pids[1]))
        yield "peer", Figures(usage.peak_megabytes, usage.cpu_seconds, time.monotonic() - started_at)
        if NEWCOMER in subjects:
            runs = [measure_newcomer(swarm, folder, number) for number in range(NEWCOMERS)]
            peaks, cpu_times, times = zip(*runs, strict=True)
            yield NEWCOMER, Figures(max(peaks), min(cpu_times), min(times))
        if not is_online:
            stack.close()
        commands = [command for command in COMMANDS if command in subjects]
        run = partial(measure_command, home=folder / MEMBER, rounds=rounds, is_online=is_online)
        with ThreadPoolExecutor(len(COMMANDS)) as pool:
            yield from zip(commands, pool.map(run, commands), strict=True)


def find_misses(young: dict[str, Figures], old: dict[str, Figures]) -> Iterator[str]:
    for subject, before in young.items():
        for quantity in Figures._fields if subject == NEWCOMER else ["peak_megabytes"]:
            growth = getattr(old[subject], quantity) / getattr(before, quantity) - 1
            if growth > MAX_GROWTH:
                yield f"FAIL {subject}: {quantity} grows by {growth:.0%} (at most {MAX_GROWTH:.0%})"


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.speed.age.long_history",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--rounds", type=int, nargs=2, default=[10_000, 100_000], metavar=("YOUNG", "OLD"))
    parser.add_argument("--only", nargs="*", choices=[NEWCOMER, *COMMANDS], default=[NEWCOMER, *COMMANDS])
    parser.add_argument("--online", action="store_true", help="let the commands read the blockchain")
    parser.add_argument("--homes", type=Path, help="the directory for the generated homes")
    arguments = parser.parse_args()
    cache = arguments.homes or find_cache_root().with_name("old-homes" if arguments.online else "long-histories")
    homes = [cache / str(rounds) for rounds in arguments.rounds]
    if not all(folder.exists() and time.time() < folder.stat().st_mtime + MAX_CACHE_AGE for folder in homes):
        generate_homes(cache, arguments.rounds, executes=arguments.online)
    print(f"{'rounds':>7}  {'':<12}{'peak memory':>12}{'CPU time':>11}{'wall time':>11}")
    results: list[dict[str, Figures]] = [{}, {}]
    for rounds, folder, result in zip(arguments.rounds, homes, results, strict=True):
        for subject, figures in measure(folder, rounds, arguments.only, is_online=arguments.online):
            result[subject] = megabytes, cpu_time, wall_time = figures
            print(f"{rounds:>7,}  {subject:<12}{megabytes:>9.0f} MB{cpu_time:>9.2f} s{wall_time:>9.2f} s", flush=True)
    if misses := [*find_misses(*results)]:
        raise SystemExit("\n".join(misses))
    print(f"ok   Peak memory and the late joiner's time grow by at most {MAX_GROWTH:.0%}")


if __name__ == "__main__":
    main()
