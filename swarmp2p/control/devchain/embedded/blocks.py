"""The embedded chain's storage for blocks, transactions, receipts and recent states."""

import lzma
import sqlite3
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache, reduce
from operator import or_
from pathlib import Path
from typing import Any, TypeAlias

import rlp
from eth._utils.address import generate_contract_address
from eth.constants import BLANK_ROOT_HASH
from eth.db.backends.base import BaseDB
from eth.db.schema import SchemaV1
from eth.exceptions import HeaderNotFound, TransactionNotFound
from eth.vm.header import HeaderSedes
from eth_utils.exceptions import ValidationError

from swarmp2p.common.files import SqliteStoreBase
from swarmp2p.common.identity import keccak256
from swarmp2p.control.devchain.embedded.interpreter import BlockHeader

_MAX_CACHED_DB_ENTRIES = 3_000
"""The number of trie nodes and headers cached in memory, about 1 MB. A full cache is cleared, as hot entries soon
return.
"""


_SQL_SCHEMA = """
CREATE TABLE IF NOT EXISTS kv (k BLOB PRIMARY KEY, v BLOB NOT NULL) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS meta (name TEXT PRIMARY KEY, value BLOB NOT NULL);
"""


class BlockStore(SqliteStoreBase, BaseDB):
    """A SQLite key-value database for py-evm. Only one thread may use it at a time."""

    def __init__(self, path: Path) -> None:
        super().__init__(
            path,
            _SQL_SCHEMA,
            "embedded chain's database",
            "Use another directory, or delete the chain in this directory to start a new one.",
        )
        # With NORMAL, a power failure could lose the latest blocks after peers have acted on them.
        self._db.execute("PRAGMA synchronous = FULL")
        self._cache: dict[bytes, bytes] = {}

    def __getitem__(self, key: bytes) -> bytes:
        if key not in self._cache:
            row = self._db.execute("SELECT v FROM kv WHERE k = ?", (key,)).fetchone()
            if row is None:
                raise KeyError(key)
            self._add_to_cache(key, row[0])
        return self._cache[key]

    def __setitem__(self, key: bytes, value: bytes) -> None:
        self._write("INSERT OR REPLACE INTO kv VALUES (?, ?)", key, value)
        self._add_to_cache(key, bytes(value))

    def __delitem__(self, key: bytes) -> None:
        self._cache.pop(key, None)
        if self._write("DELETE FROM kv WHERE k = ?", key).rowcount == 0:
            raise KeyError(key)

    def _add_to_cache(self, key: bytes, value: bytes) -> None:
        if len(self._cache) >= _MAX_CACHED_DB_ENTRIES:
            self._cache.clear()
        self._cache[key] = value

    def _write(self, statement: str, *values: bytes | str) -> sqlite3.Cursor:
        if not self._db.in_transaction:
            self._db.execute("BEGIN IMMEDIATE")
        return self._db.execute(statement, values)

    def meta(self) -> dict[str, bytes]:
        """Return the chain's metadata entries by name."""
        return dict(self._db.execute("SELECT name, value FROM meta"))

    def commit(self, meta: Mapping[str, bytes] | None = None) -> None:
        """Write all changes since the last commit to disk, together with the given metadata entries."""
        for name, value in (meta or {}).items():
            self._write("INSERT OR REPLACE INTO meta VALUES (?, ?)", name, value)
        if self._db.in_transaction:
            self._db.execute("COMMIT")

    def rollback(self) -> None:
        """Discard all changes since the last commit."""
        self._cache.clear()
        if self._db.in_transaction:
            self._db.execute("ROLLBACK")


RETAINED_RECENT_BLOCK_STATES = 128
"""The number of recent blocks whose states pruning always keeps, which is the same as in geth.

Between two rounds of pruning, up to `PRUNE_INTERVAL_BLOCKS` older states can be queried too.
"""
PRUNE_INTERVAL_BLOCKS = 128
"""The number of blocks between two rounds of pruning old states."""
MAX_STATES_PER_PRUNE = 4096
"""The maximum number of old states pruned at a time. A stored chain may still have all its states."""
MAX_KEPT_TRIE_NODES_PER_PRUNED_STATE = 64
"""The number of retained trie nodes per old state at which pruning runs, so that larger states are traversed less often."""

