"""Which files `KuboStore` publishes to the IPFS node. interop/dataplane/test_kubo.py uses a real node."""

import logging
import math
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content import kubo
from swarmp2p.dataplane.content.kubo import KuboStore
from swarmp2p.dataplane.content.kubo_reader import KuboStoreReader
from swarmp2p.dataplane.content.partial_files import HashedChunkRange, StoredFileMetadata
from swarmp2p.dataplane.content.unixfs import HASH_SIZE, Hashed, cid_text, hash_bytes, slice_digest
from swarmp2p.testing.content_checks import check_content_store
from tests.dataplane.content.fake_kubo import FakeKubo, check_kubo, fake_kubo
from tests.dataplane.content.wire import pattern

SIZE = 5 * CHUNK_SIZE + 77
MODEL, UPDATE = pattern(SIZE), pattern(SIZE, 1)


@pytest.fixture
def node() -> Iterator[FakeKubo]:
    with fake_kubo() as running:
        yield running


@pytest.fixture(autouse=True)
def no_block_removal_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kubo, "MAX_SECONDS_PER_BLOCK_REMOVAL", math.inf)


@pytest.fixture
def open_store(node: FakeKubo, tmp_path: Path) -> Iterator[Callable[[], KuboStore]]:
    opened: list[KuboStore] = []

    def open_it() -> KuboStore:
        for store in opened:
            store.close()
        opened.append(KuboStore(tmp_path, node.multiaddr, patience=0.0))
        return opened[-1]

    yield open_it
    for store in opened:
        store.close()


def blocks_of(hashed: Hashed, data: bytes) -> dict[bytes, bytes]:
    """Return the file's leaf blocks by digest."""
    pieces = [data[at : at + CHUNK_SIZE] for at in range(0, len(data), CHUNK_SIZE)]
    return {hashed.leaf_list[HASH_SIZE * i : HASH_SIZE * (i + 1)]: piece for i, piece in enumerate(pieces)}


def add_legacy_file(store_folder: Path, node: FakeKubo, data: bytes, *, suffix: str = "") -> Hashed:
    """Store a file as earlier releases did: pinned in the node only, with a local record that includes a slice."""
    hashed = hash_bytes(data)
    first = hashed.leaf_list[:HASH_SIZE]
    spans = (HashedChunkRange(hashed.digest, 0, hashed.leaf_list), HashedChunkRange(slice_digest(first), 0, first))
    (store_folder / "kubo").mkdir(exist_ok=True)
    (store_folder / "kubo" / (hashed.digest.hex() + suffix)).write_bytes(StoredFileMetadata(len(data), spans).encode())
    node.blocks |= blocks_of(hashed, data)
    node.pins[cid_text(hashed.digest, len(data))] = "swarmp2p"
    return hashed


def withdraw_all(store: KuboStore) -> None:
    while store.withdraw():
        pass


@pytest.mark.integration
def test_fake_kubo_passes_the_contract_test(node: FakeKubo) -> None:
    check_kubo(node.multiaddr)


@pytest.mark.integration
def test_kubo_store_conforms_and_publishes_nothing_implicitly(node: FakeKubo) -> None:
    check_content_store(lambda folder: KuboStore(folder, node.multiaddr))
    assert {command for command, *_ in node.asked} == {"version"}


def test_node_holds_exactly_the_published_files(node: FakeKubo, open_store: Callable[[], KuboStore]) -> None:
    store = open_store()
    model, update, later = store.put(MODEL), store.put(UPDATE), store.put(MODEL + b"trained on")
    store.publish({model.digest, bytes(32)})
    assert node.pins == {cid_text(model.digest, SIZE): "swarmp2p"}
    assert node.blocks.keys() == {model.digest, *blocks_of(model, MODEL)}
    store.publish({later.digest})
    withdraw_all(store)
    assert node.pins == {cid_text(later.digest, later.size): "swarmp2p"}
    assert node.blocks.keys() == {later.digest, *blocks_of(later, MODEL + b"trained on")}, "with what both have"
    store.publish(())
    withdraw_all(store)
    assert (node.pins, node.blocks) == ({}, {})
    assert {store.read(hashed.digest) for hashed in (model, update)} == {MODEL, UPDATE}


@pytest.mark.integration
def test_requests_fit_common_proxy_size_limits(node: FakeKubo, open_store: Callable[[], KuboStore]) -> None:
    store = open_store()
    model = store.put(b"".join(pattern(CHUNK_SIZE, seed) for seed in range(180)))
    store.publish({model.digest})
    store.publish(())
    withdraw_all(store)
    assert node.blocks == {}
    assert max(url for *_, (url, _) in node.asked) < 8_000
    assert max(body for *_, (_, body) in node.asked) < 1_000_000


def test_legacy_updates_are_migrated_out_of_the_node(
    node: FakeKubo, open_store: Callable[[], KuboStore], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    model, update = (add_legacy_file(tmp_path, node, data) for data in (MODEL, UPDATE))
    dropped = add_legacy_file(tmp_path, node, pattern(SIZE, 2), suffix=".gone")
    archive = KuboStoreReader(tmp_path, node.multiaddr)
    assert archive.leaf_list(update.digest) == update.leaf_list
    assert archive.read_chunk(update.digest, 5) == UPDATE[5 * CHUNK_SIZE :], "audits need no peer to have run before"
    archive.close()

    store = open_store()
    assert store.digests() == {model.digest, update.digest}
    assert {store.read(hashed.digest) for hashed in (model, update)} == {MODEL, UPDATE}
    assert store.read_chunk(slice_digest(update.leaf_list[:HASH_SIZE]), 0) == UPDATE[:CHUNK_SIZE]
    monkeypatch.setattr(kubo, "MAX_SECONDS_PER_BLOCK_REMOVAL", -1.0)  # every removal counts as too slow
    store.publish({model.digest})
    withdraw_all(store)
    assert node.pins.keys() == {cid_text(model.digest, SIZE)}
    assert not node.blocks.keys() & {*blocks_of(update, UPDATE), *blocks_of(dropped, pattern(SIZE, 2))}
    node.asked.clear()
    open_store()
    assert [command for command, *_ in node.asked] == ["version"], "once only"


def test_legacy_chunk_corrupted_in_the_node_is_marked_missing(
    node: FakeKubo, open_store: Callable[[], KuboStore], tmp_path: Path
) -> None:
    model = add_legacy_file(tmp_path, node, MODEL)
    lost = model.leaf_list[3 * HASH_SIZE : 4 * HASH_SIZE]
    node.blocks[lost] = b"rotten"
    store = open_store()
    assert not store.has(model.digest)
    part = store.begin(model.digest, SIZE, model.leaf_list)
    assert part.missing() == [3], "the others are kept"


def test_slow_block_removal_is_left_to_kubo_gc_with_one_warning(
    node: FakeKubo,
    open_store: Callable[[], KuboStore],
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(kubo, "MAX_SECONDS_PER_BLOCK_REMOVAL", -1.0)
    store = open_store()
    for data in (MODEL, UPDATE):
        store.publish({store.put(data).digest})
    store.publish(())
    with caplog.at_level(logging.WARNING):
        withdraw_all(store)
    assert node.pins == {}
    assert node.count("block/rm") == 2, "one look for each model"
    told = [message for message in caplog.messages if "ipfs repo gc" in message]
    assert told == caplog.messages[:1]
