"""Log queries adapt to each RPC provider's block range limit."""

import logging
from typing import Any

import httpx
import pytest
from trio.abc import Clock

from swarmp2p.control.chain.history import LOGS_PER_WINDOW, parse_block_range_limit, read_logs, scan_logs
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError
from swarmp2p.control.chain.rpc import RpcClient
from tests.control.chain.fake_node import node
from tests.long_runs import long_cases

LAST = 2_592_000
REFUSALS = {
    "exceed maximum block range 10000": 10_000,  # geth
    "query exceeds max block range 100000": 100_000,  # reth
    "query exceeds max results 20000, retry with the range 24383075-24383096": None,
    "Requested range exceeds maximum RPC range limit": None,  # Besu
    "Too many logs requested. Max logs per response is 20000.": None,  # Nethermind
    "query block range exceeds server limit, narrow your filter: 1000": 1000,  # Erigon
    "query returns too many logs, narrow your filter: 20000": None,
    "range 25887126 - 25897126 exceeds limit of 10000": 10_000,  # Infura
    "query returned more than 10000 results. Try with this block range [0xBDE5F8, 0x102DBCC].": None,
    "Under the Free tier plan, you can make eth_getLogs requests with up to a 10 block range. Based on your parameters,"
    " this block range should work: [0x123c9b2, 0x123c9bb]": 10,  # Alchemy
    "Log response size exceeded. You can make eth_getLogs requests with up to a 2K block range and no limit on the response"
    " size, or you can request any block range with a cap of 10K logs in the response.": 2000,
    "eth_getLogs is limited to a 10,000 range": 10_000,  # QuickNode
    "block range is too wide": None,  # Ankr
    "eth_getLogs is limited to 1024 block range.": 1024,  # BlockPI
    "eth_getLogs is limited to 0 - 50 blocks range": 50,  # 1RPC
    "ranges over 10000 blocks are not supported on freetier": 10_000,  # dRPC
    "requested too many blocks from 1 to 100000, maximum is set to 2048": 2048,  # Avalanche
    "eth_getLogs range is too large, max is 1k blocks": 1000,
    "exceed maximum block range: 5000": 5000,  # BNB chain
    "Timeout expired": None,
}


@pytest.mark.parametrize("message", REFUSALS)
def test_block_range_limit_is_parsed_from_provider_errors(message: str) -> None:
    assert parse_block_range_limit(message, LAST) == REFUSALS[message]


class Node:
    """Has a log in every thousandth block, and serves at most `most` blocks per query."""

    def __init__(self, most: int, refusal: Any, last: int = LAST) -> None:
        self.most, self.refusal, self.last = most, refusal, last
        self.given: list[tuple[int, int]] = []
        self.refused: list[int] = []

    def __call__(self, host: str, body: dict[str, Any]) -> Any:
        first, last = (int(body["params"][0][key], 16) for key in ("fromBlock", "toBlock"))
        if last - first >= self.most:
            self.refused.append(last - first + 1)
            return self.refusal
        self.given.append((first, last))
        return [{"blockNumber": hex(at), "logIndex": "0x0"} for at in range(-(-first // 1000) * 1000, last + 1, 1000)]

    async def read(self, first: int = 0) -> None:
        """All logs, twice: the second time nothing is refused."""
        async with RpcClient(["http://a"], transport=node(self)) as rpc:
            for _ in range(2):
                logs = await read_logs(rpc, b"\x01" * 20, [b"\x02" * 32], first, self.last)
                assert [int(log["blockNumber"], 16) for log in logs] == list(
                    range(-(-first // 1000) * 1000, self.last + 1, 1000)
                )
                tried = list(self.refused)
            assert self.refused == tried


@pytest.mark.integration
@pytest.mark.parametrize(
    ("most", "message", "refusals"),
    [
        (10_000, "eth_getLogs is limited to a 10,000 range", 1),
        (5_000, "Requested range exceeds maximum RPC range limit", 6),
        *long_cases([(800, "block range is too wide", 10)]),
        (5_000, "query returned more than 10000 results", 6),
    ],
)
async def test_rejected_range_size_is_not_retried(most: int, message: str, refusals: int) -> None:
    provider = Node(most, JsonRpcResponseError("", -32005, message, b""))
    await provider.read(1_000_000)
    assert len(provider.refused) == len(set(provider.refused)) == refusals
    spans = {last - first + 1 for first, last in provider.given}
    assert max(spans) > most / 2
    assert len(provider.given) == 2 * -(-(LAST + 1 - 1_000_000) // max(spans))


async def test_range_shrinks_after_quicknode_http_413() -> None:
    refusal = httpx.Response(413, json={"code": -32614, "message": "eth_getLogs is limited to a 10,000 range"})
    await Node(10_000, refusal).read()


@pytest.mark.integration
async def test_misleading_limit_in_the_error_is_tolerated() -> None:
    provider = Node(7, JsonRpcResponseError("", -32000, "block range 99 is above 98, ask for 97 blocks", b""), 10_000)
    await provider.read()
    assert len(provider.refused) < 12


async def test_range_shrinks_after_a_gateway_timeout(autojump_clock: Clock) -> None:
    provider = Node(10_000, httpx.Response(504, text="Gateway Time-out"))
    await provider.read()
    assert set(provider.refused) == {LAST + 1}


async def test_unrelated_error_is_raised_after_bounded_retries() -> None:
    for code, most in ((-32601, 1), (-32000, 20)):
        provider = Node(0, JsonRpcResponseError("", code, "eth_getLogs is not for you", b""))
        with pytest.raises(JsonRpcResponseError, match="not for you"):
            await provider.read()
        assert len(provider.refused) <= most


async def test_slow_history_read_logs_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING):
        await Node(10_000, JsonRpcResponseError("", -32000, "ranges over 10000 blocks are not supported", b"")).read()
    assert [record.getMessage() for record in caplog.records] == [
        "The blockchain node returns event logs for only 10000 blocks per request, "
        "so reading the history takes 259 more requests"
    ]


async def test_a_scan_passes_on_every_log_once_and_warns_if_it_is_slow(caplog: pytest.LogCaptureFixture) -> None:
    provider = Node(10_000, JsonRpcResponseError("", -32000, "ranges over 10000 blocks are not supported", b""))
    windows: list[list[int]] = []

    async def consume(logs: list[dict[str, Any]]) -> None:
        windows.append([int(log["blockNumber"], 16) for log in logs])

    async with RpcClient(["http://a"], transport=node(provider)) as rpc:
        await scan_logs(rpc, b"\x01" * 20, 0, LAST, consume)
    assert [block for window in windows for block in window] == [*range(0, LAST + 1, 1000)]
    assert max(map(len, windows)) < 2 * LOGS_PER_WINDOW
    assert caplog.text.count("only 10000 blocks per request") == 1
