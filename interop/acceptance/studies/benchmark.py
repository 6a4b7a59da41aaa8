"""The cost of a site's service: the gap between runs, its idle load, and its growth over many runs.

    python -m interop.acceptance.studies.benchmark [--runs 50] [--sites 2]

The sites are real `swarmp2p serve` processes on loopback, which train the NumPy template in the sandbox. The command
fails if a figure exceeds its bound, so run it on an otherwise idle machine.
"""

import argparse
import os
import signal
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from interop.support.study_sites import Consortium, Hospital
from swarmp2p.core.contract_events import Stopped, Updated
from swarmp2p.studies.results.run_folder import RunFolder
from swarmp2p.studies.state import RunState

MAX_GAP_SECONDS, MAX_IDLE_MB, MAX_IDLE_CPU_PERCENT, MAX_GROWTH = 15.0, 200.0, 1.0, 0.1
SETTLING_SECONDS, IDLE_SECONDS = 12.0, 30.0
"""The pause in which idle threads end, and the length of an idle measurement."""


@dataclass(frozen=True, slots=True)
class IdleCost:
    """The resources that an idle service uses."""

    megabytes: float
    descriptors: int
    cpu_percent: float


def _cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def measure_idle(sites: list[Hospital]) -> list[IdleCost]:
    """Measure all services at the same time. None of them may have a child process."""
    pids = [site.service.process.pid for site in sites if site.service is not None]
    time.sleep(SETTLING_SECONDS)
    before = [*map(_cpu_seconds, pids)]
    time.sleep(IDLE_SECONDS)
    if any(path.read_text() for pid in pids for path in Path(f"/proc/{pid}/task").glob("*/children")):
        raise SystemExit("A service that should be idle still has a child process.")
    return [
        IdleCost(
            int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 1e6,
            len(os.listdir(f"/proc/{pid}/fd")),
            100 * (_cpu_seconds(pid) - cpu) / IDLE_SECONDS,
        )
        for pid, cpu in zip(pids, before, strict=True)
    ]


def first_update_and_stop(run: RunState) -> tuple[int, int]:
    """Return the block times at which a run's first update was submitted, and at which its swarm stopped."""
    record = None if run.finished is None else RunFolder(run.finished).record()
    if record is None:
        raise SystemExit(f"The run {run.title} did not finish.")
    events = record.history.records
    return (
        next(event.block_timestamp for event in events if isinstance(event, Updated)),
        next(event.block_timestamp for event in events if isinstance(event, Stopped)),
    )


def measure(runs: int, site_count: int) -> dict[str, tuple[float, float]]:
    """Run a study, and return each figure with its bound."""
    with tempfile.TemporaryDirectory(prefix="studies-") as folder, ExitStack() as stack:
        consortium = Consortium(stack, Path(folder), [f"site{index}" for index in range(site_count)], namespaces=False)
        proposer, *others = sites = consortium.sites
        consortium.found_and_serve()
        consortium.propose(proposer, "first", rounds=1)
        consortium.approve("first", others)
        consortium.wait_for_results("first", sites)
        before = measure_idle(sites)
        consortium.propose(proposer, "many", study=f"[grid]\nseed = {[*range(runs)]}\n", rounds=1)
        consortium.approve("many", others)
        study = consortium.wait_for_results("many", sites, limit=120.0 * runs)
        after = measure_idle(sites)
        gaps = [start - stop for (_, stop), (start, _) in pairwise(map(first_update_and_stop, study.runs))]
    pairs = [*zip(before, after, strict=True)]
    return {
        f"longest gap between runs (s; median {statistics.median(gaps):g})": (max(gaps), MAX_GAP_SECONDS),
        "idle memory (MB)": (max(cost.megabytes for cost in (*before, *after)), MAX_IDLE_MB),
        "idle CPU (% of a core)": (max(cost.cpu_percent for cost in (*before, *after)), MAX_IDLE_CPU_PERCENT),
        "growth of memory": (max(last.megabytes / first.megabytes - 1 for first, last in pairs), MAX_GROWTH),
        "growth of open descriptors": (
            max(last.descriptors / first.descriptors - 1 for first, last in pairs),
            MAX_GROWTH,
        ),
    }


def main() -> None:
    """Run the benchmark, and print each figure beside its bound."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=50, help="the number of runs in the study")
    parser.add_argument("--sites", type=int, default=2, help="the number of sites, which share this machine")
    options = parser.parse_args()
    # A background job ignores Ctrl-C, and `swarmp2p open` would inherit that and never stop.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    figures = measure(options.runs, options.sites)
    print(f"{options.runs} runs with {options.sites} sites. Each figure is that of the worst site.")
    for name, (value, bound) in figures.items():
        print(f"{name:<45} {value:>8.3g}   (bound: {bound:g})")
    sys.exit(any(value > bound for value, bound in figures.values()))


if __name__ == "__main__":
    main()