_OLDEST_RETAINED_STATE_DB_KEY = "first_state"
_RETAINED_NODE_COUNT_DB_KEY = "retained_nodes"
_TRIE_BRANCH_CHILD_COUNT = 16
"""The number of children of a trie branch node, which also has a value. Other nodes hold a partial path and its target."""
_TRIE_LEAF_FLAG = 0x20
"""The bit that marks a leaf node in the first byte of its path."""
_ACCOUNT_STORAGE_ROOT_FIELD_INDEX = 2
"""The position of the storage root in an RLP-encoded account."""


class StatePruner:
    """A garbage collector for the state tries of old blocks. `root_of` returns a block's state root by block number."""

    def __init__(self, store: BlockStore, root_of: Callable[[int], bytes]) -> None:
        self._store = store
        self._root_of = root_of
        meta = store.meta()
        self.oldest_stored = int.from_bytes(meta.get(_OLDEST_RETAINED_STATE_DB_KEY, b""), "big")
        """The number of the oldest block whose state is stored."""
        self._retained_node_count = int.from_bytes(meta.get(_RETAINED_NODE_COUNT_DB_KEY, b""), "big")
        """The number of trie nodes that the last pruning retained. It is stored, so that a start causes no traversal."""

    def oldest_available(self, head: int) -> int:
        """Return the oldest block whose state may be queried when `head` is the latest block. Older states may still be
        stored.
        """
        return max(self.oldest_stored, head + 1 - RETAINED_RECENT_BLOCK_STATES - PRUNE_INTERVAL_BLOCKS)

    def prune(self, head: int) -> None:
        """Delete the trie nodes that only old states need, and commit. `head` is the number of the last stored block."""
        prunable_count = head + 1 - RETAINED_RECENT_BLOCK_STATES - self.oldest_stored
        if prunable_count <= 0 or prunable_count < self._retained_node_count // MAX_KEPT_TRIE_NODES_PER_PRUNED_STATE:
            return
        new_oldest = self.oldest_stored + min(prunable_count, MAX_STATES_PER_PRUNE)
        retained: set[bytes] = set()
        for number in range(new_oldest, head + 1):
            self._collect_nodes(self._root_of(number), retained)
        seen = set(retained)
        for number in range(self.oldest_stored, new_oldest):
            self._collect_nodes(self._root_of(number), seen)
        for hash_ in seen - retained:
            del self._store[hash_]
        meta = {_OLDEST_RETAINED_STATE_DB_KEY: new_oldest, _RETAINED_NODE_COUNT_DB_KEY: len(retained)}
        self._store.commit({name: number.to_bytes(8, "big") for name, number in meta.items()})
        self.oldest_stored = new_oldest
        self._retained_node_count = len(retained)

    def _collect_nodes(self, root: bytes, seen: set[bytes]) -> None:
        """Add the trie nodes of a state and its contracts' storage to `seen`, skipping the subtrees of nodes already in
        it.
        """
        pending = [(root, True)]
        while pending:
            hash_, is_account_trie = pending.pop()
            if hash_ in seen or hash_ == BLANK_ROOT_HASH:
                continue
            seen.add(hash_)
            nodes = [rlp.decode(self._store[hash_])]
            while nodes:
                node = nodes.pop()
                is_branch = len(node) > _TRIE_BRANCH_CHILD_COUNT
                if not is_branch and node[0][0] & _TRIE_LEAF_FLAG:
                    if is_account_trie:
                        pending.append((rlp.decode(node[1])[_ACCOUNT_STORAGE_ROOT_FIELD_INDEX], False))
                    continue
                for child in node[:_TRIE_BRANCH_CHILD_COUNT] if is_branch else node[1:]:
                    if isinstance(child, list):  # Short nodes are embedded in their parents.
                        nodes.append(child)
                    elif child:
                        pending.append((child, is_account_trie))


# py-evm's own types are too broad to be useful here.
Block: TypeAlias = Any
Transaction: TypeAlias = Any
Receipt: TypeAlias = Any
EncodedBlockBatch: TypeAlias = list[tuple[bytes, list[bytes], list[bytes]]]
"""The encoded header, transactions and receipts of each block in a pack."""

