"""Members far away train together: `make accept-far`. Ten minutes, on little computing; one case with ARGS=satellite.

    satellite    four members and the chain, 300 ms from each other one way; 2 % of the packets are lost each way
    mars         one member 40 minutes from three others and the chain, one way, in scaled time
    mars-group   two members as far from two others and the chain, and near each other

Manifests have the lines of docs/guides/operations/scale-and-latency.md, and else the defaults. Every member has to be
in every merge, no round may be aborted, and all have to end with the last model. Needs what `benchmarks.support.links`
needs, and /dev/net/tun.
"""

import argparse
import math
import statistics
import subprocess
import sys
import time
import tomllib
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import trio

from benchmarks.support.links import Distance, Links, enter_network
from interop.support.linked_members import Members, chain_at_bridge, history, run_and_report
from swarmp2p.control.terms.manifest_schema import DEFAULT_TIMEOUTS
from swarmp2p.core.config import PeerSettings
from swarmp2p.core.contract_events import Merged, SwarmContractEvent
from swarmp2p.testing.local_swarm import local_swarm
from tests.reader.blocks import blocks_of

PAGE = Path(__file__).parents[2] / "docs/guides/operations/scale-and-latency.md"
NAMES = ("ann", "bob", "cem", "dee")
"""The first one founds the swarm."""
MBIT = 100.0
INTERVAL = 1.0
"""The training time per round in seconds."""
MARS = 40 * 60.0


@dataclass(frozen=True)
class Case:
    """The members' network distance and the model size."""

    distance: Distance
    """The distance before time scaling."""
    mb: float
    """The model size. It is small in scaled cases, because each doubling of TCP's window takes a round trip."""
    scaled: bool = False


CASES = {
    "satellite": Case(Distance(0.3, 0.02), mb=1.0),
    "mars": Case(Distance(MARS, away={3}), mb=0.01, scaled=True),
    "mars-group": Case(Distance(MARS, away={2, 3}), mb=0.01, scaled=True),
}


def lines_for(delay: float) -> dict[str, Any]:
    """Return the manifest settings that the manual recommends for a one-way delay in seconds."""
    parts = [tomllib.loads(block.body) for block in blocks_of(PAGE) if block.language == "toml"]
    (found,) = [part for part in parts if part["local"]["round_trip"] == 2 * delay]
    return found


def settings(lines: Mapping[str, Any], scale: float) -> dict[str, Any]:
    """Return the manifest fields for these settings, with their times divided by `scale`."""
    timing = dict(DEFAULT_TIMEOUTS)
    timing |= {name: math.ceil(seconds / scale) for name, seconds in lines.get("timing", {}).items()}
    settings = PeerSettings(**{name: seconds / scale for name, seconds in lines["local"].items()})
    return {**timing, "interval_seconds": INTERVAL, "settings": settings}


def report(
    records: Sequence[SwarmContractEvent],
    heads: Mapping[str, str],
    rounds: int,
    began: float,
    trip: float,
    scale: float,
) -> list[str]:
    """Print the round durations, and return the failures."""

    def shown(seconds: float) -> str:
        true = f", {seconds * scale / 3600:.1f} h in true time" if scale > 1 else ""
        return f"{seconds:.0f} s ({seconds / trip:.1f} round trips{true})"

    merges = [record for record in records if isinstance(record, Merged)]
    times = [later - earlier for earlier, later in pairwise([began, *(merge.block_timestamp for merge in merges)])]
    for merge, seconds in zip(merges, times, strict=True):
        since = " from the start" * (merge is merges[0])
        print(f"round {merge.round}: {merge.included.bit_count()} updates merged after {shown(seconds)}{since}")
    if times[1:]:
        print(f"a round after the first: {shown(statistics.median(times[1:]))}")
    print(f"ended with: {', '.join(sorted({head or 'no model' for head in heads.values()}))}")
    checks = {
        f"{len(merges)} of {rounds} rounds merged": len(merges) == rounds,
        "a round was aborted": all(merge.round == number for number, merge in enumerate(merges, 1)),
        "a merge left somebody out": all(merge.included.bit_count() == len(heads) for merge in merges),
        "not all have the last model": len(set(heads.values())) == 1 and all(heads.values()),
    }
    return [wrong for wrong, holds in checks.items() if not holds]


def run(case: Case, options: argparse.Namespace, folder: Path) -> list[str]:
    """Run one swarm to its end, and return the failures."""
    scale = options.scale if case.scaled else 1.0
    distance = replace(case.distance, delay=case.distance.delay / scale)
    terms = settings({"local": {}} if options.defaults else lines_for(case.distance.delay), scale)
    elements = int((options.mb or case.mb) * 1e6 / 4)
    print(f"{distance.delay:g} s one way{f' (1:{scale:g})' * case.scaled}, {100 * distance.loss:g} % lost")
    with ExitStack() as stack:
        links = Links(len(NAMES), MBIT, distance)
        stack.callback(links.close)
        url = stack.enter_context(chain_at_bridge(folder, terms["settings"].round_trip))
        model = {"mean": np.zeros(elements, np.float32)}
        swarm = stack.enter_context(
            local_swarm(model, NAMES, rounds=options.rounds, folder=folder, rpc=url, metric="accuracy", **terms)
        )
        began, members = time.time(), Members(swarm, links, dict.fromkeys(NAMES, INTERVAL), elements, logs=True)
        stack.callback(members.close)
        members.wait(60 * options.minutes)
        records, _ = trio.run(history, swarm, NAMES)
        heads = {name: members.head(name) for name in NAMES}
    print(f"packets: {links.delayed} delayed, {links.lost} lost")
    return report(records, heads, options.rounds, began, 2 * distance.delay, scale)


def run_all() -> int:
    """Run all cases in parallel, each in its own network."""
    command = [sys.executable, "-m", "interop.acceptance.high_latency", *sys.argv[1:]]
    running = {name: subprocess.Popen([*command, name], stdout=subprocess.PIPE, text=True) for name in CASES}
    for name, process in running.items():
        print(f"== {name}\n{process.communicate()[0]}", flush=True)
    return int(any(process.returncode for process in running.values()))


def main() -> int:
    """Return 0 if all checks pass."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("case", nargs="?", choices=CASES, help="default: all")
    parser.add_argument("--scale", type=float, default=1200, help="how many times shorter all times are on Mars")
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--mb", type=float, help="size of the model in megabytes  [default: 1, on Mars 0.01]")
    parser.add_argument("--defaults", action="store_true", help="without the manual's lines, to see what they are for")
    parser.add_argument("--minutes", type=float, default=30, help="after which the run has failed")
    parser.add_argument("--folder", type=Path, help="where everything is kept, logs too  [default: a temporary one]")
    options = parser.parse_args()
    if options.scale < 1 or options.rounds < 1:
        parser.error("--scale and --rounds are 1 or more")
    if options.case is None:
        return run_all()
    enter_network()
    return run_and_report(lambda folder: run(CASES[options.case], options, folder / options.case), options.folder)


if __name__ == "__main__":
    sys.exit(main())
