"""Exchange of traffic receipts between peers.

At the end of a round, each peer signs how many bytes it received from each member, and stores the receipts that others
signed. In a large swarm, each member gets only the receipts about itself.

Nothing depends on receipts. A lost one only makes a number in `swarmp2p meter` too small. See `money.bandwidth_receipts`.
"""

import logging
import sqlite3
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import trio

from swarmp2p.common.damaged_files import find_database_damage, set_database_aside
from swarmp2p.common.home import DOWNLOAD_RECEIPTS_DB_FILE
from swarmp2p.core.chain_view import View
from swarmp2p.core.errors import MessageRefused, QuotaExceeded, SwarmError
from swarmp2p.core.messages import Receipt
from swarmp2p.core.types import Address, Phase
from swarmp2p.dataplane.network.messages import (
    MAX_TRANSFER_RECEIPTS_PER_MESSAGE,
    decode_transfer_receipts,
    encode_transfer_receipts,
)
from swarmp2p.money.bandwidth_receipts import (
    SignedTransferReceipt,
    TransferReceiptStore,
    sign_transfer_receipt,
    verify_transfer_receipt,
)
from swarmp2p.peer.context import Context
from swarmp2p.peer.notices.message_delivery import MessageDelivery
from swarmp2p.peer.state.jobs import Jobs
from swarmp2p.peer.storage_limit import has_room_for_receipts

