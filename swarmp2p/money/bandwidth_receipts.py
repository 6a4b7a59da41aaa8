"""Signed receipts in which a member confirms how many bytes it received from another member in a round.

A receipt cannot be forged, but it does not prove that anything was sent, because two members can sign any amounts for
each other. No payment is therefore based on receipts.
"""

import json
import zlib
from array import array
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TypeAlias

from swarmp2p.common.files import SqliteStoreBase
from swarmp2p.common.identity import Key, keccak256, recover_address
from swarmp2p.core.eip712 import signing_digest
from swarmp2p.core.errors import MessageRefused
from swarmp2p.core.messages import Receipt
from swarmp2p.core.types import Address, Digest

_CREATE_TABLE_SQL = """
CREATE TABLE IF NOT EXISTS receipts (
    round INTEGER, server BLOB, client BLOB, size TEXT, signature BLOB, PRIMARY KEY (round, server, client)
);
CREATE TABLE IF NOT EXISTS sums (domain BLOB, served BLOB);
"""

_SELECT_RECEIPTS_SQL = "SELECT rowid, round, server, size, signature FROM receipts"

_UPSERT_RECEIPT_SQL = """
INSERT INTO receipts VALUES (?, ?, ?, ?, ?)
ON CONFLICT (round, server, client) DO UPDATE SET size = excluded.size, signature = excluded.signature
WHERE (length(excluded.size), excluded.size) > (length(receipts.size), receipts.size)
"""
"""The SQL that stores a receipt if it is larger than the existing one. Sizes are text, as SQLite integers end at 2^63."""

BytesServedByRoundAndMember: TypeAlias = Counter[tuple[int, Address]]
"""The number of bytes served, by round and serving member."""


@dataclass(frozen=True, slots=True)
class SignedTransferReceipt:
    """A signed acknowledgment by the member `client` of how many bytes another member served to it in a round. The code
    that creates one must have verified the signature.
    """

    body: Receipt
    client: Address
    signature: bytes


def sign_transfer_receipt(body: Receipt, key: Key, domain: Digest) -> SignedTransferReceipt:
    """Sign a receipt, which acknowledges the bytes that another member served to this one. `domain` is the swarm's
    EIP-712 domain separator.
    """
    return SignedTransferReceipt(body, key.address, key.sign(signing_digest(body, domain, keccak256)))


def verify_transfer_receipt(
    body: Receipt, signature: bytes, domain: Digest, members: Collection[Address]
) -> SignedTransferReceipt:
    """Verify that a receipt for downloaded bytes is signed by one of `members` and names another as the server, and
    return it with its signer.

    Raises:
        MessageRefused: The signer, the server, the round or the size is invalid.
    """
    if not (0 < body.round < 2**32 and 0 < body.size < 2**64):
        raise MessageRefused("The round number or byte count in a bandwidth receipt is out of range.")
    client = recover_address(signing_digest(body, domain, keccak256), signature)
    if client is None or client not in members:
        raise MessageRefused("A bandwidth receipt is not signed by a member of this swarm.")
    if body.server not in members or body.server == client:
        raise MessageRefused(
            "A bandwidth receipt must name the sender of the data, who must be a swarm member other than the "
            "receipt's signer."
        )
    return SignedTransferReceipt(body, client, signature)


def _verify_rows(
    rows: Iterable[tuple[int, int, Address, str, bytes]], domain: Digest, members: Collection[Address]
) -> Iterator[tuple[int, SignedTransferReceipt]]:
    """Yield the row ID and the receipt of each row of `_SELECT_RECEIPTS_SQL` that is valid for a swarm."""
    for row_id, round_, server, size, signature in rows:
        with suppress(MessageRefused):
            yield row_id, verify_transfer_receipt(Receipt(round_, server, int(size)), signature, domain, members)


