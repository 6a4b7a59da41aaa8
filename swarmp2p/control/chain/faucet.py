"""Funding of accounts with gas money on test chains.

The money comes from the embedded chain's faucet, anvil's `anvil_setBalance`, the developer account of `geth --dev`, or
a funding account.
"""

import trio

from swarmp2p.common.event_loops import require_trio
from swarmp2p.common.identity import Key
from swarmp2p.control.chain.accounts import Transaction
from swarmp2p.control.chain.fees import FeeOracle
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError, to_hex
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.core.errors import TransactionFailed
from swarmp2p.core.types import Address

TOP_UP_TARGET_BALANCE_WEI = 10 * 10**18
"""The balance in wei of test currency to which an account is topped up."""
ETHER_TRANSFER_GAS = 21_000
_TRANSFER_TIMEOUT = 60.0
_MIN_GETH_DEV_ACCOUNT_BALANCE = 2**200
"""A balance in wei that no account on a real chain has, which identifies the developer account of `geth --dev`."""


async def fund(rpc: RpcClient, address: Address, purse: Key | None = None) -> bool:
    """Top up an account with gas money on a test chain.

    Args:
        rpc: The RPC client.
        address: The account to fund.
        purse: A funding account that pays if the chain has no faucet. It can make only one transfer at a time.

    Returns:
        Whether the account was funded. It is not if it already has enough, or if there is no source of funds but it has
        some money or gas is free.

    Raises:
        TransactionFailed: If the account needs money but the chain has no faucet and no funding account is given, or if
            the transfer fails.
    """
    require_trio("fund")
    account = "0x" + address.hex()
    balance = int(await rpc.call("eth_getBalance", account, "latest"), 16)
    if balance >= TOP_UP_TARGET_BALANCE_WEI // 2:
        return False
    for method, params in (
        ("swarm_faucet", (account,)),
        ("anvil_setBalance", (account, hex(TOP_UP_TARGET_BALANCE_WEI))),
    ):
        try:
            await rpc.call(method, *params)
        except JsonRpcResponseError:
            continue
        return True
    developer = await _find_geth_dev_account(rpc)
    if developer is not None:
        payment = {"from": developer, "to": account, "value": hex(TOP_UP_TARGET_BALANCE_WEI - balance)}
        await _wait_for_transfer(rpc, await rpc.call("eth_sendTransaction", payment), address)
        return True
    if purse is not None:
        await transfer_native_currency(rpc, purse, address, TOP_UP_TARGET_BALANCE_WEI - balance)
        return True
    if balance > 0 or (await FeeOracle(rpc, address).fees()).is_free:
        return False
    raise TransactionFailed(
        f"The account {account} has no funds to pay for gas, and this chain has no faucet.",
        "Transfer a small amount to this account from a funded account. If you run the chain with `swarmp2p chain "
        "--validators`, pass the address to --fund.",
        error="InsufficientFunds",
    )


async def _find_geth_dev_account(rpc: RpcClient) -> str | None:
    """Return the unlocked developer account of `geth --dev`, which holds nearly the maximum possible balance, or `None`."""
    try:
        accounts = await rpc.call("eth_accounts")
        if accounts and await rpc.number("eth_getBalance", accounts[0], "latest") > _MIN_GETH_DEV_ACCOUNT_BALANCE:
            return str(accounts[0])
    except JsonRpcResponseError:
        pass
    return None


async def transfer_native_currency(rpc: RpcClient, payer: Key, to: Address, wei: int) -> None:
    """Transfer native currency and wait until the transaction is mined.

    Make only one transfer at a time from an account, because concurrent ones would use the same nonce.

    Raises:
        TransactionFailed: If the payer lacks the funds, or the transfer is not mined within a minute.
    """
    fees = await FeeOracle(rpc, payer.address).fees()
    nonce = int(await rpc.call("eth_getTransactionCount", "0x" + payer.address.hex(), "pending"), 16)
    chain_id = rpc.chain_id or int(await rpc.call("eth_chainId"), 16)
    signed = Transaction(nonce, to, b"", ETHER_TRANSFER_GAS, fees, wei).sign(payer.secret, chain_id)
    try:
        hash_ = await rpc.call("eth_sendRawTransaction", to_hex(signed))
    except JsonRpcResponseError as error:
        raise TransactionFailed(
            f"The transfer from 0x{payer.address.hex()} to 0x{to.hex()} failed: {error.message}.", error=error.message
        ) from None
    await _wait_for_transfer(rpc, hash_, to)


async def _wait_for_transfer(rpc: RpcClient, hash_: str, to: Address) -> None:
    block = await rpc.block_number()
    with trio.move_on_after(_TRANSFER_TIMEOUT):
        while await rpc.call("eth_getTransactionReceipt", hash_) is None:
            block = await rpc.wait_for_block(block, 1.0)
        return
    raise TransactionFailed(
        f"The transfer {hash_} to 0x{to.hex()} was not mined within {_TRANSFER_TIMEOUT:.0f} seconds.",
        "It may still be mined, so check its status before you send it again. Also check that the chain is producing blocks.",
        error="NotMined",
    )
