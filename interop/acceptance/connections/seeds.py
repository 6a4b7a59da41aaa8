"""Five members behind NAT train through two relays, while their network changes at random moments.

Each seed injects every kind of fault once. No member may miss a merge, unless a fault has affected that member and the
merge starts less than 30 seconds after it has a route again. A fault at the founder, which serves the chain, or at a relay
affects everybody. Every third seed pauses long enough for the members to become idle.
"""

import argparse
import math
import random
import shutil
import statistics
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from interop.support.roaming_swarm import RoamingSwarm

NAMES = ("founder", "north", "east", "south", "west")
KINDS = ("new address", "dropped mappings", "blocked direct paths", "stopped relay", "moved relay")
MOMENTS = ("transfer", "transfer", "pause", "pause", "any")
ALLOWED_RECOVERY_SECONDS = 30.0
SHORT_PAUSE = 10
LONG_PAUSE = 55
WEIGHTS = 200_000
TRANSFER_BYTES = 150_000
"""The traffic within half a second that shows that a member is transferring a model."""


@dataclass
class Fault:
    kind: str
    moment: str
    target: str
    began_at: float
    routed_at: float
    """The time from which every member had a route again."""
    recovery: float | None = None
    """Seconds from then until the last broken session was replaced, or None if none broke."""

    def excuses(self, name: str, sealed_at: float, merged_at: float) -> bool:
        is_affected = self.target == name or self.target not in NAMES[1:]
        return is_affected and merged_at >= self.began_at and sealed_at < self.routed_at + ALLOWED_RECOVERY_SECONDS


def wait_for_moment(swarm: RoamingSwarm, moment: str, member: str, pause: int, rng: random.Random) -> None:
    """Wait from the end of a merge until a moment of the given kind."""
    if moment != "transfer":
        time.sleep(rng.uniform(1, pause - 2) if moment == "pause" else rng.uniform(0, pause + 5))
        return
    time.sleep(pause / 2)
    samples = []

    def is_transferring() -> bool:
        samples.append(swarm.traffic(member))
        return samples[-1] - samples[-10:][0] > TRANSFER_BYTES

    swarm.wait(is_transferring, interval=0.05)


def inject(swarm: RoamingSwarm, kind: str, member: str, rng: random.Random) -> tuple[str, Callable[[], object]]:
    """Cause a fault, and return its target and a function that restores what stays broken."""
    if kind == "new address":
        swarm.change_address(member, offline_seconds=rng.choice([0, rng.uniform(1, 20)]))
        return member, lambda: None
    if kind == "dropped mappings":
        swarm.drop_mappings(member)
        return member, lambda: None
    if kind == "blocked direct paths":
        swarm.block_direct_paths(member)
        return member, partial(swarm.filter, member)
    busiest = max(swarm.relays, key=lambda relay: relay.host("ss -Htn state established").count("\n"))
    if kind == "moved relay":
        swarm.move_relay(busiest)
        return busiest.name, lambda: None
    rng.choice([busiest.kill_service, busiest.lose])()
    return busiest.name, partial(swarm.start_relay, busiest)


def measure_recovery(swarm: RoamingSwarm, fault: Fault) -> float | None:
    """Return the seconds until each session that the fault broke was given up at both ends, and another was open."""
    healed_at = []
    for name in NAMES:
        sessions: dict[str, int] = {}
        broken: dict[str, float] = {}
        for event in swarm.events(name, "connected", "disconnected"):
            other = event["to"]
            sessions[other] = sessions.get(other, 0) + (1 if event["kind"] == "connected" else -1)
            if event.get("heard_at", math.inf) < fault.began_at + 1 and event["at"] > fault.began_at:
                broken[other] = math.inf
            if sessions[other] and broken.get(other) == math.inf:
                broken[other] = event["at"]
        healed_at += broken.values()
    return max(0.0, max(healed_at) - fault.routed_at) if healed_at else None


