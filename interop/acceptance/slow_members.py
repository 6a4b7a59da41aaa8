"""Members of different speeds train together: `make accept-slow`.

It takes half an hour, or less with ARGS="--interval 20 --mb 3". Of three members, one has a slow link and one trains
slowly. Each must be in a third of the merges, and all must end with the last model. Learners sleep instead of
computing. The requirements are those of `benchmarks.support.links`.
"""

import argparse
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import trio

from benchmarks.support.links import Links, enter_network
from interop.support.linked_members import Members, chain_at_bridge, history, run_and_report
from swarmp2p.core.config import PeerSettings
from swarmp2p.core.contract_events import Merged, Opened, SwarmContractEvent, Updated
from swarmp2p.testing.local_swarm import local_swarm

NAMES = FAST, SLOW_LINK, SLOW_TRAINER = "fast", "slow-link", "slow-trainer"
BATCHES = 40
"""The number of batches per interval."""
FAST_LINK = 1000.0
"""Mbit/s."""
SHARE = 1 / 3
"""The minimum fraction of merges that must include each member."""


@dataclass(frozen=True)
class Setting:
    """The parameters of a run."""

    interval: float
    """Seconds that the fast member takes for an interval."""
    mb: float
    mbit: float
    """The speed of the slow link in Mbit/s."""
    slower: float
    """The slow trainer's slowdown factor."""
    rounds: int
    minutes: float
    """The run's timeout."""

    @property
    def elements(self) -> int:
        """The number of float32 weights."""
        return int(self.mb * 1e6 / 4)


def report(
    records: Sequence[SwarmContractEvent], indexes: Mapping[str, int], heads: Mapping[str, str], rounds: int
) -> list[str]:
    """Print the members of each merge, and return the failures."""
    merges = [record for record in records if isinstance(record, Merged)]
    updates = {(record.round, record.index): record for record in records if isinstance(record, Updated)}
    opened = {record.round: record.block_timestamp for record in records if isinstance(record, Opened)}
    for merge in merges:
        began = opened[merge.round]
        shown = [
            f"{name} with {updates[merge.round, index].weight} at {updates[merge.round, index].block_timestamp - began} s"
            for name, index in indexes.items()
            if merge.included >> index & 1
        ]
        print(f"round {merge.round}: {', '.join(shown)}; merged at {merge.block_timestamp - began} s")
    wrong = [] if len(merges) == rounds else [f"{len(merges)} of {rounds} rounds merged"]
    for name, index in indexes.items():
        count = sum(merge.included >> index & 1 for merge in merges)
        print(f"{name}: in {count} of {len(merges)} merges, ended with {heads[name] or 'no model'}")
        if count < SHARE * len(merges):
            wrong.append(f"{name} was in too few merges")
    return wrong if len(set(heads.values())) == 1 and all(heads.values()) else [*wrong, "not all have the last model"]


def run(setting: Setting, folder: Path) -> list[str]:
    """Run one swarm to its end, and return the failures."""
    with ExitStack() as stack:
        links = Links(len(NAMES), FAST_LINK)
        stack.callback(links.close)
        links.rate(NAMES.index(SLOW_LINK), setting.mbit)
        url = stack.enter_context(chain_at_bridge(folder))
        model = {"mean": np.zeros(setting.elements, np.float32)}
        scale = setting.interval / 120
        timing: dict[str, Any] = {
            "interval_seconds": setting.interval, "grace": round(60 * scale), "collect_timeout": round(600 * scale),
            "merge_timeout": round(600 * scale), "offline_grace": 8, "settings": PeerSettings(),
        }  # fmt: skip
        swarm = stack.enter_context(
            local_swarm(
                model,
                NAMES,
                rounds=setting.rounds,
                sync_interval=BATCHES,
                folder=folder,
                rpc=url,
                metric="accuracy",
                **timing,
            )
        )
        naps = {name: setting.interval / BATCHES * (setting.slower if name == SLOW_TRAINER else 1) for name in NAMES}
        members = Members(swarm, links, naps, setting.elements)
        stack.callback(members.close)
        members.wait(60 * setting.minutes)
        return report(*trio.run(history, swarm, NAMES), {name: members.head(name) for name in NAMES}, setting.rounds)


def main() -> int:
    """Return 0 if all checks pass."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--interval", type=float, default=120, help="seconds that the fast member trains")
    parser.add_argument("--mb", type=float, default=20, help="size of the model in megabytes")
    parser.add_argument("--mbit", type=float, default=2, help="rate of the slow link in Mbit/s")
    parser.add_argument("--slower", type=float, default=20, help="how many times slower the slow member trains")
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--minutes", type=float, default=60, help="after which the run has failed")
    parser.add_argument("--folder", type=Path, help="where everything is kept  [default: a temporary one]")
    arguments = vars(parser.parse_args())
    enter_network()
    kept = arguments.pop("folder")
    return run_and_report(lambda folder: run(Setting(**arguments), folder), kept)


if __name__ == "__main__":
    sys.exit(main())
