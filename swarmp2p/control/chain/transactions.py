"""Reliable sending of an account's transactions, including nonces, fees, journaling and waiting for receipts."""

import logging
import math
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import groupby
from typing import Any

import trio

from swarmp2p import timeouts
from swarmp2p.common.identity import Key
from swarmp2p.control.chain.abi_codec import Artefact
from swarmp2p.control.chain.accounts import (
    Account,
    ByHand,
    Call,
    InFlightTransaction,
    PrivateKeyOrSigningAccount,
    Transaction,
    build_eth_call_object,
    is_tx_receipt_or_none,
    signer_for_key_or_account,
)
from swarmp2p.control.chain.command_journal import CommandTransactionJournal
from swarmp2p.control.chain.fees import FeeOracle, GasFeeOffer, estimate_gas_limit
from swarmp2p.control.chain.interface import PendingTransaction, Receipt, TransactionJournal
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError, from_hex
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.core.errors import ChainUnreachable, TransactionFailed
from swarmp2p.core.types import Address

MEMPOOL_VISIBILITY_DELAY = 5.0
"""Seconds for which a node may not yet count a submitted transaction as pending."""


class NonceManager:
    """The nonce allocator of one account.

    It keeps no counter, so that nonces are correct again after a chain reorganization (see docs/development/decisions.md).
    """

    def __init__(self, rpc: RpcClient, account: Address) -> None:
        self._rpc = rpc
        self._account = "0x" + account.hex()
        self._reserved_until: dict[int, float] = {}
        """The nonces that are reserved regardless of what the node reports, each with its expiry time on trio's clock."""

    async def mined_count(self) -> int:
        """Return the number of the account's transactions that have been mined."""
        return await self._rpc.number("eth_getTransactionCount", self._account, "latest")

    async def pending_count(self) -> int:
        """Return the number of the account's transactions that are mined or pending in the node, up to the first nonce
        gap.
        """
        return await self._rpc.number("eth_getTransactionCount", self._account, "pending")

    async def next_nonce(self) -> int:
        """Return the nonce for a new transaction."""
        nonce = await self.pending_count()
        now = trio.current_time()
        self._reserved_until = {reserved: until for reserved, until in self._reserved_until.items() if until > now}
        while nonce in self._reserved_until:
            nonce += 1
        return nonce

    async def find_transaction(self, nonce: int) -> tuple[str, int] | None:
        """Find the transaction that used a nonce, by a binary search over past blocks.

        The result is conclusive, whereas a missing receipt proves nothing.

        Returns:
            The transaction's hash and block number, or `None` if the node cannot tell because it has pruned the old
            states.
        """
        try:
            after = await self._rpc.block_number()
            step, before = 1, after
            while await self._mined_count_at(before) > nonce:
                if before == 0:
                    return None
                after, before, step = before, max(0, before - step), 2 * step
            while after - before > 1:
                middle = (after + before) // 2
                if await self._mined_count_at(middle) > nonce:
                    after = middle
                else:
                    before = middle
            block = await self._rpc.call("eth_getBlockByNumber", hex(after), True)
            for transaction in block["transactions"]:
                if transaction["from"].lower() == self._account and int(transaction["nonce"], 16) == nonce:
                    return str(transaction["hash"]), after
        except (JsonRpcResponseError, LookupError, TypeError, ValueError):
            pass
        return None

    async def _mined_count_at(self, block: int) -> int:
        return await self._rpc.number("eth_getTransactionCount", self._account, hex(block))

    def mark_submitted(self, nonce: int) -> None:
        """Reserve a nonce briefly after a node has accepted a transaction with it."""
        self._reserved_until[nonce] = max(
            self._reserved_until.get(nonce, 0.0),
            trio.current_time() + timeouts.scale_for_latency(MEMPOOL_VISIBILITY_DELAY),
        )

    @contextmanager
    def reserve(self, nonce: int) -> Iterator[None]:
        """Reserve a nonce for the duration of the `with` block, while its transaction is awaited."""
        self._reserved_until[nonce] = math.inf
        try:
            yield
        except BaseException:
            # After a failure or cancellation, the node will soon know better whether the transaction is still pending.
            self._reserved_until[nonce] = trio.current_time() + timeouts.scale_for_latency(MEMPOOL_VISIBILITY_DELAY)
            raise
        del self._reserved_until[nonce]

    def is_reserved(self, nonce: int) -> bool:
        """Return whether a transaction with this nonce was just sent or is being awaited."""
        return self._reserved_until.get(nonce, 0.0) > trio.current_time()


