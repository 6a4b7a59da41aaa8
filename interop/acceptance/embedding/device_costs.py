"""Measures the traffic, writes, CPU time and memory of five example nodes, first all on and then with three off."""

import argparse
import compileall
import itertools
import os
import re
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import numpy as np

from examples.node.simulate_readings import readings
from interop.acceptance.embedding.example_nodes import prepare_device, prepare_founder, read_memory, start_device
from interop.acceptance.embedding.hosts import firewalled_sites
from interop.support.cli_runner import edit
from tools.revisions import ROOT

NAMES = [f"device-{number}" for number in range(1, 6)]
SWITCHED_OFF = NAMES[2:]
AFTER_MERGE = 40.0
BEFORE_TRAINING = 5.0
"""The seconds at both ends of a pause that count as part of the round."""
MAX_IDLE_MB_PER_HOUR = 0.3
MAX_MEMORY_MB = 135
MERGE = r"round number \d+ merged \S+ included (\d+) "


def read_counters(device):
    """Return the time, and the bytes in and out, bytes written and CPU seconds so far."""
    process = Path(f"/proc/{device.process.pid}")
    interface = (process / "net/dev").read_text().split("eth0:")[1].split()
    written = re.search(r"(?m)^write_bytes: (\d+)", (process / "io").read_text())[1]
    ticks = sum(map(int, (process / "stat").read_text().rpartition(")")[2].split()[11:13]))
    return time.monotonic(), int(interface[0]) + int(interface[8]), int(written), ticks / os.sysconf("SC_CLK_TCK")


def wait_for_merge(device):
    """Return the number of updates in the device's next merged model."""
    seen = len(re.findall(MERGE, device.said))
    return int(device.until(rf"(?s)\A(?>.*?{MERGE}){{{seen + 1}}}")[1])


def measure(devices, feed, every, rounds):
    """Starting right after a merge, return the devices' counters for the idle time and for the whole time."""

    def sample():
        return np.array([read_counters(device) for device in devices.values()])

    start = sample()
    idle = np.zeros_like(start)
    for _ in range(rounds):
        time.sleep(AFTER_MERGE)
        feed()
        before = sample()
        time.sleep(every - AFTER_MERGE - BEFORE_TRAINING)
        pause = sample() - before
        idle += pause
        rates = ", ".join(f"{traffic / seconds * 3600 / 1e6:.3f}" for seconds, traffic, *_ in pause)
        print(f"Idle traffic of each device in this pause: {rates} MB per hour", flush=True)
        included = wait_for_merge(devices[NAMES[0]])
        assert included == len(devices), f"Only {included} of {len(devices)} devices took part in a round."
    return idle, sample() - start


def report(devices, idle, whole, rounds):
    """Print a table, and return whether every device is within the bounds."""
    print(f"\n{len(devices)} devices on, {rounds} rounds in {whole[0, 0] / 60:.1f} minutes\n")
    print("| Device | Idle, per hour | Per round | In all, per hour | Peak memory |\n|---|---|---|---|---|")
    passed = True
    for (name, device), quiet, total in zip(devices.items(), idle, whole, strict=True):
        costs = quiet / quiet[0] * 3600, (total - quiet) / rounds, total / total[0] * 3600
        cells = [
            f"{traffic / 1e6:.3f} MB traffic, {written / 1e6:.2f} MB written, {cpu:.1f} s CPU"
            for _, traffic, written, cpu in costs
        ]
        memory, _ = read_memory(device)
        print(f"| {name} | {' | '.join(cells)} | {memory:.1f} MB |", flush=True)
        passed &= costs[0][1] / 1e6 <= MAX_IDLE_MB_PER_HOUR and memory <= MAX_MEMORY_MB
    return passed


def measure_fleet(every, rounds, relayed):
    """Print the costs before and after the power cut, and return whether they are within the bounds."""
    compileall.compile_dir(ROOT / "swarmp2p", quiet=1)  # Compiling on import would count as a node's memory.
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        hosts = ["founder", *NAMES]
        prepare_founder(stack, folder / "founder", rounds='"unlimited"', initial=len(NAMES))
        edit(folder / "founder/draft.toml", "grace = 10", f"every = {every}")
        for number, name in enumerate(NAMES):
            settings = prepare_device(folder / name, number) / "node.conf"
            edit(settings, "127.0.0.1:0", "0.0.0.0:4001")
            edit(settings, "=learner:MachineState", "=learner:NewReadings")
        sites, cut_cable = firewalled_sites(stack, folder, hosts, hosts[:1] if relayed else hosts)
        sites["founder"].start("fleet", "--devices", len(NAMES), "--listen", "10.7.0.1:4001").until("are in tickets/")
        devices = {}
        for name in NAMES:
            (folder / name / "device.ticket").write_text((folder / f"founder/tickets/{name}.ticket").read_text())
            devices[name] = start_device(stack, folder / name, within=sites[name].within)
        seeds = itertools.count(len(NAMES))

        def feed():
            for name in devices:
                with (folder / name / "readings.csv").open("a") as file:
                    print("", *readings(next(seeds))[:30], sep="\n", file=file)

        wait_for_merge(devices[NAMES[0]])
        passed = report(devices, *measure(devices, feed, every, rounds), rounds)
        for name in SWITCHED_OFF:  # As in a power cut, the connections are not closed.
            cut_cable(name)
            devices.pop(name).kill()
        passed &= report(devices, *measure(devices, feed, every, rounds), rounds)
    return passed


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--every", type=int, default=300, help="the pause between rounds in seconds, at least 60")
    parser.add_argument("--rounds", type=int, default=2, help="the rounds with all on, and again with three off")
    parser.add_argument("--relayed", action="store_true", help="close the devices' ports, so that the founder relays")
    options = parser.parse_args()
    if options.every < 60 or options.rounds < 1:
        parser.error("--every must be at least 60, and --rounds at least 1")
    if not measure_fleet(options.every, options.rounds, options.relayed):
        sys.exit(
            f"A device exceeds {MAX_IDLE_MB_PER_HOUR} MB of idle traffic per hour or {MAX_MEMORY_MB} MB of memory."
        )


if __name__ == "__main__":
    main()
