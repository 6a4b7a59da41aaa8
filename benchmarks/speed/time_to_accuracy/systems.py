"""The start of each system's six sites. They wait before their first batch, and run until the `ExitStack` ends."""

import json
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.speed.compare import averagers
from benchmarks.speed.compare.deployments.apps.workload import Workload
from benchmarks.speed.compare.deployments.deployment import APPS, Scenario
from benchmarks.speed.compare.deployments.flower import Flower
from benchmarks.speed.networks.hosts import Hosts
from benchmarks.speed.time_to_accuracy.tasks import SITES
from benchmarks.support.processes import WAIT_TIMEOUT, Processes

DELAY = 0.02
MAX_FLOWER_ROUNDS = 1000
HIVEMIND_SHUTDOWN_TIMEOUT = 4.0


@dataclass(frozen=True)
class Settings:
    """A system's settings. The default number of batches per round is swarmp2p's."""

    batches: int = 20
    momentum: float = 0.0
    is_tuned: bool = False


class Sites(Processes):
    """The processes that train, one on each host."""

    def __init__(self, hosts: Hosts, folder: Path) -> None:
        super().__init__()
        self.hosts = hosts
        self.folder = folder

    def add(self, index: int, python: str | Path, module: str, **options: Any) -> None:
        options |= {"index": index, "sites": SITES, "address": self.hosts.address(index), "folder": str(self.folder)}
        command = [str(python), "-W", "ignore", "-m", f"{__package__}.{module}", json.dumps(options)]
        self.start(f"site{index}", [*self.hosts.within(index), *command])

    def read_first_message(self, index: int) -> dict[str, Any]:
        self.wait(f"the start of site {index}", partial(self.has_messages, f"site{index}"))
        return self.messages()[f"site{index}"][0]


class LearningFlower(Flower):
    sources = (Path(__file__).with_name("flower_app.py"), APPS / "flower_polling.py", APPS / "workload.py")


def start_swarm(sites: Sites, settings: Settings, stack: ExitStack) -> None:
    sites.add(0, sys.executable, "swarm_member", terms={"sync_interval": settings.batches} if settings.is_tuned else {})
    for index, ticket in enumerate(sites.read_first_message(0)["tickets"], start=1):
        sites.add(index, sys.executable, "swarm_member", ticket=ticket)


def start_flower(sites: Sites, settings: Settings, stack: ExitStack) -> None:
    (sites.folder / "flower.json").write_text(json.dumps(asdict(settings)))
    for index in range(SITES):
        sites.add(index, sys.executable, "training", batches=settings.batches)
    for index in range(SITES):
        sites.read_first_message(index)
    scenario = Scenario(
        members=SITES, mib=0, mbit=sites.hosts.network.link.up, server_mbit=None, rounds=MAX_FLOWER_ROUNDS, f=0,
        round_trip=2 * DELAY, timeout=WAIT_TIMEOUT,
    )  # fmt: skip
    workload = Workload(str(sites.folder), SITES, scenario.mib, scenario.rounds)
    codec = "float16" if settings.is_tuned else "float32"
    stack.enter_context(closing(LearningFlower(sites.hosts, scenario, workload, codec, durable=False))).start()


def start_hivemind(sites: Sites, settings: Settings, stack: ExitStack) -> None:
    def shut_down() -> None:  # Killed peers would leak their tensors in shared memory.
        sites.end_input()
        with suppress(subprocess.TimeoutExpired):
            sites.wait_for_end(HIVEMIND_SHUTDOWN_TIMEOUT)

    stack.callback(shut_down)
    matchmaking = averagers.MATCHMAKING_SECONDS + averagers.MATCHMAKING_ROUND_TRIPS * 2 * DELAY
    options = {**asdict(settings), "matchmaking": matchmaking}
    for index in range(SITES):
        sites.add(index, averagers.PYTHON, "hivemind_member", **options)
    averagers.connect_peers(sites)


SYSTEMS: dict[str, Callable[[Sites, Settings, ExitStack], None]] = {
    "swarmp2p": start_swarm,
    "flower": start_flower,
    "flower-tuned": start_flower,
    "hivemind": start_hivemind,
    "hivemind-tuned": start_hivemind,
}
