"""Simulates gas estimation by geth and Besu on a chain that mines no empty blocks."""

import json

import httpx

from swarmp2p.common.identity import keccak256


class Quiet(httpx.AsyncBaseTransport):
    """Forwards requests, but reverts every gas estimate as too early, as if the latest block were stale.

    Args:
        error: the name of the contract's error, which takes a timestamp.
        until: that time.
    """

    def __init__(self, error: str, until: int) -> None:
        self._real = httpx.AsyncHTTPTransport(trust_env=False)
        self._refusal = "0x" + (keccak256(f"{error}(uint40)".encode())[:4] + until.to_bytes(32, "big")).hex()

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        body = json.loads(await request.aread())
        if body["method"] != "eth_estimateGas":
            return await self._real.handle_async_request(request)
        error = {"code": 3, "message": "execution reverted", "data": self._refusal}
        return httpx.Response(200, json={"jsonrpc": "2.0", "id": body["id"], "error": error})

    async def aclose(self) -> None:
        await self._real.aclose()
