"""Swarms of more and more members on this machine, one after the other: how long a round takes, and what it costs a member.

They are those of `many_rounds`, in a network of their own, where the system counts all that is sent: among members, and to
and from the chain. A message is one write to a connection: a request, an answer, a part of a handshake.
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

from benchmarks.speed.many_rounds import CHAIN, SPARE, WARM_UP, Swarm, running
from benchmarks.support.links import enter_network, run
from benchmarks.support.processes import Bystanders, cpu_seconds

BASE = 12
"""Members of the swarm that the others are held against."""
SLOWER = {24: 4}
"""Times that a round of so many members may take at most of one of `BASE`."""
BUSY = 3
"""Times as long that these may take beside a program that computes on all cores."""
MAX_CPU_RATIO = 1.5
"""The most CPU time that the same work may take on busy cores, relative to free ones."""


@dataclass(frozen=True)
class Measured:
    """One swarm. What a round costs is the mean of members and rounds."""

    members: int
    busy: bool
    """Beside a program that computes on all cores."""
    start: float
    """Seconds from the founding until all have the first merge."""
    seconds: float
    """Of a round, the median."""
    updates: float
    """In a merge."""
    aborted: int
    cpu: float
    chain_cpu: float
    connections: float
    messages: float
    kilobytes: float
    others: float
    """Cores that other programs took."""

    @property
    def total_cpu(self) -> float:
        """The CPU seconds of a round, for all members and the chain."""
        return self.members * self.cpu + self.chain_cpu


def sent() -> tuple[int, int]:
    """Messages and bytes in this network so far."""
    names, counts = (line.split() for line in Path("/proc/net/netstat").read_text().splitlines()[:2])
    (loopback,) = (line for line in Path("/proc/net/dev").read_text().splitlines() if line.split()[0] == "lo:")
    return int(counts[names.index("TCPOrigDataSent")]), int(loopback.split()[1])


def connections(pids: list[int]) -> int:
    """Those of TCP that these processes have, each counted at both its ends."""
    established = {
        line.split()[9] for line in Path("/proc/net/tcp").read_text().splitlines() if line.split()[3] == "01"
    }
    count = 0
    for descriptor in (each for pid in pids for each in Path(f"/proc/{pid}/fd").iterdir()):
        with contextlib.suppress(FileNotFoundError):
            count += os.readlink(descriptor).removeprefix("socket:[").removesuffix("]") in established
    return count


@contextlib.contextmanager
def cores_taken(count: int, *, own_session: bool = True) -> Iterator[list[int]]:
    """Run a program with `count` busy processes, and yield its PID.

    In its own session, Linux gives it half of each core. Otherwise each of its processes gets as much as a member.
    """
    if not count:
        yield []
        return
    program = f"import os\nany(os.fork() == 0 for _ in range({count - 1}))\nwhile True: pass"
    with subprocess.Popen(
        [sys.executable, "-c", program], start_new_session=own_session, process_group=None if own_session else 0
    ) as taker:
        try:
            yield [taker.pid]
        finally:
            os.killpg(taker.pid, signal.SIGKILL)


def measure(members: int, rounds: int) -> Iterator[Measured]:
    """Run a swarm from its start: so many rounds on free cores, and as many on taken ones."""
    with running(members, 2 * rounds + WARM_UP + SPARE) as swarm:
        begun = time.monotonic()
        swarm.wait(1)
        start = time.monotonic() - begun
        swarm.wait(WARM_UP)
        for busy in (False, True):
            first = WARM_UP + 1 + rounds * busy
            with cores_taken(len(os.sched_getaffinity(0)) * busy) as takers:
                yield _measured(swarm, range(first, first + rounds), takers, start)


def _measured(swarm: Swarm, rounds: range, takers: list[int], start: float) -> Measured:
    pids = [pid for name, pid in swarm.pids.items() if name != CHAIN]
    bystanders, before, times, members = Bystanders(), _totals(swarm, pids), [time.monotonic()], len(pids)
    for number in rounds:
        swarm.wait(number)
        times.append(time.monotonic())
    cpu, chain_cpu, messages, size = ((b - a) / len(rounds) for a, b in zip(before, _totals(swarm, pids), strict=True))
    others, linked = bystanders.share() + cpu_seconds(takers) / (times[-1] - times[0]), connections(pids)
    seconds, merged = statistics.median(b - a for a, b in pairwise(times)), swarm.merged(rounds)
    return Measured(
        members, bool(takers), start, seconds, statistics.mean(merged), merged.count(0), cpu / members, chain_cpu,
        linked / members, messages / members, size / members / 1000, others,
    )  # fmt: skip


def _totals(swarm: Swarm, pids: list[int]) -> tuple[float, ...]:
    return cpu_seconds(pids), cpu_seconds([swarm.pids[CHAIN]]), *sent()


_COLUMNS = {
    "members": "{0.members}", "cores taken": "{0.busy}", "first merge s": "{0.start:.0f}", "round s": "{0.seconds:.2f}",
    "updates": "{0.updates:.1f}", "CPU s": "{0.cpu:.3f}", "chain's": "{0.chain_cpu:.2f}",
    "connections": "{0.connections:.0f}", "messages": "{0.messages:.0f}", "   kB": "{0.kilobytes:.0f}",
    "others' cores": "{0.others:.2f}",
}  # fmt: skip


def bounds(found: Mapping[tuple[int, bool], Measured]) -> Iterator[tuple[str, float, float]]:
    """What is bounded, as far as it was measured: its name, what it is, and what it may be."""
    base = found.get((BASE, False))
    for (members, busy), swarm in found.items():
        which = f"{members} members{' on taken cores' * busy}"
        yield f"{which}, aborted rounds", swarm.aborted, 0
        yield f"{which}, updates left out of a merge", members - swarm.updates, 0
        if busy and (calm := found.get((members, False))) is not None:
            yield f"{which}, CPU time relative to free ones", swarm.total_cpu / calm.total_cpu, MAX_CPU_RATIO
        if base is not None and members in SLOWER:
            yield f"{which}, a round by one of {BASE}", swarm.seconds / base.seconds, SLOWER[members] * BUSY**busy
        if busy and members in SLOWER and (calm := found.get((members, False))) is not None:
            yield f"{which}, a round by one on free ones", swarm.seconds / calm.seconds, BUSY


def main() -> int:
    """The exit code is 1 if something is above its bound."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.speed.many_members", description=__doc__)
    parser.add_argument("--members", type=int, nargs="+", default=[12, 24, 48, 64])
    parser.add_argument(
        "--rounds", type=int, default=5, help=f"that count on free cores, and on taken ones, after {WARM_UP} to warm up"
    )
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    enter_network()
    run("ip", "link", "set", "lo", "up")
    found: dict[tuple[int, bool], Measured] = {}
    if not args.json:
        print("  ".join(_COLUMNS))
    for swarm in (swarm for members in args.members for swarm in measure(members, args.rounds)):
        found[swarm.members, swarm.busy] = swarm
        row = "  ".join(form.format(swarm).rjust(len(title)) for title, form in _COLUMNS.items())
        print(json.dumps(asdict(swarm)) if args.json else row, flush=True)
    held = [*bounds(found)]
    for what, value, most in held:
        print(f"{'passed' if value <= most else 'FAILED'}  {what}: {value:.3g}, at most {most:g}", file=sys.stderr)
    return int(any(value > most for _, value, most in held))


if __name__ == "__main__":
    sys.exit(main())
