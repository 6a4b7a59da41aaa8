"""Real peers in separate processes, whose rounds the benchmark starts one at a time."""

import contextlib
import json
import math
import queue
import signal
import sys
import tempfile
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import trio

from benchmarks.support.links import BRIDGE_ADDRESS, Links, on_host
from benchmarks.support.processes import Processes
from benchmarks.support.round_peer import random_model
from swarmp2p.control.devchain.anvil import run_anvil
from swarmp2p.core.config import MIN_SWARM_WIDE_TIMEOUTS_IN_RTTS, PeerSettings
from swarmp2p.core.tensor_schema import canonical_model_file_schema
from swarmp2p.ml.merge.registry import rule_from_draft, rule_from_id
from swarmp2p.testing.local_swarm import LocalSwarm, local_swarm

WARM_UP = 2
"""The number of initial rounds that are not measured, because peers connect during them."""
TOLERANCE = {
    "plain": 1e-4,
    "f16": 0.03,
    "bf16": 0.05,
    "int8": 0.1,
    "int4": 1.0,
    "sparse": 10.0,
    "topk": 10.0,
    "masked": 1e-4,
}
"""The largest allowed error of a merged value, by codec. The values follow a standard normal distribution."""
BATCHES = 20
"""The number of batches per round when learners sleep to simulate training."""
BLOCK_TIME = 1.0
"""Seconds between anvil's periodic blocks. It also mines each transaction immediately."""
PEER_SETTINGS = PeerSettings(
    leader_timeout=20.0, fetch_timeout=10.0, slack=2.0, stagger=0.5, announce_interval=1.0, linger=1.0
)


@dataclass(frozen=True)
class Setting:
    """The configuration of a benchmarked swarm."""

    peers: int = 4
    mib: float = 100
    """Size of the float32 model."""
    leaders: int = 16
    """The maximum number of slices. With 1, a single leader aggregates the whole model."""
    f: int = 0
    """The number of colluding members tolerated."""
    speculative: bool = False
    """If set, peers load a merged model before it is final, once f + 1 members claim each slice."""
    wire: str = "plain"
    """The update codec. Merged models are sent as quantized differences if that saves bytes."""
    round_trip: float = 0.0
    """The round-trip time of the links, in seconds."""
    train: float | None = None
    """The seconds that learners sleep per round. If set, rounds run without waiting for the benchmark."""
    overlap: bool = False
    """If set, peers keep training during a merge."""

    @property
    def rule(self) -> str:
        """The merge rule's id."""
        top = ";top=1" if self.wire == "masked" else ""  # Every peer has the weight 1.
        return rule_from_draft(f"weighted_mean;wire={self.wire}{top}").id

    @property
    def models_in(self) -> float:
        """The data that a peer must receive per round if every peer leads a slice, in units of the model's size.

        A peer computes q = f + 1 of the n slices, and needs the other peers' updates for each. It then downloads the
        remaining slices of the merged model.
        """
        q = self.f + 1
        n = self.peers
        rule = rule_from_id(self.rule)
        model = canonical_model_file_schema([("w", "F32", (2**21,))])
        up = rule.wire.sent(rule.update_schema(model)) / model.size
        steps = rule.steps(model)
        down = 1.0 if steps is None else steps.length(1) / steps.size(1)
        return q * (n - 1) / n * up + (n - q) / n * down


@dataclass
class RoundTiming:
    """The measurements of one round. Times are in seconds since the peers were released."""

    seconds: float
    """The time until the last peer had loaded the merged model."""
    cpu: float
    """The total CPU time of all peers until they had loaded the merged model."""
    steps: dict[str, list[float]] = field(default_factory=dict)
    """The time at which each peer reached each step."""
    cpu_steps: dict[str, list[float]] = field(default_factory=dict)
    """The CPU time that each peer had used at each step."""
    bytes_in: list[int] = field(default_factory=list)
    """The bytes that each peer received on its emulated link: updates, slices, gossip, RPC responses and headers."""
    from_chain: int = 0
    """The part of the sum of `bytes_in` that came from the blockchain."""


