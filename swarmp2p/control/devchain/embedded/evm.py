"""The core of the embedded chain, which executes transactions with py-evm and mines them immediately.

It does no networking. All operations block, and only one thread may use a chain at a time.
"""

import logging
import os
import secrets
import sqlite3
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from eth.db.atomic import AtomicDB
from eth.exceptions import PyEVMError, Revert
from eth.vm.spoof import SpoofTransaction
from eth_keys.datatypes import PrivateKey
from eth_keys.exceptions import BadSignature
from eth_utils.exceptions import ValidationError
from rlp.exceptions import RLPException

from swarmp2p.control.chain.transaction_limits import check_transaction_structure
from swarmp2p.control.devchain.data_dirs import EMBEDDED_CHAIN_KIND, lock_data_dir, require_matching_chain_type
from swarmp2p.control.devchain.embedded import DEFAULT_CHAIN_ID as DEFAULT_CHAIN_ID
from swarmp2p.control.devchain.embedded.blocks import (
    PRUNE_INTERVAL_BLOCKS,
    BlockHistory,
    BlockStore,
    ChainRequestRefusedError,
    MinedTransaction,
    StatePruner,
    Transaction,
)
from swarmp2p.control.devchain.embedded.clock import ChainClock
from swarmp2p.control.devchain.embedded.interpreter import BlockHeader, make_py_evm_chain_class
from swarmp2p.core.errors import ConfigError

BLOCK_GAS_LIMIT = 30_000_000
"""The gas limit of a block, and therefore of a transaction."""
INITIAL_BASE_FEE = 10**9
"""The base fee of the genesis block in wei per gas. Nearly empty blocks lower it to a few wei, as on Ethereum."""
SUGGESTED_PRIORITY_FEE_WEI = 10**9
"""The customary tip in wei per gas that `eth_maxPriorityFeePerGas` suggests. This chain does not require a tip."""
FAUCET_INITIAL_BALANCE = 10**30
"""The faucet's balance in wei, which lasts for 10**11 top-ups. Each takes a block, so no client can use them up."""
FAUCET_TOP_UP_BALANCE_WEI = 10 * 10**18
"""The balance in wei to which the faucet tops up an account. An account with at least half of it gets nothing."""

_MALFORMED_TRANSACTION_ERRORS = (
    RLPException, ValidationError, PyEVMError, BadSignature, ValueError, TypeError, IndexError,
    NotImplementedError,
)  # fmt: skip
"""The exceptions that py-evm raises for bytes that are not a valid transaction."""

_GAS_ESTIMATE_MARGIN_RATIO = (11, 10)
"""The ratio by which gas estimates exceed the gas used, because an inner call gets at most 63/64 of the remaining gas."""

_log = logging.getLogger(__name__)


class CallRevertedError(Exception):
    """The error for a call that reverted. `data` is the contract's ABI-encoded custom error, or empty."""

    def __init__(self, message: str, data: bytes) -> None:
        super().__init__(message)
        self.data = data


@dataclass(frozen=True, slots=True)
class EthCallParameters:
    """The parameters of `eth_call` and `eth_estimateGas`. `to` is empty for a deployment."""

    sender: bytes
    to: bytes
    data: bytes
    value: int = 0
    gas: int = BLOCK_GAS_LIMIT


