"""The CPU time of the whole demo, including its start, on free cores and beside many busy processes.

The command fails if the busy processes raise the CPU time more than 1.5 times.
"""

import argparse
import os
import subprocess
import sys
import time

from benchmarks.speed.many_members import MAX_CPU_RATIO, busy_cores


def measure(members: int, rounds: int, busy: int) -> float:
    """Run the demo beside `busy` processes, and return the CPU seconds of all its processes."""
    command = [sys.executable, "-m", "swarmp2p", "demo", "--swarm-only", f"--peers={members}", f"--rounds={rounds}"]
    with busy_cores(busy, own_session=False):
        started_at = time.monotonic()
        before = os.times()
        subprocess.run(command, check=True, stdin=subprocess.DEVNULL, stdout=sys.stderr)
        after = os.times()
    cpu = after.children_user + after.children_system - before.children_user - before.children_system
    print(f"{busy} busy processes: {cpu:.0f} s of CPU time in {time.monotonic() - started_at:.0f} s", flush=True)
    return cpu


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.speed.busy_demo",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--members", type=int, default=16)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--busy", type=int, default=30)
    args = parser.parse_args()
    free, busy = (measure(args.members, args.rounds, count) for count in (0, args.busy))
    print(f"Ratio: {busy / free:.2f}, at most {MAX_CPU_RATIO:g}")
    return int(busy > MAX_CPU_RATIO * free)


if __name__ == "__main__":
    sys.exit(main())