class TransferReceiptStore(SqliteStoreBase):
    """An SQLite file of signed receipts for the bytes that one member (the server) sent to another (the client). It
    keeps the receipt with the most bytes for each round, server and client.

    A power failure may lose some receipts.
    """

    def __init__(self, path: Path) -> None:
        super().__init__(
            path,
            _CREATE_TABLE_SQL,
            "bandwidth receipt database",
            "Move or delete the file, so that a new one can be created.",
        )

    def add_all(self, receipts: Iterable[SignedTransferReceipt]) -> None:
        """Store verified receipts in one transaction. A receipt that is not larger than the stored one is ignored."""
        rows = [
            (receipt.body.round, receipt.body.server, receipt.client, str(receipt.body.size), receipt.signature)
            for receipt in receipts
        ]
        with self._transaction() as db:
            db.executemany(_UPSERT_RECEIPT_SQL, rows)

    def load_verified(self, domain: Digest, members: Collection[Address]) -> list[SignedTransferReceipt]:
        """Return the stored download receipts that are valid for a swarm, sorted by round, serving member and
        downloading member.

        They are verified again, because the peer's data directory may have been used for other swarms before.
        """
        with self._mutex:
            rows = self._db.execute(f"{_SELECT_RECEIPTS_SQL} ORDER BY round, server, client").fetchall()
        return [receipt for _, receipt in _verify_rows(rows, domain, members)]

    def compact(self, domain: Digest, members: Collection[Address], before: int) -> None:
        """Replace a swarm's receipts for the rounds before `before` with totals per round and server.

        With many members, the individual receipts take a hundred times as much space. They are therefore read one round
        at a time.
        """
        with self._mutex:
            rounds = self._db.execute("SELECT DISTINCT round FROM receipts WHERE round < ?", (before,)).fetchall()
        totals: BytesServedByRoundAndMember = Counter()
        row_ids = array("q")
        for (round_,) in rounds:
            with self._mutex:
                rows = self._db.execute(f"{_SELECT_RECEIPTS_SQL} WHERE round = ?", (round_,)).fetchall()
            receipts = dict(_verify_rows(rows, domain, members))
            totals.update(sum_bytes_served(receipts.values()))
            row_ids.extend(receipts)
        if not row_ids:
            return
        sums = [[round_, server.hex(), size] for (round_, server), size in sorted(totals.items())]
        with self._transaction() as db:
            served = zlib.compress(json.dumps(sums, separators=(",", ":")).encode())
            db.execute("INSERT INTO sums VALUES (?, ?)", (domain, served))
            db.executemany("DELETE FROM receipts WHERE rowid = ?", ((row_id,) for row_id in row_ids))

    def compacted_totals(self, domain: Digest) -> BytesServedByRoundAndMember:
        """Return the bytes served per round and serving member, for the old rounds whose individual receipts `compact`
        has replaced with totals.
        """
        with self._mutex:
            rows = self._db.execute("SELECT served FROM sums WHERE domain = ?", (domain,)).fetchall()
        served: BytesServedByRoundAndMember = Counter()
        for (sums,) in rows:
            served.update(
                {(round_, bytes.fromhex(server)): size for round_, server, size in json.loads(zlib.decompress(sums))}
            )
        return served


def sum_bytes_served(receipts: Iterable[SignedTransferReceipt]) -> BytesServedByRoundAndMember:
    """Sum the bytes that download receipts acknowledge, by round and serving member. There must be at most one receipt
    per round, server and client, as in `TransferReceiptStore`.
    """
    served: BytesServedByRoundAndMember = Counter()
    for receipt in receipts:
        served[receipt.body.round, receipt.body.server] += receipt.body.size
    return served


def read_bytes_served(path: Path, domain: Digest, members: Collection[Address]) -> BytesServedByRoundAndMember:
    """Return the bytes that each member served in each round, according to a receipts file, if it exists.

    Receipts are verified again, and those of other swarms are ignored.

    Raises:
        ConfigError: The file is not a receipts database.
    """
    if not path.exists():
        return Counter()
    store = TransferReceiptStore(path)
    try:
        return store.compacted_totals(domain) + sum_bytes_served(store.load_verified(domain, members))
    finally:
        store.close()
