"""Fake RPC nodes at different block heights, for failover tests."""

from typing import Any

import httpx

from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError
from swarmp2p.control.chain.rpc import RpcClient
from tests.control.chain.fake_node import empty_state, node


class Nodes:
    """Maps each host to its block height, a fixed response, or None if it is down."""

    def __init__(self, **latest: Any) -> None:
        self.latest = latest
        self.asked: list[str] = []

    def __call__(self, host: str, body: dict[str, Any]) -> Any:
        self.asked.append(host)
        latest = self.latest[host]
        if latest is None:
            return httpx.ConnectError("refused")
        if not isinstance(latest, int):
            return latest
        if body["method"] == "eth_call":
            return state_at(latest)
        if body["method"] == "eth_getCode":
            return "0x00"
        return (
            hex(latest)
            if body["method"] == "eth_blockNumber"
            else JsonRpcResponseError("", -32601, "no such method", b"")
        )

    def client(self) -> RpcClient:
        return RpcClient([f"http://{host}" for host in self.latest], transport=node(self))


def state_at(number: int) -> str:
    """What state() gives at a block."""
    entry = next(entry for entry in load_compiled_contract().entries if entry.get("name") == "state")
    at = 1 + [component["name"] for component in entry["outputs"][0]["components"]].index("blockNumber")
    output = bytearray(empty_state())
    output[32 * at : 32 * at + 32] = number.to_bytes(32, "big")
    return "0x" + output.hex()