def _make_error_message_predicate(*phrases: str) -> Callable[[JsonRpcResponseError], bool]:
    """Return a predicate for node errors whose message contains any of the phrases."""
    return lambda error: any(phrase in error.message.lower() for phrase in phrases)


is_already_known_tx_error = _make_error_message_predicate(
    "already known", "known transaction", "already imported", "transaction already", "already in mempool",
    "already exists in cache",
)  # fmt: skip
"""A predicate for the error that the node already has this exact transaction."""
is_nonce_error = _make_error_message_predicate("nonce")
"""A predicate for the error that the nonce is wrong, possibly because this exact transaction has been mined."""
is_fixable_by_new_nonce_and_fees = _make_error_message_predicate(
    "nonce", "underpriced", "less than block base fee", "fee too low", "below current base fee", "max fee per gas",
    "gas price below",
)  # fmt: skip
"""A predicate for errors that a new nonce and new fees may fix."""
is_insufficient_funds = _make_error_message_predicate("insufficient funds", "enough funds", "exceeds account balance")
"""A predicate for the error that the account cannot pay for the transaction."""
_has_permanent_rejection_message = _make_error_message_predicate(
    "insufficient", "enough funds", "intrinsic gas", "gas limit", "gas too", "out of gas", "exceeds", "too large",
    "oversized", "not supported", "invalid sender", "invalid signature", "invalid chain", "invalid transaction", "revert",
    "not authorized", "wrong chainid", "cap exceeded",
)  # fmt: skip


_is_pending_tx_limit_error = _make_error_message_predicate("in-flight transaction limit", "gapped-nonce")
_INVALID_NONCE_PATTERN = re.compile(r"invalid nonce; got (\d+), expected (\d+)")


def is_nonce_out_of_order_error(error: JsonRpcResponseError) -> bool:
    """Return whether a node requires the account's earlier transactions first.

    Some nodes allow only one pending transaction per account, or none after a nonce gap.
    """
    nonces = _INVALID_NONCE_PATTERN.search(error.message)
    return _is_pending_tx_limit_error(error) or (nonces is not None and int(nonces[1]) > int(nonces[2]))


def is_permanent_rejection(error: JsonRpcResponseError) -> bool:
    """Return whether a node rejects a transaction regardless of its nonce and fees."""
    return bool(error.data) or _has_permanent_rejection_message(error)


def error_proves_tx_was_rejected(error: JsonRpcResponseError) -> bool:
    """Return whether an error proves that the node did not accept a transaction.

    Other messages, such as "internal error", may come from a node that did accept it.
    """
    return (
        is_fixable_by_new_nonce_and_fees(error) or is_nonce_out_of_order_error(error) or is_permanent_rejection(error)
    )


_HINTS_BY_CONTRACT_ERROR = {
    "NotAnOwner": "A node's signing key cannot perform this action. Use the key of the owner account instead.",
    "NotAMember": "Run `swarmp2p status` to list the current members.",
    "NotAnAncestor": "Choose an earlier round whose model is an ancestor of the latest global model. `swarmp2p "
    "audit` lists the rounds.",
    "SwarmFull": "The swarm has reached its member limit, so a member must leave before another can join.",
}
"""The hints for errors that a user's request can cause and that only the contract can detect."""

_log = logging.getLogger(__name__)

