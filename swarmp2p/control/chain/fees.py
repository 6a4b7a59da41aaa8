"""Gas limits and gas prices for transactions.

Transactions use EIP-1559 fees if the chain has a base fee and a legacy gas price otherwise. They offer nothing if gas
is free.
"""

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import trio

from swarmp2p import timeouts
from swarmp2p.control.chain.json_rpc import Json, JsonRpcResponseError, is_hex_quantity
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.core.errors import TransactionFailed
from swarmp2p.core.types import Address

GWEI = 10**9
DEFAULT_MAX_GAS_PRICE = 1_000 * GWEI
"""The highest price in wei per gas that a transaction offers, unless a member sets another limit.

A higher price is more likely an accident than a market rate.
"""
FEE_TOO_HIGH_ERROR = "FeeTooHigh"
"""The name of the error that is raised when the gas price exceeds the limit."""
_OWN_CHAIN_FEE_CACHE_TTL = 120.0
"""Nobody competes for the blocks of a swarm's own chain, and all members' queries may go through one founder."""
_FEE_CACHE_TTL = 5.0
"""Seconds for which queried fees are reused. An offer of twice the base fee remains sufficient for six full blocks."""
_DEFAULT_PRIORITY_FEE_WEI = 10**9
GAS_PRICE_POLL_INTERVAL = 15.0
"""Seconds between checks of whether gas has become affordable."""
_HIGH_GAS_PRICE_WARNING_INTERVAL = 600.0

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class GasFeeOffer:
    """The fees that a transaction offers, in wei per gas: `price` on chains without a base fee, otherwise `cap` and
    `tip`.
    """

    price: int | None
    cap: int = 0
    tip: int = 0

    def fields(self) -> dict[str, int]:
        """Return the fee fields of a transaction dictionary in the format of `eth_account`."""
        if self.price is not None:
            return {"gasPrice": self.price}
        return {"type": 2, "maxFeePerGas": self.cap, "maxPriorityFeePerGas": self.tip}

    @property
    def _cap_and_tip(self) -> tuple[int, int]:
        """The fee cap and the tip. A legacy gas price counts as both."""
        return (self.cap, self.tip) if self.price is None else (self.price, self.price)

    @property
    def is_free(self) -> bool:
        """Whether the offered gas price is zero."""
        return not self._cap_and_tip[0]

    def is_underpriced(self, current: "GasFeeOffer") -> bool:
        """Return whether these fees of an earlier transaction may be too low to get it mined, given that new
        transactions pay `current`.
        """
        (cap, tip), (cap_now, tip_now) = self._cap_and_tip, current._cap_and_tip
        if self.price is not None or current.price is not None:
            return cap < cap_now
        return tip < tip_now or 2 * cap < cap_now

    def bumped(self, current: "GasFeeOffer", limit: int = DEFAULT_MAX_GAS_PRICE) -> "GasFeeOffer":
        """Return the fees for replacing a transaction that is not being mined.

        The fees rise by a quarter (nodes require a tenth) and to at least `current`, but never above `limit`.
        """
        cap, tip = (
            min(limit, max(value * 5 // 4 + 1, current_value))
            for value, current_value in zip(self._cap_and_tip, current._cap_and_tip, strict=True)
        )
        # Keep the transaction type, because some nodes reject a replacement of another type.
        return GasFeeOffer(None, cap, tip) if self.price is None else GasFeeOffer(cap)


class FeeOracle:
    """A source of current gas fees that caches the node's responses.

    Gas costs the base fee plus the tip. A transaction offers more in case the base fee rises before it is mined, but
    never more than `RpcClient.max_gas_price`.
    """

    def __init__(self, rpc: RpcClient, account: Address) -> None:
        self._rpc = rpc
        self._account = "0x" + account.hex()
        self._cached_fees: GasFeeOffer | None = None
        self._expires_at = 0.0

    @property
    def limit(self) -> int:
        """The highest price that may be paid, in wei per gas."""
        return DEFAULT_MAX_GAS_PRICE if self._rpc.max_gas_price is None else self._rpc.max_gas_price

    def invalidate(self) -> None:
        """Discard the cached fees, so that the next call queries the node."""
        self._cached_fees = None

    async def fees(self) -> GasFeeOffer:
        """Return the fees that a transaction should offer now.

        Raises:
            TransactionFailed: If the gas price exceeds the limit.
        """
        if self._cached_fees is None or trio.current_time() >= self._expires_at:
            self._cached_fees = await self._query_fees()
            lifetime = _OWN_CHAIN_FEE_CACHE_TTL if self._rpc.has_swarm_methods else _FEE_CACHE_TTL
            self._expires_at = trio.current_time() + timeouts.adapt(lifetime)
        return self._cached_fees

    async def _query_fees(self) -> GasFeeOffer:
        block = await self._rpc.call("eth_getBlockByNumber", "latest", False, usable=_is_block_or_none)
        price = await self._rpc.number("eth_gasPrice")
        base_fee = None if block is None else block.get("baseFeePerGas")
        if base_fee is None:
            return GasFeeOffer(self._require_within_limit(price))
        if price == 0 or (int(base_fee, 16) == 0 and await self._has_zero_balance()):
            return GasFeeOffer(None, 0, 0)
        try:
            tip = await self._rpc.number("eth_maxPriorityFeePerGas")
        except JsonRpcResponseError:
            tip = _DEFAULT_PRIORITY_FEE_WEI
        self._require_within_limit(int(base_fee, 16) + tip)
        return GasFeeOffer(None, min(2 * int(base_fee, 16) + tip, self.limit), tip)

    def _require_within_limit(self, cost: int) -> int:
        if cost > self.limit:
            raise TransactionFailed(
                f"The current gas price of {format_gwei(cost)} gwei exceeds the configured limit of "
                f"{format_gwei(self.limit)} gwei.",
                "Wait for the price to drop, or raise `max_gas_price` under [local] in swarm.toml "
                "(--max-gas-price on the command line).",
                error=FEE_TOO_HIGH_ERROR,
            )
        return cost

    async def _has_zero_balance(self) -> bool:
        """Return whether the account has no funds.

        Nodes suggest a tip even if the chain requires none, and an account without funds can only try without one.
        """
        return await self._rpc.number("eth_getBalance", self._account, "latest") == 0


def _is_block_or_none(value: Json) -> bool:
    if not isinstance(value, dict):
        return value is None
    return value.get("baseFeePerGas") is None or is_hex_quantity(value["baseFeePerGas"])


def format_gwei(wei: int) -> str:
    """Format an amount in wei as a decimal number of gwei."""
    whole, fraction = divmod(wei, GWEI)
    return f"{whole}.{fraction:09d}".rstrip("0").rstrip(".")


def gwei_to_wei(gwei: float) -> int:
    """Convert an amount in gwei to wei."""
    return round(gwei * GWEI)


async def retry_until_gas_affordable[OperationResultT](
    operation: Callable[[], Awaitable[OperationResultT]],
) -> OperationResultT:
    """Run an operation that may send transactions, warning and retrying while the gas price exceeds the limit."""
    next_warning_at = 0.0
    while True:
        try:
            return await operation()
        except TransactionFailed as error:
            if error.error != FEE_TOO_HIGH_ERROR:
                raise
            if trio.current_time() >= next_warning_at:
                _log.warning("%s (waiting)", error)
                next_warning_at = trio.current_time() + _HIGH_GAS_PRICE_WARNING_INTERVAL
        await trio.sleep(GAS_PRICE_POLL_INTERVAL)


_GAS_ESTIMATE_MULTIPLIER = (5, 4)
_FIXED_GAS_MARGIN = 100_000
"""The gas added to every estimate, because the state may change before the transaction runs.

For example, the submission that seals a round costs more than the one that was estimated. Unused gas is not charged.
"""
_MAX_HEIGHT_TO_CONSIDER_CHAIN_NEW = 10
MAX_TRANSACTION_GAS = 2**24
"""The gas limit of a single transaction on chains with the Osaka rules or later (EIP-7825)."""


async def estimate_gas_limit(rpc: RpcClient, call: dict[str, str]) -> int:
    """Return the node's gas estimate for a call or a deployment, plus a safety margin.

    Raises:
        NodeError: If the transaction would fail.
    """
    try:
        # Without a named block, Besu simulates one that is seconds in the future, so deadlines would pass too early.
        estimate = await rpc.number("eth_estimateGas", call, "latest")
    except JsonRpcResponseError:
        if await rpc.block_number() > _MAX_HEIGHT_TO_CONSIDER_CHAIN_NEW:
            raise
        # Deploying a swarm contract needs the previous block's hash, which a chain's first block lacks. That block may
        # have been the latest a moment ago.
        estimate = await rpc.number("eth_estimateGas", call, "pending")
    return add_gas_margin(estimate)


def add_gas_margin(estimate: int) -> int:
    """Return a gas limit with a safety margin for a transaction that uses about `estimate` gas."""
    numerator, denominator = _GAS_ESTIMATE_MULTIPLIER
    return max(estimate, min(MAX_TRANSACTION_GAS, estimate * numerator // denominator + _FIXED_GAS_MARGIN))
