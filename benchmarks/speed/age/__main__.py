"""Measures the start of a founder, its embedded chain and a member after 1,000 and after 10,000 rounds.

A start lasts until both peers have loaded a new merged model and all three processes are idle. The first start of each
pair of homes has no checkpoints, as after an upgrade from 0.3.0. The bounds apply to the later starts, of which the one
with the least CPU time counts, because other load only adds to it.

Generating the homes takes about ten minutes of CPU time. They are kept in `~/.cache/swarmp2p-dev/old-homes`.

The command fails if the CPU time or the peak resident memory grows by more than 20% with the rounds, or if a peer
reaches 150 MB. A running peer advances its checkpoints every 50 rounds, so a real start may have that many more to
read. Real peers merge only the first round of each history, so the homes have no bandwidth receipts or privacy ledgers
of the others.
"""

import argparse
import re
import shutil
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import psutil

from benchmarks.speed.age.histories import HOMES, generate_homes, run_one_round
from benchmarks.speed.age.member import FOUNDER, MEMBER
from benchmarks.support.processes import WAIT_TIMEOUT, cpu_seconds
from swarmp2p.control.terms.manifest import SECONDS_PER_DAY
from tools.build_cache import find_cache_root

CHAIN = "chain"
MAX_GROWTH = 0.2
MAX_PEER_MEGABYTES = 150
MAX_CACHE_AGE = 30 * SECONDS_PER_DAY
"""Seconds after which the homes are generated again, long before their memberships expire."""
IDLE_SECONDS, IDLE_CPU_SECONDS = 3.0, 0.1
"""The processes are idle once they use at most so much CPU time in so long."""


class Usage(NamedTuple):
    cpu_seconds: float
    peak_megabytes: float


def measure_start(folder: Path, earlier_rounds: int) -> dict[str, Usage]:
    with run_one_round(folder) as processes:
        for name in HOMES:
            if processes.first(name, updates=earlier_rounds) is None:
                raise SystemExit(f"The {name} has miscounted its {earlier_rounds} updates: {processes.messages()}")
        wait_until_idle(processes.pids)
        founder, member = map(psutil.Process, processes.pids)
        (chain,) = founder.children()
        return {FOUNDER: read_usage(founder), CHAIN: read_usage(chain), MEMBER: read_usage(member)}


def wait_until_idle(pids: list[int]) -> None:
    for _ in range(int(WAIT_TIMEOUT / IDLE_SECONDS)):
        before = cpu_seconds(pids)
        time.sleep(IDLE_SECONDS)
        if cpu_seconds(pids) - before <= IDLE_CPU_SECONDS:
            return
    raise SystemExit(f"The processes are still busy after {WAIT_TIMEOUT} s.")


def read_usage(process: psutil.Process) -> Usage:
    peak = re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{process.pid}/status").read_text())
    assert peak is not None
    return Usage(sum(process.cpu_times()[:2]), int(peak[1]) * 1024 / 1e6)


def measure(homes: Path, rounds: int, runs: int) -> tuple[dict[str, Usage], dict[str, Usage]]:
    """Return the usage of the first start, and the least CPU time and the highest peak of the later ones."""
    with tempfile.TemporaryDirectory(prefix="swarmp2p-bench-") as name:
        folder = Path(shutil.copytree(homes, Path(name, "homes")))
        first, *later = (measure_start(folder, rounds + earlier_starts) for earlier_starts in range(1 + runs))
    return first, {
        role: Usage(min(run[role].cpu_seconds for run in later), max(run[role].peak_megabytes for run in later))
        for role in first
    }


def find_misses(young: dict[str, Usage], old: dict[str, Usage]) -> list[str]:
    misses = [
        f"{role}: {quantity} grows by {after / before - 1:.0%} (at most {MAX_GROWTH:.0%})"
        for role in young
        for quantity, before, after in zip(("CPU time", "peak memory"), young[role], old[role], strict=True)
        if after > before * (1 + MAX_GROWTH)
    ]
    peaks = {role: max(young[role].peak_megabytes, old[role].peak_megabytes) for role in HOMES}
    return misses + [
        f"{role}: peaks at {peak:.0f} MB (under {MAX_PEER_MEGABYTES})"
        for role, peak in peaks.items()
        if peak >= MAX_PEER_MEGABYTES
    ]


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.speed.age", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, nargs=2, default=[1_000, 10_000], metavar=("YOUNG", "OLD"))
    parser.add_argument("--runs", type=int, default=3, help="the number of starts after the first")
    arguments = parser.parse_args()
    cache = find_cache_root().with_name("old-homes")
    homes = [cache / str(rounds) for rounds in arguments.rounds]
    if not all(folder.exists() and time.time() < folder.stat().st_mtime + MAX_CACHE_AGE for folder in homes):
        generate_homes(cache, arguments.rounds)
    print(f"{'rounds':>7}  {'start':<6}{''.join(f'{role:>20}' for role in (FOUNDER, CHAIN, MEMBER))}")
    results = []
    for rounds, folder in zip(arguments.rounds, homes, strict=True):
        first, later = measure(folder, rounds, arguments.runs)
        results.append(later)
        for label, usages in (("first", first), ("later", later)):
            cells = "".join(f"{seconds:>10.2f} s{megabytes:>5.0f} MB" for seconds, megabytes in usages.values())
            print(f"{rounds:>7,}  {label:<6}{cells}", flush=True)
    if misses := find_misses(*results):
        raise SystemExit("\n".join(f"FAIL {miss}" for miss in misses))
    print(
        f"ok   CPU time and peak memory grow by at most {MAX_GROWTH:.0%}, and peers stay under {MAX_PEER_MEGABYTES} MB"
    )


if __name__ == "__main__":
    main()