NOT_MINED_ERROR = "NotMined"
"""The name of the error for a transaction that was not mined in time. It may still be mined later."""
TX_STATUS_UNKNOWN_ERROR = "Unclear"
"""The name of the error that is raised when no node can tell whether a transaction was mined."""
NONCE_OUT_OF_ORDER_ERROR = "TooSoon"
"""The name of the error for a transaction that the node rejected because it requires an earlier one first."""


def parse_receipt(raw_receipt: dict[str, Any]) -> Receipt:
    """Convert a JSON-RPC receipt that `is_tx_receipt_or_none` has validated to a `Receipt`."""
    created = raw_receipt.get("contractAddress")
    return Receipt(
        hash=from_hex(raw_receipt["transactionHash"]),
        block_number=int(raw_receipt["blockNumber"], 16),
        gas_used=int(raw_receipt["gasUsed"], 16),
        contract=None if created is None else from_hex(created),
        topics=tuple(from_hex(log["topics"][0]) for log in raw_receipt["logs"] if log["topics"]),
    )


STUCK_TRANSACTION_CHECK_INTERVAL = 5.0
"""Seconds between checks for the reason why a pending transaction is not being mined."""
_RESEND_TIMEOUT = 15.0
_NOOP_TRANSACTION_GAS = 21_000
_INITIAL_RECEIPT_POLL_DELAY, _MAX_RECEIPT_POLL_DELAY = 0.004, 0.5
_WATCHED_RECEIPT_DELAY = 1.0
"""Seconds within which validators usually decide a block, also if the transaction has just missed one."""
_MAX_STUCK_NONCES_TO_CLEAR = 16
_MAX_JOURNALED_TXS_BEFORE_PRUNING = 8
"""The number of journaled transactions above which the mined ones are looked up and removed."""
_MAX_SEND_ATTEMPTS = 12
"""The number of attempts to send a new transaction, each with a new nonce and new fees."""


