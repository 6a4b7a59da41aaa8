"""The JSON-RPC encoding of the embedded chain's errors, parameters and results."""

import re
from typing import Any

from swarmp2p.control.chain.json_rpc import Json, from_hex, is_hex_quantity, to_hex
from swarmp2p.control.devchain.embedded import evm
from swarmp2p.control.devchain.embedded.blocks import Block, MinedTransaction
from swarmp2p.control.devchain.embedded.evm import EthCallParameters

PARSE_ERROR, INVALID_REQUEST, METHOD_NOT_FOUND, INVALID_PARAMS, INTERNAL_ERROR = -32700, -32600, -32601, -32602, -32603
SERVER_ERROR = -32000
EXECUTION_REVERTED = 3
"""The error code that geth uses for a reverted call. The error includes the revert data."""

_LATEST_BLOCK_TAGS = {"latest", "safe", "finalized", "pending"}
_HEX_DATA_PATTERN = re.compile(r"0x(?:[0-9a-fA-F]{2})*")
"""The pattern of hex data. It is checked explicitly, because `bytes.fromhex` also accepts spaces."""


class RpcError(Exception):
    """An error to return in a JSON-RPC response."""

    def __init__(self, code: int, message: str, data: Json = None) -> None:
        super().__init__(message)
        self.code = code
        self.data = data

    def to_json(self) -> dict[str, Json]:
        """Return the JSON-RPC error object."""
        body: dict[str, Json] = {"code": self.code, "message": str(self)}
        if self.data is not None:
            body["data"] = self.data
        return body


def _invalid_param_error(name: str, value: object) -> RpcError:
    return RpcError(INVALID_PARAMS, f"invalid {name}: {str(value)[:80]!r}")


def parse_hex_data(value: object, name: str = "hex data") -> bytes:
    """Parse a hex data parameter, which is `0x` followed by an even number of digits."""
    if not isinstance(value, str) or not _HEX_DATA_PATTERN.fullmatch(value):
        raise _invalid_param_error(name, value)
    return from_hex(value)


def parse_fixed_bytes(value: object, length: int, name: str) -> bytes:
    """Parse a hex data parameter of exactly `length` bytes."""
    data = parse_hex_data(value, name)
    if len(data) != length:
        raise _invalid_param_error(name, value)
    return data


def parse_address(value: object) -> bytes:
    """Parse a 20-byte address parameter."""
    return parse_fixed_bytes(value, 20, "address")


def parse_hash(value: object) -> bytes:
    """Parse a 32-byte hash parameter."""
    return parse_fixed_bytes(value, 32, "hash")


def parse_hex_quantity(value: object, name: str = "quantity") -> int:
    """Parse a hex number parameter, which is `0x` followed by at most 64 digits."""
    if not is_hex_quantity(value):
        raise _invalid_param_error(name, value)
    return int(str(value), 16)


def parse_block_number(value: object) -> int | None:
    """Parse a block number or tag. The latest and the pending block are returned as `None`."""
    if value is None or (isinstance(value, str) and value in _LATEST_BLOCK_TAGS):
        return None
    if value == "earliest":
        return 0
    if isinstance(value, dict) and "blockNumber" in value:
        value = value["blockNumber"]
    return parse_hex_quantity(value, "block number")


def parse_eth_call_object(value: object) -> EthCallParameters:
    """Parse the call object of `eth_call` and `eth_estimateGas`."""
    if not isinstance(value, dict):
        raise _invalid_param_error("call", value)
    fields = {name: field_value for name, field_value in value.items() if field_value is not None}
    data = fields.get("input", fields.get("data", "0x"))
    if fields.get("data", data) != data:
        raise RpcError(INVALID_PARAMS, 'both "data" and "input" are set and not equal')
    return EthCallParameters(
        sender=parse_address(fields["from"]) if "from" in fields else bytes(20),
        to=parse_address(fields["to"]) if "to" in fields else b"",
        data=parse_hex_data(data),
        value=parse_hex_quantity(fields["value"]) if "value" in fields else 0,
        gas=parse_hex_quantity(fields["gas"], "gas") if "gas" in fields else evm.BLOCK_GAS_LIMIT,
    )


