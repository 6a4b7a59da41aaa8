"""A swarmp2p peer for the task in docs/reference/protocol/peer-tests.md. With --train-only, it does not merge."""

import argparse
import logging
import os
from contextlib import AbstractAsyncContextManager
from pathlib import Path

import trio

from interop.peer_suite.task import Share, TaskLearner
from swarmp2p import PeerSettings, SwarmPeer


def join(*, merges: bool = True) -> AbstractAsyncContextManager[SwarmPeer]:
    share = Share(target=int(os.environ["INTEROP_TARGET"]), weight=int(os.environ["INTEROP_WEIGHT"]))
    return SwarmPeer.join(
        os.environ["INTEROP_TICKET"],
        home=os.environ["INTEROP_HOME"],
        learner=TaskLearner(share),
        listen=["127.0.0.1:0"],
        settings=PeerSettings(merge=merges),
    )


async def main(merges: bool) -> None:
    async with join(merges=merges) as peer:
        await peer.run()
        await peer.export(Path(os.environ["INTEROP_HOME"], "final.safetensors"), "latest")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--train-only", action="store_true")
    logging.basicConfig(format="%(message)s")
    logging.getLogger("swarmp2p").setLevel(logging.INFO)
    trio.run(main, not parser.parse_args().train_only)
