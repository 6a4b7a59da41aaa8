"""Idempotent execution of commands that send transactions.

A command takes effect only once, even if an earlier run was killed, timed out or failed after sending. Its transactions
are first written to `sent.sqlite` in the key's home, and are removed when the command has reported its outcome.

Rerunning the same command therefore finds the earlier transactions and waits for them instead of paying twice. After a
run with a definite outcome, the same command counts as a new one.
"""

import logging
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import trio

from swarmp2p.common.files import expand_user
from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.control.chain.accounts import Account, ByHand
from swarmp2p.control.chain.command_journal import CommandTransactionJournal, JournaledTransaction
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.fees import gwei_to_wei
from swarmp2p.control.chain.interface import Receipt
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError, from_hex, to_hex
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.chain.transactions import TX_STATUS_UNKNOWN_ERROR, TransactionSender
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.errors import SwarmError, TransactionFailed

TRANSACTION_JOURNAL_FILENAME = "sent.sqlite"

_log = logging.getLogger(__name__)


class CommandAlreadyDoneError(SwarmError):
    """The error that reports that an earlier run of the same command has already done its work.

    Attributes:
        receipt: The receipt of the earlier run's transaction.
    """

    def __init__(self, receipt: Receipt) -> None:
        super().__init__(
            f"An earlier run of this command already succeeded: its transaction {to_hex(receipt.hash)} is in "
            f"block {receipt.block_number}.",
            "Nothing was sent twice. If you run the command again, it will send a new transaction.",
        )
        self.receipt = receipt


@dataclass(frozen=True, slots=True)
class IdempotentCommandInvocation:
    """An invocation of a command that sends transactions, identified so that it can be retried safely.

    Each transaction is journaled under a label such as "fund:1000", called its intent. The intent prefix is the part
    before the first colon.

    Attributes:
        home: The directory of the key, which holds the journal.
        words: Text that identifies the operation and its contract. Invocations with the same text count as the same
            command.
        purpose: The intent prefix of the transaction that performs the operation. Other transactions only prepare it.
        steps: The intent prefixes of a multi-step operation, or of transactions whose receipts are needed. A later run
            resumes from them.
        again: Whether to perform the operation even if an earlier run has done it.
    """

    home: Path
    words: str
    purpose: str = ""
    steps: tuple[str, ...] = ()
    again: bool = False


@asynccontextmanager
async def idempotent_command(
    rpc: RpcClient, key: Account, command: IdempotentCommandInvocation | None
) -> AsyncIterator[CommandTransactionJournal | None]:
    """Determine the outcome of the transactions that an interrupted run of a command left behind, and yield the on-disk
    journal in which this run saves its transactions.

    Yields `None` if `command` is `None`, as for callers that do their own bookkeeping, or if the account's transactions
    are sent manually.

    Raises:
        DoneEarlier: If an earlier run has already completed the command.
        ChainUnreachable: If no node responds.
        TransactionFailed: If an earlier run's transaction is still not mined.
    """
    if command is None or isinstance(key, ByHand):
        yield None
        return
    journal = await _open_transaction_journal(rpc, key, command)
    try:
        try:
            await _resolve_previous_run_transactions(
                TransactionSender(rpc, key, load_compiled_contract(), journal), journal, command
            )
            yield journal
        except SwarmError as error:
            if not isinstance(error, CommandAlreadyDoneError):
                error.hint = " ".join(
                    filter(None, [error.hint, *_describe_journaled_transactions(journal, str(error))])
                )
            raise
        except (KeyboardInterrupt, trio.Cancelled):
            for line in _describe_journaled_transactions(journal):
                _log.warning("%s", line)
            raise
        journal.clear()
    finally:
        journal.close()