class Peers(Processes):
    """The peers' processes. They run on the hosts of `links`, or else directly on this machine."""

    def __init__(self, swarm: LocalSwarm, names: list[str], setting: Setting, links: Links | None = None) -> None:
        super().__init__()
        self._links = links
        self._tolerance = TOLERANCE[setting.wire]
        for index, name in enumerate(names):
            within, address = on_host(links, index)
            options = {
                "manifest": str(swarm.manifest),
                "home": str(swarm.home(name)),
                "invitation": str(swarm.invitation(name)),
                "mib": setting.mib,
                "seed": index + 1,
                "peers": len(names),
                "batch": None if setting.train is None else setting.train / BATCHES,
                "address": address,
            }
            self.start(name, [*within, sys.executable, "-m", "benchmarks.support.round_peer", json.dumps(options)])

    def round(self, number: int) -> RoundTiming:
        """Start round `number`, and wait until every peer has copied the merged model into its own tensors."""
        self.wait_until_ready(number)
        before = {name: messages[-1]["cpu"] for name, messages in self.messages_with("ready").items()}
        received = self._bytes_in()
        start = self.release()
        self.wait_until_ready(number + 1)
        received = [after - earlier for after, earlier in zip(self._bytes_in(), received, strict=True)]
        ends = {name: self.first(name, event="loaded") or {} for name in before}
        steps: dict[str, list[float]] = defaultdict(list)
        cpu_steps: dict[str, list[float]] = defaultdict(list)
        for name, events in self.messages_with("event").items():
            for event in events:
                kind = f"{event['event']} {event['phase']}" if "phase" in event else event["event"]
                steps[kind].append(round(event["at"] - start, 4))
                if "cpu" in event:
                    cpu_steps[kind].append(round(event["cpu"] - before[name], 4))
        cpu = sum(end["cpu"] - before[name] for name, end in ends.items())
        seconds = max(end["at"] for end in ends.values()) - start
        return RoundTiming(seconds, cpu, dict(steps), dict(cpu_steps), received[:-1], sum(received[-1:]))

    def periods(self, rounds: int) -> list[float]:
        """Return the seconds between consecutive merges, as the first peer loads them. This needs `Setting.train`."""
        name = next(iter(self.messages()))
        self.wait_for(f"round {rounds}", [name], event="applied", round=rounds)
        merged = [each["at"] for each in self.messages()[name] if each.get("event") == "applied" and each["round"]]
        return [later - earlier for earlier, later in pairwise(merged[:rounds])]

    def check(self, number: int) -> None:
        """Run one more round, and exit with an error if any peer's merged model differs from the expected mean."""
        self.wait_until_ready(number)
        self.release("check")
        self.wait_for(f"round {number}", self.messages(), event="checked")
        for name in self.messages():
            error = (self.first(name, event="checked") or {})["error"]
            if not error < self._tolerance:
                raise SystemExit(f"error: {name} has a value that is {error:.2g} from the mean")

    def _bytes_in(self) -> list[int]:
        """Return the bytes that each peer has received, followed by the total that came from the blockchain."""
        return [*self._links.bytes_in(), self._links.from_bridge()] if self._links else []

    def messages_with(self, key: str) -> dict[str, list[dict[str, Any]]]:
        """Return the messages that contain `key`, by peer name."""
        return {name: [each for each in messages if key in each] for name, messages in self.messages().items()}


@contextlib.contextmanager
def running_peers(setting: Setting, rounds: int, rpc: str, links: Links | None = None) -> Iterator[Peers]:
    """Deploy a swarm on the blockchain at `rpc`, and start peers that can run `rounds` timed rounds."""
    names = [f"peer{index}" for index in range(setting.peers)]
    zeros = {name: np.zeros(value.shape, value.dtype) for name, value in random_model(setting.mib, 0).items()}
    with (
        tempfile.TemporaryDirectory(prefix="swarmp2p-bench-") as folder,
        local_swarm(
            zeros, names, rounds=rounds + 1, folder=Path(folder), rpc=rpc, f=setting.f, k_max=setting.leaders,
            sync_interval=1 if setting.train is None else BATCHES, rule=setting.rule, min_updates=setting.peers,
            collect_timeout=600, merge_timeout=600,
            grace=max(2, math.ceil(MIN_SWARM_WIDE_TIMEOUTS_IN_RTTS["grace"] * setting.round_trip)),
            settings=replace(PEER_SETTINGS, speculative=setting.speculative, overlap=setting.overlap,
            round_trip=setting.round_trip), metric="accuracy",
        ) as swarm,
        contextlib.closing(Peers(swarm, names, setting, links)) as peers,
    ):  # fmt: skip
        yield peers


def chain_host(links: Links | None) -> str:
    """Return the address at which peers on `links` reach the blockchain."""
    return "127.0.0.1" if links is None else BRIDGE_ADDRESS


def on_anvil[T](block_time: float | None, work: Callable[[str], T], host: str = "127.0.0.1") -> T:
    """Start anvil on `host`, and call `work` with its URL.

    A separate thread manages anvil, so that Ctrl-C or SIGTERM interrupts `work` and lets it clean up.
    """
    started: queue.Queue[tuple[str, Callable[[], None]] | BaseException] = queue.Queue()

    async def run() -> None:
        try:
            async with trio.open_nursery() as nursery:
                endpoint = await nursery.start(partial(run_anvil, block_time=block_time, host=host))
                stop = nursery.cancel_scope.cancel
                token = trio.lowlevel.current_trio_token()
                started.put((endpoint.url, lambda: token.run_sync_soon(stop)))
        except BaseExceptionGroup as group:
            started.put(group.exceptions[0])

    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    thread = threading.Thread(target=trio.run, args=(run,))
    thread.start()
    outcome = started.get()
    if isinstance(outcome, BaseException):
        raise outcome
    url, stop = outcome
    try:
        return work(url)
    finally:
        stop()
        thread.join()
