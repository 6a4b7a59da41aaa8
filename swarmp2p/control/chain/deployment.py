"""Deployment of contracts, and verification that a deployed contract has exactly the expected code and arguments."""

import re
import secrets
from dataclasses import dataclass
from typing import Any

from eth_abi.abi import encode

from swarmp2p.common.identity import keccak256
from swarmp2p.common.urls import redact_url
from swarmp2p.control.chain.abi_codec import Artefact
from swarmp2p.control.chain.accounts import PrivateKeyOrSigningAccount
from swarmp2p.control.chain.interface import TransactionJournal
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError, from_hex, is_hex_data, to_hex
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.chain.transactions import TransactionSender
from swarmp2p.core.errors import ConfigError, TransactionFailed, WrongChain
from swarmp2p.core.types import Address

_OUT_OF_GAS_PATTERN = re.compile("gas|internal error", re.IGNORECASE)
"""The messages with which nodes report running out of gas. Besu reports it as an internal error."""
_MIN_BLOCK_GAS_LIMIT = 15_000_000


@dataclass(frozen=True, slots=True)
class DeployedContractAddressAndTx:
    """The address and the deployment transaction of a newly deployed contract."""

    address: Address
    transaction: bytes
    """The 32-byte hash of the deployment transaction."""


def contract_creation_code(compiled: Artefact, *arguments: Any) -> bytes:
    """Return the data of a deployment transaction: the contract's bytecode and its encoded constructor arguments."""
    return compiled.bytecode + encode(compiled.constructor, arguments)


async def deploy_contract(
    rpc: RpcClient,
    secret: PrivateKeyOrSigningAccount,
    name: str,
    compiled: Artefact,
    journal: TransactionJournal | None,
    *arguments: Any,
    salt_prefix: bytes = b"",
) -> DeployedContractAddressAndTx:
    """Deploy a contract.

    Args:
        rpc: The RPC client.
        secret: The private key or account that signs the deployment.
        name: The contract's name, which identifies the transaction in the journal.
        compiled: The compiled contract.
        journal: The journal that stores the transaction before it is sent, if any.
        *arguments: The constructor's arguments, without the random salt that some constructors take last.
        salt_prefix: The first bytes of that salt.

    Raises:
        TransactionFailed: If the constructor reverts or the account cannot pay for gas.
    """
    takes_salt = len(compiled.constructor) > len(arguments)
    unsalted_code = contract_creation_code(compiled, *arguments, *(bytes(32),) * takes_salt)
    # The intent includes a hash of the data without the salt, because an earlier run may have journaled a deployment
    # with other arguments.
    intent = f"deploy:{name}:{keccak256(unsalted_code)[:8].hex()}"
    salt = salt_prefix + secrets.token_bytes(32 - len(salt_prefix))
    data = contract_creation_code(compiled, *arguments, salt) if takes_salt else unsalted_code
    try:
        receipt = await TransactionSender(rpc, secret, compiled, journal).send(intent, None, data)
    except TransactionFailed as error:
        if _OUT_OF_GAS_PATTERN.search(error.error):
            block = await rpc.call("eth_getBlockByNumber", "latest", False)
            if (block_gas_limit := int(block["gasLimit"], 16)) < _MIN_BLOCK_GAS_LIMIT:
                error.hint = (
                    f"This chain's block gas limit is {block_gas_limit:,}, but deploying a swarm contract needs up to "
                    "12 million gas. Raise the limit (for `geth --dev`, pass --dev.gaslimit 30000000)."
                )
        raise
    if receipt.contract is None:
        raise TransactionFailed(
            "The deployment transaction did not create a contract.",
            "Check the blockchain node's log.",
            error="NoContract",
        )
    return DeployedContractAddressAndTx(receipt.contract, receipt.hash)


