"""Errors and recovery when Kubo is unreachable, outdated, full or rejects requests."""

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from swarmp2p.core.errors import ConfigError, QuotaExceeded, StoreUnreachable
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content.kubo import KuboApi, KuboStore, parse_api_address
from swarmp2p.dataplane.content.unixfs import cid_text, hash_bytes
from tests.dataplane.content.fake_kubo import FakeKubo, failure, fake_kubo
from tests.dataplane.content.wire import pattern

DATA = pattern(2 * CHUNK_SIZE)
HASHED = hash_bytes(DATA)
TEXT = cid_text(HASHED.digest, HASHED.size)

OpenStore = Callable[[float], KuboStore]


@pytest.fixture
def node() -> Iterator[FakeKubo]:
    with fake_kubo() as running:
        yield running


@pytest.fixture
def open_store(node: FakeKubo, tmp_path: Path) -> Iterator[OpenStore]:
    opened: list[KuboStore] = []

    def open_it(patience: float) -> KuboStore:
        opened.append(KuboStore(tmp_path / "content", node.multiaddr, patience=patience))
        return opened[-1]

    yield open_it
    for store in opened:
        store.close()


def test_invalid_api_multiaddr_is_rejected(tmp_path: Path) -> None:
    for text in ("localhost:5001", "/ip4/127.0.0.1/udp/5001", "/ip4/127.0.0.1"):
        with pytest.raises(ConfigError, match=r"ipfs config Addresses\.API"):
            KuboStore(tmp_path, text)


@pytest.mark.parametrize(
    ("address", "parts"),
    [
        ("/ip4/127.0.0.1/tcp/5001", ("/ip4/127.0.0.1/tcp/5001", "/api/v0", None)),
        ("http://127.0.0.1:5001/", ("/ip4/127.0.0.1/tcp/5001/http", "/api/v0", None)),
        ("http://[::1]:5001/api/v0", ("/ip6/::1/tcp/5001/http", "/api/v0", None)),
        ("https://ann:p%40ss@a.example/kubo", ("/dns/a.example/tcp/443/https", "/kubo/api/v0", ("ann", "p@ss"))),
    ],
)
def test_api_address_is_a_multiaddr_or_a_url(address, parts) -> None:
    assert parse_api_address(address) == parts


@pytest.mark.parametrize(
    "address", ["", True, "http://", "ftp://a:secret@b", "http://a:secret@b:x", "http://a:1/secret@b"]
)
def test_invalid_api_url_is_rejected_without_its_password(address) -> None:
    with pytest.raises(ConfigError, match="IPFS API address") as caught:
        parse_api_address(address)
    assert "secret" not in str(caught.value)


def test_lazy_store_checks_the_node_when_it_first_publishes(node: FakeKubo, tmp_path: Path) -> None:
    node.troubles["version"] = [(200, {"Version": "0.36.0"})]
    with closing(KuboStore(tmp_path, node.multiaddr, lazy=True)) as store:
        store.put(DATA)
        assert not node.asked
        with pytest.raises(StoreUnreachable, match="Update Kubo"):
            store.publish({HASHED.digest})
        store.publish({HASHED.digest})
    assert node.pins == {TEXT: "swarmp2p"}


def test_unreachable_node_error_suggests_starting_the_daemon(tmp_path: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))  # bound, but nobody listens
        with pytest.raises(StoreUnreachable, match=r"is not responding.*ipfs daemon"):
            KuboStore(tmp_path, f"/ip4/127.0.0.1/tcp/{taken.getsockname()[1]}", patience=0.0)


@pytest.mark.parametrize("version", ["0.36.0", "0.4.23", "odd"])
def test_unsupported_kubo_version_is_rejected(node: FakeKubo, open_store: OpenStore, version: str) -> None:
    node.troubles["version"] = [(200, {"Version": version})]
    with pytest.raises(StoreUnreachable, match=rf"Kubo {version}.*Update Kubo"):
        open_store(0.0)


@pytest.mark.parametrize(
    ("status", "mend"), [(401, "username and password"), (403, "username and password"), (404, "gateway")]
)
def test_http_rejection_gives_a_hint_for_its_status(
    node: FakeKubo, open_store: OpenStore, status: int, mend: str
) -> None:
    node.troubles["version"] = [(status, "no")]
    with pytest.raises(StoreUnreachable, match=rf"rejected the request `version`.*{mend}"):
        open_store(0.0)


def test_publish_to_a_full_node_fails_and_can_be_retried(node: FakeKubo, open_store: OpenStore) -> None:
    store = open_store(0.0)
    store.put(DATA)
    node.troubles["block/put"] = [failure("write /ipfs/blocks/X.data: no space left on device")]
    with pytest.raises(QuotaExceeded, match=r"no space left on device\. Free"):
        store.publish({HASHED.digest})
    node.full = True
    with pytest.raises(StoreUnreachable, match=r"stored only 1 of 2 blocks.*cause is a full disk"):
        store.publish({HASHED.digest})
    assert store.read(HASHED.digest) == DATA
    assert node.pins == {}
    node.full = False
    store.publish({HASHED.digest})
    assert node.pins == {TEXT: "swarmp2p"}


@pytest.mark.integration
def test_transient_errors_are_retried(node: FakeKubo, open_store: OpenStore) -> None:
    """A proxy reports an unavailable node as 502, 503 or 504."""
    store = open_store(30.0)
    store.put(DATA)
    node.troubles["block/put"] = [(0, None), failure("context canceled"), failure("leveldb: closed")]
    node.troubles["pin/add"] = [(502, "Bad Gateway"), (503, "Service Unavailable"), (504, "Gateway Time-out")]
    store.publish({HASHED.digest})
    assert node.pins == {TEXT: "swarmp2p"}


def test_failed_withdrawal_is_resumed_after_a_restart(node: FakeKubo, open_store: OpenStore) -> None:
    store = open_store(0.0)
    store.put(DATA)
    store.publish({HASHED.digest})
    assert store.collect(()) == len(DATA), "though the node has it still"
    store.publish(())
    node.troubles["block/rm"] = [(0, None)]
    with pytest.raises(StoreUnreachable):
        store.withdraw()
    store.close()
    again = open_store(0.0)
    assert not again.has(HASHED.digest)
    assert again.withdraw()
    assert (node.pins, node.blocks) == ({}, {})


def test_close_interrupts_retries(node: FakeKubo) -> None:
    node.troubles["version"] = [(0, None)] * 100
    client = KuboApi(node.multiaddr, retry_timeout=3600.0)
    failed: list[Exception] = []

    def ask() -> None:
        try:
            client.check_version()
        except StoreUnreachable as error:
            failed.append(error)

    thread = threading.Thread(target=ask)
    thread.start()
    client.close()
    thread.join(600)
    assert len(failed) == 1
