"""Control of hivemind's peers, which run as processes in their own Python environment."""

import contextlib
import json
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.support.links import Links, on_host
from benchmarks.support.peers import Setting
from benchmarks.support.processes import Processes, cpu_seconds

PYTHON = Path(__file__).parents[3] / ".tools/hivemind/bin/python"
PROGRAM = Path(__file__).with_name("hivemind_peer.py")
MATCHMAKING_SECONDS = 1.0
"""hivemind's `min_matchmaking_time`. Its `request_timeout` is half of this.

A full group starts immediately, so this limits only unsuccessful waits. A lower value is slower, because two peers that
contact each other simultaneously time out and retry more often.
"""
MATCHMAKING_ROUND_TRIPS = 8
"""The number of round trips added to `MATCHMAKING_SECONDS`."""
PART_SIZE = 2**19
"""The size of a tensor part in bytes, which is hivemind's default."""
COMPRESSION = {
    "plain": "NoCompression", "f16": "Float16Compression", "bf16": "Float16Compression",
    "int8": "Uniform8BitQuantization", "int4": "Uniform8BitQuantization", "sparse": "Uniform8BitQuantization",
}  # fmt: skip
"""hivemind's closest equivalent of each swarmp2p codec. It has none below 8 bits."""
SHUTDOWN_TIMEOUT = 10.0
"""The seconds that peers get to exit cleanly."""
THREADS = 1
"""PyTorch threads per process. One is faster than the default when all peers share a machine."""


@dataclass
class AllReduceTiming:
    """The measurements of one all-reduce. Times are in seconds since the peers were released."""

    seconds: float
    """The time until the last peer had the mean."""
    grouped: float
    """The time until the last peer had finished matchmaking."""
    cpu: float
    """The total CPU time of all peers, including their DHT nodes and daemons."""
    fault: str | None = None
    """A description of the error, if any peer did not get the mean of all peers."""


def connect_peers(peers: Processes) -> None:
    """Let hivemind's peers join the DHT one at a time, with the first as the bootstrap peer of the others.

    Peers that join at the same time may not find each other, and an all-reduce then never ends.
    """
    initial: list[str] = []
    for name in peers.messages():
        peers.send(name, json.dumps(initial))
        peers.wait(f"the start of {name}", partial(peers.has_messages, name))
        initial = initial or peers.messages()[name][0]["address"]


class Hivemind(Processes):
    """The processes of hivemind's peers."""

    def __init__(self, setting: Setting, early: bool, links: Links | None) -> None:
        super().__init__()
        self._links = links
        self._group = setting.peers
        self._tolerance = 1e-4 if setting.wire == "plain" else 3.0  # 8 bits clip at three standard deviations.
        self._options = {
            "peers": setting.peers,
            "mib": setting.mib,
            "early": early,
            "threads": THREADS,
            "matchmaking": MATCHMAKING_SECONDS + MATCHMAKING_ROUND_TRIPS * setting.round_trip,
            "part": PART_SIZE,
            "compression": COMPRESSION[setting.wire],
        }

    def start_all(self, options_by_peer: Sequence[Mapping[str, Any]] = ()) -> None:
        """Start the peers, and connect them.

        Args:
            options_by_peer: Each peer's `bandwidth` in Mbit/s and `client_mode`, if the peers are not all alike.
        """
        for seed in range(1, self._group + 1):
            within, address = on_host(self._links, seed - 1)
            name = f"hivemind{seed}"
            options = {**self._options, "seed": seed, "address": address}
            if options_by_peer:
                options.update(options_by_peer[seed - 1])
            self.start(name, [*within, str(PYTHON), "-W", "ignore", str(PROGRAM), json.dumps(options)])
        connect_peers(self)

    def round(self, number: int) -> AllReduceTiming:
        """Start an all-reduce, and wait until every peer has the mean and has verified it."""
        self.wait_until_ready(number)
        before = cpu_seconds(self.pids)
        start = self.release()
        description = f"hivemind's round {number}"
        names = list(self.messages())
        self.wait_for(description, names, event="over")
        cpu = cpu_seconds(self.pids) - before
        self.wait_for(description, names, event="checked")
        over = [self.first(name, event="over") or {} for name in names]
        groups = [self.first(name, event="group") or {"at": start} for name in names]
        return AllReduceTiming(
            max(each["at"] for each in over) - start,
            max(each["at"] for each in groups) - start,
            cpu,
            self._find_error(names),
        )

    def close(self) -> None:
        """Let the peers exit cleanly first, because killed peers leak their tensors in shared memory."""
        self.end_input()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.wait_for_end(SHUTDOWN_TIMEOUT)
        super().close()

    def _find_error(self, names: list[str]) -> str | None:
        for name in names:
            over = self.first(name, event="over") or {}
            checked = self.first(name, event="checked") or {}
            if over["failed"]:
                return f"{name}: {over['failed']}"
            if over["size"] != self._group:
                return f"{name} was in a group of {over['size']}"
            if not checked["error"] < self._tolerance:
                return f"{name} has a value that is {checked['error']:.2g} from the mean"
        return None


@contextlib.contextmanager
def running_hivemind(setting: Setting, early: bool, links: Links | None = None) -> Iterator[Hivemind]:
    """Start hivemind peers that are connected to each other."""
    with contextlib.closing(Hivemind(setting, early, links)) as peers:
        peers.start_all()
        yield peers
