"""Counts the messages that members publish, in rounds and in the pauses between them, and a peer's lasting tasks.

The swarms run in memory on virtual time, so the counts do not depend on the machine. Each member trains a second longer
than the one before. The in-memory network has only gossip, so messages for one recipient, such as reports to the
coordinator, do not count. Neither do the pings of connections, which `make bench NAME=devices` includes.

To measure another revision, run this file with that revision's Python and the option -P.
"""

import argparse
from collections import Counter
from typing import Any
from unittest.mock import patch

import numpy as np
import trio
import trio.testing

from swarmp2p import PeerSettings
from swarmp2p.peer.round.train import LocalUpdateTrainer
from swarmp2p.testing.memory_network import MemoryNetwork
from swarmp2p.testing.memory_swarm import open_memory_swarm

ROUNDS = 3
TRAINING_SECONDS = 20
PAUSE_SECONDS = 600
QUIET_SECONDS = 90
"""The time after a merge from which a pause counts as idle."""

ROUND_TOPICS = ("round", "updates", "models", "receipts", "scores")
TERMS: dict[str, dict[str, Any]] = {"waiting": {}, "paced": {"every": PAUSE_SECONDS}}


class Walker:
    weight = 10

    def __init__(self) -> None:
        self.weights = {"w": np.zeros(4, np.float32)}

    def train(self, interval: int) -> None:
        self.weights = {"w": self.weights["w"] + 0.1}

    def evaluate(self) -> float:
        return float(self.weights["w"][0])

    def get_weights(self) -> dict[str, Any]:
        return self.weights

    def set_weights(self, weights: Any) -> None:
        self.weights = {"w": np.array(weights["w"])}


def count_tasks(task: trio.lowlevel.Task) -> int:
    children = (child for nursery in task.child_nurseries for child in nursery.child_tasks)
    return sum(child.name.startswith("swarmp2p.") + count_tasks(child) for child in children)


async def measure(size: int, kind: str) -> None:
    messages = Counter[str]()
    sizes = Counter[str]()
    task_counts: list[int] = []
    merged_at = -np.inf
    publish, train = MemoryNetwork.publish, LocalUpdateTrainer.train

    def count(network: MemoryNetwork, author: bytes, topic: str, data: bytes) -> None:
        group = "round" if topic.rpartition("/")[2] in ROUND_TOPICS else "status"
        if QUIET_SECONDS < trio.current_time() - merged_at < PAUSE_SECONDS - QUIET_SECONDS:
            group = "idle"
        messages[group] += 1
        sizes[group] += len(data)
        publish(network, author, topic, data)

    async def train_slowly(trainer: Any, action: Any) -> None:
        await trio.sleep(TRAINING_SECONDS + trainer._ctx.view.member(trainer._ctx.store.me).index)
        await train(trainer, action)

    async def run_member(name: str) -> None:
        nonlocal merged_at
        async with swarm.peer(name, Walker()) as peer:
            async for _ in peer.rounds():
                merged_at = trio.current_time()
                await trio.sleep(TRAINING_SECONDS / 2)
                task_counts.append(count_tasks(trio.lowlevel.current_task()))

    names = [f"member{number}" for number in range(size)]
    opening = open_memory_swarm(
        Walker(), names, rounds=ROUNDS, metric="accuracy", settings=PeerSettings(), **TERMS[kind]
    )
    with patch.object(MemoryNetwork, "publish", count), patch.object(LocalUpdateTrainer, "train", train_slowly):
        async with opening as swarm, trio.open_nursery() as nursery:
            for name in names:
                nursery.start_soon(run_member, name)
    cells = [f"{messages[group]} ({sizes[group]:,} B)" for group in ("status", "round", "idle")]
    print(f"| {size}, {kind} | {' | '.join(cells)} | {min(task_counts)} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--members", type=int, nargs="+", default=[4, 9, 19], help="the sizes of the swarms")
    options = parser.parse_args()
    print("| Swarm | Messages about members | About rounds | While idle | Tasks of a peer |\n|---|---|---|---|---|")
    for size in options.members:
        for kind in TERMS:
            trio.run(measure, size, kind, clock=trio.testing.MockClock(autojump_threshold=0))


if __name__ == "__main__":
    main()
