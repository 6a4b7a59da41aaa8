"""Conformance checks that a blockchain can host a swarm, be it the embedded chain, anvil, geth or your own node."""

import time
from collections.abc import Awaitable, Callable
from typing import Any

import trio
from eth_account import Account
from eth_utils.address import to_checksum_address

from swarmp2p.common.event_loops import require_trio
from swarmp2p.common.identity import Key, keccak256
from swarmp2p.common.tracebacks import simplify_user_facing_errors
from swarmp2p.control.chain.fees import FeeOracle
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.chain.transactions import is_insufficient_funds
from swarmp2p.core.errors import WrongChain
from swarmp2p.testing.chain_swarm import (
    DEFAULT_CHAIN_TIMEOUT,
    FOUNDER_GAS,
    MEMBER_GAS,
    check_rounds_on_chain,
    open_funded_accounts,
)

COUNTER_CONTRACT_LOG_TOPIC = 42
_RPC_CHECK_GAS = 1_000_000

_COUNTER_RUNTIME_CODE = bytes.fromhex(
    "3615600f57366000600037366000fd"  # If there is calldata, revert with it.
    "5b60005460010160005542600052602a60206000a1"  # Otherwise, increment the counter and log the time under topic 42.
    "60005460005260206000f3"  # Return the counter.
)
COUNTER_CREATION_CODE = (
    bytes.fromhex(f"60{len(_COUNTER_RUNTIME_CODE):02x}600c60003960{len(_COUNTER_RUNTIME_CODE):02x}6000f3")
    + _COUNTER_RUNTIME_CODE
)
"""The creation code of a test contract that counts its calls, logs the block time, and reverts with any calldata."""

TransactionSigner = Callable[[int, bytes | None, bytes], str]


async def check_chain(
    url: str,
    chain_id: int,
    *,
    purse: Key | None = None,
    timeout: float = DEFAULT_CHAIN_TIMEOUT,
) -> None:
    """Check that a running chain supports everything that a swarm needs.

    The check deploys a small contract and sends transactions. It then founds a swarm, in which two real peers merge a
    round, restart, and merge another. It uses only new accounts, and its contracts stay on the chain.

    Args:
        url: The chain's RPC endpoint.
        chain_id: The expected chain ID.
        purse: A funding account, for a chain that has no faucet known to `fund`. It gets the unspent funds back.
        timeout: The seconds within which the peers must finish.

    Raises:
        AssertionError: At the first check that fails.
    """
    require_trio("check_chain")
    with simplify_user_facing_errors():
        async with RpcClient([url], chain_id=chain_id, poll_interval=0.02) as rpc:
            assert int(await rpc.call("net_version")) == chain_id
            async with open_funded_accounts(rpc, [_RPC_CHECK_GAS], purse) as (key,):
                await _check_rpc_methods(rpc, key, chain_id)
            await _check_chain_id_mismatch_detected(url, chain_id)
            async with open_funded_accounts(rpc, [FOUNDER_GAS, MEMBER_GAS], purse) as keys:
                await check_rounds_on_chain(rpc, keys, timeout)


async def _check_rpc_methods(rpc: RpcClient, key: Key, chain_id: int) -> None:
    free = (await FeeOracle(rpc, key.address).fees()).is_free
    sign = await _make_transaction_signer(rpc, key, chain_id)
    contract = await _check_contract_deployment(rpc, sign)
    await _check_transaction_sending(rpc, sign, contract)
    await _check_reverts(rpc, sign, contract, key)
    await _check_rejected_transactions(rpc, sign, contract, free=free)
    await _check_chain_state_reads(rpc, contract, key)


async def _make_transaction_signer(rpc: RpcClient, key: Key, chain_id: int) -> TransactionSigner:
    account = Account.from_key(key.secret)
    price = 2 * int(await rpc.call("eth_gasPrice"), 16)

    def sign(nonce: int, to: bytes | None, data: bytes) -> str:
        fields: dict[str, Any] = {
            "type": 2, "chainId": chain_id, "nonce": nonce, "gas": 300_000, "value": 0, "data": data,
            "maxFeePerGas": price, "maxPriorityFeePerGas": min(price, 10**9),
        }  # fmt: skip
        if to is not None:
            fields["to"] = to_checksum_address(to)
        return "0x" + bytes(account.sign_transaction(fields).raw_transaction).hex()

    return sign


async def _send_and_await_receipt(rpc: RpcClient, raw: str) -> dict[str, Any]:
    hash_ = await rpc.call("eth_sendRawTransaction", raw)
    assert hash_ == "0x" + keccak256(bytes.fromhex(raw[2:])).hex()
    last_block = await rpc.block_number() - 1
    with trio.fail_after(30):
        while True:
            receipt: dict[str, Any] | None = await rpc.call("eth_getTransactionReceipt", hash_)
            if receipt is not None:
                return receipt
            last_block = await rpc.wait_for_block(last_block, 5)


async def _check_contract_deployment(rpc: RpcClient, sign: TransactionSigner) -> bytes:
    receipt = await _send_and_await_receipt(rpc, sign(0, None, COUNTER_CREATION_CODE))
    assert receipt["status"] == "0x1"
    contract = bytes.fromhex(receipt["contractAddress"][2:])
    assert await rpc.call("eth_getCode", "0x" + contract.hex(), "latest") == "0x" + _COUNTER_RUNTIME_CODE.hex()
    return contract


