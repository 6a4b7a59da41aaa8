"""Rounds of a tiny model on the embedded chain: how long one takes, what the chain computes, and whether anything grows.

Each peer is `swarmp2p run` with a learner that needs no time, so the swarm itself is all that a round waits for. With
`--rounds 1000` or more, the command fails if any peer's memory grows by more than 10% from round 300 to round 1,000.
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

from benchmarks.support.processes import Bystanders, Processes, cpu_seconds
from swarmp2p.common.identity import Key
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.config import Knobs
from swarmp2p.testing.local_swarm import LocalSwarm, local_swarm

CHAIN = "chain"
WARM_UP = 3
"""Rounds before those that count: peers enrol and connect in them."""
SPARE = 10
"""Rounds after them, so that no peer ends before it was looked at."""
MEMORY_ROUNDS = (WARM_UP + 300, WARM_UP + 1000)
"""The rounds between which a peer's memory may grow by at most `MAX_MEMORY_GROWTH`."""
MAX_MEMORY_GROWTH = 0.1
KNOBS = Knobs(linger=1.0)
"""As a node has them, but for the end."""
TIMING: dict[str, Any] = {"grace": 60, "collect_timeout": 600, "merge_timeout": 600}
"""As a draft has it that says nothing."""


class Tiny:
    """Moves towards numbers of its own."""

    weight = 10

    def __init__(self, size: int = 3000) -> None:
        self._numbers = np.random.default_rng(os.getpid()).normal(size=size).astype(np.float32)
        self._mean = np.zeros(size, np.float32)

    def train(self, interval: int) -> None:
        self._mean = self._mean + np.float32(0.1) * (self._numbers - self._mean)

    def evaluate(self) -> float:
        return -float(np.abs(self._mean - self._numbers).mean())

    def get_weights(self) -> dict[str, np.ndarray]:
        return {"mean": self._mean}

    def set_weights(self, weights: dict[str, np.ndarray]) -> None:
        self._mean = np.array(weights["mean"])


@dataclass(frozen=True)
class Held:
    """What a process holds after a round."""

    round: int
    name: str
    cpu: float
    """Seconds computed so far."""
    memory: float
    """MB that are no file's (RssAnon)."""
    descriptors: int
    threads: int
    files: int
    """In its folder."""
    databases: int
    """kB of its SQLite files, their logs included."""


_COLUMNS = {
    "memory MB": "memory", "descriptors": "descriptors", "threads": "threads", "files": "files",
    "databases kB": "databases",
}  # fmt: skip


def held(round_: int, name: str, pid: int, folder: Path) -> Held:
    """What this process, with this folder, holds now."""
    place = Path("/proc") / str(pid)
    anonymous = re.search(r"RssAnon:\s+(\d+)", (place / "status").read_text())
    assert anonymous is not None
    files = [Path(root, name) for root, _, names in os.walk(folder) for name in names]
    databases = 0
    for path in files:
        with contextlib.suppress(FileNotFoundError):  # files come and go
            databases += path.stat().st_size if ".sqlite" in path.name else 0
    descriptors, threads = (len(os.listdir(place / kind)) for kind in ("fd", "task"))
    memory = int(anonymous[1]) / 1000
    return Held(round_, name, cpu_seconds([pid]), memory, descriptors, threads, len(files), databases // 1000)


class Swarm:
    """The running chain and peers."""

    def __init__(self, folder: Path, processes: Processes, peers: list[str]) -> None:
        self._folder, self._processes, self._peers = folder, processes, peers
        self.pids = dict(zip([CHAIN, *peers], processes.pids, strict=True))

    def wait(self, number: int) -> None:
        """Until every peer has taken over the merge of this round or of a later one."""
        self._processes.wait(f"round {number}", lambda: min(map(self._round, self._peers)) >= number)

    def _round(self, name: str) -> int:
        return int(self._processes.last(name).get("number", 0))

    def merged(self, rounds: Sequence[int]) -> list[int]:
        """How many updates each of these rounds has merged."""

        async def read() -> list[int]:
            manifest = load_manifest(self._folder / "swarm.toml")
            async with RpcClient.of(manifest) as rpc:
                results = await SwarmContract(rpc, manifest.contract, Key.generate().secret).results(rounds)
            return [result.included.bit_count() for result in results.values()]

        return trio.run(read)

    def held(self, number: int) -> list[Held]:
        """What each process holds."""
        return [held(number, name, pid, self._folder / name) for name, pid in self.pids.items()]


def start_peer(processes: Processes, swarm: LocalSwarm, name: str, rpc: str) -> None:
    """Start a member with the tiny learner, which uses the blockchain node at `rpc`."""
    command = ["env", f"SWARMP2P_RPC={rpc}", sys.executable, "-m", "swarmp2p", "run", str(swarm.manifest)]
    options = ["--home", str(swarm.home(name)), "--invitation", str(swarm.invitation(name)), "--json"]
    processes.start(name, [*command, "benchmarks.speed.many_rounds:Tiny", *options, "--listen", "/ip4/127.0.0.1/tcp/0"])


@contextlib.contextmanager
def running(peers: int, rounds: int) -> Iterator[Swarm]:
    """A swarm with so many peers, which stops after so many rounds."""
    names = [f"peer{index}" for index in range(peers)]
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="swarmp2p-bench-")))
        processes = stack.enter_context(contextlib.closing(Processes()))
        program = [sys.executable, "-m", "swarmp2p"]
        processes.start(CHAIN, [*program, "chain", "--port", "0", "--home", str(folder / CHAIN), "--json"])
        processes.wait("the chain", lambda: processes.told_any(CHAIN))
        rpc = processes.last(CHAIN)["url"]
        swarm: LocalSwarm = stack.enter_context(
            local_swarm(Tiny().get_weights(), names, rounds=rounds, folder=folder, rpc=rpc, knobs=KNOBS, **TIMING)
        )
        for name in names:
            start_peer(processes, swarm, name, rpc)
        yield Swarm(folder, processes, names)