BLOCKS_PER_COMPRESSED_BATCH = 128
"""The number of blocks that are compressed together into one pack."""
MAX_BATCHES_PER_COMPRESSION_RUN = 2
"""The maximum number of packs created at a time. It exceeds the normal rate, so that a backlog from a full disk is
cleared.
"""
BLOCKHASH_WINDOW = 256
"""The number of preceding blocks whose hashes a contract can read."""
UNCOMPRESSED_RECENT_BLOCK_COUNT = RETAINED_RECENT_BLOCK_STATES + BLOCKHASH_WINDOW
"""The number of recent blocks that stay uncompressed, because calls on any retained state may need their headers."""

_LZMA_FILTERS = [{"id": lzma.FILTER_LZMA2, "preset": 3, "dict_size": 1 << 16}]
"""The compression settings for packs. Neighboring blocks are similar, so a small window does as well in an eighth of
the memory.
"""

_BLOCK_BODY_DB_KEY_PREFIX = b"body:"
_COMPRESSED_BLOCKS_KEY_PREFIX = b"pack:"
_PACK_BLOOM_KEY_PREFIX = b"bloom:"
"""The key prefix of the union of a pack's Bloom filters, with which a search for rare events skips the whole pack."""
_HASH_TO_BLOCK_INDEX_KEY_PREFIX = b"#"
"""The key prefix of the index from a truncated block or transaction hash to the number of its packed block."""
_HASH_PREFIX_BYTES_IN_DB_KEY = 8
_BLOOM_BYTES = 256
_FIRST_COMPRESSED_BLOCK_DB_KEY, _NEXT_BLOCK_TO_COMPRESS_DB_KEY = "first_packed", "next_to_pack"
DECODED_BLOCK_CACHE_SIZE = 300
"""The number of decoded blocks to cache, which covers the enrollments of the largest swarm."""


class ChainRequestRefusedError(Exception):
    """The error for a transaction that the chain rejects or data that it lacks. The message matches geth's where
    possible.
    """


@dataclass(frozen=True, slots=True)
class MinedTransaction:
    """A mined transaction with its block, its receipt and its position in the block."""

    block: Block
    transaction: Transaction
    receipt: Any
    index: int
    gas_used: int
    log_start: int
    contract: bytes | None


