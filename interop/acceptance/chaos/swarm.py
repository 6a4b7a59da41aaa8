"""A swarm whose members, and whose chain, are processes on hosts of their own."""

import json
import shutil
import signal
import time
from pathlib import Path
from typing import Any

from benchmarks.support.links import BRIDGE_ADDRESS
from interop.acceptance.chaos.hosts import Disk, Hosts
from interop.acceptance.chaos.preloaded import TICK, Clock, Preloaded, Process
from interop.support.mean_learner import genesis
from swarmp2p.core.config import PeerSettings
from swarmp2p.testing.local_swarm import local_swarm

NAMES = ("alice", "bob", "carol", "dave", "erin")
CHAIN_PORT = 8545
URL = f"http://{BRIDGE_ADDRESS}:{CHAIN_PORT}"
ROUNDS = 8
PEER_SETTINGS = PeerSettings(leader_timeout=3.0, fetch_timeout=2.0, slack=0.5, stagger=0.2, announce_interval=0.5)
DISK = 32
"""Megabytes of each member's disk."""
PAUSE = "0.3"
"""Seconds that an interval of training takes."""
READY = 60.0
"""Seconds that the chain may take to start."""


class ChaosSwarm:
    """A swarm of the first `members` of `NAMES`. Methods identify a member by its index."""

    def __init__(self, folder: Path, members: int, hosts: Hosts, preloaded: Preloaded) -> None:
        self.names = NAMES[:members]
        self.hosts = hosts
        self.folder = folder
        self._preloaded = preloaded
        self._members: dict[int, Process] = {}
        shutil.copytree(_founded(folder.parent / f"founded-{members}", members, preloaded), folder)
        self.clocks = [Clock(folder / f"{name}.clock") for name in self.names]
        self.disks: list[Disk] = []
        self.homes: list[Path] = []
        """Each home is on its member's own disk."""
        for name in self.names:
            founded = (folder / name).rename(folder / f"{name}.founded")
            self.disks.append(Disk(folder / name, DISK))
            self.homes.append(Path(shutil.move(founded, folder / name / "home")))
        self.start_chain()

    def start_chain(self) -> None:
        self._chain = _chain(self.folder, self._preloaded)

    def kill_chain(self) -> None:
        self._chain.kill()

    def start(self, member: int) -> None:
        name = self.names[member]
        self._members[member] = self._preloaded.run(
            "run", "swarm.toml", "interop.support.mean_learner:MeanLearner", "--home", str(self.homes[member]),
            "--invitation", f"{name}.invitation.json", "--listen", f"/ip4/{self.hosts.address(member)}/tcp/4001", "--json",
            folder=self.folder, log=self.folder / f"{name}.log",
            network=self.hosts.network(member), clock=self.clocks[member], DATUM=str(member), PAUSE=PAUSE,
        )  # fmt: skip

    def kill(self, member: int) -> None:
        self._members[member].kill()

    def send(self, member: int, number: signal.Signals) -> None:
        self._members[member].send(number)

    def command(self, *arguments: str, seconds: float) -> tuple[int | None, str]:
        """Run a command on the chain's host, and return its exit code (None on timeout) and output."""
        log = self.folder / f"command-{time.time_ns()}.log"
        process = self._preloaded.run(*arguments, folder=self.folder, log=log)
        code = process.wait(seconds)
        process.kill()
        return code, log.read_text() + Path(f"{log}.err").read_text()

    def said(self, member: int, kind: str) -> list[dict[str, Any]]:
        """Return the JSON events of this kind that the member has printed."""
        log = self.folder / f"{self.names[member]}.log"
        lines = log.read_text().splitlines() if log.exists() else []
        return [said for line in lines if line.startswith("{") and (said := json.loads(line))["kind"] == kind]

    def round(self) -> int:
        """Return the latest round that any member has applied."""
        return max((int(said["number"]) for member in self._members for said in self.said(member, "round")), default=0)

    def codes(self) -> list[int | None]:
        """Return the exit code of each member's latest process, or None for one that is running."""
        return [self._members[member].code() for member in sorted(self._members)]

    def close(self) -> None:
        for process in self._members.values():
            process.kill()
        self.kill_chain()
        for disk in self.disks:
            disk.close()


def _founded(folder: Path, members: int, preloaded: Preloaded) -> Path:
    """Return a folder with a newly founded swarm. It is cached, because founding is slow."""
    if not folder.exists():
        new = folder.with_suffix(".new")
        new.mkdir()
        chain = _chain(new, preloaded)
        with local_swarm(
            genesis(), NAMES[:members], rounds=ROUNDS, folder=new, rpc=URL, settings=PEER_SETTINGS, metric="accuracy"
        ):
            chain.kill()
        new.rename(folder)
    return folder


def _chain(folder: Path, preloaded: Preloaded) -> Process:
    """Start the folder's chain, and wait until it is ready."""
    log = folder / f"chain-{time.time_ns()}.log"
    arguments = ("chain", "--host", BRIDGE_ADDRESS, "--port", str(CHAIN_PORT), "--home", "chain", "--json")
    chain = preloaded.run(*arguments, folder=folder, log=log)
    end = time.monotonic() + READY
    while not (log.exists() and log.read_text()):
        if chain.code() is not None or time.monotonic() > end:
            raise SystemExit(f"the chain does not start: {Path(f'{log}.err').read_text()}")
        time.sleep(TICK)
    return chain
