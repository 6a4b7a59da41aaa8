"""Bitswap transfers between a peer's embedded store and a real Kubo, driven by the `ipfs` CLI."""

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from interop.dataplane.bitswap_kubo_support import SIZE, peer
from interop.support.kubo_node import KuboNode, kubo_node, needs_kubo
from swarmp2p.core.errors import ContentUnavailable
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.dataplane.content.unixfs import cid, hash_file

pytestmark = [
    needs_kubo,  # py-libp2p leaves sockets and streams of an ended host to the garbage collector
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

PROFILE = ("--cid-version=1", "--raw-leaves", "--chunker=size-262144", "--max-file-links=174", "-Q")
FAR = "198.51.100.1"
"""A documentation address that Kubo treats as remote. It is assigned to loopback in a network namespace."""
IN_A_NETWORK = "unshare --map-root-user --net sh -c"


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[KuboNode]:
    with kubo_node(tmp_path_factory.mktemp("kubo") / "repo") as running:
        yield running


async def ipfs(node: KuboNode, *arguments: str | Path) -> bytes:
    """Run an `ipfs` command without blocking the event loop."""
    return await trio.to_thread.run_sync(lambda: node.raw(*arguments))


async def test_kubo_fetches_100_mb_from_a_peer(node: KuboNode, tmp_path: Path) -> None:
    store = EmbeddedStore(tmp_path / "content")
    model = tmp_path / "model"
    model.write_bytes(os.urandom(SIZE))
    hashed = store.put(model)
    text = str(cid(hashed.digest, SIZE))
    async with peer(store, public={hashed.digest}) as (host, _):
        await ipfs(node, "swarm", "connect", host.multiaddrs()[0])
        start = time.monotonic()
        await ipfs(node, "get", text, "-o", tmp_path / "got")
        print(f"ipfs get of 100 MB from a peer: {SIZE / 1e6 / (time.monotonic() - start):.0f} MB/s")
        assert hash_file(tmp_path / "got") == hashed
        assert await ipfs(node, "cat", "--offset=50000000", "--length=10", text) == store.read(
            hashed.digest, 50_000_000, 10
        )
    store.close()


async def test_a_peer_fetches_100_mb_from_kubo(node: KuboNode, tmp_path: Path) -> None:
    store = EmbeddedStore(tmp_path / "content")
    model = tmp_path / "model"
    model.write_bytes(os.urandom(SIZE))
    text = (await ipfs(node, "add", *PROFILE, model)).decode().strip()
    async with peer(store) as (_, fetch):
        start = time.monotonic()
        digest = await fetch(text, node.multiaddr)
        print(f"a peer's fetch of 100 MB from Kubo: {SIZE / 1e6 / (time.monotonic() - start):.0f} MB/s")
        assert hash_file(store.path(digest)) == hash_file(model)
        with pytest.raises(ContentUnavailable):
            await fetch(cid(bytes(32), SIZE), node.multiaddr)
    store.close()


async def test_kubo_cannot_connect_without_visitor_slots_or_fetch_private_content(
    node: KuboNode, tmp_path: Path
) -> None:
    store = EmbeddedStore(tmp_path / "content")
    shown, hidden = store.put(b"a merged model"), store.put(b"a member's update")
    async with peer(store, max_ipfs_peers=0) as (host, _):
        with pytest.raises(AssertionError, match="ipfs swarm connect"):
            await ipfs(node, "swarm", "connect", host.multiaddrs()[0])
        assert host.status().refused > 0
    async with peer(store, public={shown.digest}) as (host, _):
        await ipfs(node, "swarm", "connect", host.multiaddrs()[0])
        assert await ipfs(node, "cat", str(cid(shown.digest, shown.size))) == b"a merged model"
        with pytest.raises(AssertionError, match="deadline exceeded"):
            await ipfs(node, "cat", "--timeout=2s", str(cid(hidden.digest, hidden.size)))
        assert host.peer_id in (await ipfs(node, "swarm", "peers")).decode()
    store.close()


@pytest.mark.parametrize("size", [0, 1, 262_144, 262_145])
async def test_small_files_transfer_in_both_directions(node: KuboNode, tmp_path: Path, size: int) -> None:
    store, sink = EmbeddedStore(tmp_path / "content"), EmbeddedStore(tmp_path / "sink")
    hashed = store.put(os.urandom(size))
    async with peer(store, public={hashed.digest}) as (host, _):
        await ipfs(node, "swarm", "connect", host.multiaddrs()[0])
        assert await ipfs(node, "cat", str(cid(hashed.digest, size))) == store.read(hashed.digest)
        async with peer(sink) as (_, fetch):
            await fetch(cid(hashed.digest, size), node.multiaddr)
    assert sink.read(hashed.digest) == store.read(hashed.digest)
    store.close()
    sink.close()


@pytest.mark.needs("ip", "namespaces")
def test_kubo_fetches_from_a_remote_peer_only_after_peering_add(tmp_path: Path) -> None:
    program = f"{sys.executable} -m interop.support.remote_kubo {FAR} {tmp_path}"
    command = f"{IN_A_NETWORK} 'ip link set lo up && ip address add {FAR}/32 dev lo && exec {program}'"
    done = subprocess.run(command, shell=True, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines() == ["connect: context deadline exceeded", "peering add: got it"]