class BlockHistory:
    """The stored blocks of a chain. Old blocks are compressed together in batches, called packs.

    `chain` returns the current py-evm chain on `store`, which is replaced after a block fails.
    """

    def __init__(self, store: BlockStore, chain: Callable[[], Any]) -> None:
        self._store = store
        self._chain = chain
        meta = store.meta()
        # Stored blocks in py-evm's own format stay that way.
        first = meta.get(_FIRST_COMPRESSED_BLOCK_DB_KEY, int(self.head.block_number + 1).to_bytes(8, "big"))
        self._first_packed = int.from_bytes(first, "big")
        self._next_to_pack = int.from_bytes(meta.get(_NEXT_BLOCK_TO_COMPRESS_DB_KEY, first), "big")
        if _FIRST_COMPRESSED_BLOCK_DB_KEY not in meta:
            store.commit({_FIRST_COMPRESSED_BLOCK_DB_KEY: first})
        self._load_pack_cached = lru_cache(maxsize=2)(self._load_pack)
        # All members request the same blocks: every enrollment at startup, and every report in each round.
        self.transactions_at = lru_cache(maxsize=DECODED_BLOCK_CACHE_SIZE)(
            lambda number: tuple(self.iter_transactions(self.block(number)))
        )
        """A cached function that returns the transactions of a block by its number."""
        self.bloom_at = lru_cache(maxsize=8 * DECODED_BLOCK_CACHE_SIZE)(lambda number: int(self.header(number).bloom))
        """A cached function that returns a block's Bloom filter of log addresses and topics by its number."""

    # Reading

    @property
    def head(self) -> BlockHeader:
        """The header of the latest block."""
        return self._chain().get_canonical_head()

    def header(self, number: int | None) -> BlockHeader:
        """Return the header of block `number`, or of the latest block for `None`. Raise `ChainRequestRefusedError` if
        it does not exist.
        """
        if number is None:
            return self.head
        if self._first_packed <= number < self._next_to_pack:
            return rlp.decode(self._packed_block(number)[0], sedes=HeaderSedes)
        try:
            return self._chain().get_canonical_block_header_by_number(number)
        except (HeaderNotFound, ValidationError):
            raise ChainRequestRefusedError("header not found") from None

    def block(self, number: int | None) -> Block:
        """Return block `number`, or the latest block for `None`."""
        return self._load_block(self.header(number))

    def block_by_hash(self, hash_: bytes) -> Block:
        """Return the block with the given hash, or raise `ChainRequestRefusedError` if it does not exist."""
        try:
            header = self._chain().get_block_header_by_hash(hash_)
        except (HeaderNotFound, ValidationError):
            number = self._find_packed_block(hash_)
            header = None if number is None else self.header(number)
            if header is None or header.hash != hash_:
                raise ChainRequestRefusedError("header not found") from None
        return self._load_block(header)

    def find_transaction(self, hash_: bytes) -> MinedTransaction | None:
        """Return the mined transaction with the given hash, or `None`."""
        try:
            number, _ = self._chain().get_canonical_transaction_index(hash_)
        except (TransactionNotFound, ValidationError):
            number = self._find_packed_block(hash_)
        if number is None:
            return None
        return next((entry for entry in self.transactions_at(number) if entry.transaction.hash == hash_), None)

    def iter_transactions(self, block: Block, receipts: Sequence[Receipt] | None = None) -> Iterator[MinedTransaction]:
        """Yield the transactions of a block. Pass `receipts` if they are known, to avoid loading them."""
        cumulative_gas = log_count = 0
        receipts = self._load_receipts(block) if receipts is None else receipts
        for index, (transaction, receipt) in enumerate(zip(block.transactions, receipts, strict=True)):
            contract = None if transaction.to else generate_contract_address(transaction.sender, transaction.nonce)
            yield MinedTransaction(
                block, transaction, receipt, index, receipt.gas_used - cumulative_gas, log_count, contract
            )
            cumulative_gas = receipt.gas_used
            log_count += len(receipt.logs)

    def search_blooms(self, numbers: range, matches: Callable[[int], bool]) -> Iterator[int]:
        """Yield the blocks among `numbers`, except those in packs whose combined Bloom filter `matches` rejects."""
        number = numbers.start
        while number < numbers.stop:
            end = number + 1
            if self._first_packed <= number < self._next_to_pack:
                first = number - (number - self._first_packed) % BLOCKS_PER_COMPRESSED_BATCH
                end = min(first + BLOCKS_PER_COMPRESSED_BATCH, numbers.stop)
                bloom = self._store.get(_block_db_key(_PACK_BLOOM_KEY_PREFIX, first))
                if bloom is None:
                    self._add_missing_bloom(first)
                elif not matches(int.from_bytes(bloom, "big")):
                    number = end
            yield from range(number, end)
            number = end

    def _add_missing_bloom(self, first: int) -> None:
        """Index a pack that has no Bloom filter. A failure, such as a full disk, only leaves searches slower."""
        try:
            self._store_bloom(first, map(self.bloom_at, range(first, first + BLOCKS_PER_COMPRESSED_BATCH)))
            self._store.commit()
        except sqlite3.Error:
            self._store.rollback()

    def _store_bloom(self, first: int, blooms: Iterable[int]) -> None:
        self._store[_block_db_key(_PACK_BLOOM_KEY_PREFIX, first)] = reduce(or_, blooms).to_bytes(_BLOOM_BYTES, "big")

    def _load_block(self, header: BlockHeader) -> Block:
        body = self._load_body(header.block_number)
        if body is None:
            return self._chain().get_block_by_header(header)
        block_class = self._chain().get_vm_class(header).get_block_class()
        return block_class(header, list(map(block_class.get_transaction_builder().decode, body[0])), ())

    def _load_receipts(self, block: Block) -> Sequence[Receipt]:
        body = self._load_body(block.number)
        if body is None:
            return list(block.get_receipts(self._chain().chaindb))
        return list(map(block.get_receipt_builder().decode, body[1]))

    def _load_body(self, number: int) -> tuple[list[bytes], list[bytes]] | None:
        """Return a block's encoded transactions and receipts, or `None` if they are stored in py-evm's format."""
        if self._first_packed <= number < self._next_to_pack:
            _, transactions, receipts = self._packed_block(number)
            return transactions, receipts
        try:
            transactions, receipts = rlp.decode(self._store[_block_db_key(_BLOCK_BODY_DB_KEY_PREFIX, number)])
        except KeyError:
            return None
        return transactions, receipts

    def _packed_block(self, number: int) -> tuple[bytes, list[bytes], list[bytes]]:
        offset = (number - self._first_packed) % BLOCKS_PER_COMPRESSED_BATCH
        return self._load_pack_cached(number - offset)[offset]

    def _load_pack(self, first: int) -> EncodedBlockBatch:
        packed: EncodedBlockBatch = rlp.decode(
            lzma.decompress(self._store[_block_db_key(_COMPRESSED_BLOCKS_KEY_PREFIX, first)])
        )
        return packed

    def _find_packed_block(self, hash_: bytes) -> int | None:
        """Return the number of the old, compressed block that probably has this hash or contains a transaction with it.
        The index stores only truncated hashes.
        """
        try:
            return int.from_bytes(
                self._store[_HASH_TO_BLOCK_INDEX_KEY_PREFIX + hash_[:_HASH_PREFIX_BYTES_IN_DB_KEY]], "big"
            )
        except KeyError:
            return None

    # Writing

    def store_body(self, block: Block, receipts: Sequence[Receipt]) -> None:
        """Store a new block's transactions and receipts as part of the next database commit."""
        body = [
            [transaction.encode() for transaction in block.transactions],
            [receipt.encode() for receipt in receipts],
        ]
        self._store[_block_db_key(_BLOCK_BODY_DB_KEY_PREFIX, block.number)] = rlp.encode(body)

    def pack_old_blocks(self, head: int) -> None:
        """Compress the oldest blocks if enough have accumulated, and commit. `head` is the number of the latest block."""
        end = min(
            head + 1 - UNCOMPRESSED_RECENT_BLOCK_COUNT,
            self._next_to_pack + MAX_BATCHES_PER_COMPRESSION_RUN * BLOCKS_PER_COMPRESSED_BATCH,
        )
        while self._next_to_pack + BLOCKS_PER_COMPRESSED_BATCH <= end:
            self._pack_next()

    def _pack_next(self) -> None:
        first, end = self._next_to_pack, self._next_to_pack + BLOCKS_PER_COMPRESSED_BATCH
        packed: EncodedBlockBatch = []
        blooms = []
        for number in range(first, end):
            header = self.header(number)
            transactions, receipts = rlp.decode(self._store[_block_db_key(_BLOCK_BODY_DB_KEY_PREFIX, number)])
            packed.append((rlp.encode(header), transactions, receipts))
            blooms.append(int(header.bloom))
            self._move_to_pack_index(header, list(map(keccak256, transactions)))
        self._store_bloom(first, blooms)
        self._store[_block_db_key(_COMPRESSED_BLOCKS_KEY_PREFIX, first)] = lzma.compress(
            rlp.encode(packed), filters=_LZMA_FILTERS
        )
        self._store.commit({_NEXT_BLOCK_TO_COMPRESS_DB_KEY: end.to_bytes(8, "big")})
        self._next_to_pack = end

    def _move_to_pack_index(self, header: BlockHeader, transaction_hashes: Sequence[Any]) -> None:
        """Delete a block's uncompressed database entries, and index its hashes so that it can be found in its
        compressed batch of blocks (its pack).
        """
        number = header.block_number
        obsolete_keys = [
            header.hash,
            _block_db_key(_BLOCK_BODY_DB_KEY_PREFIX, number),
            SchemaV1.make_block_number_to_hash_lookup_key(number),
        ]
        obsolete_keys.append(SchemaV1.make_block_hash_to_score_lookup_key(header.hash))
        obsolete_keys += [
            SchemaV1.make_transaction_hash_to_block_lookup_key(transaction_hash)
            for transaction_hash in transaction_hashes
        ]
        for key in obsolete_keys:
            del self._store[key]
        for hash_ in (header.hash, *transaction_hashes):
            self._store[_HASH_TO_BLOCK_INDEX_KEY_PREFIX + hash_[:_HASH_PREFIX_BYTES_IN_DB_KEY]] = number.to_bytes(
                (number.bit_length() + 7) // 8, "big"
            )


def _block_db_key(prefix: bytes, number: int) -> bytes:
    return prefix + number.to_bytes(8, "big")