def format_block(block: Block, *, full: bool) -> dict[str, Json]:
    """Format a block as the result of `eth_getBlockByNumber`."""
    header = block.header
    return {
        "number": hex(header.block_number),
        "hash": to_hex(header.hash),
        "parentHash": to_hex(header.parent_hash),
        "nonce": to_hex(header.nonce),
        "mixHash": to_hex(header.mix_hash),
        "sha3Uncles": to_hex(header.uncles_hash),
        "logsBloom": to_hex(header.bloom.to_bytes(256, "big")),
        "transactionsRoot": to_hex(header.transaction_root),
        "stateRoot": to_hex(header.state_root),
        "receiptsRoot": to_hex(header.receipt_root),
        "miner": to_hex(header.coinbase),
        "difficulty": hex(header.difficulty),
        "totalDifficulty": hex(header.difficulty * (header.block_number + 1)),
        "extraData": to_hex(header.extra_data),
        "size": hex(1024),
        "gasLimit": hex(header.gas_limit),
        "gasUsed": hex(header.gas_used),
        "timestamp": hex(header.timestamp),
        "baseFeePerGas": hex(header.base_fee_per_gas),
        "uncles": [],
        "transactions": [
            format_transaction(block, transaction, index) if full else to_hex(transaction.hash)
            for index, transaction in enumerate(block.transactions)
        ],
    }


def _transaction_type(transaction: Any) -> int:
    return transaction.type_id or 0


def format_transaction(block: Block, transaction: Any, index: int) -> dict[str, Json]:
    """Format a transaction as the result of `eth_getTransactionByHash`."""
    tx_type = _transaction_type(transaction)
    base_fee = block.header.base_fee_per_gas
    formatted: dict[str, Json] = {
        "blockHash": to_hex(block.header.hash),
        "blockNumber": hex(block.header.block_number),
        "transactionIndex": hex(index),
        "hash": to_hex(transaction.hash),
        "type": hex(tx_type),
        "chainId": hex(transaction.chain_id),
        "nonce": hex(transaction.nonce),
        "from": to_hex(transaction.sender),
        "to": to_hex(transaction.to) if transaction.to else None,
        "value": hex(transaction.value),
        "gas": hex(transaction.gas),
        "gasPrice": hex(_effective_gas_price(transaction, base_fee)),
        "input": to_hex(transaction.data),
        "r": hex(transaction.r),
        "s": hex(transaction.s),
        "v": hex(transaction.y_parity if tx_type else transaction.v),
    }
    if tx_type == 2:
        formatted["maxFeePerGas"] = hex(transaction.max_fee_per_gas)
        formatted["maxPriorityFeePerGas"] = hex(transaction.max_priority_fee_per_gas)
    if tx_type:
        formatted["yParity"] = formatted["v"]
        formatted["accessList"] = [
            {"address": to_hex(address), "storageKeys": [to_hex(key.to_bytes(32, "big")) for key in keys]}
            for address, keys in transaction.access_list
        ]
    return formatted


def _effective_gas_price(transaction: Any, base_fee: int) -> int:
    if _transaction_type(transaction) == 2:
        return int(min(transaction.max_fee_per_gas, base_fee + transaction.max_priority_fee_per_gas))
    return int(transaction.gas_price)


def format_logs(mined: MinedTransaction) -> list[dict[str, Json]]:
    """Format a transaction's logs for JSON-RPC, numbering them within their block."""
    header = mined.block.header
    return [
        {
            "address": to_hex(log.address),
            "topics": [to_hex(topic.to_bytes(32, "big")) for topic in log.topics],
            "data": to_hex(log.data),
            "blockNumber": hex(header.block_number),
            "blockHash": to_hex(header.hash),
            "blockTimestamp": hex(header.timestamp),
            "transactionHash": to_hex(mined.transaction.hash),
            "transactionIndex": hex(mined.index),
            "logIndex": hex(mined.log_start + offset),
            "removed": False,
        }
        for offset, log in enumerate(mined.receipt.logs)
    ]


def format_receipt(mined: MinedTransaction) -> dict[str, Json]:
    """Format a receipt as the result of `eth_getTransactionReceipt`."""
    header, transaction, receipt = mined.block.header, mined.transaction, mined.receipt
    return {
        "transactionHash": to_hex(transaction.hash),
        "transactionIndex": hex(mined.index),
        "blockHash": to_hex(header.hash),
        "blockNumber": hex(header.block_number),
        "from": to_hex(transaction.sender),
        "to": to_hex(transaction.to) if transaction.to else None,
        "contractAddress": None if mined.contract is None else to_hex(mined.contract),
        "cumulativeGasUsed": hex(receipt.gas_used),
        "gasUsed": hex(mined.gas_used),
        "effectiveGasPrice": hex(_effective_gas_price(transaction, header.base_fee_per_gas)),
        "logs": format_logs(mined),
        "logsBloom": to_hex(receipt.bloom.to_bytes(256, "big")),
        "status": "0x1" if receipt.state_root == b"\x01" else "0x0",
        "type": hex(_transaction_type(transaction)),
    }
