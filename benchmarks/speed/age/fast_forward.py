"""Rounds that are written to an embedded chain without executing them, which is fifteen times as fast.

Their blocks have signed transactions and the events that the contract would emit, so their record passes the audit.
The contract's counters are advanced by the amount that an executed round has added to them. Only the last round's result
is put in the contract's storage, and the headers lack the roots of the transactions and receipts. Peers therefore work on
such a chain, but an audit that reads it fails.
"""

import os
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Any

import rlp
from eth.db.schema import SchemaV1
from eth_bloom.bloom import BloomFilter

from swarmp2p.common.identity import Key, keccak256
from swarmp2p.control.audit.record_file import RecordEntry
from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.control.chain.json_rpc import to_hex
from swarmp2p.control.devchain.embedded import blocks
from swarmp2p.control.devchain.embedded.evm import EmbeddedChain
from swarmp2p.core.chain_view import View
from swarmp2p.core.eip712 import extend_round_submissions_hash
from swarmp2p.core.model_slices import round_seed
from swarmp2p.core.types import Address, Digest, abi_word

_ROUND_SLOT, _LINEAGE_SLOT, _INPUTS_SLOT, _MEMBERS_SLOT, _RESULTS_SLOT = 0, 2, 3, 20, 25
"""Positions in the storage of contracts/src/SwarmStorage.sol."""
_HEADER_PARENT, _HEADER_STATE_ROOT, _HEADER_BLOOM, _HEADER_NUMBER = 0, 3, 6, 8
_GAS_PER_TRANSACTION = 100_000

Event = tuple[str, Sequence[int | bytes]]
"""An event's name and its arguments, of which the indexed ones come first."""


def _word(value: int | bytes) -> bytes:
    return abi_word(value) if isinstance(value, int) else value.rjust(32, b"\0")


def _slot_in_mapping(mapping: int, key: int | bytes) -> int:
    return int.from_bytes(keccak256(_word(key) + _word(mapping)))


@lru_cache(maxsize=64)
def _bloom_of(value: bytes) -> int:
    return int(BloomFilter.from_iterable([value]))


def read_counters(chain: EmbeddedChain, contract: Address, keys: Sequence[Key]) -> dict[int, int]:
    """Return the storage slots to which every round adds the same amount, as long as the clock stands still."""
    slots = [_ROUND_SLOT, _LINEAGE_SLOT, *(_slot_in_mapping(_MEMBERS_SLOT, key.address) for key in keys)]
    return {slot: chain.storage(contract, slot) for slot in slots}