async def _check_transaction_sending(rpc: RpcClient, sign: TransactionSigner, contract: bytes) -> None:
    to = "0x" + contract.hex()
    before = await rpc.call("eth_call", {"to": to}, "latest")
    assert int(before, 16) == 1
    # Send several in quick succession. Chain time must not run ahead of the wall clock, however fast blocks come.
    receipts = [await _send_and_await_receipt(rpc, sign(nonce, contract, b"")) for nonce in range(1, 9)]
    assert all(receipt["status"] == "0x1" for receipt in receipts)
    assert int(await rpc.call("eth_call", {"to": to}, "latest"), 16) == 9, (
        "eth_call must see the state of the latest block"
    )
    (log,) = receipts[-1]["logs"]
    assert int(log["topics"][0], 16) == COUNTER_CONTRACT_LOG_TOPIC
    seen = int(log["data"], 16)
    now = time.time()
    assert now - 3 <= seen <= now + 1, f"The block timestamp {seen} is too far from the system time {now}"
    block = await rpc.call("eth_getBlockByNumber", receipts[-1]["blockNumber"], False)
    assert int(block["timestamp"], 16) == seen
    logs = await rpc.call(
        "eth_getLogs",
        {"address": to, "fromBlock": "0x0", "toBlock": "latest", "topics": [f"0x{COUNTER_CONTRACT_LOG_TOPIC:064x}"]},
    )
    assert [entry["transactionHash"] for entry in logs] == [receipt["transactionHash"] for receipt in receipts]


async def _expect_rpc_node_error(call: Callable[[], Awaitable[Any]]) -> JsonRpcResponseError:
    try:
        await call()
    except JsonRpcResponseError as error:
        return error
    raise AssertionError("The blockchain node accepted a request that it must reject")


async def _check_reverts(rpc: RpcClient, sign: TransactionSigner, contract: bytes, key: Key) -> None:
    call = {"from": "0x" + key.address.hex(), "to": "0x" + contract.hex(), "data": "0xdeadbeef01"}
    for method, params in (("eth_call", [call, "latest"]), ("eth_estimateGas", [call])):
        error = await _expect_rpc_node_error(lambda method=method, params=params: rpc.call(method, *params))  # type: ignore[misc]
        assert error.data == bytes.fromhex("deadbeef01"), f"{method} must return the revert data in its error"
    receipt = await _send_and_await_receipt(rpc, sign(9, contract, bytes.fromhex("deadbeef")))
    assert receipt["status"] == "0x0", "A reverted transaction must be mined with status 0x0"
    good = {"from": call["from"], "to": call["to"]}
    assert 26_000 < int(await rpc.call("eth_estimateGas", good), 16) < 100_000


async def _check_rejected_transactions(rpc: RpcClient, sign: TransactionSigner, contract: bytes, *, free: bool) -> None:
    error = await _expect_rpc_node_error(lambda: rpc.call("eth_sendRawTransaction", sign(3, contract, b"")))
    assert "nonce" in error.message.lower() or "known" in error.message.lower()
    for raw in ("0x", "0x01", "0x02c0", "0x" + "ff" * 100, "0x" + "00" * 100):
        await _expect_rpc_node_error(lambda raw=raw: rpc.call("eth_sendRawTransaction", raw))  # type: ignore[misc]
    if not free:
        sign_unfunded = await _make_transaction_signer(rpc, Key.generate(), rpc.chain_id or 0)
        error = await _expect_rpc_node_error(
            lambda: rpc.call("eth_sendRawTransaction", sign_unfunded(0, contract, b""))
        )
        assert is_insufficient_funds(error)


async def _check_chain_state_reads(rpc: RpcClient, contract: bytes, key: Key) -> None:
    account = "0x" + key.address.hex()
    number, nonce, code = await rpc.batch(
        [
            ("eth_blockNumber", []),
            ("eth_getTransactionCount", [account, "pending"]),
            ("eth_getCode", [account, "latest"]),
        ]
    )
    assert int(number, 16) >= 10
    assert int(nonce, 16) == 10
    assert code == "0x"
    assert await rpc.call("eth_getTransactionReceipt", "0x" + "11" * 32) is None
    assert await rpc.call("eth_getTransactionByHash", "0x" + "11" * 32) is None
    assert int(await rpc.call("eth_call", {"to": "0x" + contract.hex()}, "latest"), 16) == 9
    assert await rpc.wait_for_block(0, 5) >= 10
    error = await _expect_rpc_node_error(lambda: rpc.call("swarm_noSuchMethod"))
    assert error.code


async def _check_chain_id_mismatch_detected(url: str, chain_id: int) -> None:
    async with RpcClient([url], chain_id=chain_id + 1) as rpc:
        try:
            await rpc.block_number()
        except WrongChain as error:
            if str(chain_id) in str(error):
                return
        raise AssertionError("Connecting with a wrong chain ID must raise WrongChain with the node's actual chain ID")