def find_missed_merges(swarm: RoamingSwarm, faults: list[Fault], since: float) -> list[str]:
    merges = {merge["round"]: merge for name in NAMES[::-1] for merge in swarm.events(name, "merged")}
    missed = []
    for sealed in swarm.events(swarm.founder, "sealed", since=since):
        merge = merges.get(sealed["round"], {"authors": (), "at": math.inf})
        for name in {*NAMES} - {*merge["authors"]}:
            if not any(fault.excuses(name, sealed["at"], merge["at"]) for fault in faults):
                missed.append(f"{name} missed round {sealed['round']}")
    return missed


def run_seed(seed: int, folder: Path) -> list[Fault]:
    rng = random.Random(seed)
    pause = SHORT_PAUSE if seed % 3 else LONG_PAUSE
    always_relayed = rng.choice(NAMES)
    nats = {name: "random ports" if name == always_relayed else "ordinary" for name in NAMES}
    faults = []
    with ExitStack() as stack:
        swarm = RoamingSwarm(stack, folder, nats, relays=2)
        for name in NAMES:
            swarm.limit_uplink(name, f"{rng.choice([8, 12, 20])}mbit")
        swarm.start(WEIGHTS, every=pause, min_updates=3)
        swarm.wait_for_full_merge()
        started_at = time.time()
        for kind, moment in zip(rng.sample(KINDS, len(KINDS)), rng.sample(MOMENTS, len(MOMENTS)), strict=True):
            member = rng.choice([name for name in NAMES if name != always_relayed or kind != "blocked direct paths"])
            wait_for_moment(swarm, moment, member, pause, rng)
            began_at = time.time()
            target, restore = inject(swarm, kind, member, rng)
            fault = Fault(kind, moment, target, began_at, time.time())
            faults.append(fault)
            swarm.next_merge(fault.routed_at + ALLOWED_RECOVERY_SECONDS)
            fault.recovery = measure_recovery(swarm, fault)
            outcome = "no session broke" if fault.recovery is None else f"recovered in {fault.recovery:.1f} s"
            print(f"seed {seed}: {kind} at {target} ({moment}, Unix time {began_at:.1f}): {outcome}", flush=True)
            missed = find_missed_merges(swarm, faults, started_at)
            assert not missed, missed
            assert fault.recovery != math.inf, "a session was not replaced"
            restore()
        swarm.finish()
        merges = swarm.events(swarm.founder, "merged")
        full = sum(len(merge["authors"]) == len(NAMES) for merge in merges)
        cpu_seconds = sum(swarm.events(name, "finished")[0]["cpu_seconds"] for name in NAMES)
        print(f"seed {seed} passed: {len(merges)} merges, {full} with everybody, {cpu_seconds:.0f} CPU s", flush=True)
    return faults


def try_seed(seed: int) -> list[Fault] | None:
    folder = Path(tempfile.mkdtemp(prefix=f"swarmp2p-connections-{seed}-"))
    try:
        faults = run_seed(seed, folder)
    except Exception:
        print(f"seed {seed} FAILED, and its logs are in {folder}\n{traceback.format_exc()}", flush=True)
        return None
    shutil.rmtree(folder)
    return faults


def print_recovery_times(faults: list[Fault]) -> None:
    print("\n| Fault | Injected | Broke a session | Median recovery | Longest |\n|---|---|---|---|---|")
    for kind in (*KINDS, "all"):
        chosen = [fault for fault in faults if kind in (fault.kind, "all")]
        if times := [fault.recovery for fault in chosen if fault.recovery is not None]:
            print(f"| {kind} | {len(chosen)} | {len(times)} | {statistics.median(times):.1f} s | {max(times):.1f} s |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seeds", nargs="*", type=int, default=range(1, 11))
    parser.add_argument("--jobs", type=int, default=3, help="the number of seeds that run side by side")
    options = parser.parse_args()
    with ThreadPoolExecutor(options.jobs) as pool:
        results = [*pool.map(try_seed, sorted(options.seeds, key=lambda seed: seed % 3 > 0))]  # The long ones first.
    print_recovery_times([fault for faults in results for fault in faults or ()])
    print(f"\n{len(results) - results.count(None)} of {len(results)} seeds passed.")
    sys.exit(None in results)


if __name__ == "__main__":
    main()
