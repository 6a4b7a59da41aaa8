"""Verification, storage and encoding of bandwidth receipts."""

import sqlite3
import tracemalloc
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmp2p.common.identity import Key, keccak256
from swarmp2p.core.eip712 import Domain, domain_separator
from swarmp2p.core.errors import ConfigError, MessageRefused
from swarmp2p.core.messages import Receipt
from swarmp2p.dataplane.network.messages import (
    MAX_RECEIPT_DOWNLOADED_BYTE_COUNT,
    decode_transfer_receipts,
    encode_transfer_receipts,
)
from swarmp2p.money.bandwidth_receipts import (
    TransferReceiptStore,
    read_bytes_served,
    sign_transfer_receipt,
    verify_transfer_receipt,
)

ANN, BOB, EVE = (Key.from_seed(name) for name in ("ann", "bob", "eve"))
MEMBERS = {ANN.address, BOB.address}
DOMAIN = domain_separator(Domain(1, b"c" * 20, b"s" * 32), keccak256)
ELSEWHERE = domain_separator(Domain(2, b"c" * 20, b"s" * 32), keccak256)
GOOD = Receipt(3, BOB.address, 1000)


def test_receipt_must_be_signed_by_a_member_about_another_member() -> None:
    signed = sign_transfer_receipt(GOOD, ANN, DOMAIN)
    assert verify_transfer_receipt(GOOD, signed.signature, DOMAIN, MEMBERS) == signed
    assert signed.client == ANN.address
    refused = [
        (GOOD, sign_transfer_receipt(GOOD, EVE, DOMAIN), "not signed by a member"),
        (GOOD, sign_transfer_receipt(GOOD, ANN, ELSEWHERE), "not signed by a member"),
        (replace(GOOD, size=1001), signed, "not signed by a member"),
        (replace(GOOD, round=4), signed, "not signed by a member"),
        (replace(GOOD, server=ANN.address), signed, "not signed by a member"),
        (GOOD, sign_transfer_receipt(GOOD, BOB, DOMAIN), "member other than the receipt's signer"),
        (GOOD, replace(signed, signature=signed.signature[:64]), "not signed by a member"),
    ]
    for about in (replace(GOOD, server=EVE.address), replace(GOOD, server=ANN.address)):
        refused.append((about, sign_transfer_receipt(about, ANN, DOMAIN), "member other than the receipt's signer"))
    for about in (replace(GOOD, size=0), replace(GOOD, round=0)):
        refused.append((about, sign_transfer_receipt(about, ANN, DOMAIN), "out of range"))
    for body, proof, why in refused:
        with pytest.raises(MessageRefused, match=why):
            verify_transfer_receipt(body, proof.signature, DOMAIN, MEMBERS)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[TransferReceiptStore]:
    made = TransferReceiptStore(tmp_path / "receipts.sqlite")
    yield made
    made.close()


def test_store_keeps_the_largest_receipt_per_round_and_pair(store: TransferReceiptStore) -> None:
    for size, kept in {
        1000: 1000,
        999: 1000,
        1001: 1001,
        MAX_RECEIPT_DOWNLOADED_BYTE_COUNT: MAX_RECEIPT_DOWNLOADED_BYTE_COUNT,
        2**63: MAX_RECEIPT_DOWNLOADED_BYTE_COUNT,
    }.items():
        store.add_all([sign_transfer_receipt(replace(GOOD, size=size), ANN, DOMAIN)])
        assert [each.body.size for each in store.load_verified(DOMAIN, MEMBERS)] == [kept]
    others = [(replace(GOOD, round=4), ANN), (replace(GOOD, server=ANN.address), BOB)]
    others.append((GOOD, EVE))  # the store verifies on load, not on add
    store.add_all(sign_transfer_receipt(body, key, DOMAIN) for body, key in others)
    found = store.load_verified(DOMAIN, MEMBERS)
    assert {(each.body.round, each.body.server, each.client, each.body.size) for each in found} == {
        (3, BOB.address, ANN.address, MAX_RECEIPT_DOWNLOADED_BYTE_COUNT),
        (4, BOB.address, ANN.address, 1000),
        (3, ANN.address, BOB.address, 1000),
    }
    assert store.load_verified(ELSEWHERE, MEMBERS) == []


def test_compaction_replaces_old_receipts_with_totals_per_swarm(store: TransferReceiptStore, tmp_path: Path) -> None:
    members = {ANN.address, BOB.address, EVE.address}
    for round_ in range(1, 6):
        store.add_all([sign_transfer_receipt(Receipt(round_, BOB.address, 10 * round_), ANN, DOMAIN)])
        store.add_all([sign_transfer_receipt(Receipt(round_, BOB.address, 1), EVE, DOMAIN)])
    store.add_all([sign_transfer_receipt(Receipt(1, ANN.address, 7), BOB, ELSEWHERE)])
    served = {(round_, BOB.address): 10 * round_ + 1 for round_ in range(1, 6)}
    for before in (1, 3, 3, 5):
        store.compact(DOMAIN, members, before)
        assert {each.body.round for each in store.load_verified(DOMAIN, members)} == set(range(before, 6))
        assert read_bytes_served(tmp_path / "receipts.sqlite", DOMAIN, members) == served
    assert read_bytes_served(tmp_path / "receipts.sqlite", ELSEWHERE, members) == {(1, ANN.address): 7}


@pytest.mark.integration
def test_compaction_does_not_hold_all_receipts_in_memory(store: TransferReceiptStore) -> None:
    clients = [Key.from_seed(f"client {index}") for index in range(40)]
    for round_ in range(1, 41):
        store.add_all(sign_transfer_receipt(Receipt(round_, BOB.address, 1000), key, DOMAIN) for key in clients)
    tracemalloc.start()
    try:
        store.compact(DOMAIN, {BOB.address, *(key.address for key in clients)}, 41)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert store.compacted_totals(DOMAIN).total() == 40 * 40 * 1000
    assert peak < 500_000  # zlib alone needs 300 kB, and all receipts would take twice as much.


def test_corrupt_database_is_rejected_and_an_empty_one_is_accepted(tmp_path: Path) -> None:
    path = tmp_path / "receipts.sqlite"
    path.write_bytes(b"no database at all, but long enough to be taken for one" * 40)
    with pytest.raises(ConfigError, match="Cannot open the bandwidth receipt database"):
        read_bytes_served(path, DOMAIN, MEMBERS)
    path.unlink()
    sqlite3.connect(path).close()
    assert read_bytes_served(path, DOMAIN, MEMBERS) == {}


@given(
    st.integers(0, 2**32 - 1),
    st.binary(min_size=20, max_size=20),
    st.integers(0, MAX_RECEIPT_DOWNLOADED_BYTE_COUNT),
    st.binary(),
)
def test_receipts_round_trip_and_malformed_data_is_rejected(
    round_: int, server: bytes, size: int, rubbish: bytes
) -> None:
    body = Receipt(round_, server, size)
    data = encode_transfer_receipts([(body, b"x" * 65)])
    assert decode_transfer_receipts(data) == [(body, b"x" * 65)]
    for other in (rubbish, data[:-1], data + b"\0", encode_transfer_receipts([(body, b"x" * 64)])):
        if other != data:
            with pytest.raises(MessageRefused):
                decode_transfer_receipts(other)
