"""An emulation of Besu with QBFT and free gas, as its RPC clients see it.

No package registry offers Besu, so this runs anvil with QBFT's block timing, behind a proxy that reproduces Besu's
errors, limits, headers and transaction pool. It follows the source of Besu 26.8.0, and may miss other differences.
"""

import json
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import rlp
import trio
from eth_abi.abi import decode as abi_decode
from eth_account import Account

from interop.support.node_proxy import forward, proxy
from swarmp2p.control.chain.accounts import decode_transaction
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.devchain.anvil import run_anvil

PERIOD, EMPTY_PERIOD = 1, 60
"""blockperiodseconds and emptyblockperiodseconds."""
PENDING_AHEAD = 12
"""Seconds after the latest block at which Besu estimates gas, unless the request names another."""
MOST_BLOCKS, MOST_TOGETHER = 5000, 20
"""The default of --rpc-max-logs-range, and a conservative --rpc-http-max-batch-size."""
_VALIDATORS = [bytes([number]) * 20 for number in range(1, 5)]
_SEALS = [bytes([number]) * 65 for number in range(1, 4)]
EXTRA_DATA = "0x" + rlp.encode([bytes(32), _VALIDATORS, [], 0, _SEALS]).hex()
MIX_HASH = "0x63746963616c2062797a616e74696e65206661756c7420746f6c6572616e6365"
_ERROR_STRING = "0x08c379a0"
_BESU_ERRORS = {
    "nonce too low": (-32001, "Nonce too low"),
    "already imported": (-32000, "Known transaction"),
    "underpriced": (-32000, "Replacement transaction underpriced"),
    "insufficient funds": (-32004, "Upfront cost exceeds account balance"),
    "gas too low": (-32003, "Intrinsic gas exceeds gas limit"),
    "block not found": (-32000, "Block not found"),
    "outofrange": (-32000, "Block not found"),
}
"""Besu's error code and message for each fragment of an anvil error."""


class Refused(Exception):
    """A JSON-RPC error, whose arguments are its code and message."""


@dataclass
class QbftNode:
    """The proxy's request handler and statistics.

    Attributes:
        behind: The URL of anvil.
        refused: How often each error was returned.
        replaced: The number of pending transactions that were replaced.
        rests: Whether block production is paused.
    """

    behind: str
    chain_id: int
    url: str = ""
    refused: dict[str, int] = field(default_factory=dict)
    replaced: int = 0
    rests: bool = False

    def answer(self, path: str, authorization: str | None, content: bytes) -> tuple[int, Mapping[str, str], bytes]:
        """Status, headers and body for a request."""
        asked = json.loads(content)
        said: Any
        if not isinstance(asked, list):
            said = self._one(asked)
        elif len(asked) > MOST_TOGETHER:
            said = self._error(None, -32005, "Number of requests exceeds max batch size")
        else:
            said = [self._one(each) for each in asked]
        return 200, {"Content-Type": "application/json"}, json.dumps(said).encode()

    def _one(self, asked: dict[str, Any]) -> dict[str, Any]:
        method, params = asked["method"], asked["params"]
        if method.partition("_")[0] not in ("eth", "net", "web3"):
            return self._error(asked["id"], -32601, "Method not found")
        try:
            if method == "eth_getLogs":
                self._check_range(params[0])
            if method == "eth_estimateGas" and params[1:] in ([], ["pending"]):
                self._run_ahead(params[0])
            answer = self._ask(method, *params)
            if method == "eth_sendRawTransaction" and "underpriced" in str(answer.get("error")):
                self._drop_replaced_transaction(bytes.fromhex(params[0][2:]))
                answer = self._ask(method, *params)
        except Refused as error:
            return self._error(asked["id"], *error.args)
        if "error" in answer:
            return self._error(asked["id"], *_to_besu_error(answer["error"]))
        return {"jsonrpc": "2.0", "id": asked["id"], "result": _to_besu_result(method, answer["result"])}

    def _ask(self, method: str, *params: Any) -> dict[str, Any]:
        request = {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}
        answer: dict[str, Any] = json.loads(forward(self.behind, json.dumps(request).encode()))
        return answer

    def _error(self, id_: Any, code: int, message: str, data: str | None = None) -> dict[str, Any]:
        self.refused[message] = self.refused.get(message, 0) + 1
        error = {"code": code, "message": message} | ({} if data is None else {"data": data})
        return {"jsonrpc": "2.0", "id": id_, "error": error}

    def _check_range(self, wanted: dict[str, str]) -> None:
        head = int(self._ask("eth_blockNumber")["result"], 16)
        tags = {"latest": head, "earliest": 0}
        first, last = (
            tags[value] if (value := wanted.get(name, "latest")) in tags else int(value, 16)
            for name in ("fromBlock", "toBlock")
        )
        if not first <= last <= head:
            raise Refused(-32602, "Invalid params")
        if last - first > MOST_BLOCKS:
            raise Refused(-32005, "Requested range exceeds maximum RPC range limit")

    def _run_ahead(self, call: dict[str, str]) -> None:
        """Refuse what reverts at the time of Besu's pending block."""
        head = self._ask("eth_getBlockByNumber", "latest", False)["result"]
        then = {"time": hex(int(head["timestamp"], 16) + PENDING_AHEAD)}
        answer = self._ask("eth_call", call, "pending", None, then)
        if "error" in answer:
            raise Refused(*_to_besu_error(answer["error"]))

    def _drop_replaced_transaction(self, raw: bytes) -> None:
        """With free gas, the required 10% price bump is zero, so any transaction replaces a pending one."""
        sender = Account.recover_transaction(raw)
        for name, waiting in self._ask("txpool_content")["result"]["pending"].items():
            if name.lower() == sender.lower():
                self._ask("anvil_dropTransaction", waiting[str(decode_transaction(raw).nonce)]["hash"])
                self.replaced += 1

    async def make_blocks(self) -> None:
        """Mine a block every second while transactions are pending, and otherwise every minute."""
        async with RpcClient([self.behind]) as rpc:
            last = trio.current_time()
            while True:
                await trio.sleep(0.05)
                since = trio.current_time() - last
                waiting = since >= PERIOD and int((await rpc.call("txpool_status"))["pending"], 16)
                if not self.rests and (waiting or since >= EMPTY_PERIOD):
                    last += since
                    await rpc.call("evm_mine")


