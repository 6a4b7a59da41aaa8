"""Run one swarm per seed, inject two faults into each, and print the results.

A run passes if all members exit normally with the same head model and the audit passes. The folder of a failed run is
kept, with each process's logs.
"""

import argparse
import shutil
import sys
import tempfile
import threading
import time
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from random import Random

from interop.acceptance.chaos.hosts import Hosts, enter_hosts
from interop.acceptance.chaos.mishaps import MISHAPS, Mishap, restored
from interop.acceptance.chaos.preloaded import TICK, Preloaded
from interop.acceptance.chaos.swarm import NAMES, ROUNDS, ChaosSwarm

LIMIT = 240.0
"""The time limit for a swarm in seconds, including its faults."""
LONGEST = 8.0
"""The maximum duration of a fault in seconds."""
AUDIT = 120.0


@dataclass(frozen=True)
class Planned:
    """A scheduled fault."""

    what: Mishap
    members: tuple[int, ...]
    after: int
    """The round after which the fault starts."""
    delay: float
    lasts: float

    def __str__(self) -> str:
        who = ", ".join(NAMES[member] for member in self.members)
        return f"{self.what.__name__} ({who}) {self.delay:.1f} s after round {self.after} for {self.lasts:.1f} s"


def plan(seed: int) -> tuple[int, list[Planned]]:
    """Return the number of members and the faults for a seed. Consecutive seeds cover every kind of fault."""
    chance = Random(seed)
    members = chance.choice((3, 3, 4, 5))
    planned = []
    for kind in (MISHAPS[seed % len(MISHAPS)], chance.choice(MISHAPS)):
        victims = chance.sample(range(members), chance.choice((1, 1, 1, 2, members)))
        # Before the first merge, only the founder may have the first model.
        after, delay = chance.randrange(kind is restored, ROUNDS - 1), chance.uniform(0, 1)
        planned.append(Planned(kind, tuple(sorted(victims)), after, delay, chance.uniform(0, LONGEST)))
    return members, planned


def inject_fault(swarm: ChaosSwarm, mishap: Planned, chance: Random, locks: list[threading.Lock], over: float) -> None:
    """Inject a fault and undo it. The locks keep other faults away from the same members."""
    while swarm.round() < mishap.after and time.monotonic() < over:
        time.sleep(TICK)
    time.sleep(mishap.delay)
    with ExitStack() as held:
        for member in mishap.members:
            held.enter_context(locks[member])
        course = mishap.what(swarm, mishap.members, chance)
        next(course)
        time.sleep(mishap.lasts)
        next(course, None)


def run(seed: int, folder: Path, hosts: Hosts, preloaded: Preloaded) -> str:
    """Run the swarm for a seed, and return its failure or an empty string."""
    members, planned = plan(seed)
    locks = [threading.Lock() for _ in range(members)]
    with closing(ChaosSwarm(folder, members, hosts, preloaded)) as swarm:
        for member in range(members):
            swarm.start(member)
        over = time.monotonic() + LIMIT
        threads = [
            threading.Thread(target=inject_fault, args=(swarm, mishap, Random(f"{seed} {number}"), locks, over))
            for number, mishap in enumerate(planned)
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        while None in swarm.codes() and time.monotonic() < over:
            time.sleep(TICK)
        return verdict(swarm)


def verdict(swarm: ChaosSwarm) -> str:
    """Return a description of the failure, or an empty string."""
    codes = dict(zip(swarm.names, swarm.codes(), strict=True))
    if any(code != 0 for code in codes.values()):
        return f"not all have ended by themselves: {codes}"
    heads = {said["head"] for member in range(len(swarm.names)) for said in swarm.said(member, "stopped")[-1:]}
    if len(heads) != 1:
        return f"heads {heads}"
    code, said = swarm.command("audit", "swarm.toml", seconds=AUDIT)
    return "" if code == 0 else f"audit: {said}"


def main() -> int:
    """Run the seeds, and return 1 if any failed."""
    parser = argparse.ArgumentParser(prog="python -m interop.acceptance.chaos", description=__doc__)
    parser.add_argument("seeds", type=int, nargs="?", default=100, help="how many (default: 100)")
    parser.add_argument("--first", type=int, default=0, help="the first of them (default: 0)")
    parser.add_argument("--folder", type=Path, help="where runs that went wrong are kept (default: a new one)")
    options = parser.parse_args()
    enter_hosts()
    root = options.folder or Path(tempfile.mkdtemp(prefix="chaos-"))
    root.mkdir(parents=True, exist_ok=True)
    seeds, failed = range(options.first, options.first + options.seeds), 0
    hosts, preloaded = Hosts(len(NAMES)), Preloaded()
    try:
        for seed in seeds:
            begun, folder = time.monotonic(), root / f"seed-{seed}"
            shutil.rmtree(folder, ignore_errors=True)
            fault = run(seed, folder, hosts, preloaded)
            failed += bool(fault)
            word, seconds = "FAILED" if fault else "passed", time.monotonic() - begun
            print(f"{word}  seed {seed}, {seconds:.0f} s: {'; '.join(map(str, plan(seed)[1]))}", flush=True)
            if fault:
                print(f"        {fault}\n        see {folder}", flush=True)
            else:
                shutil.rmtree(folder)
    finally:
        preloaded.close()
        hosts.close()
    print(f"{len(seeds) - failed} passed, {failed} failed")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
