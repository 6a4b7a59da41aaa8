"""Gas fee offers and the `max_gas_price` limit, which applies to the current price."""

import logging
from typing import Any

import pytest
import trio
from trio.testing import MockClock as Clock

from swarmp2p.control.chain.fees import (
    GAS_PRICE_POLL_INTERVAL,
    FeeOracle,
    GasFeeOffer,
    format_gwei,
    retry_until_gas_affordable,
)
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.core.errors import TransactionFailed
from tests.control.chain.fake_node import GWEI, Pool, node


def oracle(base: int | None, tip: int, limit: int | None = None) -> FeeOracle:
    """A fee oracle for a fake chain. All arguments are in gwei."""
    pool = Pool(base_fee=(base or 0) * GWEI, least_tip=tip * GWEI)

    def answers(host: str, body: dict[str, Any]) -> Any:
        return {} if base is None and body["method"] == "eth_getBlockByNumber" else pool(host, body)

    rpc = RpcClient(["http://a"], transport=node(answers))
    rpc.max_gas_price = None if limit is None else limit * GWEI
    return FeeOracle(rpc, bytes(20))


@pytest.mark.parametrize(
    ("base", "tip", "limit", "cap"),
    [(500, 30, None, 1000), (500, 30, 5000, 1030), (500, 30, 530, 530), (10, 1, 530, 21)],
)
async def test_max_fee_headroom_is_capped_at_the_limit(base: int, tip: int, limit: int | None, cap: int) -> None:
    assert await oracle(base, tip, limit).fees() == GasFeeOffer(None, cap * GWEI, tip * GWEI)


@pytest.mark.parametrize("base", [500, None])
async def test_gas_above_the_limit_is_refused_with_both_numbers(base: int | None) -> None:
    tip = 30 if base else 530
    assert (await oracle(base, tip, 530).fees()).fields()
    with pytest.raises(
        TransactionFailed, match=r"gas price of 530 gwei exceeds the configured limit of 529 gwei\. .*max_gas_price"
    ):
        await oracle(base, tip, 529).fees()


def test_replacement_fee_is_capped_at_the_limit() -> None:
    assert GasFeeOffer(None, 100, 8).bumped(GasFeeOffer(None, 120, 20)) == GasFeeOffer(None, 126, 20)
    assert GasFeeOffer(None, 100, 80).bumped(GasFeeOffer(None, 120, 90), 110) == GasFeeOffer(None, 110, 101)
    assert GasFeeOffer(100).bumped(GasFeeOffer(90), 110) == GasFeeOffer(110)


@pytest.mark.parametrize(
    ("wei", "text"), [(0, "0"), (1, "0.000000001"), (1500 * GWEI // 1000, "1.5"), (10**12, "1000")]
)
def test_gwei_are_formatted_as_plain_decimals(wei: int, text: str) -> None:
    assert format_gwei(wei) == text


async def test_retry_waits_until_gas_is_affordable(autojump_clock: Clock, caplog: pytest.LogCaptureFixture) -> None:
    pool = Pool(base_fee=500 * GWEI, least_tip=30 * GWEI)
    rpc = RpcClient(["http://a"], transport=node(pool))
    rpc.max_gas_price = 100 * GWEI
    fees = FeeOracle(rpc, bytes(20))

    async def cheaper() -> None:
        await trio.sleep(10 * GAS_PRICE_POLL_INTERVAL - 1)
        pool.base_fee = 70 * GWEI

    async with trio.open_nursery() as nursery:
        nursery.start_soon(cheaper)
        assert await retry_until_gas_affordable(fees.fees) == GasFeeOffer(None, 100 * GWEI, 30 * GWEI)
    assert trio.current_time() < 11 * GAS_PRICE_POLL_INTERVAL
    assert [record.levelno for record in caplog.records] == [logging.WARNING], "said once, not at each look"
    assert "530 gwei" in caplog.text


async def test_other_failures_are_not_retried() -> None:
    async def refused() -> None:
        raise TransactionFailed("no", error="NothingOwed")

    with pytest.raises(TransactionFailed, match="no"):
        await retry_until_gas_affordable(refused)
