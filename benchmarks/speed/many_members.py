"""Measures the round time and each member's costs in swarms of increasing size on this machine.

The swarms are those of `many_rounds`. They run in their own network namespace, where the kernel counts all traffic,
including that of the blockchain. A message is one write to a connection, such as a request, a response or a part of a
handshake.

Each swarm runs on the free cores, and then on busy cores, of which another program takes half. The command fails if a
merge leaves out an update, if busy cores raise the total CPU time more than 1.5 times, or if the round time of 24
members exceeds its bounds.
"""

import argparse
import contextlib
import json
import os
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from itertools import pairwise
from pathlib import Path

from benchmarks.speed.many_rounds import CHAIN, SPARE_ROUNDS, WARM_UP, Swarm, running_swarm
from benchmarks.support.links import enter_network, run
from benchmarks.support.processes import BackgroundLoad, cpu_seconds

BASELINE_MEMBERS = 12
"""The size of the swarm with which the others are compared."""
MAX_SLOWDOWN = {24: 4}
"""The largest allowed round time relative to the baseline swarm, by number of members."""
MAX_BUSY_SLOWDOWN = 3
"""The further slowdown allowed while another program keeps all cores busy."""
MAX_CPU_RATIO = 1.5
"""The most CPU time that the same work may take on busy cores, relative to free ones."""


@dataclass(frozen=True)
class Measurement:
    """The measurements of one swarm. Costs are means per member and round, except that `chain_cpu` is per round."""

    members: int
    busy: bool
    """True if another program kept all cores busy."""
    start: float
    """Seconds from the founding until all members had the first merged model."""
    seconds: float
    """The median round time."""
    updates: float
    """The mean number of updates in a merge."""
    aborted: int
    cpu: float
    chain_cpu: float
    connections: float
    messages: float
    kilobytes: float
    others: float
    """The number of cores that other programs used."""

    @property
    def total_cpu(self) -> float:
        """The CPU seconds of a round, for all members and the chain."""
        return self.members * self.cpu + self.chain_cpu


def read_traffic() -> tuple[int, int]:
    """Return the numbers of messages and bytes sent in this network namespace so far."""
    names, counts = (line.split() for line in Path("/proc/net/netstat").read_text().splitlines()[:2])
    (loopback,) = (line for line in Path("/proc/net/dev").read_text().splitlines() if line.split()[0] == "lo:")
    return int(counts[names.index("TCPOrigDataSent")]), int(loopback.split()[1])


def connections(pids: list[int]) -> int:
    """Count the established TCP sockets of `pids`. A connection between two of them counts twice."""
    established = {
        line.split()[9] for line in Path("/proc/net/tcp").read_text().splitlines() if line.split()[3] == "01"
    }
    count = 0
    for descriptor in (each for pid in pids for each in Path(f"/proc/{pid}/fd").iterdir()):
        with contextlib.suppress(FileNotFoundError):
            count += os.readlink(descriptor).removeprefix("socket:[").removesuffix("]") in established
    return count


@contextlib.contextmanager
def busy_cores(count: int, *, own_session: bool = True) -> Iterator[list[int]]:
    """Run a program with `count` busy processes, and yield its PID.

    In its own session, Linux gives it half of each core. Otherwise each of its processes gets as much as a member.
    """
    if not count:
        yield []
        return
    program = f"import os\nany(os.fork() == 0 for _ in range({count - 1}))\nwhile True: pass"
    with subprocess.Popen(
        [sys.executable, "-c", program], start_new_session=own_session, process_group=None if own_session else 0
    ) as process:
        try:
            yield [process.pid]
        finally:
            os.killpg(process.pid, signal.SIGKILL)


def measure(members: int, rounds: int) -> Iterator[Measurement]:
    """Start a swarm, and measure `rounds` rounds on free cores and then as many on busy cores."""
    with running_swarm(members, 2 * rounds + WARM_UP + SPARE_ROUNDS) as swarm:
        started_at = time.monotonic()
        swarm.wait(1)
        start = time.monotonic() - started_at
        swarm.wait(WARM_UP)
        for busy in (False, True):
            first = WARM_UP + 1 + rounds * busy
            with busy_cores(len(os.sched_getaffinity(0)) * busy) as busy_pids:
                yield _measure_rounds(swarm, range(first, first + rounds), busy_pids, start)


