"""A peer's embedded store and a real Helia: CIDs, and 100 MB each way over Bitswap."""

import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trio

from interop.dataplane.bitswap_kubo_support import SIZE, peer
from interop.support.cid_sizes import COUNT, files, sizes
from interop.support.helia_node import HeliaNode, helia_node, needs_helia
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.dataplane.content.unixfs import cid, hash_bytes, hash_file
from tests.long_runs import long_cases

pytestmark = [
    needs_helia,  # py-libp2p leaves sockets and streams of an ended host to the garbage collector
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]
SEED = 1


@pytest.fixture
def node() -> Iterator[HeliaNode]:
    with helia_node() as running:
        yield running


async def ask(node: HeliaNode, command: str, **arguments: object) -> dict[str, Any]:
    """Run a Helia command without blocking the event loop."""
    return await trio.to_thread.run_sync(lambda: node(command, **arguments), abandon_on_cancel=True)


@pytest.mark.parametrize("large", [1, *long_cases([12])])
def test_cids_match_helia_for_random_file_sizes(node: HeliaNode, tmp_path: Path, large: int) -> None:
    whole = tmp_path / "whole"
    ours = []
    for data in files(SEED, large):
        ours.append(str(cid(hash_bytes(data).digest, len(data))))
        longest = data
    whole.write_bytes(longest)
    theirs = node("cids", path=str(whole), sizes=sizes(SEED, large))["cids"]
    assert len(theirs) == COUNT
    differing = [size for size, one, other in zip(sizes(SEED, large), ours, theirs, strict=True) if one != other]
    assert differing == []


async def test_helia_fetches_100_mb_from_a_peer(node: HeliaNode, tmp_path: Path) -> None:
    store = EmbeddedStore(tmp_path / "content")
    model, got = tmp_path / "model", tmp_path / "got"
    model.write_bytes(os.urandom(SIZE))
    hashed = store.put(model)
    async with peer(store, public={hashed.digest}) as (host, _):
        text = str(cid(hashed.digest, SIZE))
        answer = await ask(node, "get", cid=text, path=str(got), **{"from": host.multiaddrs()[0]})
        print(f"Helia's cat of 100 MB from a peer: {SIZE / 1e6 / answer['seconds']:.0f} MB/s")
    assert hash_file(got) == hashed
    store.close()


async def test_a_peer_fetches_100_mb_from_helia(node: HeliaNode, tmp_path: Path) -> None:
    store = EmbeddedStore(tmp_path / "content")
    model = tmp_path / "model"
    model.write_bytes(os.urandom(SIZE))
    text = (await ask(node, "add", path=str(model)))["cid"]
    async with peer(store) as (_, link):
        start = time.monotonic()
        digest = await link(text, node.multiaddr)
        print(f"a peer's fetch of 100 MB from Helia: {SIZE / 1e6 / (time.monotonic() - start):.0f} MB/s")
    assert hash_file(store.path(digest)) == hash_file(model)
    store.close()
