"""Closing and cancelling a `BlockingSwarmPeer`."""

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator
from typing import Any

import pytest
import trio

from swarmp2p import BlockingSwarmPeer, SwarmWaiting
from swarmp2p.common.home import Home
from swarmp2p.peer import blocking
from swarmp2p.peer.runtime.peer_thread import PeerThread
from swarmp2p.testing.local_swarm import local_swarm
from tests.peer.swarm_support import START, Average


class NeverOpeningPeer:
    """A stand-in for `SwarmPeer` that waits forever for its chain."""

    @staticmethod
    @contextlib.asynccontextmanager
    async def open(*_: Any, **__: Any) -> AsyncIterator[None]:
        await trio.sleep_forever()
        yield


class DelayedPeerThread(PeerThread):
    """A thread that runs only after closing has been requested."""

    def __init__(self, open_peer) -> None:
        super().__init__(open_peer)
        self.closing = threading.Event()

    def _main(self) -> None:
        self.closing.wait()
        super()._main()

    def request_close(self) -> None:
        super().request_close()
        self.closing.set()


def test_peer_closed_before_its_thread_starts_does_not_hang(monkeypatch: pytest.MonkeyPatch) -> None:
    """This happens after an early Ctrl-C or a short timeout."""
    monkeypatch.setattr(BlockingSwarmPeer, "_PEER_CLASS", NeverOpeningPeer)
    monkeypatch.setattr(blocking, "PeerThread", DelayedPeerThread)
    peer = BlockingSwarmPeer("swarm.toml", learner=None, timeout=0.0)
    with pytest.raises(SwarmWaiting, match="did not start within the timeout of 0"), peer:
        pass


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
def test_a_peer_in_asyncio_to_thread_closes_when_its_task_is_cancelled(tmp_path, chain_url):
    """`asyncio.run` waits for the thread, and the swarm never stops, because bob does not come."""
    is_open, outcomes = threading.Event(), []

    def run_learner(swarm):
        try:
            with BlockingSwarmPeer.open(swarm.manifest, learner=Average(1), weight=1, **swarm.options("alice")) as peer:
                is_open.set()
                outcomes.extend(peer.watch_best(tmp_path / "best.safetensors"))
        except asyncio.CancelledError:
            outcomes.append("cancelled")

    async def main(swarm):
        task = asyncio.create_task(asyncio.to_thread(run_learner, swarm))
        assert await asyncio.to_thread(is_open.wait, 120)
        task.cancel()

    with local_swarm(START, ["alice", "bob"], folder=tmp_path, rpc=chain_url, metric="accuracy") as swarm:
        asyncio.run(main(swarm))
        Home.open(swarm.home("alice")).close()
    assert outcomes == ["cancelled"]
