"""Measures round time, CPU time and resource growth over many rounds of a tiny model on the embedded chain.

Each peer is `swarmp2p run` with a learner that needs no time, so a round measures only the protocol. With `--rounds
1000` or more, the command fails if any peer's memory grows by more than 10% from round 300 to round 1,000.
"""

import argparse
import contextlib
import json
import os
import re
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import numpy as np
import trio

from benchmarks.support.processes import BackgroundLoad, Processes, cpu_seconds
from swarmp2p.common.identity import Key
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.config import PeerSettings
from swarmp2p.testing.local_swarm import LocalSwarm, local_swarm

CHAIN = "chain"
WARM_UP = 3
"""The number of initial rounds that are not measured, because peers enroll and connect during them."""
SPARE_ROUNDS = 10
"""Extra rounds at the end, so that no peer exits before it has been measured."""
MEMORY_ROUNDS = (WARM_UP + 300, WARM_UP + 1000)
"""The rounds between which a peer's memory may grow by at most `MAX_MEMORY_GROWTH`."""
MAX_MEMORY_GROWTH = 0.1
PEER_SETTINGS = PeerSettings(linger=1.0)
"""A node's default settings, except that it exits sooner after the last round."""
TIMING: dict[str, Any] = {"grace": 60, "collect_timeout": 600, "merge_timeout": 600}
"""The default timeouts of a draft."""


class Tiny:
    """A learner whose weights move toward its own random target."""

    weight = 10

    def __init__(self, size: int = 3000) -> None:
        self._target = np.random.default_rng(os.getpid()).normal(size=size).astype(np.float32)
        self._mean = np.zeros(size, np.float32)

    def train(self, interval: int) -> None:
        self._mean = self._mean + np.float32(0.1) * (self._target - self._mean)

    def evaluate(self) -> float:
        return -float(np.abs(self._mean - self._target).mean())

    def get_weights(self) -> dict[str, np.ndarray]:
        return {"mean": self._mean}

    def set_weights(self, weights: dict[str, np.ndarray]) -> None:
        self._mean = np.array(weights["mean"])


@dataclass(frozen=True)
class ResourceUsage:
    """The resources that a process uses after a round."""

    round: int
    name: str
    cpu: float
    """The CPU seconds used so far."""
    memory: float
    """The anonymous resident memory (RssAnon), in MB."""
    descriptors: int
    threads: int
    files: int
    """The number of files in the process's folder."""
    databases: int
    """The size of its SQLite files and their logs, in kB."""


_COLUMNS = {
    "memory MB": "memory", "descriptors": "descriptors", "threads": "threads", "files": "files",
    "databases kB": "databases",
}  # fmt: skip


def measure_resources(round_: int, name: str, pid: int, folder: Path) -> ResourceUsage:
    """Measure the current resource use of process `pid` and its `folder`."""
    proc = Path("/proc") / str(pid)
    anonymous = re.search(r"RssAnon:\s+(\d+)", (proc / "status").read_text())
    assert anonymous is not None
    files = [Path(root, name) for root, _, names in os.walk(folder) for name in names]
    databases = 0
    for path in files:
        with contextlib.suppress(FileNotFoundError):  # The file may have been deleted since it was listed.
            databases += path.stat().st_size if ".sqlite" in path.name else 0
    descriptors, threads = (len(os.listdir(proc / kind)) for kind in ("fd", "task"))
    memory = int(anonymous[1]) / 1000
    return ResourceUsage(round_, name, cpu_seconds([pid]), memory, descriptors, threads, len(files), databases // 1000)


class Swarm:
    """The running chain and peers."""

    def __init__(self, folder: Path, processes: Processes, peers: list[str]) -> None:
        self._folder = folder
        self._processes = processes
        self._peers = peers
        self.pids = dict(zip([CHAIN, *peers], processes.pids, strict=True))

    def wait(self, number: int) -> None:
        """Wait until every peer has loaded the merged model of round `number` or a later one."""
        self._processes.wait(f"round {number}", lambda: min(map(self._round, self._peers)) >= number)

    def _round(self, name: str) -> int:
        return int(self._processes.last(name).get("number", 0))

    def merged(self, rounds: Sequence[int]) -> list[int]:
        """Return the number of updates merged in each of `rounds`."""

        async def read() -> list[int]:
            manifest = load_manifest(self._folder / "swarm.toml")
            async with RpcClient.of(manifest) as rpc:
                results = await SwarmContract(rpc, manifest.contract, Key.generate().secret).results(rounds)
            return [result.included.bit_count() for result in results.values()]

        return trio.run(read)

    def sample_resources(self, number: int) -> list[ResourceUsage]:
        """Measure every process, and label the results with round `number`."""
        return [measure_resources(number, name, pid, self._folder / name) for name, pid in self.pids.items()]


def start_peer(processes: Processes, swarm: LocalSwarm, name: str, rpc: str) -> None:
    """Start a member with the tiny learner, which uses the blockchain node at `rpc`."""
    command = ["env", f"SWARMP2P_RPC={rpc}", sys.executable, "-m", "swarmp2p", "run", str(swarm.manifest)]
    options = ["--home", str(swarm.home(name)), "--invitation", str(swarm.invitation(name)), "--json"]
    processes.start(name, [*command, "benchmarks.speed.many_rounds:Tiny", *options, "--listen", "/ip4/127.0.0.1/tcp/0"])


@contextlib.contextmanager
def running_swarm(peers: int, rounds: int) -> Iterator[Swarm]:
    """Start a blockchain and a swarm of `peers` members that stops after `rounds` rounds."""
    names = [f"peer{index}" for index in range(peers)]
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="swarmp2p-bench-")))
        processes = stack.enter_context(contextlib.closing(Processes()))
        program = [sys.executable, "-m", "swarmp2p"]
        processes.start(CHAIN, [*program, "chain", "--port", "0", "--home", str(folder / CHAIN), "--json"])
        processes.wait("the chain", lambda: processes.has_messages(CHAIN))
        rpc = processes.last(CHAIN)["url"]
        swarm: LocalSwarm = stack.enter_context(
            local_swarm(
                Tiny().get_weights(),
                names,
                rounds=rounds,
                folder=folder,
                rpc=rpc,
                settings=PEER_SETTINGS,
                metric="accuracy",
                **TIMING,
            )
        )
        for name in names:
            start_peer(processes, swarm, name, rpc)
        yield Swarm(folder, processes, names)


