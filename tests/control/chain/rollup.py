"""A chain whose contracts see another one's block numbers, as on Arbitrum: nodes count from 300 million on."""

import json
from typing import Any

import httpx

AHEAD = 300_000_000


class Rollup(httpx.AsyncBaseTransport):
    """Offsets the block numbers of a local chain's RPC interface, but not those that contracts see."""

    def __init__(self) -> None:
        self._real = httpx.AsyncHTTPTransport(trust_env=False)

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        body = json.loads(b"".join([part async for part in request.stream]))  # type: ignore[union-attr]
        many = body if isinstance(body, list) else [body]
        methods = {each["id"]: each["method"] for each in many}
        if "swarm_waitForBlock" in methods.values():
            error = {"code": -32601, "message": "the method swarm_waitForBlock does not exist"}
            return httpx.Response(200, json={"jsonrpc": "2.0", "id": body["id"], "error": error})
        for each in many:
            each["params"] = _lowered(each["params"])
        response = await self._real.handle_async_request(httpx.Request("POST", request.url, json=body))
        answers = json.loads(await response.aread())
        await response.aclose()
        for answer in answers if isinstance(answers, list) else [answers]:
            if methods[answer["id"]] == "eth_blockNumber":
                answer["result"] = hex(int(answer["result"], 16) + AHEAD)
            elif "result" in answer:
                answer["result"] = _raised(answer["result"])
        return httpx.Response(response.status_code, json=answers)

    async def aclose(self) -> None:
        """Close the connections."""
        await self._real.aclose()


def _lowered(value: Any) -> Any:
    """Subtract the offset from block numbers in parameters, which are recognized by their length."""
    if isinstance(value, list):
        return [_lowered(each) for each in value]
    if isinstance(value, dict):
        return {key: _lowered(each) if key in ("fromBlock", "toBlock") else each for key, each in value.items()}
    if isinstance(value, str) and value.startswith("0x") and len(value) == len(hex(AHEAD)):
        return hex(max(0, int(value, 16) - AHEAD))
    return value


def _raised(value: Any) -> Any:
    if isinstance(value, list):
        return [_raised(each) for each in value]
    if isinstance(value, dict):
        return {
            key: hex(int(each, 16) + AHEAD) if key in ("number", "blockNumber") and each else _raised(each)
            for key, each in value.items()
        }
    return value
