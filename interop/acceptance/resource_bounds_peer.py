"""One peer of `interop.acceptance.resource_bounds`, with its learner in a subprocess. It prints events as JSON lines."""

import json
import sys
from pathlib import Path
from typing import Any

import trio

from interop.support.process_learner import ProcessLearner
from swarmp2p import SwarmPeer


async def main(options: dict[str, Any]) -> None:
    """Run the peer until the swarm stops."""
    learner = ProcessLearner(Path(options["learner"]), options["megabytes"], options["step"])
    try:
        async with SwarmPeer.open(
            options["manifest"],
            learner=learner,
            weight=1,
            home=options["home"],
            invitation=options["invitation"],
            listen=["/ip4/127.0.0.1/tcp/0"],
        ) as peer, trio.open_nursery() as nursery:  # fmt: skip
            nursery.start_soon(print_events, peer)
            async for _ in peer.rounds():
                pass
            print_json(kind="stopped", head=str(peer.head))
            nursery.cancel_scope.cancel()
    finally:
        learner.close()


async def print_events(peer: SwarmPeer) -> None:
    async for event in peer.events():
        print_json(kind=event.kind, round=event.round, time=event.time, data=event.data)


def print_json(**what: Any) -> None:
    print(json.dumps(what), flush=True)


if __name__ == "__main__":
    trio.run(main, json.loads(sys.argv[1]))
