"""Measures three gateways that serve many light devices on loopback: `python -m benchmarks.speed.gateways`.

Each gateway is a process, and the founder also runs the embedded chain. A simulated device is a call of `check_in` with its
own home, key and TLS connections. It adds noise to the model. The fleet grows to each of the given sizes in turn. The new
devices check in once, and then about 500 devices from the whole fleet check in again.

CPU time is that of all three processes per update, including the rounds that they merge meanwhile. A first check-in also
trades the ticket. Memory is the largest anonymous memory of a process at the end, and disk is the size of all three homes.

The command fails if the gateways do not remember every device, or if a cost grows faster than the fleet.
"""

import argparse
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil

from benchmarks.speed.gateways import member
from benchmarks.speed.gateways.device import ROWS, run_device
from benchmarks.support.processes import BackgroundLoad, Processes, cpu_seconds, wait_until_quiet

RETURNING_DEVICES = 500
CONCURRENT_DEVICES = 4
CPU_AIM_MS = 30.0
NOISE_ALLOWANCE = 1.25
"""The factor by which a cost per device may rise before it counts as growing faster than the fleet."""


@dataclass(frozen=True)
class Costs:
    devices: int
    remembered: int
    first_ms: float
    later_ms: float
    memory_mb: float
    disk_mb: float
    rounds: int
    seconds: float

    def __str__(self) -> str:
        return (
            f"{self.devices:,} devices, {self.remembered:,} remembered: {self.first_ms:.1f} ms for a first update, "
            f"{self.later_ms:.1f} ms for a later one, {self.memory_mb:.0f} MB of memory, {self.disk_mb:.0f} MB of disk, "
            f"{self.rounds} rounds in {self.seconds:.0f} s"
        )


class Fleet:
    """The gateways in `folder`, and the devices that have checked in so far."""

    def __init__(self, folder: Path, elements: int, gateways: Processes, devices: ProcessPoolExecutor) -> None:
        self._folder = folder
        self._gateways = gateways
        self._check_in = partial(devices.map, partial(run_device, folder / "devices", elements))
        self._names = [f"gateway-{number}" for number in range(member.GATEWAYS)]
        self._size = 0
        founder, *others = self._names
        command = [sys.executable, "-m", member.__name__]
        gateways.start(founder, [*command, str(folder / founder), str(elements)])
        for name, ticket in zip(others, self._wait_for_tickets(event="founded"), strict=True):
            gateways.start(name, [*command, str(folder / name), str(elements), ticket])
        gateways.wait_for("the start", self._names, event="loaded")

    def _wait_for_tickets(self, **fields: object) -> list[str]:
        self._gateways.wait_for("the tickets", self._names[:1], **fields)
        tickets: list[str] = (self._gateways.first(self._names[0], **fields) or {})["tickets"]
        return tickets

    def _measure_cpu(self, numbers: Sequence[int], tickets: Sequence[str | None]) -> float:
        """Let devices check in, and return the gateways' milliseconds for each."""
        pids = self._gateways.pids
        before = cpu_seconds(pids)
        list(self._check_in(numbers, tickets))
        wait_until_quiet(pids, timeout=120)
        return 1000 * (cpu_seconds(pids) - before) / len(numbers)

    def _count_steps(self) -> int:
        return sum(message["event"] == "step" for message in self._gateways.messages()[self._names[0]])

    def _count_remembered_devices(self) -> int:
        self._gateways.release(f"[{self._size}, {self._size}]")
        self._gateways.wait_for("the count", self._names, event="issued")
        rows: int = sum((self._gateways.first(name, event="counted") or {})["rows"] for name in self._names)
        return rows // ROWS

    def grow_to(self, size: int) -> Costs:
        self._gateways.send(self._names[0], f"[{self._size}, {size}]")
        tickets = self._wait_for_tickets(event="issued", end=size)
        started_at, earlier_rounds = time.monotonic(), self._count_steps()
        first_ms = self._measure_cpu(range(self._size, size), tickets)
        returning = range(0, size, max(1, size // RETURNING_DEVICES))
        later_ms = self._measure_cpu(returning, [None] * len(returning))
        self._size = size
        memories = (psutil.Process(pid).memory_info() for pid in self._gateways.pids)
        files = (file for name in self._names for file in (self._folder / name).rglob("*") if file.is_file())
        return Costs(
            size,
            first_ms=first_ms,
            later_ms=later_ms,
            memory_mb=max(memory.rss - memory.shared for memory in memories) / 1e6,
            disk_mb=sum(file.stat().st_size for file in files) / 1e6,
            rounds=self._count_steps() - earlier_rounds,
            seconds=time.monotonic() - started_at,
            remembered=self._count_remembered_devices(),
        )


def find_faults(results: Sequence[Costs]) -> list[str]:
    first, last = results[0], results[-1]
    growth = last.devices / first.devices
    factors = {
        "The CPU time of a first update": last.first_ms / first.first_ms,
        "The CPU time of a later update": last.later_ms / first.later_ms,
        "The memory per device": last.memory_mb / first.memory_mb / growth,
        "The disk per device": last.disk_mb / first.disk_mb / growth,
    }
    faults = [f"{name} has grown {factor:.2f} times." for name, factor in factors.items() if factor > NOISE_ALLOWANCE]
    return faults + [
        f"{each.remembered:,} of {each.devices:,} devices count." for each in results if each.remembered != each.devices
    ]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("sizes", nargs="*", type=int, default=[1000, 10_000], help="the numbers of devices")
    parser.add_argument("--kb", type=float, default=120, help="the size of the float32 model")
    options = parser.parse_args()
    results = []
    load = BackgroundLoad()
    with (
        TemporaryDirectory(prefix="swarmp2p-bench-") as folder,
        closing(Processes()) as gateways,
        ProcessPoolExecutor(CONCURRENT_DEVICES) as devices,
    ):
        fleet = Fleet(Path(folder), round(options.kb * 250), gateways, devices)
        for size in sorted(options.sizes):
            results.append(fleet.grow_to(size))
            print(results[-1], flush=True)
        print(f"Other programs used {load.share():.2f} cores. The aim for 120 kB is {CPU_AIM_MS:g} ms per update.")
    faults = find_faults(results)
    print(*faults, sep="\n", file=sys.stderr)
    return int(bool(faults))


if __name__ == "__main__":
    sys.exit(main())