async def _open_transaction_journal(
    rpc: RpcClient, key: Account, command: IdempotentCommandInvocation
) -> CommandTransactionJournal:
    home = expand_user(command.home)
    path: Path | str = home / TRANSACTION_JOURNAL_FILENAME
    if not os.access(home, os.W_OK):
        _log.warning(
            "Cannot record sent transactions, because %s is not writable. If this command is interrupted, check "
            "on the blockchain whether its transaction was mined before you run it again.",
            home,
        )
        path = ":memory:"
    try:
        first_block = await rpc.call("eth_getBlockByNumber", "0x0", False)
    except JsonRpcResponseError:  # The node has pruned old blocks.
        first_block = None
    genesis = from_hex(first_block["hash"]) if isinstance(first_block, dict) and first_block.get("hash") else b""
    chain_id = rpc.chain_id or await rpc.number("eth_chainId")
    return CommandTransactionJournal(
        path, (chain_id, genesis), key.address, command.words, {command.purpose, *command.steps}
    )


async def _resolve_previous_run_transactions(
    sender: TransactionSender, journal: CommandTransactionJournal, command: IdempotentCommandInvocation
) -> None:
    if not journal.pending():
        return
    _log.warning("An earlier run of this command did not finish. Checking the status of the transactions it sent.")
    receipts: dict[str, Receipt] = {}
    try:
        receipts = await sender.resolve_journaled()
    except TransactionFailed as error:
        if not command.again or error.error != TX_STATUS_UNKNOWN_ERROR:
            raise
    if not command.steps or command.again:
        journal.clear()
    for intent, receipt in receipts.items():
        if command.again or intent.partition(":")[0] not in (command.purpose, *command.steps):
            continue
        if not command.steps:
            raise CommandAlreadyDoneError(receipt)
        _log.warning(
            "Resuming after an earlier run of this command, whose transaction %s was mined in block %d.",
            to_hex(receipt.hash),
            receipt.block_number,
        )


def _describe_journaled_transactions(journal: CommandTransactionJournal, existing_text: str = "") -> list[str]:
    """Return sentences that tell the user which transactions an unfinished command has sent and whether they were
    mined, omitting those already named in `existing_text`.
    """
    latest_by_intent: dict[str, JournaledTransaction] = {entry.intent: entry for entry in journal.pending()}
    lines = [
        f"The transaction {entry.hash} ({entry.intent.partition(':')[0]}) {'was mined' if entry.mined else 'was sent'}."
        for entry in latest_by_intent.values()
        if entry.hash not in existing_text
    ]
    if latest_by_intent:
        lines.append(
            "Run the same command again to resume. It checks the transactions already sent and does not repeat them."
        )
    return lines


@asynccontextmanager
async def open_verified_contract_client(
    manifest: Path | Manifest,
    key: Account,
    command: IdempotentCommandInvocation | None = None,
    max_gas_price: float | None = None,
) -> AsyncIterator[tuple[SwarmContract, Manifest]]:
    """Yield a client for a swarm's contract, verified against the swarm's agreed configuration (the manifest), together
    with the loaded manifest.

    Args:
        manifest: The manifest, or the path of its file.
        key: The account that signs transactions.
        command: Identifies this invocation, so that retrying it after an interruption sends nothing twice. Omit it for
            read-only use.
        max_gas_price: The highest acceptable gas price in gwei. Defaults to the manifest's setting under `[local]`.

    Raises:
        ConfigError: If the manifest is invalid.
        AgreementMissing: If the manifest lacks a required founder's signature.
        ChainUnreachable: If no node responds.
        WrongChain: If the contract does not belong to the manifest.
        DoneEarlier: If an earlier run has already completed `command`.
    """
    loaded_manifest = load_manifest(manifest) if isinstance(manifest, Path) else manifest
    async with RpcClient.of(loaded_manifest) as rpc:
        rpc.max_gas_price = gwei_to_wei(
            loaded_manifest.settings.max_gas_price if max_gas_price is None else max_gas_price
        )
        await SwarmContract(rpc, loaded_manifest.contract, key).check(loaded_manifest.digest)
        async with idempotent_command(rpc, key, command) as journal:
            yield SwarmContract(rpc, loaded_manifest.contract, key, journal), loaded_manifest
