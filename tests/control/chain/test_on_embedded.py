"""Clients avoid redundant requests to the embedded chain, which serves all members."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import httpx
import pytest
import trio

from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.core.chain_view import View
from swarmp2p.core.errors import TransactionFailed
from swarmp2p.core.types import NO_DIGEST, Phase, ValidationReportFlag
from tests.control.chain.fake_node import node
from tests.control.chain.swarm_on_chain import Swarm, swarm

pytestmark = pytest.mark.integration

MODEL = b"\x07" * 32


class RecordingTransport(httpx.AsyncBaseTransport):
    """Records the methods of each request."""

    def __init__(self) -> None:
        self._real = httpx.AsyncHTTPTransport(trust_env=False)
        self.asked: list[list[str]] = []

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        body = json.loads(b"".join([part async for part in request.stream]))  # type: ignore[union-attr]
        self.asked.append([each["method"] for each in (body if isinstance(body, list) else [body])])
        return await self._real.handle_async_request(httpx.Request("POST", request.url, json=body))

    async def aclose(self) -> None:
        await self._real.aclose()


@asynccontextmanager
async def recorded_swarm(folder: Path, members: int = 2) -> AsyncIterator[tuple[Swarm, RecordingTransport]]:
    """A swarm with enrolled members, and the transport that records its requests."""
    transport = RecordingTransport()
    async with swarm(folder, members) as made, RpcClient(made.rpc.urls, transport=transport) as rpc:
        there = replace(made, rpc=rpc)
        for member in range(members):
            await there.enrol(member, there.contract(member))
        yield there, transport


@pytest.mark.parametrize("embedded", [True, False], ids=["by the long poll", "by logs"])
async def test_large_swarm_does_not_reread_state_after_every_update(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, embedded: bool
) -> None:
    monkeypatch.setattr("swarmp2p.core.swarm_size.MAX_FULLY_CONNECTED_MEMBERS", 3)
    async with recorded_swarm(tmp_path, 4) as (s, transport):
        contract = s.contract(0)
        await contract.wait_for_change(await contract.state(), 0.01)
        s.rpc._supports_long_poll, s.rpc._poll_interval, contract._grace = embedded, 0.01, 10_000
        waits = ["swarm_waitForBlock", "eth_call"] if embedded else ["eth_blockNumber"]

        async def next_view(*submitting: int, lag: float) -> View:
            monkeypatch.setattr("swarmp2p.control.chain.contract.MAX_STATE_LAG_SECONDS_PER_MEMBER", lag)
            views = [await contract.state()]

            async def wait() -> None:
                views.append(await contract.wait_for_change(views[0], 1000))

            transport.asked.clear()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(wait)
                while waits not in transport.asked:
                    await trio.sleep(0.01)
                for member in submitting:
                    await s.contract(member).submit_update(1, MODEL, 1, 0, ValidationReportFlag(0))
            return views[1]

        assert (await next_view(1, lag=0.01)).count == 1, "a little later"
        assert (await next_view(2, 3, 0, lag=1000)).phase is Phase.MERGING, "not after each update"
        assert (["eth_getLogs"] in transport.asked) != embedded


async def test_large_responses_are_compressed_if_the_client_accepts_gzip(tmp_path: Path) -> None:
    async with swarm(tmp_path) as s, httpx.AsyncClient(trust_env=False) as client:
        asked = {"id": 1, "method": "eth_getCode", "params": ["0x" + s.address.hex(), "latest"]}
        plain, packed = [
            await client.post(s.rpc.urls[0], json=asked, headers={"accept-encoding": accepted})
            for accepted in ("identity", "br, gzip")
        ]
        assert packed.json() == plain.json()
        assert 2 * packed.num_bytes_downloaded < plain.num_bytes_downloaded


async def test_state_read_is_batched_with_the_long_poll(tmp_path: Path) -> None:
    async with recorded_swarm(tmp_path) as (s, transport):
        contract, other = s.contract(0), s.contract(1)
        await other.state()
        view = await contract.wait_for_change(await contract.state(), 0.05)
        transport.asked.clear()
        changed: list[Any] = []

        async def wait() -> None:
            changed.append(await contract.wait_for_change(view, 30))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait)
            await other.submit_update(1, MODEL, 1, 0, ValidationReportFlag(0))
        assert changed[0].submitted.bit_count() == 1
        waits = [methods for methods in transport.asked if "swarm_waitForBlock" in methods]
        assert waits == [["swarm_waitForBlock", "eth_call"]]
        assert ["eth_call"] not in transport.asked


async def test_gas_estimate_is_kept_if_the_receipt_is_not_awaited(tmp_path: Path, monkeypatch) -> None:
    async with recorded_swarm(tmp_path) as (s, transport):
        first, second = (s.contract(member) for member in range(2))
        await s.rpc.wait_for_block(0, 1)
        before = await first.state()

        async def see_the_effect_first(*_: object) -> None:
            await first.wait_for_change(before, 30)
            scope.cancel()
            await trio.sleep_forever()

        with monkeypatch.context() as patched, trio.CancelScope() as scope:
            patched.setattr(first.sender, "_wait_for_success", see_the_effect_first)
            await first.submit_update(1, MODEL, 1, 0, ValidationReportFlag(0))
        await second.submit_update(1, MODEL, 1, 0, ValidationReportFlag(0))
        await second.finalize(1, 0, NO_DIGEST, [], s.attest(await second.state(), NO_DIGEST, [], [0, 1]))
        transport.asked.clear()
        await first.submit_update(2, MODEL, 1, 0, ValidationReportFlag(0))
        assert ["eth_estimateGas"] not in transport.asked


async def test_gas_estimate_is_cached_until_a_failure(tmp_path: Path) -> None:
    async with recorded_swarm(tmp_path) as (s, transport):
        contracts = [s.contract(member) for member in range(2)]
        await s.rpc.wait_for_block(0, 1)

        def estimates() -> int:
            count = transport.asked.count(["eth_estimateGas"])
            transport.asked.clear()
            return count

        estimates()
        for round_ in (1, 2):
            for contract in contracts:
                await contract.submit_update(round_, MODEL, 1, 0, ValidationReportFlag(0))
            assert estimates() == (2 if round_ == 1 else 0)
            view = await contracts[0].state()
            await contracts[0].finalize(round_, 0, NO_DIGEST, [], s.attest(view, NO_DIGEST, [], [0, 1]))
            assert estimates() == (1 if round_ == 1 else 0)
        with pytest.raises(TransactionFailed, match="WrongRound"):
            await contracts[0].submit_update(2, MODEL, 1, 0, ValidationReportFlag(0))
        assert estimates() == 0
        await contracts[0].submit_update(3, MODEL, 1, 0, ValidationReportFlag(0))
        assert estimates() == 1


async def test_call_at_next_block_is_skipped_on_other_nodes() -> None:
    async with RpcClient(["http://a"], transport=node(lambda host, body: "0x7")) as rpc:
        assert await rpc.call_at_next_block(5, 1, "eth_call") is None
        assert not rpc.has_swarm_methods


async def test_idle_client_only_waits_for_the_next_block(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmp2p.control.chain.rpc.MAX_LONG_POLL_SECONDS", 0.01)
    async with recorded_swarm(tmp_path) as (s, transport):
        block = await s.rpc.block_number()
        transport.asked.clear()
        await s.rpc.wait_while_idle(block, lambda: len(transport.asked) < 3)
        assert transport.asked == 3 * [["swarm_waitForBlock"]]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(s.rpc.wait_while_idle, block, lambda: True)
            await s.contract(1).submit_update(1, MODEL, 1, 0, ValidationReportFlag(0))
