"""Bitswap transfers between a peer and non-member IPFS nodes."""

import socket
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import trio

from swarmp2p import ConfigError
from swarmp2p.common.identity import Key
from swarmp2p.core.errors import ContentUnavailable, PeerUnreachable, StoreUnreachable
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.dataplane.content.kubo import KuboStore
from swarmp2p.dataplane.content.unixfs import cid, hash_file
from swarmp2p.dataplane.network.host import open_host
from swarmp2p.peer.connections.ipfs import run_bitswap_service
from swarmp2p.testing.memory_swarm import run_all
from tests.dataplane.content.wire import pattern
from tests.peer.swarm_support import Average
from tests.quick_swarm import open_quick_swarm

pytestmark = [
    pytest.mark.integration,
    # py-libp2p leaves sockets and streams of an ended host to the garbage collector
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

START = {"mean": np.zeros(3, np.float32)}


@pytest.mark.enforces("Only members receive model updates")
async def test_a_visitor_gets_merged_models_only_and_the_peer_fetches_from_it(tmp_path: Path) -> None:
    store = EmbeddedStore(tmp_path / "store")
    async with (
        open_quick_swarm(START, ["alice"], rounds=2, folder=tmp_path, real_layers=True) as swarm,
        open_host(Key.generate().secret) as host,
        run_bitswap_service(host, store, max_ipfs_peers=0, public=store.digests) as fetch,
        swarm.peer("alice", Average(1.0), max_ipfs_peers=1) as peer,
    ):
        assert fetch is not None
        async for _ in peer.rounds():
            pass
        (address, *_) = peer.multiaddrs
        await fetch(peer.head, address)
        assert store.has(bytes(peer.head.raw_digest))
        private = await trio.to_thread.run_sync(peer._ctx.content.put, pattern(1000))
        with pytest.raises(ContentUnavailable, match="does not have the block"):
            await fetch(cid(private.digest, private.size), address)

        ours = store.put(pattern(1_000_000))
        (there, *_) = host.multiaddrs()
        host.set_members(frozenset())
        host.neighbours.admit_visitors(1)
        got = await peer.fetch(cid(ours.digest, ours.size), there, tmp_path / "got")
        assert hash_file(got) == ours
        with pytest.raises(ConfigError, match="not a valid address"):
            await peer.fetch(cid(ours.digest, ours.size), "nowhere", tmp_path / "got")
    store.close()


@pytest.mark.enforces("Only members receive model updates")
async def test_non_members_cannot_connect_unless_visitors_are_allowed(tmp_path: Path) -> None:
    store = EmbeddedStore(tmp_path / "store")
    async with (
        open_quick_swarm(START, ["alice"], rounds=1, folder=tmp_path, real_layers=True) as swarm,
        swarm.peer("alice", Average(1.0)) as peer,
        open_host(Key.generate().secret) as host,
        run_bitswap_service(host, store, max_ipfs_peers=0, public=frozenset) as fetch,
    ):
        assert fetch is not None
        with pytest.raises(PeerUnreachable):
            await fetch(peer.head, peer.multiaddrs[0])
    store.close()


async def test_unreachable_ipfs_node_fails_startup_with_a_hint(tmp_path: Path) -> None:
    async with open_quick_swarm(START, ["alice"], rounds=1, folder=tmp_path, real_layers=True) as swarm:
        with socket.socket() as nobody:
            nobody.bind(("127.0.0.1", 0))
            api = f"/ip4/127.0.0.1/tcp/{nobody.getsockname()[1]}"
            with pytest.raises(StoreUnreachable, match=r"is not responding.*ipfs daemon"):
                async with swarm.peer("alice", Average(1.0), content=partial(KuboStore, api=api, patience=0.0)):
                    raise AssertionError("it opened")
            # The home is free again, with all that was in it.
            await run_all(swarm, {"alice": Average(1.0)})
        assert swarm.chain.model.state().merged_rounds == 1
