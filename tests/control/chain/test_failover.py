"""Failover between RPC nodes that go down, lag, return malformed data or recover."""

from typing import Any

import httpx
import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from trio.abc import Clock

from swarmp2p.control.chain.block_numbers import REORG_CONFIRMATION_SECONDS, BlockHeightTracker
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError
from swarmp2p.control.chain.rpc import FAILBACK_TO_PREFERRED_NODE_SECONDS, RpcClient
from swarmp2p.core.errors import ChainUnreachable, WrongChain
from tests.control.chain.failover_support import Nodes, state_at
from tests.control.chain.fake_node import node


def contract(rpc: RpcClient) -> SwarmContract:
    return SwarmContract(rpc, b"\x07" * 20, b"\x01" * 32)


@pytest.mark.parametrize(
    "rubbish",
    ["banana", "0x", "0x" + "1" * 65, None, {}, [], 7.5, JsonRpcResponseError("", -32000, "Too Many Requests", b"")],
    ids=repr,
)
async def test_malformed_block_number_triggers_failover(rubbish: Any, autojump_clock: Clock) -> None:
    nodes = Nodes(a=httpx.Response(200, json={"id": 1, "result": None}) if rubbish is None else rubbish, b=7)
    async with nodes.client() as rpc:
        assert await rpc.block_number() == 7
        nodes.latest["b"] = nodes.latest["a"]
        with pytest.raises(ChainUnreachable):
            await rpc.block_number()


async def test_missing_header_triggers_failover_only_for_the_latest_block() -> None:
    missing = JsonRpcResponseError("", -32000, "header not found", b"")
    nodes = Nodes(a=missing, b=7)
    async with nodes.client() as rpc:
        assert await rpc.call("eth_call", {}, "latest") == state_at(7)
        rpc.nodes.pass_over()
        with pytest.raises(JsonRpcResponseError, match="header not found"):
            await rpc.call("eth_call", {}, "0x5")


async def test_client_fails_back_once_the_preferred_node_catches_up(autojump_clock: Clock) -> None:
    nodes = Nodes(a=None, b=9)
    async with nodes.client() as rpc:
        assert await rpc.block_number() == 9
        nodes.latest["a"] = 8
        await rpc.wait_for_block(9, 2 * FAILBACK_TO_PREFERRED_NODE_SECONDS)
        nodes.asked.clear()
        assert await rpc.block_number() == 9
        assert nodes.asked == ["b"]
        nodes.latest["a"] = 9
        await rpc.wait_for_block(9, 2 * FAILBACK_TO_PREFERRED_NODE_SECONDS)
        nodes.asked.clear()
        assert await rpc.block_number() == 9
        assert nodes.asked == ["a"]


async def test_wait_for_block_returns_early_when_the_height_drops(autojump_clock: Clock) -> None:
    nodes = Nodes(a=9)
    async with nodes.client() as rpc:
        begun = trio.current_time()
        nodes.latest["a"] = 7
        assert await rpc.wait_for_block(9, 60) == 7
        assert 0 < trio.current_time() - begun < 1


async def test_polling_slows_down_without_new_blocks(autojump_clock: Clock) -> None:
    nodes = Nodes(a=9)
    async with nodes.client() as rpc:
        await rpc.wait_for_block(9, 60)
        assert 60 < len(nodes.asked) < 80


async def test_state_does_not_regress_after_failover_to_a_lagging_node(autojump_clock: Clock) -> None:
    nodes = Nodes(a=9, b=7)
    async with nodes.client() as rpc:
        swarm = contract(rpc)
        seen = await swarm.state()
        assert seen.block_number == 9
        nodes.latest["a"] = None
        assert await swarm.state() is seen
        nodes.latest["b"] = 10
        assert (await swarm.state()).block_number == 10


async def test_failover_picks_the_node_with_the_highest_block(autojump_clock: Clock) -> None:
    nodes = Nodes(a=9, b=7, c=9)
    async with nodes.client() as rpc:
        swarm = contract(rpc)
        await swarm.state()
        nodes.latest["a"] = None
        assert (await swarm.state()).block_number == 9
        nodes.asked.clear()
        await rpc.block_number()
        assert nodes.asked == ["c"]


async def test_lower_block_is_accepted_as_a_reorg_if_it_persists(autojump_clock: Clock) -> None:
    nodes = Nodes(a=9)
    async with nodes.client() as rpc:
        swarm = contract(rpc)
        seen = await swarm.state()
        nodes.latest["a"] = 7
        begun = trio.current_time()
        while await swarm.state() is seen:
            await rpc.wait_for_block(9, 5)
        assert (await swarm.state()).block_number == 7
        assert REORG_CONFIRMATION_SECONDS <= trio.current_time() - begun < REORG_CONFIRMATION_SECONDS + 1


async def test_node_that_lacks_the_contract_is_skipped(autojump_clock: Clock) -> None:
    nodes = Nodes(a=7, b=7)

    def answers(host: str, body: dict[str, Any]) -> Any:
        return "0x" if (host, body["method"]) == ("a", "eth_call") else nodes(host, body)

    async with RpcClient(["http://a", "http://b"], transport=node(answers)) as rpc:
        swarm = contract(rpc)
        with pytest.raises(WrongChain):
            await swarm.state()
        assert (await swarm.state()).block_number == 7


@given(st.lists(st.tuples(st.integers(0, 20), st.floats(0, 2))))
def test_tracked_height_drops_only_after_the_reorg_delay(steps: list[tuple[int, float]]) -> None:
    heights, now, last, lower_for = BlockHeightTracker(), 0.0, 0, 0.0
    for number, passed in steps:
        now += passed
        lower_for = lower_for + passed
        believed = heights.accept(number, now)
        assert believed or number < last
        if number >= last:
            assert believed
        elif believed:
            assert lower_for >= REORG_CONFIRMATION_SECONDS
        if believed:
            last, lower_for = number, 0.0
