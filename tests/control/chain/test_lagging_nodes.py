"""A provider's node that lags for a moment does not make later log queries small."""

import random
import time

import pytest

from swarmp2p.control.chain.history import read_logs
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError
from swarmp2p.control.chain.rpc import RpcClient
from tests.control.chain.fake_node import node

BEYOND_HEAD = "block range extends beyond current head block"


class Provider:
    """Several nodes behind one URL. `refuse` gets a log query's number of blocks, and may return an error's message."""

    def __init__(self, refuse):
        self.refuse = refuse
        self.head = 50_000
        self.queries = 0

    def answer(self, _, body):
        if body["method"] == "eth_blockNumber":
            return hex(self.head)
        self.queries += 1
        first, last = (int(body["params"][0][name], 16) for name in ("fromBlock", "toBlock"))
        message = self.refuse(last + 1 - first)
        return JsonRpcResponseError("", -32602, message, b"") if message else []

    async def count_queries(self, rpc, blocks):
        before = self.queries
        await read_logs(rpc, bytes(20), [bytes(32)], self.head + 1 - blocks, self.head)
        return self.queries - before


async def test_a_node_that_often_lags_costs_only_the_repeated_queries(autojump_clock):
    chance = random.Random(0)
    provider = Provider(lambda _: chance.random() < 0.1 and BEYOND_HEAD)
    async with RpcClient(["http://a"], transport=node(provider.answer)) as rpc:
        for _ in range(200):
            provider.head += 2
            await provider.count_queries(rpc, 2)
        assert 200 < provider.queries < 240
        provider.refuse = lambda _: None
        assert await provider.count_queries(rpc, 1800) == 1


@pytest.mark.parametrize(
    ("message", "first_scan"), [("query exceeds the limit of 500 blocks", 5), ("invalid params", 12)]
)
async def test_a_real_limit_is_kept_for_a_while_and_then_tried_again(autojump_clock, monkeypatch, message, first_scan):
    provider = Provider(lambda blocks: blocks > 500 and message)
    monkeypatch.setattr(time, "monotonic", lambda: 0.0)
    async with RpcClient(["http://a"], transport=node(provider.answer)) as rpc:
        assert await provider.count_queries(rpc, 1800) == first_scan
        provider.refuse = lambda _: None
        assert await provider.count_queries(rpc, 1800) == 4
        monkeypatch.setattr(time, "monotonic", lambda: 600.0)
        assert await provider.count_queries(rpc, 1800) == 1