def _measure_rounds(swarm: Swarm, rounds: range, busy_pids: list[int], start: float) -> Measurement:
    pids = [pid for name, pid in swarm.pids.items() if name != CHAIN]
    background_load = BackgroundLoad()
    before = _totals(swarm, pids)
    times = [time.monotonic()]
    members = len(pids)
    for number in rounds:
        swarm.wait(number)
        times.append(time.monotonic())
    cpu, chain_cpu, messages, size = ((b - a) / len(rounds) for a, b in zip(before, _totals(swarm, pids), strict=True))
    others = background_load.share() + cpu_seconds(busy_pids) / (times[-1] - times[0])
    sockets = connections(pids)
    seconds = statistics.median(b - a for a, b in pairwise(times))
    merged = swarm.merged(rounds)
    return Measurement(
        members, bool(busy_pids), start, seconds, statistics.mean(merged), merged.count(0), cpu / members, chain_cpu,
        sockets / members, messages / members, size / members / 1000, others,
    )  # fmt: skip


def _totals(swarm: Swarm, pids: list[int]) -> tuple[float, ...]:
    return cpu_seconds(pids), cpu_seconds([swarm.pids[CHAIN]]), *read_traffic()


_COLUMNS = {
    "members": "{0.members}", "busy cores": "{0.busy}", "first merge s": "{0.start:.0f}", "round s": "{0.seconds:.2f}",
    "updates": "{0.updates:.1f}", "CPU s": "{0.cpu:.3f}", "chain CPU s": "{0.chain_cpu:.2f}",
    "connections": "{0.connections:.0f}", "messages": "{0.messages:.0f}", "   kB": "{0.kilobytes:.0f}",
    "other load": "{0.others:.2f}",
}  # fmt: skip


def bounds(results: Mapping[tuple[int, bool], Measurement]) -> Iterator[tuple[str, float, float]]:
    """Yield the description, measured value and upper bound of each check that applies to `results`."""
    base = results.get((BASELINE_MEMBERS, False))
    for (members, busy), swarm in results.items():
        label = f"{members} members{' on busy cores' * busy}"
        yield f"{label}, aborted rounds", swarm.aborted, 0
        yield f"{label}, updates left out of a merge", members - swarm.updates, 0
        if busy and (unloaded := results.get((members, False))) is not None:
            yield f"{label}, CPU time relative to free ones", swarm.total_cpu / unloaded.total_cpu, MAX_CPU_RATIO
        if base is not None and members in MAX_SLOWDOWN:
            yield (
                f"{label}, round time relative to {BASELINE_MEMBERS} members",
                swarm.seconds / base.seconds,
                MAX_SLOWDOWN[members] * MAX_BUSY_SLOWDOWN**busy,
            )
        if busy and members in MAX_SLOWDOWN and (unloaded := results.get((members, False))) is not None:
            yield f"{label}, round time relative to free ones", swarm.seconds / unloaded.seconds, MAX_BUSY_SLOWDOWN


def main() -> int:
    """Print the measurements, and return 1 if one exceeds its bound."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.speed.many_members",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--members", type=int, nargs="+", default=[12, 24, 48, 64])
    parser.add_argument(
        "--rounds", type=int, default=5, help=f"timed rounds on free and on busy cores, after {WARM_UP} to warm up"
    )
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    enter_network()
    run("ip", "link", "set", "lo", "up")
    results: dict[tuple[int, bool], Measurement] = {}
    if not args.json:
        print("  ".join(_COLUMNS))
    for swarm in (swarm for members in args.members for swarm in measure(members, args.rounds)):
        results[swarm.members, swarm.busy] = swarm
        row = "  ".join(form.format(swarm).rjust(len(title)) for title, form in _COLUMNS.items())
        print(json.dumps(asdict(swarm)) if args.json else row, flush=True)
    checks = [*bounds(results)]
    for description, value, limit in checks:
        print(
            f"{'passed' if value <= limit else 'FAILED'}  {description}: {value:.3g}, at most {limit:g}",
            file=sys.stderr,
        )
    return int(any(value > limit for _, value, limit in checks))


if __name__ == "__main__":
    sys.exit(main())
