"""A running Kubo node stores, serves and releases a model. The tests touch only random content of their own."""

import os
from contextlib import closing

import ipfshttpclient
import pytest

from swarmp2p.common.identity import Key
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.dataplane.content.kubo import KuboStore, read_ipfs_auth
from swarmp2p.dataplane.content.unixfs import cid_text
from swarmp2p.dataplane.network.host import open_host
from swarmp2p.peer.connections.ipfs import run_bitswap_service

pytestmark = pytest.mark.external("--kubo-api")

SIZE = 3 * CHUNK_SIZE + 77


@pytest.fixture
def store(request, tmp_path):
    api = request.config.getoption("--kubo-api")
    with closing(KuboStore(tmp_path / "content", api, auth=read_ipfs_auth())) as opened:
        try:
            yield opened
        finally:
            withdraw_all(opened)


@pytest.fixture
def client(request, store):
    with ipfshttpclient.Client(request.config.getoption("--kubo-api"), auth=read_ipfs_auth(), timeout=60) as opened:
        yield opened


def publish(store, data):
    digest = store.put(data).digest
    store.publish({digest})
    return cid_text(digest, len(data))


def withdraw_all(store):
    store.publish(())
    while store.withdraw():
        pass


def test_the_node_computes_the_same_cid(store, client, tmp_path):
    (tmp_path / "model").write_bytes(os.urandom(SIZE))
    added = client.add(
        tmp_path / "model", only_hash=True, pin=False, cid_version=1, raw_leaves=True, chunker="size-262144",
        opts={"hash": "sha2-256", "max-file-links": "174"},
    )  # fmt: skip
    assert added["Hash"] == cid_text(store.put(tmp_path / "model").digest, SIZE)


def test_a_published_model_is_pinned_until_it_is_withdrawn(store, client):
    data = os.urandom(SIZE)
    cid = publish(store, data)
    assert cid in client.pin.ls(cid, type="recursive")["Keys"]
    assert client.cat(cid) == data
    withdraw_all(store)
    with pytest.raises(ipfshttpclient.exceptions.ErrorResponse, match="not pinned"):
        client.pin.ls(cid, type="recursive")


@pytest.mark.external("--kubo-address")
async def test_a_peer_fetches_a_model_from_the_node_over_bitswap(request, store, tmp_path):
    data = os.urandom(SIZE)
    cid = publish(store, data)
    with closing(EmbeddedStore(tmp_path / "fetched")) as fetched:
        async with open_host(Key.generate().secret) as host:
            host.set_members(frozenset({host.address}))
            async with run_bitswap_service(host, fetched, max_ipfs_peers=0, public=set) as fetch:
                assert fetched.read(await fetch(cid, request.config.getoption("--kubo-address"))) == data
