"""One demo peer, which runs as its own process and reports its events as JSON lines on standard output."""

import json
import logging
import os
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

import trio

from swarmp2p import SwarmError, SwarmPeer, load_weights
from swarmp2p.apps.demo.data import DigitImageDataset, held_out_dataset_path, split_off_validation, training_data_path
from swarmp2p.apps.demo.learner import MemberLearner
from swarmp2p.common.interrupts import run_with_safe_interrupts
from swarmp2p.common.terminal import print_lines
from swarmp2p.ml.merge.tensors import detect_array_framework


async def run_peer(config: dict[str, Any]) -> None:
    """Run a peer with the given configuration until the swarm stops."""
    folder, index = Path(config["folder"]), config["index"]
    training_data, validation_data = split_off_validation(DigitImageDataset.load(training_data_path(folder, index)))
    held_out = DigitImageDataset.load(held_out_dataset_path(folder))
    learner = resolve_name(config["learner"])(training_data, held_out, config["hidden"], config["seed"], index)
    async with SwarmPeer.open(
        config["manifest"],
        learner=MemberLearner(learner, validation_data),
        weight=learner.weight,
        on_step=make_self_kill_hook(config["kill"]),
        **config["options"],
    ) as peer:
        print_event("started", peer_id=peer.multiaddrs[0].rpartition("/p2p/")[2])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(print_peer_events, peer)
            async for merged in peer.rounds():
                print_event("tested", round=merged.number, accuracy=merged.metrics.get("accuracy"))
            nursery.cancel_scope.cancel()
    kind = detect_array_framework(learner.get_weights())
    learner.set_weights(load_weights(config["options"]["home"], "best", framework=kind))
    print_event("stopped", head=str(peer.head), best_accuracy=learner.evaluate())


async def print_peer_events(peer: SwarmPeer) -> None:
    """Print each of the peer's events as a JSON line."""
    async for event in peer.events():
        print_lines(json.dumps({"kind": event.kind, "time": event.time, "round": event.round, **event.data}))


def print_event(kind: str, **data: Any) -> None:
    """Print one of the demo's own events as a JSON line."""
    print_lines(json.dumps({"kind": kind, "time": time.time(), **data}))


def make_self_kill_hook(instruction: dict[str, Any] | None) -> Callable[[str, int, int | None], None]:
    """Return a callback for the peer's protocol steps that simulates a crash, by SIGKILL at the step and round that
    `instruction` specifies.
    """

    def on_step(step: str, round_: int, rank: int | None) -> None:
        if instruction is None or step != instruction["step"] or round_ != instruction["round"]:
            return
        if instruction["who"] == "leader" and rank != 0:
            return
        print_event("killed", step=step, round=round_, rank=rank)
        os.kill(os.getpid(), signal.SIGKILL)

    return on_step


def main() -> None:
    """Run the peer with the JSON configuration in the first command-line argument.

    Set `SWARMP2P_LOG=INFO` for more detail on standard error.
    """
    logging.basicConfig(level=os.environ.get("SWARMP2P_LOG", "WARNING"), format="%(asctime)s %(name)s: %(message)s")
    try:
        run_with_safe_interrupts(run_peer, json.loads(sys.argv[1]))
    except SwarmError as error:
        print_event("error", message=str(error))
        sys.exit(1)
    except KeyboardInterrupt:
        sys.exit(130)


if __name__ == "__main__":
    main()