TRANSFER_RECEIPTS_TOPIC = "receipts"
MAX_QUEUED_RECEIPT_MESSAGES = 1024
"""The maximum number of received messages that wait to be stored."""
MAX_RECEIPTS_PER_ROUND = 512
"""The maximum number of receipts accepted from one member for one round.

A member has at most 255 others to report on, and reports the final round in increments.
"""
MAX_RECEIPT_MESSAGES_PER_ROUND = 16
"""The maximum number of receipt messages accepted from one member for one round.

A large swarm needs two, and the final round needs more.
"""
MAX_RECEIPT_AMOUNT_PER_ROUND_DATA_BYTE = 4
"""The largest plausible receipt, as a multiple of the size of all updates plus two models.

The margin covers content that is fetched twice because a member is slow.
"""
POST_ROUND_RECEIPT_SIGNING_DELAY = 1.0
"""Seconds between the end of a round and the signing of its receipts.

Right after a round, all members are busy with its merge, and then training starts.
"""
DISK_FULL_RETRY_DELAY = 30.0
"""Seconds before the receipt store is opened again after the disk was full."""
MAX_RECEIPT_AGE_ROUNDS = 16
"""The number of rounds by which a receipt may be late. Rounds can be shorter than `POST_ROUND_RECEIPT_SIGNING_DELAY`."""
RECEIPT_COMPACTION_INTERVAL_ROUNDS = 100
"""The number of rounds after which individual receipts are combined into totals."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class _SenderMessageCounts:
    """The numbers of gossip messages and traffic receipts that one member has sent since its first message about its
    latest round.
    """

    round: int
    messages: int = 0
    receipts: int = 0


class TransferReceiptExchange:
    """A background task that signs this peer's traffic receipts (records of how many bytes it received from each
    member), and stores those of other members.
    """

    def __init__(self, context: Context, delivery: MessageDelivery) -> None:
        self._ctx = context
        self._delivery = delivery
        self._jobs = Jobs()
        """The signing and the storing, whose errors end only this exchange."""
        self._store: TransferReceiptStore | None = None
        self._incoming: list[list[SignedTransferReceipt]] = []
        self._last_view: View | None = None
        self._round = context.view.round
        self._received_before_round: dict[Address, int] = dict(context.fetcher.received)
        """The bytes received from each member before the current round."""
        self._signed_bytes: dict[Address, int] = {}
        self._usage_by_author: dict[Address, _SenderMessageCounts] = {}
        self._last_compaction_round = 0
        """The round in which old receipts were last combined into totals."""

    async def run(self) -> None:
        """Exchange signed records of received bytes (receipts) with other members until cancelled. An unusable receipts
        file ends this task, but not the peer.
        """
        try:
            self._store = await self._open_store()
            async with self._jobs.open():
                await self._delivery.subscribe(TRANSFER_RECEIPTS_TOPIC, self._is_valid, self._on_message)
        except* (SwarmError, sqlite3.Error, OSError) as errors:
            _log.warning(
                "Stopped recording bandwidth receipts (signed records of data transfers): %s", errors.exceptions[0]
            )
        finally:
            if self._store is not None:
                self._store.close()

    async def _open_store(self) -> TransferReceiptStore:
        """Open the receipt store, retrying while the disk is full. A damaged one is replaced."""
        path = self._ctx.site.home.path / DOWNLOAD_RECEIPTS_DB_FILE
        if await trio.to_thread.run_sync(find_database_damage, path):
            set_database_aside(path, "`swarmp2p meter` no longer counts the traffic that it recorded.")
        while True:
            try:
                return await trio.to_thread.run_sync(TransferReceiptStore, path)
            except QuotaExceeded as error:
                _log.warning(
                    "Could not open the database of bandwidth receipts, which record data transfers (retrying): %s",
                    error,
                )
            await trio.sleep(DISK_FULL_RETRY_DELAY)

    async def _write(self, store: TransferReceiptStore, receipts: Sequence[SignedTransferReceipt]) -> None:
        """Store receipts. If the disk is full, these receipts are lost, but later ones are still attempted."""
        if not has_room_for_receipts(self._ctx, self._ctx.site):
            return
        try:
            await trio.to_thread.run_sync(store.add_all, receipts)
        except QuotaExceeded as error:
            _log.warning(
                "Could not store %d bandwidth receipts (records of data transfers), so they were discarded: %s",
                len(receipts),
                error,
            )

    # Outgoing

    def refresh(self) -> None:
        """Issue receipts if a round has ended, and for each new view of a stopped swarm."""
        view = self._ctx.view
        if view is not self._last_view and (view.round != self._round or view.phase is Phase.STOPPED):
            self._jobs.request(self._issue_receipts)
        self._last_view = view

    async def _issue_receipts(self) -> None:
        ctx, store = self._ctx, self._store
        assert store is not None
        view, received = ctx.view, dict(ctx.fetcher.received)
        if view.round != self._round and view.phase is not Phase.STOPPED:
            await self._wait_for_training_phase()
        if view.round != self._round or view.phase is Phase.STOPPED:
            await self._sign(store, received)
        if view.round != self._round:
            self._round, self._received_before_round = view.round, received
            self._signed_bytes.clear()
            await self._compact(store)

    async def _wait_for_training_phase(self) -> None:
        """Wait briefly for a moment at which the members are neither merging nor loading a model."""
        ctx = self._ctx
        await ctx.wait_for_view(lambda: ctx.view.phase is Phase.STOPPED, POST_ROUND_RECEIPT_SIGNING_DELAY)
        is_merging = ctx.view.phase is Phase.MERGING
        if is_merging:
            with trio.move_on_after(POST_ROUND_RECEIPT_SIGNING_DELAY):
                while ctx.view.phase is not Phase.STOPPED:
                    await ctx.wait_for_change()
                    if ctx.view.phase is Phase.COLLECTING and ctx.store.applied == ctx.view.head:
                        return

    async def _compact(self, store: TransferReceiptStore) -> None:
        if self._round < self._last_compaction_round + RECEIPT_COMPACTION_INTERVAL_ROUNDS:
            return
        before = self._round - MAX_RECEIPT_AGE_ROUNDS
        try:
            await trio.to_thread.run_sync(store.compact, self._ctx.domain, self._members(), before)
        except QuotaExceeded as error:
            _log.warning(
                "Could not compact old bandwidth receipts (records of data transfers) to free disk space: %s", error
            )
        self._last_compaction_round = self._round

    async def _sign(self, store: TransferReceiptStore, received: Mapping[Address, int]) -> None:
        """Sign a traffic receipt for each member from which more bytes have arrived in this round than this peer has
        acknowledged so far.
        """
        ctx = self._ctx
        new: list[SignedTransferReceipt] = []
        for server, total in sorted(received.items()):
            size = total - self._received_before_round.get(server, 0)
            if size > self._signed_bytes.get(server, 0) and ctx.view.member(server) is not None:
                self._signed_bytes[server] = size
                new.append(sign_transfer_receipt(Receipt(self._round, server, size), ctx.site.key, ctx.domain))
        if new:
            await self._write(store, new)
        if ctx.is_large_swarm:
            for receipt in new:
                self._delivery.send_direct(
                    TRANSFER_RECEIPTS_TOPIC,
                    encode_transfer_receipts([(receipt.body, receipt.signature)]),
                    [receipt.body.server],
                )
            return
        for offset in range(0, len(new), MAX_TRANSFER_RECEIPTS_PER_MESSAGE):
            batch = [
                (receipt.body, receipt.signature)
                for receipt in new[offset : offset + MAX_TRANSFER_RECEIPTS_PER_MESSAGE]
            ]
            self._delivery.send(TRANSFER_RECEIPTS_TOPIC, encode_transfer_receipts(batch))

    # Incoming

    def _on_message(self, author: Address, data: bytes) -> None:
        if len(self._incoming) < MAX_QUEUED_RECEIPT_MESSAGES:
            signed = decode_transfer_receipts(data)
            self._incoming.append([SignedTransferReceipt(body, author, signature) for body, signature in signed])
            self._jobs.request(self._store_incoming)

    async def _store_incoming(self) -> None:
        """Store other members' traffic receipts, except those whose signer, or the member that served the data, has
        since left the swarm.
        """
        assert self._store is not None
        while self._incoming:
            receipts = self._incoming.pop(0)
            members = self._members()
            current = [receipt for receipt in receipts if {receipt.client, receipt.body.server} <= members]
            await self._write(self._store, current)

    def _is_valid(self, author: Address, data: bytes) -> bool:
        """Return whether all receipts in a message are plausible and signed by its author.

        The cheap checks come first, so that up to 200 signatures are recovered only for an otherwise valid message.
        """
        try:
            received = decode_transfer_receipts(data)
            if not self._is_plausible(author, [body for body, _ in received]):
                return False
            members = self._members()
            receipts = [
                verify_transfer_receipt(body, signature, self._ctx.domain, members) for body, signature in received
            ]
        except MessageRefused as refusal:
            _log.info(
                "Rejected invalid bandwidth receipts (records of data transfers) from member 0x%s: %s",
                author.hex(),
                refusal,
            )
            return False
        return all(receipt.client == author for receipt in receipts)

    def _is_plausible(self, author: Address, bodies: Sequence[Receipt]) -> bool:
        """Return whether the traffic receipts in one message all refer to the same recent round, each name a different
        member other than `author`, and stay within the size and count limits.
        """
        view, config = self._ctx.view, self._ctx.config
        round_, servers = bodies[0].round, {body.server for body in bodies}
        if not view.round - MAX_RECEIPT_AGE_ROUNDS <= round_ <= view.round + 1 or any(
            body.round != round_ for body in bodies
        ):
            return False
        if len(servers) < len(bodies) or author in servers or not servers | {author} <= self._members():
            return False
        max_size = (
            MAX_RECEIPT_AMOUNT_PER_ROUND_DATA_BYTE * (len(view.members) + 2) * max(config.size, config.update_size)
        )
        if any(body.size > max_size for body in bodies):
            return False
        usage = self._usage_by_author.get(author, _SenderMessageCounts(0))
        if round_ > usage.round:
            usage = _SenderMessageCounts(round_)
        self._usage_by_author[author] = _SenderMessageCounts(
            usage.round, usage.messages + 1, usage.receipts + len(bodies)
        )
        return (
            usage.messages < MAX_RECEIPT_MESSAGES_PER_ROUND and usage.receipts + len(bodies) <= MAX_RECEIPTS_PER_ROUND
        )

    def _members(self) -> set[Address]:
        return {member.address for member in self._ctx.view.members if member.status.enrolled}
