"""A stand-in for `RpcClient` whose chain is a list of made-up logs."""

from collections.abc import Callable
from typing import Any

from eth_abi.abi import encode

from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.control.chain.json_rpc import to_hex

CONTRACT = b"\xcc" * 20


def make_log(block: int, name: str, *values: Any) -> dict[str, Any]:
    """Return the log of a swarm contract's event, whose indexed arguments come first."""
    event = load_compiled_contract().events[name]
    words = [encode([entry["type"]], [value]) for entry, value in zip(event.inputs, values, strict=True)]
    return {
        "blockNumber": hex(block),
        "blockHash": f"main-{block}",
        "logIndex": "0x0",
        "transactionHash": to_hex(block.to_bytes(32, "big")),
        "topics": [to_hex(word) for word in (event.topic, *words[: event.indexed_count])],
        "data": to_hex(b"".join(words[event.indexed_count :])),
    }


class LogNode:
    """A node that counts what it is asked for. The blocks from `fork_at` on have other hashes."""

    blocks_at_once = 10**6

    def __init__(self, logs: list[dict[str, Any]], height: int) -> None:
        self.logs = logs
        self.height = height
        self.fork_at = 10**9
        self.urls = ("http://127.0.0.1:8545",)
        self.fallback_answers = 0
        self.is_fallback = False
        self.scanned_blocks = 0
        self.largest_answer = 0
        self.before_logs: list[Callable[[], None]] = []
        """Functions of which each of the next log requests calls one."""

    async def block_number(self) -> int:
        return self.height

    async def call(self, method: str, query: Any, *_: object) -> Any:
        self.fallback_answers += self.is_fallback
        if method == "eth_getBlockByNumber":
            number = int(query, 16)
            return None if number > self.height else {"hash": f"{'main' if number < self.fork_at else 'fork'}-{number}"}
        if self.before_logs:
            self.before_logs.pop(0)()
        blocks = range(int(query["fromBlock"], 16), int(query["toBlock"], 16) + 1)
        logs = [
            log for log in self.logs if int(log["blockNumber"], 16) in blocks and log["topics"][0] in query["topics"][0]
        ]
        self.scanned_blocks += len(blocks)
        self.largest_answer = max(self.largest_answer, len(logs))
        return logs
