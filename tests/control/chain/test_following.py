"""Incremental reading of a swarm's events, also across reorgs."""

from pathlib import Path
from typing import Any

import pytest

from swarmp2p.control.chain import history
from swarmp2p.control.chain.history import IncrementalEventReader, read_swarm_contract_events
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.core.contract_events import Merged, Updated
from swarmp2p.core.types import ValidationReportFlag
from tests.control.chain.swarm_on_chain import one_round, swarm

pytestmark = pytest.mark.integration


class ReorgNode:
    """Simulates a reorg by dropping all events from block `rewritten_from` on.

    Attributes:
        asked: first blocks of the logs that it was asked for.
        timeless: omit `blockTimestamp` from logs, as older nodes do.
    """

    def __init__(self, rpc: RpcClient, *, timeless: bool = False) -> None:
        self._rpc, self.blocks_at_once, self.timeless = rpc, 10**9, timeless
        self.asked: list[int] = []
        self.times_asked = 0
        self.rewritten_from = 10**9

    async def call(self, method: str, *params: Any) -> Any:
        answer = await self._rpc.call(method, *params)
        if method != "eth_getLogs":
            return answer
        self.asked.append(int(params[0]["fromBlock"], 16))
        logs = [log for log in answer if int(log["blockNumber"], 16) < self.rewritten_from]
        return (
            [{name: log[name] for name in log if name != "blockTimestamp"} for log in logs] if self.timeless else logs
        )

    async def batch(self, requests: Any) -> list[Any]:
        self.times_asked += sum(method == "eth_getBlockByNumber" for method, _ in requests)
        return await self._rpc.batch(requests)


async def test_each_event_is_read_once(tmp_path: Path) -> None:
    async with swarm(tmp_path, k_max=2) as made:
        last = await one_round(made)
        node = ReorgNode(made.rpc)
        reader = IncrementalEventReader(node, made.address)  # type: ignore[arg-type]
        for block in range(1, last + 1):
            await reader.read_up_to(block)
        whole = await read_swarm_contract_events(made.rpc, made.address, last)
        assert reader.records == list(whole)
        assert node.asked == sorted(node.asked)
        assert node.times_asked == 0, "the logs tell"
        await reader.read_up_to(last)
        assert len(reader.records) == len(whole)

        receipt = await made.contract(0).submit_update(2, b"\x05" * 32, 5, -1_500_000, ValidationReportFlag.HAS_REPORT)
        await reader.read_up_to(receipt.block_number)
        newest = reader.records[-1]
        assert isinstance(newest, Updated)
        assert (newest.metric, newest.flags, len(reader.records)) == (
            -1_500_000,
            ValidationReportFlag.HAS_REPORT,
            len(whole) + 1,
        )
        assert reader.beginnings == 1


async def test_reader_restarts_after_a_reorg(tmp_path: Path) -> None:
    async with swarm(tmp_path, k_max=2) as made:
        last = await one_round(made)
        node = ReorgNode(made.rpc)
        reader = IncrementalEventReader(node, made.address)  # type: ignore[arg-type]
        await reader.read_up_to(last)
        assert any(isinstance(record, Merged) for record in reader.records)
        node.rewritten_from = last
        await reader.read_up_to(last)
        assert reader.beginnings == 2
        assert not any(isinstance(record, Merged) for record in reader.records)
        known = list(reader.records)
        await reader.read_up_to(last - 3)  # the chain is shorter than it was
        assert reader.beginnings == 3
        assert reader.records == known[: len(reader.records)]


async def test_timestamp_lookups_are_limited_when_logs_lack_timestamps(tmp_path: Path, monkeypatch: Any) -> None:
    async with swarm(tmp_path, k_max=2) as made:
        last = await one_round(made)
        node = ReorgNode(made.rpc, timeless=True)
        reader = IncrementalEventReader(node, made.address)  # type: ignore[arg-type]
        await reader.read_up_to(last)
        whole = list(await read_swarm_contract_events(made.rpc, made.address, last))
        assert reader.records == whole

        monkeypatch.setattr(history, "MAX_BLOCK_TIMESTAMP_LOOKUPS", 1)
        reader = IncrementalEventReader(node, made.address)  # type: ignore[arg-type]
        await reader.read_up_to(last)
        updates = [record.block_timestamp for record in reader.records if isinstance(record, Updated)]
        assert updates[0] == 0
        assert [r for r in reader.records if not isinstance(r, Updated)] == [
            r for r in whole if not isinstance(r, Updated)
        ]
