"""Finding the block in which a contract was deployed."""

from typing import Any

import pytest

from swarmp2p.control.chain.block_numbers import find_deployment_block
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError
from swarmp2p.control.chain.rpc import RpcClient
from tests.control.chain.fake_node import node

CONTRACT, TRANSACTION, LAST, DEPLOYED = b"\x07" * 20, b"\x08" * 32, 9_800_000, 7_654_321


async def deployment_block(receipt: Any, transaction: bytes = TRANSACTION) -> int:
    def answer(host: str, body: dict[str, Any]) -> Any:
        assert (body["method"], body["params"]) == ("eth_getTransactionReceipt", ["0x" + TRANSACTION.hex()])
        return receipt

    async with RpcClient(["http://a"], transport=node(answer)) as rpc:
        return await find_deployment_block(rpc, CONTRACT, LAST, transaction)


async def test_deployment_block_comes_from_the_receipt() -> None:
    receipt = {"contractAddress": "0x" + CONTRACT.hex(), "blockNumber": hex(DEPLOYED)}
    assert await deployment_block(receipt) == DEPLOYED
    assert await deployment_block(receipt, transaction=b"") == 0


@pytest.mark.parametrize(
    "receipt",
    [
        None,
        JsonRpcResponseError("", -32000, "pruned", b""),
        {"contractAddress": "0x" + "01" * 20, "blockNumber": "0x1"},
        {"blockNumber": "0x1"},
    ],
    ids=repr,
)
async def test_deployment_block_is_zero_without_a_matching_receipt(receipt: Any) -> None:
    assert await deployment_block(receipt) == 0
