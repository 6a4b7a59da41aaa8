"""One peer of `interop.acceptance.resource_bounds`. It prints events as JSON lines."""

import json
import os
import sys
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import trio

from interop.support.process_learner import ProcessLearner, layers
from swarmp2p import Learner, SwarmPeer


async def main(options: dict[str, Any]) -> None:
    """Run the peer until the swarm stops."""
    shared = {"home": options["home"], "weight": 1, "listen": "127.0.0.1:0"}
    if "manifest" in options:
        with closing(ProcessLearner(Path(options["learner"]), options["megabytes"], options["step"])) as proxy:
            async with SwarmPeer.open(
                options["manifest"], learner=proxy, invitation=options["invitation"], **shared
            ) as peer:
                await take_part(peer)
        return
    shared["learner"] = build_torch_learner(options["megabytes"], options["step"])
    print_json(kind="baseline", anonymous=read_anonymous_memory(os.getpid()))
    if "ticket" in options:
        async with SwarmPeer.join(options["ticket"], **shared) as peer:
            await take_part(peer)
    else:
        async with SwarmPeer.create(metric="accuracy", **options["create"], **shared) as peer:
            print_json(kind="tickets", tickets={name: peer.ticket(name) for name in options["invites"]})
            await take_part(peer)


def build_torch_learner(megabytes: int, change: float) -> Learner:
    """Return a learner that allocates nothing while it trains, and for which each merged model is the best so far."""
    import torch

    from swarmp2p import TorchLearner

    model = torch.nn.ParameterList(torch.from_numpy(values).uniform_() for values in layers(megabytes).values())

    def step(_: object) -> None:
        for parameter in model:
            parameter.data.add_(change / 1000)

    return TorchLearner(model, [0], step, weight=1, evaluate=lambda: model[0][0].item())


def read_anonymous_memory(pid: int) -> int:
    """Return the bytes of a process's resident memory that no file backs, or 0 if it has ended."""
    try:
        return int(Path(f"/proc/{pid}/status").read_text().partition("RssAnon:")[2].split()[0]) * 1024
    except (OSError, IndexError):
        return 0


async def take_part(peer: SwarmPeer) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(print_events, peer)
        await peer.run()
        print_json(kind="stopped", head=str(peer.head))
        nursery.cancel_scope.cancel()


async def print_events(peer: SwarmPeer) -> None:
    async for event in peer.events():
        print_json(kind=event.kind, round=event.round, time=event.time, cpu=time.process_time(), data=event.data)


def print_json(**what: Any) -> None:
    print(json.dumps(what), flush=True)


if __name__ == "__main__":
    trio.run(main, json.loads(sys.argv[1]))