def measure(peers: int, rounds: int, every: int) -> tuple[list[float], list[ResourceUsage], float]:
    """Return the seconds of each round, samples of the resource use, and the cores that other programs used."""
    seconds: list[float] = []
    with running_swarm(peers, rounds + WARM_UP + SPARE_ROUNDS) as swarm:
        swarm.wait(WARM_UP)
        background_load = BackgroundLoad()
        before = time.monotonic()
        rows = swarm.sample_resources(WARM_UP)
        for number in range(WARM_UP + 1, WARM_UP + rounds + 1):
            swarm.wait(number)
            seconds.append(time.monotonic() - before)
            before = time.monotonic()
            if (number - WARM_UP) % every == 0 or number in (*MEMORY_ROUNDS, WARM_UP + rounds):
                rows += swarm.sample_resources(number)
        return seconds, rows, background_load.share()


def show(peers: int, seconds: list[float], rows: list[ResourceUsage], others: float) -> None:
    first = rows[0].round
    last = rows[-1].round
    cpu = {(row.round, row.name): row.cpu for row in rows}
    cpu_per_round = {name: (cpu[last, name] - cpu[first, name]) / (last - first) for name in {row.name for row in rows}}
    chain = cpu_per_round.pop(CHAIN)
    median = statistics.median(seconds)
    p90 = sorted(seconds)[len(seconds) * 9 // 10]
    print(f"{peers} peers: a round takes {median:.2f} s (p50), {p90:.2f} s (p90); all took {sum(seconds):.0f} s")
    print(
        f"CPU time per round: {chain:.2f} s by the chain, {statistics.mean(cpu_per_round.values()):.2f} s by each peer"
    )
    print(f"other programs meanwhile: {others:.0%} of a core")
    print(f"the chain, and the maximum over all peers:\n{'round':>5}       {'  '.join(_COLUMNS)}")
    for number in sorted({row.round for row in rows}):
        for role in (CHAIN, "peer"):
            matching = [row for row in rows if row.round == number and row.name.startswith(role)]
            maxima = [max(getattr(row, field) for row in matching) for field in _COLUMNS.values()]
            values = [f"{value:{len(title)}.0f}" for value, title in zip(maxima, _COLUMNS, strict=True)]
            print(f"{number:5} {role:5} {'  '.join(values)}")


def check_memory_growth(rows: Sequence[ResourceUsage]) -> bool:
    """Return whether each peer's memory is within the bound, and print the largest growth. A shorter run passes."""
    before, after = (
        {row.name: row.memory for row in rows if row.round == number and row.name != CHAIN} for number in MEMORY_ROUNDS
    )
    if not after:
        return True
    ratio, name = max((memory / before[name], name) for name, memory in after.items())
    is_within = ratio <= 1 + MAX_MEMORY_GROWTH
    print(
        f"{'ok  ' if is_within else 'FAIL'} largest growth of memory from round {MEMORY_ROUNDS[0]} to "
        f"{MEMORY_ROUNDS[1]}: {ratio - 1:.1%} (at most {MAX_MEMORY_GROWTH:.0%}), "
        f"{name} from {before[name]:.1f} to {after[name]:.1f} MB",
        file=sys.stderr,  # Standard output may be JSON.
    )
    return is_within


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.speed.many_rounds",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--peers", type=int, default=12)
    parser.add_argument("--rounds", type=int, default=20, help=f"timed rounds, after {WARM_UP} to warm up")
    parser.add_argument("--every", type=int, default=100, help="rounds between two samples of the resource use")
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    seconds, rows, others = measure(args.peers, args.rounds, args.every)
    if args.json:
        print(json.dumps({**vars(args), "seconds": seconds, "held": [asdict(row) for row in rows], "others": others}))
    else:
        show(args.peers, seconds, rows, others)
    if not check_memory_growth(rows):
        raise SystemExit(1)


if __name__ == "__main__":
    main()