class TransactionSender:
    """The component that signs, journals, sends and tracks the transactions of one account.

    Use one sender per key in a process. Two senders would take each other's nonces and have to resend transactions.
    """

    def __init__(
        self,
        rpc: RpcClient,
        secret: PrivateKeyOrSigningAccount,
        artifact: Artefact,
        journal: TransactionJournal | None = None,
    ) -> None:
        self._rpc = rpc
        self._account: Account = signer_for_key_or_account(secret)
        self.address: Address = self._account.address
        self._artifact = artifact
        self._journal = journal
        self._fee_oracle = FeeOracle(rpc, self.address)
        self._lock = trio.Lock()
        self._nonces = NonceManager(rpc, self.address)
        self._chain_id: int | None = rpc.chain_id
        self.estimated_limits: dict[tuple[Address, bytes], int] = {}
        """The gas limit from the latest estimate of each function, by its contract and its selector."""

    async def send(
        self, intent: str, to: Address | None, data: bytes, *, gas: int | None = None, is_watched: bool = False
    ) -> Receipt:
        """Send a transaction and wait until it is mined.

        For an account that is operated manually from a wallet (`ByHand`), the call is only recorded and the receipt is
        empty.

        Args:
            intent: A label for the transaction's purpose. If the journal has a transaction with this intent that can
                still be mined, that one is resent instead.
            to: The address of the contract, or `None` for a deployment.
            data: The calldata or creation code.
            gas: The gas limit. By default the node estimates it, which also reveals at no cost whether the call would
                revert.
            is_watched: Whether the caller also follows the contract's state, and stops waiting once that shows the
                transaction's effect. Validators are then asked for the receipt only if that takes long.

        Raises:
            TransactionFailed: If the contract or the node rejects the transaction, or it is not mined in time.
            ChainUnreachable: If no node responds. The transaction may have been sent, and it remains in the journal.
        """
        if isinstance(self._account, ByHand) and to is not None:
            # Only the first of several calls is simulated, because the later ones may depend on it.
            if not self._account.calls and gas is None:
                await self.estimate_gas(to, data)
            self._account.calls.append(Call(to, data))
            return Receipt(hash=b"", block_number=0, gas_used=0)
        sent = await self._submit_in_order(intent, to, data, gas)
        # The embedded chain, whose gas is not free, has the receipt at once.
        is_on_validators = self._rpc.has_swarm_methods and sent.transaction.fees.is_free
        try:
            return await self._wait_for_success(sent, _WATCHED_RECEIPT_DELAY if is_watched and is_on_validators else 0)
        except TransactionFailed:
            # If gas is free, Besu lets any transaction replace a pending one. A command's transaction can thus replace
            # a peer's.
            if not (sent.replaced and sent.transaction.fees.is_free):
                raise
        return await self.send(intent, to, data, gas=gas)

    async def resend_pending(self) -> None:
        """Resend the journaled transactions in order after a restart, and wait briefly for them to be mined."""
        async with self._lock:
            resent = [await self._resend(entries) for entries in await self._load_journal()]
        with trio.move_on_after(timeouts.scale_for_latency(_RESEND_TIMEOUT)):
            for sent in resent:
                try:
                    if sent is not None:
                        await self._wait_for_success(sent)
                except TransactionFailed as error:
                    _log.info("The transaction %s from the previous run failed: %s", sent and sent.intent, error)

    async def resolve_journaled(self) -> dict[str, Receipt]:
        """Determine the outcome of every transaction that an earlier run saved in the on-disk journal.

        Pending transactions are awaited, and resent if no node has them. Failed ones are removed from the journal.

        Returns:
            The receipts of the mined transactions, by their purpose label (intent).

        Raises:
            TransactionFailed: If a transaction is not mined in time, or its outcome cannot be determined.
        """
        receipts: dict[str, Receipt] = {}
        for entries in await self._load_journal():
            async with self._lock:
                sent = await self._resend(entries, keep_if_unsure=True)
            try:
                if sent is not None:
                    receipts[sent.intent] = await self._wait_for_success(sent)
            except TransactionFailed as error:
                if error.error in (NOT_MINED_ERROR, TX_STATUS_UNKNOWN_ERROR):
                    raise
                _log.warning("A transaction sent by an earlier run of this command failed: %s", error)
        return receipts

    def rejection_error(self, error: JsonRpcResponseError) -> TransactionFailed:
        """Convert a node's error to a `TransactionFailed`, decoding the contract's custom error if there is one."""
        description = self._artifact.describe_revert(error.data)
        if description:
            name = self._artifact.error_name(error.data)
            return TransactionFailed(
                f"The contract rejected the call: {description}.", _HINTS_BY_CONTRACT_ERROR.get(name, ""), error=name
            )
        if is_insufficient_funds(error):
            return TransactionFailed(
                f"The account 0x{self.address.hex()} has insufficient funds for gas.",
                "Transfer funds to the account, or use the faucet if this is a development chain (the embedded "
                "chain or anvil).",
                error="InsufficientFunds",
            )
        if "not authorized" in error.message:
            return TransactionFailed(
                f"The account 0x{self.address.hex()} is not authorized to send transactions on this chain.",
                "Ask the operators of the chain's nodes to allow the account.",
                error="NotAuthorized",
            )
        if is_nonce_out_of_order_error(error):
            return TransactionFailed(
                f"The blockchain node requires an earlier transaction from 0x{self.address.hex()} to be mined "
                f"first: {error.message}.",
                "Check that the chain is producing blocks, and try again.",
                error=NONCE_OUT_OF_ORDER_ERROR,
            )
        if error.message.lower() == "execution reverted" and not error.data:
            return TransactionFailed(
                "The contract rejected the call, and the blockchain node did not report a reason.",
                "Run `swarmp2p status` to check the swarm's state and members. Some nodes, such as evmd 0.3, "
                "never report a reason.",
                error=error.message,
            )
        return TransactionFailed(f"The blockchain node rejected the transaction: {error.message}.", error=error.message)

    # Resuming

    async def _load_journal(self) -> list[list[PendingTransaction]]:
        """Return the saved transactions, grouped by nonce and purpose label (intent). Each group is a transaction and
        its replacements, in order.
        """
        if self._journal is None:
            return []
        entries = await trio.to_thread.run_sync(self._journal.pending)
        in_order = sorted(entries, key=lambda entry: (entry.nonce, entry.intent))
        return [list(group) for _, group in groupby(in_order, key=lambda entry: (entry.nonce, entry.intent))]

    async def _resend(
        self, entries: Sequence[PendingTransaction], *, keep_if_unsure: bool = False
    ) -> InFlightTransaction | None:
        """Resend a journaled transaction, or return `None` if its nonce is taken or the node rejects it.

        With `keep_if_unsure`, a transaction in doubt is kept, because executing it twice would be worse than waiting.
        """
        sent = InFlightTransaction.from_journal(entries)
        if await self._fetch_receipt(sent) is not None:
            return sent
        if await self._nonces.mined_count() <= sent.nonce:
            for raw in reversed(sent.signed_versions):
                rejection = await self._try_broadcast(raw)
                if rejection is None or (keep_if_unsure and not is_permanent_rejection(rejection)):
                    self._nonces.mark_submitted(sent.nonce)
                    fees = await self._fees_if_affordable()
                    if fees is not None and sent.transaction.fees.is_underpriced(fees):
                        await self._bump_fees(sent)
                    return sent
        # The transaction may have been mined in the meantime.
        elif keep_if_unsure or await self._fetch_receipt(sent) is not None:
            return sent
        await self._remove_from_journal(sent.intent)
        return None

    async def _prune_journal(self, journaled: Sequence[Sequence[PendingTransaction]]) -> None:
        """Remove from the on-disk journal the mined transactions whose receipts were never awaited. A peer often sees
        their effect on the contract first and stops waiting.
        """
        if len(journaled) > _MAX_JOURNALED_TXS_BEFORE_PRUNING and not isinstance(
            self._journal, CommandTransactionJournal
        ):
            used = await self._nonces.mined_count()
            for first, *_ in journaled:
                if first.nonce < used:
                    await self._remove_from_journal(first.intent)

    # Sending

    async def estimate_gas(self, to: Address | None, data: bytes) -> int:
        """Return the gas limit for a call, or raise `TransactionFailed` if it would be rejected."""
        try:
            limit = await estimate_gas_limit(self._rpc, build_eth_call_object(self.address, to, data))
        except JsonRpcResponseError as error:
            raise self.rejection_error(error) from None
        if to is not None:
            self.estimated_limits[to, data[:4]] = limit
        return limit

    async def _submit_in_order(
        self, intent: str, to: Address | None, data: bytes, gas: int | None
    ) -> InFlightTransaction:
        """Submit a transaction to a node, retrying while the node requires earlier ones first.

        The lock is released between attempts, because an earlier transaction may need to be resent.
        """
        deadline = trio.current_time() + timeouts.scale_for_latency(timeouts.TRANSACTION)
        while True:
            try:
                async with self._lock:
                    journaled = await self._load_journal()
                    existing = next((entries for entries in journaled if entries[0].intent == intent), None)
                    if existing is not None and (sent := await self._resend(existing)) is not None:
                        return sent
                    await self._prune_journal(journaled)
                    limit = gas if gas is not None else await self.estimate_gas(to, data)
                    return await self._send_new(intent, to, data, limit)
            except TransactionFailed as error:
                if error.error != NONCE_OUT_OF_ORDER_ERROR or trio.current_time() >= deadline:
                    raise
            await trio.sleep(_MAX_RECEIPT_POLL_DELAY)

    async def _send_new(self, intent: str, to: Address | None, data: bytes, gas: int) -> InFlightTransaction:
        """Send a new transaction, retrying with a new nonce and new fees.

        A CLI command may share the account with a running peer that sends transactions in every training round, and
        either can repeatedly take the nonce that the other has just chosen.
        """
        for attempts_left in reversed(range(_MAX_SEND_ATTEMPTS)):
            fees = await self._fee_oracle.fees()
            sent = InFlightTransaction(intent, Transaction(await self._nonces.next_nonce(), to, data, gas, fees))
            try:
                await self._sign_and_broadcast(sent)
            except JsonRpcResponseError as error:
                self._fee_oracle.invalidate()
                if (
                    not attempts_left
                    or is_nonce_out_of_order_error(error)
                    or not is_fixable_by_new_nonce_and_fees(error)
                ):
                    raise await self._handle_rejection(sent, error) from None
                continue
            return sent
        raise AssertionError("unreachable")

    async def _handle_rejection(self, sent: InFlightTransaction, error: JsonRpcResponseError) -> TransactionFailed:
        failure = self.rejection_error(error)
        if error_proves_tx_was_rejected(error):
            await self._remove_from_journal(sent.intent)
        else:
            failure.hint = (
                f"The transaction may have been accepted despite this error. Look up {sent.hash} on the chain."
            )
        return failure

    async def _sign_and_broadcast(self, sent: InFlightTransaction) -> None:
        raw = await self._sign(sent.transaction)
        if self._journal is not None:
            await trio.to_thread.run_sync(self._journal.save, sent.intent, sent.nonce, raw)
        sent.signed_versions.append(raw)
        try:
            await self._rpc.call("eth_sendRawTransaction", "0x" + raw.hex())
        except ChainUnreachable as error:
            error.hint += f" The transaction {sent.hash} may have been sent."
            raise
        except JsonRpcResponseError as error:
            # The response to an earlier attempt may have been lost, in which case this very transaction has used the
            # nonce.
            if not is_already_known_tx_error(error) and not (is_nonce_error(error) and await self._is_mined(sent)):
                if error_proves_tx_was_rejected(error):
                    sent.signed_versions.pop()
                raise
        self._nonces.mark_submitted(sent.nonce)

    async def _is_mined(self, sent: InFlightTransaction) -> bool:
        """Return whether a transaction was mined. It is checked twice, because a node may know the nonce before the
        receipt.
        """
        if await self._fetch_receipt(sent) is not None:
            return True
        await trio.sleep(_MAX_RECEIPT_POLL_DELAY)
        return await self._fetch_receipt(sent) is not None

    async def _try_broadcast(self, raw: bytes) -> JsonRpcResponseError | None:
        """Send a signed transaction, and return the node's error if it is rejected."""
        try:
            await self._rpc.call("eth_sendRawTransaction", "0x" + raw.hex())
        except JsonRpcResponseError as error:
            return None if is_already_known_tx_error(error) else error
        return None

    async def _sign(self, transaction: Transaction) -> bytes:
        if self._chain_id is None:
            self._chain_id = await self._rpc.number("eth_chainId")
        if isinstance(self._account, Key):
            return transaction.sign(self._account.secret, self._chain_id)
        return await self._account.sign_transaction(transaction, self._chain_id)

    # Waiting

    async def _wait_for_success(self, sent: InFlightTransaction, delay: float = 0.0) -> Receipt:
        with self._nonces.reserve(sent.nonce):
            receipt = await self._wait_for_receipt(sent, timeouts.adapt(delay))
        block_number = int(receipt["blockNumber"], 16)
        if int(receipt["status"], 16) != 1:
            await self._remove_from_journal(sent.intent)
            failure = await self._explain_revert(sent.transaction, block_number)
            failure.hint += (
                f" The transaction {receipt['transactionHash']} was reverted in block {block_number}, "
                "so only its gas fee was paid."
            )
            raise failure
        if isinstance(self._journal, CommandTransactionJournal):
            await trio.to_thread.run_sync(self._journal.mined, sent.intent)
        else:
            await self._remove_from_journal(sent.intent)
        return parse_receipt(receipt)

    async def _explain_revert(self, transaction: Transaction, block_number: int) -> TransactionFailed:
        """Replay a reverted transaction on the block before `block_number` to learn why it failed."""
        call = build_eth_call_object(self.address, transaction.to, transaction.data) | {"gas": hex(transaction.gas)}
        try:
            await self._rpc.call("eth_call", call, hex(block_number - 1))
        except JsonRpcResponseError as error:
            return self.rejection_error(error)
        except ChainUnreachable as error:
            _log.info("Could not determine why the transaction was reverted: %s", error)
        return TransactionFailed(
            "The contract rejected the transaction.",
            "Check the swarm's state with `swarmp2p status`, and try again.",
            error="Reverted",
        )

    async def _wait_for_receipt(self, sent: InFlightTransaction, first_delay: float) -> dict[str, Any]:
        """Wait for a transaction's receipt. A node that temporarily cannot tell does not mean that the transaction
        failed.
        """
        started_at, timeout = trio.current_time(), timeouts.scale_for_latency(timeouts.TRANSACTION)
        check_interval, bump_interval = (
            timeouts.scale_for_latency(STUCK_TRANSACTION_CHECK_INTERVAL),
            timeouts.scale_for_latency(timeouts.RAISE_FEES),
        )
        check_at, replace_at, delay = (
            started_at + check_interval,
            started_at + bump_interval,
            _MAX_RECEIPT_POLL_DELAY if first_delay else _INITIAL_RECEIPT_POLL_DELAY,
        )
        last_error: ChainUnreachable | None = None
        if first_delay:
            await trio.sleep(first_delay)
        while True:
            now = trio.current_time()
            try:
                if (receipt := await self._fetch_receipt(sent)) is not None:
                    return receipt
                if now >= check_at:
                    check_at = now + check_interval
                    await self._unstick(sent, bump_fees=now >= replace_at)
                    replace_at = now + bump_interval if now >= replace_at else replace_at
                last_error = None
            except ChainUnreachable as error:
                if last_error is None:
                    _log.warning(
                        "Still waiting for the transaction %s (%s) to be mined: %s", sent.hash, sent.intent, error
                    )
                last_error = error
            if trio.current_time() >= started_at + timeout:
                if last_error is not None:
                    last_error.hint += f" The transaction {sent.hash} was sent, so check whether it was mined."
                    raise last_error
                raise TransactionFailed(
                    f"The transaction {sent.hash} ({sent.intent}) was not mined within {timeout:.0f} seconds.",
                    "It may still be mined. Check that the chain is producing blocks and that the account has funds for gas.",
                    error=NOT_MINED_ERROR,
                )
            await trio.sleep(delay)
            delay = min(_MAX_RECEIPT_POLL_DELAY, delay * 2)

    async def _fetch_receipt(self, sent: InFlightTransaction) -> dict[str, Any] | None:
        """Return the receipt of any version of a transaction, or `None`. Raise `ChainUnreachable` if the node cannot
        tell.
        """
        for hash_ in sent.hashes:
            try:
                receipt: dict[str, Any] | None = await self._rpc.call(
                    "eth_getTransactionReceipt", hash_, usable=is_tx_receipt_or_none
                )
            except JsonRpcResponseError as error:
                raise ChainUnreachable(
                    f"The blockchain node cannot determine whether the transaction {hash_} was mined: {error.message}."
                ) from None
            if receipt is not None:
                return receipt
        return None

    async def _unstick(self, sent: InFlightTransaction, *, bump_fees: bool) -> None:
        """Help a pending transaction get mined by resending it, raising its fees or filling an earlier nonce gap.

        Raises:
            TransactionFailed: If another transaction has used its nonce.
        """
        mined_count = await self._nonces.mined_count()
        if mined_count > sent.nonce:
            sent.missing_receipt_count += 1
            # Include the replacements that another task sent while unblocking a later transaction.
            for entries in await self._load_journal():
                if (entries[0].intent, entries[0].nonce) == (sent.intent, sent.nonce):
                    sent.signed_versions += [entry.raw for entry in entries if entry.raw not in sent.signed_versions]
            # One miss is not conclusive, because the receipt may arrive a moment later or from another node.
            if sent.missing_receipt_count > 1:
                await self._raise_for_used_nonce(sent)
            return
        sent.missing_receipt_count = 0
        async with self._lock:
            await self._unblock_earlier_nonces(mined_count, sent.nonce)
            if bump_fees:
                await self._bump_fees(sent)
            else:
                await self._try_broadcast(sent.signed_versions[-1])

    async def _raise_for_used_nonce(self, sent: InFlightTransaction) -> None:
        """Raise the appropriate error for a transaction whose nonce has been used although it has no receipt."""
        mined = await self._nonces.find_transaction(sent.nonce)
        if mined is not None and mined[0] in sent.hashes:
            raise ChainUnreachable(
                f"The transaction {mined[0]} is in block {mined[1]}, but the blockchain node has no receipt for it."
            )
        if mined is None and isinstance(self._journal, CommandTransactionJournal):
            raise TransactionFailed(
                f"The blockchain node cannot determine whether the transaction {sent.hash} ({sent.intent}) was mined.",
                "Look up the transaction on a node that keeps the full history. If it was not mined, rerun the "
                "command with --again.",
                error=TX_STATUS_UNKNOWN_ERROR,
            )
        sent.replaced = mined is not None
        await self._remove_from_journal(sent.intent)
        raise TransactionFailed(
            f"The transaction {sent.hash} ({sent.intent}) was replaced by another transaction from "
            f"0x{self.address.hex()} with the same nonce.",
            "Try again, and do not use the same key in several processes at once.",
            error="NonceTaken",
        )

    async def _unblock_earlier_nonces(self, first: int, end: int) -> None:
        """Get the account's transactions with nonces from `first` up to `end` mined, because they block the one at
        `end`.
        """
        stuck = [nonce for nonce in range(first, end) if not self._nonces.is_reserved(nonce)][
            :_MAX_STUCK_NONCES_TO_CLEAR
        ]
        if not stuck:
            return
        pending = await self._nonces.pending_count()
        journaled = {entries[0].nonce: entries for entries in await self._load_journal()}
        for nonce in stuck:
            if nonce in journaled:
                await self._bump_fees(InFlightTransaction.from_journal(journaled[nonce]))
            elif nonce >= pending:
                # The transaction is lost, so its nonce can only be filled with one that does nothing.
                fees = await self._fees_if_affordable()
                if fees is None:
                    return
                await self._try_broadcast(
                    await self._sign(Transaction(nonce, self.address, b"", _NOOP_TRANSACTION_GAS, fees))
                )

    async def _fees_if_affordable(self) -> GasFeeOffer | None:
        """Return the current fees for a pending transaction, or `None` if gas is too expensive and it must wait
        unchanged.
        """
        try:
            return await self._fee_oracle.fees()
        except TransactionFailed as error:
            _log.info("Not raising the gas fees of pending transactions from 0x%s: %s", self.address.hex(), error)
            return None

    async def _bump_fees(self, sent: InFlightTransaction) -> None:
        """Replace a transaction with one that offers higher fees, because a tip that is too low blocks all later
        transactions.
        """
        current = await self._fees_if_affordable()
        if current is None or current.is_free:
            await self._try_broadcast(sent.signed_versions[-1])
            return
        sent.transaction = replace(sent.transaction, fees=sent.transaction.fees.bumped(current, self._fee_oracle.limit))
        try:
            await self._sign_and_broadcast(sent)
        except JsonRpcResponseError as error:
            _log.info("Could not resend the transaction %s with higher fees: %s", sent.intent, error.message)

    async def _remove_from_journal(self, intent: str) -> None:
        if self._journal is not None:
            await trio.to_thread.run_sync(self._journal.done, intent)