def measure(peers: int, rounds: int, every: int) -> tuple[list[float], list[Held], float]:
    """Seconds of each round, what the processes held meanwhile, and what other programs computed, in cores."""
    seconds: list[float] = []
    with running(peers, rounds + WARM_UP + SPARE) as swarm:
        swarm.wait(WARM_UP)
        bystanders, before, rows = Bystanders(), time.monotonic(), swarm.held(WARM_UP)
        for number in range(WARM_UP + 1, WARM_UP + rounds + 1):
            swarm.wait(number)
            seconds.append(time.monotonic() - before)
            before = time.monotonic()
            if (number - WARM_UP) % every == 0 or number in (*MEMORY_ROUNDS, WARM_UP + rounds):
                rows += swarm.held(number)
        return seconds, rows, bystanders.share()


def show(peers: int, seconds: list[float], rows: list[Held], others: float) -> None:
    first, last = rows[0].round, rows[-1].round
    cpu = {(row.round, row.name): row.cpu for row in rows}
    each = {name: (cpu[last, name] - cpu[first, name]) / (last - first) for name in {row.name for row in rows}}
    chain = each.pop(CHAIN)
    median, ninth = statistics.median(seconds), sorted(seconds)[len(seconds) * 9 // 10]
    print(f"{peers} peers: a round takes {median:.2f} s (p50), {ninth:.2f} s (p90); all took {sum(seconds):.0f} s")
    print(f"computed in it: {chain:.2f} s by the chain, {statistics.mean(each.values()):.2f} s by each peer")
    print(f"other programs meanwhile: {others:.0%} of a core")
    print(f"the chain, and the peer that has most of each:\n{'round':>5}       {'  '.join(_COLUMNS)}")
    for number in sorted({row.round for row in rows}):
        for who in (CHAIN, "peer"):
            found = [row for row in rows if row.round == number and row.name.startswith(who)]
            most = [max(getattr(row, field) for row in found) for field in _COLUMNS.values()]
            values = [f"{value:{len(title)}.0f}" for value, title in zip(most, _COLUMNS, strict=True)]
            print(f"{number:5} {who:5} {'  '.join(values)}")


def check_memory_growth(rows: Sequence[Held]) -> bool:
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
    parser = argparse.ArgumentParser(prog="python -m benchmarks.speed.many_rounds", description=__doc__)
    parser.add_argument("--peers", type=int, default=12)
    parser.add_argument("--rounds", type=int, default=20, help=f"that count, after {WARM_UP} to warm up")
    parser.add_argument("--every", type=int, default=100, help="rounds between two looks at what the processes hold")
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
