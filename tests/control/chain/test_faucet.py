"""The faucet uses the `geth --dev` account, and no other unlocked account."""

from typing import Any

import pytest

from swarmp2p.control.chain.faucet import TOP_UP_TARGET_BALANCE_WEI, fund
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.core.errors import TransactionFailed
from tests.control.chain.fake_node import node

DEVELOPER, MEMBER = "0x" + "de" * 20, b"\x05" * 20


class Geth:
    """A node with one account of its own."""

    def __init__(self, wealth: int) -> None:
        self.wealth = wealth
        self.paid: list[dict[str, str]] = []

    def __call__(self, host: str, body: dict[str, Any]) -> Any:
        method, params = body["method"], body["params"]
        if method == "eth_getBalance":
            return hex(self.wealth if params[0] == DEVELOPER else 0)
        if method == "eth_sendTransaction":
            self.paid += params
            return "0x" + "01" * 32
        known = {
            "eth_accounts": [DEVELOPER], "eth_blockNumber": "0x1", "eth_gasPrice": "0x1",
            "eth_maxPriorityFeePerGas": "0x1", "eth_getBlockByNumber": {"baseFeePerGas": "0x1"},
            "eth_getTransactionReceipt": {"blockNumber": "0x1"},
        }  # fmt: skip
        return known.get(method, JsonRpcResponseError("", -32601, "the method does not exist", b""))


async def test_faucet_pays_from_the_geth_dev_account() -> None:
    geth = Geth(2**256 - 9)
    async with RpcClient(["http://a"], transport=node(geth)) as rpc:
        assert await fund(rpc, MEMBER)
    assert geth.paid == [{"from": DEVELOPER, "to": "0x" + MEMBER.hex(), "value": hex(TOP_UP_TARGET_BALANCE_WEI)}]


async def test_faucet_does_not_spend_from_a_real_unlocked_account() -> None:
    geth = Geth(120_000_000 * 10**18)  # all ether that there is
    async with RpcClient(["http://a"], transport=node(geth)) as rpc:
        with pytest.raises(TransactionFailed, match="no faucet"):
            await fund(rpc, MEMBER)
    assert geth.paid == []