def _to_besu_error(error: dict[str, Any]) -> tuple[Any, ...]:
    said = error["message"].lower()
    if "revert" in said:
        data = error.get("data") or "0x"
        if not data.startswith(_ERROR_STRING):
            return 3, "Execution reverted", data
        (reason,) = abi_decode(["string"], bytes.fromhex(data[10:]))
        return 3, f"Execution reverted ({reason})", data
    return next((besus for words, besus in _BESU_ERRORS.items() if words in said), (-32603, "Internal error"))


def _header(block: Any) -> Any:
    if block is None:
        return None
    shown = {name: value for name, value in block.items() if name != "totalDifficulty"}
    return shown | {"extraData": EXTRA_DATA, "mixHash": MIX_HASH, "difficulty": "0x1"}


def _transaction(transaction: Any) -> Any:
    """Before 26.10 a deployment has no `to`."""
    if transaction is None:
        return None
    return {name: value for name, value in transaction.items() if name != "to" or value is not None}


_WRITERS: Mapping[str, Callable[[Any], Any]] = {
    "eth_getBlockByNumber": _header, "eth_getBlockByHash": _header, "eth_getTransactionByHash": _transaction,
    "eth_gasPrice": lambda _: "0x0", "eth_maxPriorityFeePerGas": lambda _: "0x0",
    "web3_clientVersion": lambda _: "besu/v26.8.0/linux-x86_64/openjdk-java-25",
}  # fmt: skip


def _to_besu_result(method: str, result: Any) -> Any:
    return _WRITERS.get(method, lambda same: same)(result)


@asynccontextmanager
async def qbft_chain() -> AsyncIterator[QbftNode]:
    """A new chain, with one node."""
    async with trio.open_nursery() as nursery:
        endpoint = await nursery.start(partial(run_anvil, block_time=None, free_gas=True))
        async with RpcClient([endpoint.url]) as rpc:
            await rpc.call("evm_setAutomine", False)
        node = QbftNode(endpoint.url, endpoint.chain_id)
        with proxy(node.answer) as port:
            node.url = f"http://127.0.0.1:{port}"
            nursery.start_soon(node.make_blocks)
            yield node
            nursery.cancel_scope.cancel()
