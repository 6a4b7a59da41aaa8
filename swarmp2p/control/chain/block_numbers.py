"""Block number handling: the block that a contract state belongs to, and the block of a contract's deployment."""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

import trio

from swarmp2p import timeouts
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError, is_hex_quantity, to_hex
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.core.chain_view import View
from swarmp2p.core.errors import TransactionFailed
from swarmp2p.core.types import Address

_MAX_STATE_READ_RETRIES = 8
_STATE_READ_RETRY_DELAY = 0.25
"""Seconds to wait for another node behind the same URL to receive a block."""
REORG_CONFIRMATION_SECONDS = 3.0
"""Seconds for which a lower block number must persist before it is accepted (see docs/development/decisions.md)."""


class BlockHeightTracker:
    """A tracker that distinguishes a lagging node from a chain reorganization.

    In both cases the latest block is lower than one seen before. The tracker remembers the highest block and how long
    only lower blocks have been reported.
    """

    def __init__(self) -> None:
        self._highest = 0
        self._lower_since: float | None = None

    def accept(self, number: int, now: float) -> bool:
        """Record a reported block number, and return whether the state at that block should be accepted.

        `now` is in seconds on any monotonic clock.
        """
        if number < self._highest:
            if self._lower_since is None:
                self._lower_since = now
            if now - self._lower_since < timeouts.scale_for_latency(REORG_CONFIRMATION_SECONDS):
                return False
        self._highest, self._lower_since = number, None
        return True


class ContractStateReader:
    """A reader that returns a contract's state with the block number that nodes use in receipts, logs and polling.

    On rollups such as Arbitrum, contracts see the parent chain's block number instead. The reader detects this once, by
    reading the state at a block whose number is known.
    """

    def __init__(self, rpc: RpcClient, state_at: Callable[[str], Awaitable[View]]) -> None:
        self._rpc = rpc
        self._state_at = state_at
        self._last: tuple[View, View] | None = None
        self.uses_parent_numbers: bool | None = None
        """Whether the contract sees another chain's block numbers, or `None` if that is not known yet."""

    async def latest(self) -> View:
        """Return the state at the latest block. The same object is returned as long as nothing has changed."""
        if self.uses_parent_numbers is False:
            return await self._state_at("latest")
        number = await self._rpc.block_number()
        view = await self._read_with_retries(number)
        if self.uses_parent_numbers is None:
            # Some nodes execute calls as if they were in the next block.
            self.uses_parent_numbers = view.block_number not in (number, number + 1)
        if not self.uses_parent_numbers:
            return view
        if self._last is None or self._last[0] is not view or self._last[1].block_number != number:
            self._last = view, replace(view, block_number=number)
        return self._last[1]

    async def _read_with_retries(self, number: int) -> View:
        for _ in range(_MAX_STATE_READ_RETRIES):
            try:
                return await self._state_at(hex(number))
            except TransactionFailed:
                await trio.sleep(_STATE_READ_RETRY_DELAY)
        return await self._state_at(hex(number))


async def read_block_hash(rpc: RpcClient, number: int) -> str | None:
    """Return the hash of a block, or None if the node does not have it."""
    block = await rpc.call("eth_getBlockByNumber", hex(number), False)
    return None if block is None else str(block["hash"])


async def find_deployment_block(rpc: RpcClient, contract: Address, last_block: int, transaction: bytes = b"") -> int:
    """Return the number of the block in which a contract was deployed.

    Args:
        rpc: The RPC client.
        contract: The address of the contract.
        last_block: A block in which the contract exists. The result is never higher.
        transaction: The hash of the deployment transaction from the manifest.

    Returns:
        The block number, or 0 if it cannot be determined, so that callers scan all blocks.
    """
    if transaction:
        try:
            receipt: Any = await rpc.call("eth_getTransactionReceipt", to_hex(transaction))
        except JsonRpcResponseError:
            receipt = None
        # The node may have pruned the transaction, or the manifest may be wrong.
        if isinstance(receipt, dict) and str(receipt.get("contractAddress")).lower() == to_hex(contract):
            number = receipt.get("blockNumber")
            if is_hex_quantity(number):
                return min(last_block, int(str(number), 16))
    return 0
