"""In-process fakes of an RPC node and of a chain with a mempool."""

import json
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import httpx

from swarmp2p.common.identity import keccak256
from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.control.chain.accounts import Transaction, decode_transaction
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError

Answers = Callable[[str, dict[str, Any]], Any]

GWEI = 10**9


def node(answers: Answers) -> httpx.MockTransport:
    """A transport that calls `answers`, which returns a result, a response or an error."""

    def handle(request: httpx.Request) -> httpx.Response:
        body = json.loads(request.read())
        answer = answers(str(request.url.host), body)
        if isinstance(answer, httpx.HTTPError):
            raise answer
        if isinstance(answer, httpx.Response):
            return answer
        if isinstance(answer, JsonRpcResponseError):
            error = {"code": answer.code, "message": answer.message}
            return httpx.Response(200, json={"jsonrpc": "2.0", "id": body["id"], "error": error})
        return httpx.Response(200, json={"jsonrpc": "2.0", "id": body["id"], "result": answer})

    return httpx.MockTransport(handle)


@dataclass
class Pool:
    """A chain with one account and a mempool like geth's: higher fees replace, and nonce gaps block.

    Attributes:
        account: the one that sends.
        least_tip: what a transaction has to offer to get into a block, in wei.
        base_fee: 0: gas is free if the tip is too.
        mining: whether `mine` runs after each transaction.
        failing: whether transactions fail that get into a block.
        genesis: hash of the first block.
        blocks: raw transactions by block.
    """

    least_tip: int = GWEI
    base_fee: int = GWEI
    mining: bool = True
    failing: bool = False
    account: bytes = bytes(20)
    genesis: bytes = b"\x01" * 32
    pool: dict[int, bytes] = field(default_factory=dict)
    blocks: list[list[bytes]] = field(default_factory=lambda: [[]])
    sent: list[bytes] = field(default_factory=list)

    @property
    def used(self) -> int:
        return sum(map(len, self.blocks))

    @property
    def mined(self) -> list[Transaction]:
        return [decode_transaction(raw) for block in self.blocks for raw in block]

    def mine(self) -> None:
        """Mine all eligible transactions into one block."""
        block: list[bytes] = []
        while (raw := self.pool.get(self.used + len(block))) and decode_transaction(raw).fees.tip >= self.least_tip:
            block.append(raw)
        self.pool = {nonce: raw for nonce, raw in self.pool.items() if nonce >= self.used + len(block)}
        if block:
            self.blocks.append(block)

    def reorganise(self) -> None:
        """Drop the last block; nobody has its transactions any more."""
        self.blocks.pop()

    def __call__(self, host: str, body: dict[str, Any]) -> Any:
        answer: Any = getattr(self, "_" + body["method"])(*body["params"])
        if self.mining:
            self.mine()
        return answer

    def _swarm_waitForBlock(self, *_: object) -> JsonRpcResponseError:  # noqa: N802
        return JsonRpcResponseError("swarm_waitForBlock", -32601, "method not found", b"")

    def _eth_chainId(self) -> str:  # noqa: N802
        return "0x1"

    def _eth_estimateGas(self, call: Any, block: str) -> str:  # noqa: N802
        return hex(21_000)

    def _eth_gasPrice(self) -> str:  # noqa: N802
        return hex(self.base_fee + self.least_tip)

    def _eth_maxPriorityFeePerGas(self) -> str:  # noqa: N802
        return hex(self.least_tip)

    def _eth_getBlockByNumber(self, which: str, whole: bool) -> Any:  # noqa: N802
        head: dict[str, Any] = {"number": hex(len(self.blocks) - 1), "baseFeePerGas": hex(self.base_fee)}
        if whole:
            sender = "0x" + self.account.hex()
            found = [
                ("0x" + keccak256(raw).hex(), decode_transaction(raw).nonce) for raw in self.blocks[int(which, 16)]
            ]
            head["transactions"] = [{"from": sender, "hash": hash_, "nonce": hex(nonce)} for hash_, nonce in found]
        return {"hash": "0x" + self.genesis.hex()} if which == "0x0" else head

    def _eth_blockNumber(self) -> str:  # noqa: N802
        return hex(len(self.blocks) - 1)

    def _eth_call(self, call: Any, block: str) -> str:
        return "0x"

    def _eth_getTransactionCount(self, account: str, block: str) -> str:  # noqa: N802
        if block.startswith("0x"):
            return hex(sum(map(len, self.blocks[: int(block, 16) + 1])))
        count = self.used
        while block == "pending" and count in self.pool:
            count += 1
        return hex(count)

    def _eth_getTransactionReceipt(self, hash_: str) -> Any:  # noqa: N802
        for number, block in enumerate(self.blocks):
            for raw in block:
                if "0x" + keccak256(raw).hex() == hash_:
                    status = hex(not self.failing)
                    return {
                        "transactionHash": hash_, "blockNumber": hex(number), "status": status, "gasUsed": "0x5208",
                        "logs": [],
                    }  # fmt: skip
        return None

    def _eth_sendRawTransaction(self, text: str) -> Any:  # noqa: N802
        raw = bytes.fromhex(text[2:])
        self.sent.append(raw)
        transaction = decode_transaction(raw)
        if transaction.nonce < self.used:
            return JsonRpcResponseError("", -32000, "nonce too low", b"")
        known = self.pool.get(transaction.nonce)
        if known == raw:
            return JsonRpcResponseError("", -32000, "already known", b"")
        if known is not None and 10 * transaction.fees.tip < 11 * decode_transaction(known).fees.tip:
            return JsonRpcResponseError("", -32000, "replacement transaction underpriced", b"")
        self.pool[transaction.nonce] = raw
        return "0x" + keccak256(raw).hex()


def _words(values: Any) -> bytes:
    return b"".join(int(value).to_bytes(32, "big") for value in values)


def empty_state(count: int = 0) -> bytes:
    """An all-zero output of `state()` that declares `count` members but contains none."""
    state = next(entry for entry in load_compiled_contract().entries if entry.get("name") == "state")
    names = [entry["name"] for entry in state["outputs"][0]["components"]]
    words = [32] + [0] * len(names)
    words[1 + names.index("members")] = len(names) * 32
    return _words([*words, count])