async def require_contract_at_address(rpc: RpcClient, address: Address) -> bytes:
    """Return the bytecode at an address, or raise `WrongChain` if there is no contract."""
    code = await rpc.call("eth_getCode", to_hex(address), "latest", usable=is_hex_data)
    if len(code) <= 2:
        raise WrongChain(
            f"No contract exists at {to_hex(address)} on the chain served by {', '.join(map(redact_url, rpc.urls))}.",
            "Check the RPC URL, and if you restarted the embedded chain, use the same --home as before, because a "
            "new chain has no contracts.",
        )
    return from_hex(code)


async def verify_deployment(
    rpc: RpcClient,
    address: Address,
    transaction: bytes,
    expected_code: bytes,
    description: str,
    salt_offset: int | None = None,
) -> bytes:
    """Verify that a transaction deployed the contract at `address` with exactly the expected creation code.

    This proves that the contract has the expected code and that its storage began as the constructor leaves it.

    Args:
        rpc: The RPC client.
        address: The address of the contract.
        transaction: The hash of the deployment transaction.
        expected_code: The expected creation code, including the constructor arguments.
        description: A description of the expected contract, for error messages.
        salt_offset: The offset of 32 bytes in the creation code that may have any value, or `None` if there are none.

    Returns:
        Those bytes, if there are any.

    Raises:
        WrongChain: If the deployment differs, or no node has the transaction.
        ConfigError: If `transaction` is empty because the manifest names none.
    """
    if not transaction:
        raise ConfigError(
            f"The swarm manifest does not list the transaction that deployed {description}.",
            "The manifest may have been edited. Use the swarm.toml that `swarmp2p found` wrote.",
        )
    await require_contract_at_address(rpc, address)
    deployment = await _fetch_tx_data_from_any_node(rpc, "eth_getTransactionByHash", transaction, description)
    data: Any = deployment.get("input", deployment.get("data"))
    if deployment.get("to") is not None:
        raise WrongChain(
            f"The transaction {to_hex(transaction)} should have deployed {description}, but it is not a contract deployment.",
            "Do not use this swarm manifest (swarm.toml), because it cannot be trusted.",
        )
    code = from_hex(data) if is_hex_data(data) else b""
    salt = b""
    if salt_offset is not None:
        salt = code[salt_offset : salt_offset + 32]
        expected_code = expected_code[:salt_offset] + salt + expected_code[salt_offset + 32 :]
    if code != expected_code:
        raise WrongChain(
            f"The contract deployed by transaction {to_hex(transaction)} is not {description}: its code or "
            f"constructor arguments differ.",
            "The contract was modified, or the swarm manifest (swarm.toml) is wrong. Do not use this manifest.",
        )
    receipt = await _fetch_tx_data_from_any_node(rpc, "eth_getTransactionReceipt", transaction, description)
    created_address: Any = receipt.get("contractAddress")
    if receipt.get("status") != "0x1" or not is_hex_data(created_address) or from_hex(created_address) != address:
        raise WrongChain(
            f"The transaction {to_hex(transaction)} deployed {description}, but not at {to_hex(address)}.",
            "Do not use this swarm manifest (swarm.toml), because it cannot be trusted.",
        )
    return salt


async def _fetch_tx_data_from_any_node(
    rpc: RpcClient, method: str, transaction: bytes, description: str
) -> dict[str, Any]:
    """Fetch a transaction or its receipt from the first node that has it."""
    problem = ""
    for _ in rpc.urls:
        try:
            response = await rpc.call(method, to_hex(transaction))
        except JsonRpcResponseError as error:
            problem = f" ({error.message})"
        else:
            if isinstance(response, dict):
                return response
        rpc.nodes.pass_over()
    raise WrongChain(
        f"No blockchain node has the transaction {to_hex(transaction)} that deployed {description}{problem}. It "
        f"never existed or has been pruned.",
        "Some nodes prune old transactions. Add a node with the full history to `rpc` under [chain] in swarm.toml.",
    )