class EmbeddedChain:
    """A blockchain that is stored in a directory and locked against other processes.

    Args:
        folder: The data directory, which is created if necessary.
        chain_id: The ID of the chain. It must match if the directory already holds a chain.
        clock: A function that returns the Unix time in seconds. Block timestamps follow it, as `ChainClock` describes.

    Attributes:
        blocks: The chain's block history.

    Raises:
        HomeLocked: If another process runs the chain.
        ConfigError: If the directory holds a chain with another ID, or its database is corrupted.
    """

    def __init__(self, folder: Path, chain_id: int = DEFAULT_CHAIN_ID, clock: Callable[[], float] = time.time) -> None:
        self.chain_id = chain_id
        self.clock = ChainClock(clock, trusts_jumps=clock is not time.time)
        self._chain: Any = None  # py-evm's types are too narrow to be useful here.
        self._newly_mined: list[MinedTransaction] = []
        require_matching_chain_type(folder, EMBEDDED_CHAIN_KIND)
        self._lock = lock_data_dir(folder)
        try:
            self._store = BlockStore(folder / "chain.sqlite")
            self._open(folder)
            self.blocks = BlockHistory(self._store, lambda: self._chain)
            self.clock.block_time = self.blocks.head.timestamp
            self._states = StatePruner(self._store, lambda number: self.blocks.header(number).state_root)
        except BaseException:
            os.close(self._lock)
            raise

    def _open(self, folder: Path) -> None:
        meta = self._store.meta()
        chain_class = make_py_evm_chain_class(self.chain_id)
        base = AtomicDB(self._store)
        if "chain_id" in meta:
            stored_id = int.from_bytes(meta["chain_id"], "big")
            if stored_id != self.chain_id:
                raise ConfigError(
                    f"The directory {folder} contains a chain with ID {stored_id}, but ID {self.chain_id} was requested.",
                    f"Pass --chain-id {stored_id}, or use another directory.",
                )
            self._faucet = PrivateKey(meta["faucet"])
            self._chain = chain_class(base)
        else:
            self._faucet = PrivateKey(secrets.token_bytes(32))
            account = {"balance": FAUCET_INITIAL_BALANCE, "nonce": 0, "code": b"", "storage": {}}
            genesis = {
                "difficulty": 1,
                "gas_limit": BLOCK_GAS_LIMIT,
                "timestamp": int(self.clock()),
                "base_fee_per_gas": INITIAL_BASE_FEE,
                "extra_data": secrets.token_bytes(32),
            }
            state = {self._faucet.public_key.to_canonical_address(): account}
            self._chain = chain_class.from_genesis(base, genesis, state)
            self._store.commit({"chain_id": self.chain_id.to_bytes(8, "big"), "faucet": self._faucet.to_bytes()})

    def close(self) -> None:
        """Close the database and release the directory lock."""
        self._store.close()
        os.close(self._lock)

    # Reading

    def balance(self, address: bytes, number: int | None = None) -> int:
        """Return an account's balance in wei at block `number`, or by default at the latest block."""
        return int(self._state(number).get_balance(address))

    def nonce(self, address: bytes, number: int | None = None) -> int:
        """Return the number of transactions that an account has sent, at block `number` or by default at the latest
        block.
        """
        return int(self._state(number).get_nonce(address))

    def code(self, address: bytes, number: int | None = None) -> bytes:
        """Return the bytecode at an address, which is empty if it is not a contract."""
        return bytes(self._state(number).get_code(address))

    def storage(self, address: bytes, slot: int, number: int | None = None) -> int:
        """Return the value in a contract's storage slot at block `number`, or by default at the latest block."""
        value: int = self._state(number).get_storage(address, slot)
        return value

    def pop_newly_mined(self) -> list[MinedTransaction]:
        """Return the transactions that were mined since the last call of this method."""
        mined, self._newly_mined = self._newly_mined, []
        return mined

    def _state(self, number: int | None) -> Any:
        return self._chain.get_vm(at_header=self._header_with_state(number)).state

    def _header_with_state(self, number: int | None) -> BlockHeader:
        """Return the header of block `number`, or of the latest block for `None`. Raise `ChainRequestRefusedError` if
        its state was pruned.
        """
        head = self.blocks.head
        first = self._states.oldest_available(head.block_number)
        if number is not None and number < first:
            # The message starts like geth's, which clients recognize.
            raise ChainRequestRefusedError(f"missing trie node: state is only available for block {first} and later")
        return head if number is None else self.blocks.header(number)

    # Execution

    def call(self, call: EthCallParameters, number: int | None = None, *, pending: bool = False) -> bytes:
        """Execute a call without changing the state, and return its output.

        The call runs in the context of block `number`, of the latest block by default, or of the next block if
        `pending` is set.

        Raises:
            RevertedError: If the contract reverts.
            RefusedError: If the call cannot be executed.
        """
        return bytes(self._simulate(call, self._next_header() if pending else self._header_with_state(number)).output)

    def estimate_gas(self, call: EthCallParameters) -> int:
        """Return the gas that a transaction needs in the next block. The errors are those of `call`."""
        computation = self._simulate(call, self._next_header())
        used: int = min(call.gas, BLOCK_GAS_LIMIT) - computation.get_gas_remaining()
        numerator, denominator = _GAS_ESTIMATE_MARGIN_RATIO
        # A plain transfer makes no inner calls, so it needs exactly the gas that it uses.
        return used if not call.data else min(BLOCK_GAS_LIMIT, used * numerator // denominator)

    def _simulate(self, call: EthCallParameters, header: BlockHeader) -> Any:
        vm = self._chain.get_vm(header)
        zero_fee_header = header.copy(base_fee_per_gas=0)
        state = vm.build_state(self._chain.chaindb.db, zero_fee_header, vm.chain_context, vm.previous_hashes)
        unsigned = vm.get_transaction_builder().create_unsigned_transaction(
            nonce=state.get_nonce(call.sender),
            gas_price=0,
            gas=min(call.gas, BLOCK_GAS_LIMIT),
            to=call.to,
            value=call.value,
            data=call.data,
        )
        try:
            computation = state.apply_transaction(SpoofTransaction(unsigned, from_=call.sender))
            computation.raise_if_error()
        except Revert as error:
            revert_data = error.args[0] if error.args else b""
            raise CallRevertedError(
                "execution reverted", revert_data if isinstance(revert_data, bytes) else b""
            ) from None
        except (ValidationError, PyEVMError) as error:
            raise ChainRequestRefusedError(_geth_style_error_message(error)) from None
        return computation

    def _next_header(self) -> BlockHeader:
        head = self.blocks.head
        self.clock.block_time = head.timestamp
        timestamp = max(int(self.clock()), head.timestamp)
        return self._chain.create_header_from_parent(head).copy(timestamp=timestamp)

    def send(self, raw_transactions: Sequence[bytes]) -> list[bytes | ChainRequestRefusedError]:
        """Mine signed transactions immediately, in one block if they fit. They are on disk when this returns.

        The faucet first tops up an account that has paid for transactions before, and can no longer pay for gas.

        Returns:
            For each transaction, its hash or the reason for rejecting it: malformed data, a wrong chain ID or nonce, or
            insufficient funds.
        """
        outcomes: list[bytes | ChainRequestRefusedError] = []
        accepted: list[Transaction] = []
        for raw in raw_transactions:
            try:
                accepted.append(self._decode_and_check_nonce(raw, accepted))
                outcomes.append(bytes(accepted[-1].hash))
            except ChainRequestRefusedError as error:
                outcomes.append(error)
        try:
            if accepted:
                self._mine(accepted)
        except ChainRequestRefusedError as error:
            if len(raw_transactions) > 1:
                return [outcome for raw in raw_transactions for outcome in self.send([raw])]
            if self._has_used_up_funds(accepted[0]) and self.fund(accepted[0].sender) is not None:
                return self.send(raw_transactions)
            return [error]
        return outcomes

    def _has_used_up_funds(self, transaction: Transaction) -> bool:
        max_fee = transaction.gas * transaction.max_fee_per_gas
        return bool(transaction.nonce > 0 and self.balance(transaction.sender) < max_fee)

    def _decode_and_check_nonce(self, raw: bytes, preceding: Sequence[Transaction]) -> Transaction:
        """Decode a transaction, and check that its nonce follows the preceding transactions of its block."""
        transaction = self._decode(raw)
        expected_nonce = self.nonce(transaction.sender) + sum(other.sender == transaction.sender for other in preceding)
        if transaction.nonce != expected_nonce:
            direction = "low" if transaction.nonce < expected_nonce else "high"
            raise ChainRequestRefusedError(
                f"nonce too {direction}: next nonce {expected_nonce}, tx nonce {transaction.nonce}"
            )
        return transaction

    def fund(self, address: bytes) -> bytes | None:
        """Top up an account to `FAUCET_TOP_UP_BALANCE_WEI`, and return the transaction hash, or `None` if the account
        has enough.
        """
        balance = self.balance(address)
        if balance >= FAUCET_TOP_UP_BALANCE_WEI // 2:
            return None
        builder = self._chain.get_vm().get_transaction_builder()
        unsigned = builder.new_unsigned_dynamic_fee_transaction(
            chain_id=self.chain_id,
            nonce=self.nonce(self._faucet.public_key.to_canonical_address()),
            max_priority_fee_per_gas=0,
            max_fee_per_gas=int(self._next_header().base_fee_per_gas),
            gas=21_000,
            to=address,
            value=FAUCET_TOP_UP_BALANCE_WEI - balance,
            data=b"",
            access_list=(),
        )
        transaction = unsigned.as_signed_transaction(self._faucet)
        self._mine([transaction])
        return bytes(transaction.hash)

    def recover_sender(self, raw: bytes) -> bytes | None:
        """Return the signer of a raw transaction, or `None` if it is malformed. This method is thread-safe."""
        try:
            return bytes(self._parse(raw).sender)
        except _MALFORMED_TRANSACTION_ERRORS:
            return None

    def _parse(self, raw: bytes) -> Transaction:
        check_transaction_structure(raw)
        _, vm = self._chain.vm_configuration[0]
        return vm.get_transaction_builder().decode(raw)

    def _decode(self, raw: bytes) -> Transaction:
        try:
            transaction = self._parse(raw)
            transaction.validate()
            transaction.check_signature_validity()
            # Recovering the sender may be the first step that finds the signature invalid.
            _ = transaction.sender
        except _MALFORMED_TRANSACTION_ERRORS as error:
            raise ChainRequestRefusedError(f"invalid transaction: {_geth_style_error_message(error)}") from None
        if transaction.chain_id != self.chain_id:
            raise ChainRequestRefusedError(
                f"invalid chain id for signer: have {transaction.chain_id} want {self.chain_id}"
            )
        return transaction

    def _mine(self, transactions: Sequence[Transaction]) -> None:
        try:
            self._chain.header = self._next_header()
            import_result, receipts, _ = self._chain.mine_all(transactions)
            self.blocks.store_body(import_result.imported_block, receipts)
            self._store.commit()
        except BaseException as error:
            # py-evm caches what it wrote, so create a new chain object from the data on disk.
            self._store.rollback()
            self._chain = type(self._chain)(AtomicDB(self._store))
            if isinstance(error, ValidationError | PyEVMError):
                raise ChainRequestRefusedError(_geth_style_error_message(error)) from None
            raise
        self._newly_mined += self.blocks.iter_transactions(import_result.imported_block, receipts)
        if (number := import_result.imported_block.number) % PRUNE_INTERVAL_BLOCKS == 0:
            self._compact(number)

    def _compact(self, head: int) -> None:
        """Prune old states and compress old blocks. A failure, such as a full disk, wastes space but loses no block."""
        try:
            self._states.prune(head)
            self.blocks.pack_old_blocks(head)
        except sqlite3.Error as error:
            self._store.rollback()
            _log.warning(
                "Could not compact the embedded chain's old blocks and states, so they use extra disk space: %s", error
            )


def _geth_style_error_message(error: BaseException) -> str:
    text = str(error) or type(error).__name__
    lowercase = text.lower()
    if (
        "insufficient" in lowercase
        or ("balance" in lowercase and "sender" in lowercase)
        or "does not have enough" in lowercase
    ):
        return f"insufficient funds for gas * price + value: {text}"
    return text