class FastForward:
    """A writer of the rounds that follow an executed one. Reopen the chain afterward.

    Args:
        chain: The chain, whose last block has ended a round.
        view: Any state of the contract that has its salt and members.
        player: The signer of the executed rounds.
        counters: The result of `read_counters` one round earlier.
    """

    def __init__(self, chain: EmbeddedChain, view: View, player: Any, counters: dict[int, int]) -> None:
        self._chain = chain
        self._store = chain._store
        self._view = view
        self._player = player
        self._counters = counters
        self._header = rlp.decode(rlp.encode(chain.blocks.head))
        self._number = chain.blocks.head.block_number
        self._hash = chain.blocks.head.hash
        self._time = hex(chain.blocks.head.timestamp)

    def write_rounds(self, rounds: range, head: Digest) -> Iterator[RecordEntry]:
        """Write `rounds`, the first of which trains from `head`, and yield their entries for the record."""
        last_model = os.urandom(32)
        self._header[_HEADER_STATE_ROOT] = self._write_final_state(rounds, last_model)
        for round_ in rounds:
            merged = last_model if round_ == rounds[-1] else os.urandom(32)
            yield self._write_round(round_, head, merged)
            head = merged
            self._chain.blocks.pack_old_blocks(self._number)
        self._store[SchemaV1.make_canonical_head_hash_lookup_key()] = self._hash
        self._store.commit({blocks._OLDEST_RETAINED_STATE_DB_KEY: self._number.to_bytes(8)})

    def _write_final_state(self, rounds: range, head: Digest) -> bytes:
        player, contract = self._player, self._player.contract
        state = self._chain._state(None)
        for slot, value in read_counters(self._chain, contract, player.keys).items():
            state.set_storage(contract, slot, value + len(rounds) * (value - self._counters[slot]))
        seed = round_seed(self._view.salt, rounds.stop, head, keccak256)
        state.set_storage(contract, _INPUTS_SLOT, int.from_bytes(seed))
        state.set_storage(contract, _slot_in_mapping(_RESULTS_SLOT, rounds[-1]), int.from_bytes(head))
        for key in player.keys:
            merges = sum(player.finalizer_of(round_) is key for round_ in rounds)
            state.set_nonce(key.address, state.get_nonce(key.address) + len(rounds) + merges)
        state.persist()
        return bytes(state.state_root)

    def _write_round(self, round_: int, head: Digest, merged: Digest) -> RecordEntry:
        player, entry = self._player, RecordEntry([], {}, confirmed=True)
        inputs = round_seed(self._view.salt, round_, head, keccak256)
        roster = 0
        updates: list[tuple[Key, bytes, list[Event]]] = []
        for key in player.keys:
            member, digest = self._view.member(key.address), os.urandom(32)
            assert member is not None
            roster |= 1 << member.index
            inputs = extend_round_submissions_hash(inputs, key.address, member.index, digest, 1, keccak256)
            event = "Updated", (round_, key.address, member.index, digest, 1, *player.REPORT)
            updates.append((key, player.sign_update(key, round_, digest), [event]))
        updates[-1][2].append(("Sealed", (round_, inputs, roster, 1)))
        self._write_block(updates, entry)
        events: list[Event] = [
            ("Merged", (round_, merged, roster, 0, round_ - 1)),
            ("Opened", (round_ + 1, merged, roster, len(player.keys))),
        ]
        self._write_block([(player.finalizer_of(round_), player.sign_merge(round_, inputs, 1, merged), events)], entry)
        return entry

    def _write_block(self, transactions: Sequence[tuple[Key, bytes, list[Event]]], entry: RecordEntry) -> None:
        store, contract = self._store, self._player.contract
        self._number += 1
        receipts, logs, block_bloom = [], [], 0
        for index, (sender, raw, events) in enumerate(transactions):
            hash_, bloom, receipt_logs = keccak256(raw), _bloom_of(contract), []
            for name, arguments in events:
                event, words = load_compiled_contract().events[name], [*map(_word, arguments)]
                topics, data = [event.topic, *words[: event.indexed_count]], b"".join(words[event.indexed_count :])
                for topic in topics:
                    bloom |= _bloom_of(topic)
                receipt_logs.append([contract, topics, data])
                logs.append({"transactionHash": to_hex(hash_), "topics": [*map(to_hex, topics)], "data": to_hex(data)})
            gas = (index + 1) * _GAS_PER_TRANSACTION
            receipts.append(raw[:1] + rlp.codec.encode_raw([b"\1", gas.to_bytes(3), bloom.to_bytes(256), receipt_logs]))
            block_bloom |= bloom
            lookup_key = SchemaV1.make_transaction_hash_to_block_lookup_key(hash_)  # type: ignore[arg-type]
            store[lookup_key] = rlp.encode([self._number, index])
            entry.transactions[to_hex(hash_)] = _describe_transaction(raw, sender.address)
        self._header[_HEADER_PARENT] = self._hash
        self._header[_HEADER_BLOOM] = block_bloom.to_bytes(256)
        self._header[_HEADER_NUMBER] = self._number.to_bytes(8).lstrip(b"\0")
        header = rlp.codec.encode_raw(self._header)
        self._hash = keccak256(header)
        store[self._hash] = header
        store[SchemaV1.make_block_number_to_hash_lookup_key(self._number)] = rlp.encode(self._hash)
        store[SchemaV1.make_block_hash_to_score_lookup_key(self._hash)] = rlp.encode(2**64 + self._number)
        body = rlp.codec.encode_raw([[raw for _, raw, _ in transactions], receipts])
        store[blocks._block_db_key(blocks._BLOCK_BODY_DB_KEY_PREFIX, self._number)] = body
        block = {"blockNumber": hex(self._number), "blockHash": to_hex(self._hash)}
        entry.logs.extend(block | log | {"blockTimestamp": self._time} for log in logs)


def _describe_transaction(raw: bytes, sender: Address) -> dict[str, Any]:
    chain_id, nonce, tip, cap, gas, to, value, data, _, v, r, s = rlp.decode(raw[1:])
    numbers = {"type": raw[:1], "chainId": chain_id, "nonce": nonce, "value": value, "gas": gas, "v": v, "r": r, "s": s}
    numbers |= {"maxFeePerGas": cap, "maxPriorityFeePerGas": tip}
    fields = {"from": to_hex(sender), "to": to_hex(to), "accessList": [], "input": to_hex(data)}
    return {name: hex(int.from_bytes(number)) for name, number in numbers.items()} | fields
