"""The embedded chain compresses old blocks in batches without changing its responses."""

import sqlite3
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest
from eth.db.chain import ChainDB

from swarmp2p.control.chain.json_rpc import Json, to_hex
from swarmp2p.control.devchain.embedded import blocks, evm, interpreter
from swarmp2p.control.devchain.embedded.blocks import BlockHistory, BlockStore, ChainRequestRefusedError
from swarmp2p.control.devchain.embedded.evm import EmbeddedChain
from swarmp2p.control.devchain.embedded.rpc_methods import find_logs, format_block, format_receipt
from tests.control.devchain.sender import Sender

pytestmark = pytest.mark.integration

LOGGER = bytes.fromhex("6008600c60003960086000f3" + "60003560006000a1")
"""Creation code of a contract that logs the first word of its calldata as a topic."""
KEPT, TOGETHER = 10, 4


@pytest.fixture(autouse=True)
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocks, "UNCOMPRESSED_RECENT_BLOCK_COUNT", KEPT)
    monkeypatch.setattr(blocks, "BLOCKS_PER_COMPRESSED_BATCH", TOGETHER)
    monkeypatch.setattr(blocks, "RETAINED_RECENT_BLOCK_STATES", KEPT // 2)
    monkeypatch.setattr(evm, "PRUNE_INTERVAL_BLOCKS", TOGETHER)


class LoggingContract:
    """A contract that emits logs, with a snapshot of each block taken when it was mined."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.chain = EmbeddedChain(folder)
        self._sender = Sender(self.chain)
        self.address = self._sender.deploy(self.chain, LOGGER)
        self.said: dict[int, Json] = {self.head: self.snapshot(self.head)}

    def log(self, *topics: int) -> None:
        """Emit each topic in its own transaction, all in one block."""
        self._sender.send(self.chain, self.address, *(topic.to_bytes(32, "big") for topic in topics))
        self.said[self.head] = self.snapshot(self.head)

    @property
    def head(self) -> int:
        return int(self.chain.blocks.head.block_number)

    def snapshot(self, number: int) -> Json:
        """A block with its receipts and logs, looked up by number and by hash."""
        known = self.chain.blocks
        block = known.block(number)
        assert known.block_by_hash(block.hash).hash == block.hash
        receipts = [
            format_receipt(mined)
            for mined in map(known.find_transaction, (each.hash for each in block.transactions))
            if mined
        ]
        at = {"fromBlock": hex(number), "toBlock": hex(number)}
        return [format_block(block, full=True), receipts, find_logs(self.chain, at)]

    def check(self) -> None:
        assert {number: self.snapshot(number) for number in self.said} == self.said

    def reopen(self) -> None:
        self.chain.close()
        self.chain = EmbeddedChain(self.folder)

    def packed(self) -> int:
        """Packs in the chain's file."""
        (count,) = self.chain._store._db.execute(
            "SELECT count(*) FROM kv WHERE substr(k, 1, 5) = ?", (b"pack:",)
        ).fetchone()
        return int(count)

    def expected_packs(self) -> int:
        return (self.head - self.head % TOGETHER - KEPT) // TOGETHER


@pytest.fixture
def noisy(tmp_path: Path) -> Iterator[LoggingContract]:
    made = LoggingContract(tmp_path)
    yield made
    made.chain.close()


def test_packing_blocks_does_not_change_responses(noisy: LoggingContract) -> None:
    for number in range(40):
        noisy.log(*range(number % 3 + 1))
    assert noisy.packed() == noisy.expected_packs() > 5
    noisy.check()
    noisy.reopen()
    noisy.check()
    logs = find_logs(noisy.chain, {"fromBlock": "0x0", "topics": [to_hex((2).to_bytes(32, "big"))]})
    assert len(logs) == 13


@pytest.mark.parametrize("has_index", [True, False])
def test_a_search_skips_the_packs_without_its_topic(noisy: LoggingContract, has_index: bool) -> None:
    for topic in range(40):
        noisy.log(topic)
    query = {"fromBlock": "0x0", "topics": [to_hex((9).to_bytes(32, "big"))]}
    if not has_index:  # The first search adds it.
        noisy.chain._store._db.execute("DELETE FROM kv WHERE substr(k, 1, 6) = ?", (b"bloom:",))
        noisy.reopen()
        assert len(find_logs(noisy.chain, query)) == 1
    noisy.reopen()
    assert len(find_logs(noisy.chain, query)) == 1
    assert noisy.chain.blocks.bloom_at.cache_info().misses == noisy.head + 1 - (noisy.packed() - 1) * TOGETHER


def test_unknown_hashes_are_not_found_in_packed_blocks(noisy: LoggingContract) -> None:
    for topic in range(30):
        noisy.log(topic)
    known = noisy.chain.blocks
    first = known.block(2)
    alike = first.hash[:8] + bytes(24)
    assert known.find_transaction(bytes(32)) is known.find_transaction(alike) is None
    for hash_ in (bytes(32), alike, first.transactions[0].hash):
        with pytest.raises(ChainRequestRefusedError, match="header not found"):
            known.block_by_hash(hash_)


def test_full_disk_postpones_packing_without_losing_blocks(
    noisy: LoggingContract, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    commit = BlockStore.commit

    def full(store: BlockStore, meta: Mapping[str, bytes] | None = None) -> None:
        if meta is not None:
            raise sqlite3.OperationalError("database or disk is full")
        commit(store, meta)

    with monkeypatch.context() as patch:
        patch.setattr(BlockStore, "commit", full)
        for topic in range(20):
            noisy.log(topic)
    assert noisy.packed() == 0
    assert "use extra disk space: database or disk is full" in caplog.text
    noisy.check()
    for topic in range(12):
        noisy.log(topic)
    assert noisy.packed() == noisy.expected_packs()
    noisy.check()


def test_blocks_of_an_earlier_release_stay_readable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Earlier releases stored py-evm's transaction and receipt tries."""
    with monkeypatch.context() as patch:
        patch.setattr(
            interpreter._ChainDBWithoutTransactionTries, "persist_trie_data_dict", ChainDB.persist_trie_data_dict
        )
        patch.setattr(BlockHistory, "store_body", lambda *_: None)
        patch.setattr(BlockHistory, "pack_old_blocks", lambda *_: None)
        noisy = LoggingContract(tmp_path)
        for topic in range(15):
            noisy.log(topic)
        noisy.chain._store._db.execute("DELETE FROM meta WHERE name = 'first_packed'")
    noisy.reopen()
    noisy.check()
    for topic in range(25):
        noisy.log(topic)
    assert noisy.packed() > 2
    noisy.check()
    noisy.chain.close()
