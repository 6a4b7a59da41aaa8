"""Backoff, failover and batch sizes with RPC nodes that are rate limited or still indexing."""

import json
import logging
import time
from collections.abc import Sequence
from email.utils import formatdate
from typing import Any

import httpx
import pytest
import trio
from trio.abc import Clock

from swarmp2p import timeouts
from swarmp2p.control.chain.json_rpc import (
    JsonRpcResponseError,
    is_node_busy_error,
    is_node_out_of_sync_error,
    parse_retry_after,
)
from swarmp2p.control.chain.rpc import MAX_BATCH_SIZE, RpcClient
from swarmp2p.core.errors import ChainUnreachable
from tests.control.chain.fake_node import node

LIMITS = [
    (-32005, "project ID request rate exceeded"),
    (-32005, "daily request count exceeded, request rate limited"),
    (
        429,
        "Your app has exceeded its compute units per second capacity.",
    ),
    (-32007, "50/second request limit reached - reduce calls per second or upgrade your account at quicknode.com"),
    (15, "You reached Public endpoint rate limit, please upgrade to paid plan"),
    (-32029, "Too Many Requests, Please apply an OnFinality API key"),
    (-32005, "limit exceeded"),
    (-32016, "over rate limit"),
]
INDEXING = JsonRpcResponseError("", -32000, "transaction indexing is in progress", b"")


def asked(method: str = "eth_call", *params: Any) -> dict[str, Any]:
    return {"method": method, "params": params}


@pytest.mark.parametrize(("code", "message"), LIMITS)
def test_provider_rate_limit_errors_are_recognized(code: int, message: str) -> None:
    assert is_node_busy_error(asked(), {"code": code, "message": message})


@pytest.mark.parametrize(
    ("code", "message"),
    [
        (3, "execution reverted: rate limit"),
        (-32000, "already known"),
        (-32000, "exceeds block gas limit"),
        (-32005, "Transaction gas limit exceeds block gas limit"),
        (-32602, "query exceeds max block range 100000"),
    ],
)
def test_other_errors_are_not_classified_as_busy_or_syncing(code: int, message: str) -> None:
    assert not is_node_busy_error(asked(), {"code": code, "message": message})
    assert not is_node_out_of_sync_error(asked(), {"code": code, "message": message})


def test_error_classification_depends_on_the_request() -> None:
    error = {"code": -32005, "message": "limit exceeded"}
    assert not is_node_busy_error(asked("eth_getLogs"), error)
    missing = {"code": -32000, "message": "header not found"}
    assert is_node_out_of_sync_error(asked("eth_call", {}, "latest"), missing)
    assert not is_node_out_of_sync_error(asked("eth_call", {}, "0x5"), missing)


def test_retry_after_is_parsed_from_headers_and_error_data() -> None:
    now = time.time()
    assert parse_retry_after({"retry-after": "7"}, None) == 7
    # By the server's own clock, which is wrong by a day.
    dates = {"retry-after": formatdate(now + 86_430, usegmt=True), "date": formatdate(now + 86_400, usegmt=True)}
    assert parse_retry_after(dates, None) == 30
    assert parse_retry_after({"retry-after": formatdate(now - 30, usegmt=True)}, None) == 0
    assert parse_retry_after({}, {"code": -32005, "data": {"rate": {"backoff_seconds": 30}}}) == 30
    for headers, error in (
        ({}, None),
        ({"retry-after": "soon"}, {"data": None}),
        ({"retry-after": "inf"}, {"data": 3}),
    ):
        assert parse_retry_after(headers, error) is None


class RateLimitedNode:
    """Returns `answer` for the first `until` seconds of trio's clock."""

    def __init__(self, until: float, answer: httpx.Response | JsonRpcResponseError) -> None:
        self.until = trio.current_time() + until
        self.answer = answer
        self.asked: list[float] = []

    def __call__(self, host: str, body: dict[str, Any]) -> Any:
        self.asked.append(trio.current_time())
        return self.answer if trio.current_time() < self.until else "0x7"


async def test_client_honors_retry_after(autojump_clock: Clock, caplog: pytest.LogCaptureFixture) -> None:
    begun = trio.current_time()
    limited = RateLimitedNode(20, httpx.Response(429, headers={"retry-after": "10"}, text="Too Many Requests"))
    async with RpcClient(["http://me:hunter2@a"], transport=node(limited)) as rpc:
        with caplog.at_level(logging.WARNING):
            assert await rpc.block_number() == 7
            limited.until = trio.current_time() + 5
            assert await rpc.block_number() == 7
    assert [round(at - begun) for at in limited.asked] == [0, 10, 20, 20, 30]
    assert [record.getMessage() for record in caplog.records] == [
        "Waiting for the blockchain node http://a, which is busy or not ready: HTTP 429"
    ]


@pytest.mark.parametrize(
    "answer",
    [httpx.Response(503), *(JsonRpcResponseError("", code, message, b"") for code, message in LIMITS)],
    ids=repr,
)
async def test_client_backs_off_without_retry_after(answer: Any, autojump_clock: Clock) -> None:
    limited = RateLimitedNode(60, answer)
    async with RpcClient(["http://a"], transport=node(limited)) as rpc:
        assert await rpc.block_number() == 7
    pauses = [after - before for before, after in zip(limited.asked, limited.asked[1:], strict=False)]
    assert 6 <= len(pauses) <= 14
    assert max(pauses) <= 16


