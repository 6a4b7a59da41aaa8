"""Gas for a transaction: more than the node estimates, and no more than chains allow."""

from typing import Any

import pytest

from swarmp2p.common.identity import Key
from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.control.chain.deployment import deploy_contract
from swarmp2p.control.chain.fees import MAX_TRANSACTION_GAS, estimate_gas_limit
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.core.errors import TransactionFailed
from tests.control.chain.fake_node import node


@pytest.mark.parametrize(
    ("estimate", "limit"),
    [
        (60_000, 175_000),
        (11_660_846, 14_676_057),  # a swarm's deployment
        (16_000_000, MAX_TRANSACTION_GAS),
        (20_000_000, 20_000_000),  # on a chain that has no such limit
    ],
)
async def test_gas_limit_adds_headroom_to_the_estimate(estimate: int, limit: int) -> None:
    async with RpcClient(["http://a"], transport=node(lambda *_: hex(estimate))) as rpc:
        assert await estimate_gas_limit(rpc, {}) == limit


@pytest.mark.parametrize("later", ["0x0", "0x1"])
async def test_gas_estimation_succeeds_on_a_chain_with_only_a_genesis_block(later: str) -> None:
    """The constructor reads the parent block's hash. Block 1 may arrive between the estimate and the height check."""

    def answers(host: str, body: dict[str, Any]) -> Any:
        if body["method"] == "eth_blockNumber":
            return later
        return JsonRpcResponseError("", 3, "Panic(17)", b"") if body["params"][1] == "latest" else "0xea60"

    async with RpcClient(["http://a"], transport=node(answers)) as rpc:
        assert await estimate_gas_limit(rpc, {}) == 175_000


@pytest.mark.parametrize(
    "message",
    ["contract creation code storage out of gas", "gas required exceeds allowance (11500000)", "Internal error"],
)
async def test_deployment_error_names_a_low_block_gas_limit(message: str) -> None:
    """`geth --dev` has a default block gas limit of 11.5 million."""

    def answers(host: str, body: dict[str, Any]) -> Any:
        if body["method"] == "eth_estimateGas":
            return JsonRpcResponseError("", -32000, message, b"")
        return "0x7" if body["method"] == "eth_blockNumber" else {"gasLimit": hex(11_500_000)}

    token, holder = ("A", "A", 1, "0x" + "01" * 20), Key.generate().secret
    async with RpcClient(["http://a"], transport=node(answers)) as rpc:
        with pytest.raises(TransactionFailed, match="block gas limit is 11,500,000"):
            await deploy_contract(rpc, holder, "SwarmToken", load_compiled_contract("SwarmToken"), None, *token)
