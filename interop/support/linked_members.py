"""Members that are processes on the hosts of `benchmarks.support.links`, with learners that sleep instead of computing,
and their chain.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.support.links import BRIDGE_ADDRESS, Links
from swarmp2p.common.home import KEY_FILE
from swarmp2p.common.identity import load_key
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.history import read_swarm_contract_events
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.contract_events import SwarmContractEvent
from swarmp2p.testing.local_swarm import LocalSwarm

LEARNER = "interop.support.linked_members:Sleeper"


class Sleeper:
    """A learner that sleeps for each batch, and moves its weights slightly toward NUMBER."""

    weight = 1000

    def __init__(self) -> None:
        self._nap, self._number = float(os.environ["NAP"]), np.float32(os.environ["NUMBER"])
        self._mean = np.zeros(int(os.environ["SIZE"]), np.float32)

    def train(self, interval: int) -> None:
        time.sleep(interval * self._nap)
        self._mean = self._mean + np.float32(0.01 * interval) * (self._number - self._mean)

    def evaluate(self) -> dict[str, float]:
        return {"accuracy": -float(np.abs(self._mean[:1000] - self._number).max())}

    def get_weights(self) -> dict[str, np.ndarray]:
        return {"mean": self._mean}

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        self._mean = weights["mean"]


@contextmanager
def chain_at_bridge(folder: Path, round_trip: float = 0.0) -> Iterator[str]:
    """Run an embedded chain at the bridge's address, and yield its URL."""
    chain = [sys.executable, "-m", "swarmp2p", "chain", "--host", BRIDGE_ADDRESS, "--port", "0", "--json"]
    chain += ["--home", str(folder / "chain"), "--round-trip", str(round_trip)]
    with subprocess.Popen(chain, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            yield json.loads(process.stdout.readline())["url"]
        finally:
            process.terminate()


class Members:
    """The members' processes, each on its own host.

    Args:
        naps: The seconds per batch by member name, in the order of the hosts.
        elements: The number of float32 weights.
        logs: Whether each member writes a verbose NAME.log in the swarm's folder.
    """

    def __init__(
        self, swarm: LocalSwarm, links: Links, naps: Mapping[str, float], elements: int, *, logs: bool = False
    ) -> None:
        self._swarm = swarm
        self._processes: dict[str, subprocess.Popen[str]] = {}
        for index, (name, nap) in enumerate(naps.items()):
            environment = {"NAP": nap, "NUMBER": index + 1, "SIZE": elements}
            command = [
                *links.within(index), sys.executable, "-m", "swarmp2p", *["-v"] * logs, "run", str(swarm.manifest),
                LEARNER, "--home", str(swarm.home(name)),
                "--invitation", str(swarm.invitation(name)), "--listen", f"/ip4/{links.address(index)}/tcp/4001", "--json",
            ]  # fmt: skip
            logging = (swarm.folder / f"{name}.log").open("w") if logs else nullcontext()
            with self.said(name).open("w") as out, logging as log:
                self._processes[name] = subprocess.Popen(
                    command,
                    stderr=log,
                    stdout=out,
                    text=True,
                    env=os.environ | {key: str(value) for key, value in environment.items()},
                )

    def said(self, name: str) -> Path:
        """Return the file with a member's stdout."""
        return self._swarm.folder / f"{name}.out"

    def wait(self, seconds: float) -> None:
        """Wait at most `seconds` for all processes to exit."""
        ends = time.monotonic() + seconds
        for process in self._processes.values():
            try:
                process.wait(max(0.0, ends - time.monotonic()))
            except subprocess.TimeoutExpired:
                return

    def head(self, name: str) -> str:
        """Return a member's final model, or an empty string if it has not stopped."""
        lines = self.said(name).read_text().splitlines()
        last = json.loads(lines[-1]) if lines else {}
        return str(last.get("head", "")) if last.get("kind") == "stopped" else ""

    def close(self) -> None:
        for process in self._processes.values():
            process.kill()
            process.wait()


async def history(swarm: LocalSwarm, names: Sequence[str]) -> tuple[Sequence[SwarmContractEvent], dict[str, int]]:
    """Return the contract's events and each member's index."""
    manifest = load_manifest(swarm.manifest)
    async with RpcClient(manifest.rpc) as rpc:
        view = await SwarmContract(rpc, manifest.contract, load_key(swarm.home(names[0]) / KEY_FILE).secret).state()
        records = await read_swarm_contract_events(rpc, manifest.contract, view.block_number, manifest.transaction)
    members = {name: view.member(load_key(swarm.home(name) / KEY_FILE).address) for name in names}
    return records, {name: member.index for name, member in members.items() if member is not None}


def run_and_report(run: Callable[[Path], Sequence[str]], folder: Path | None) -> int:
    """Call `run` with `folder` or a temporary one, print the failures that it returns, and return the exit code."""
    with ExitStack() as stack:
        wrong = run(folder or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="swarmp2p-"))))
    for each in wrong:
        print(f"FAILED  {each}")
    print("failed" if wrong else "passed")
    return 1 if wrong else 0