async def test_permanently_busy_node_is_unreachable(autojump_clock: Clock) -> None:
    begun = trio.current_time()
    limited = RateLimitedNode(1e6, httpx.Response(429, headers={"retry-after": "86400"}))
    async with RpcClient(["http://a"], transport=node(limited)) as rpc:
        with pytest.raises(ChainUnreachable, match="http://a: HTTP 429"):
            await rpc.block_number()
    assert trio.current_time() - begun <= timeouts.BUSY_NODE
    assert len(limited.asked) == 3


async def test_other_nodes_are_used_while_one_is_rate_limited(autojump_clock: Clock) -> None:
    hosts: list[str] = []

    def answers(host: str, body: dict[str, Any]) -> Any:
        hosts.append(host)
        return httpx.Response(429, headers={"retry-after": "30"}) if host == "a" else "0x7"

    async with RpcClient(["http://a", "http://b"], transport=node(answers)) as rpc:
        begun = trio.current_time()
        for _ in range(3):
            assert await rpc.block_number() == 7
        rpc.nodes.pass_over()  # to the first again, which is not asked before its time
        assert await rpc.block_number() == 7
        assert trio.current_time() == begun
    assert hosts == ["a", "b", "b", "b", "b"]


async def test_waiting_for_transaction_indexing_does_not_block_other_requests(autojump_clock: Clock) -> None:
    receipt = {"status": "0x1"}
    ready = trio.current_time() + 30

    def answers(host: str, body: dict[str, Any]) -> Any:
        if body["method"] == "eth_blockNumber":
            return "0x7"
        return INDEXING if trio.current_time() < ready else receipt

    async with RpcClient(["http://a"], transport=node(answers)) as rpc, trio.open_nursery() as nursery:

        async def look() -> None:
            assert await rpc.call("eth_getTransactionReceipt", "0x12") == receipt
            assert ready <= trio.current_time() <= ready + 1

        nursery.start_soon(look)
        await trio.testing.wait_all_tasks_blocked()
        begun = trio.current_time()
        assert await rpc.block_number() == 7
        assert trio.current_time() == begun


async def test_transaction_lookup_fails_over_from_an_indexing_node(autojump_clock: Clock) -> None:
    async with RpcClient(
        ["http://a", "http://b"], transport=node(lambda host, _: INDEXING if host == "a" else {})
    ) as rpc:
        begun = trio.current_time()
        assert await rpc.call("eth_getTransactionByHash", "0x12") == {}
        assert trio.current_time() == begun


class BatchLimitedNode:
    """Echoes each request's parameter, and rejects batches larger than `most`."""

    def __init__(self, most: int, refusal: Any, per_second: float = 1e9) -> None:
        self.most, self.refusal, self.per_second = most, refusal, per_second
        self.sizes: list[int] = []
        self.seconds: list[int] = []

    def __call__(self, request: httpx.Request) -> httpx.Response:
        body = json.loads(request.read())
        many = body if isinstance(body, list) else [body]
        self.sizes.append(len(many))
        if len(many) > self.most:
            return (
                httpx.Response(200, json=self.refusal)
                if not isinstance(self.refusal, int)
                else httpx.Response(self.refusal)
            )
        now, answers = int(trio.current_time()), []
        for each in many:
            self.seconds.append(now)
            limited = self.seconds.count(now) > self.per_second
            answer: dict[str, Any] = (
                {"error": {"code": 429, "message": "slow"}} if limited else {"result": each["params"][0]}
            )
            answers.append({"jsonrpc": "2.0", "id": each["id"], **answer})
        return httpx.Response(200, json=answers if isinstance(body, list) else answers[0])


async def ask_all(batches: BatchLimitedNode, count: int = 120) -> None:
    async with RpcClient(["http://a"], transport=httpx.MockTransport(batches)) as rpc:
        requests: Sequence[tuple[str, Sequence[int]]] = [("eth_number", [number]) for number in range(count)]
        assert await rpc.batch(requests) == list(range(count))


@pytest.mark.parametrize(
    "refusal",
    [
        {
            "jsonrpc": "2.0",
            "id": None,
            "error": {"code": -32005, "message": "Number of requests exceeds max batch size"},
        },
        [{"jsonrpc": "2.0", "id": 1, "error": {"code": -32600, "message": "batch too large"}}],
        413,
    ],
)
async def test_batch_size_shrinks_to_the_nodes_limit(refusal: Any) -> None:
    batches = BatchLimitedNode(3, refusal)
    await ask_all(batches)
    refused = [size for size in batches.sizes if size > 3]
    assert refused == [50, 25, 12, 6, 5, 4]


async def test_requests_are_sent_singly_without_batch_support() -> None:
    batches = BatchLimitedNode(1, 400)
    await ask_all(batches, MAX_BATCH_SIZE)
    assert batches.sizes.count(1) == MAX_BATCH_SIZE


async def test_batch_completes_under_a_per_request_rate_limit(autojump_clock: Clock) -> None:
    batches = BatchLimitedNode(MAX_BATCH_SIZE, None, per_second=10)
    await ask_all(batches)
    assert trio.current_time() < 100


async def test_the_first_error_of_a_batch_is_raised() -> None:
    def answer(request: httpx.Request) -> httpx.Response:
        body = json.loads(request.read())
        answers = [
            {"id": each["id"], "error": {"code": 3, "message": f"reverted {each['params'][0]}"}}
            if each["params"][0] in (4, 7)
            else {"id": each["id"], "result": 1}
            for each in (body if isinstance(body, list) else [body])
        ]
        return httpx.Response(200, json=answers if isinstance(body, list) else answers[0])

    async with RpcClient(["http://a"], transport=httpx.MockTransport(answer)) as rpc:
        with pytest.raises(JsonRpcResponseError, match="reverted 4"):
            await rpc.batch([("eth_call", [number]) for number in range(9)])
