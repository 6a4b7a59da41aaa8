"""Reading a swarm's event history from an embedded chain."""

from pathlib import Path
from typing import Any

import pytest

from swarmp2p.common.identity import keccak256
from swarmp2p.control.chain.history import read_swarm_contract_events
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.core.contract_events import EnrolCall, Enrolled, FinalizeCall, Merged, Opened, Sealed, Updated
from swarmp2p.core.errors import WrongChain
from swarmp2p.core.types import ValidationReportFlag
from tests.control.chain.swarm_on_chain import FAR, MERGED, NOW, SLICES, one_round, swarm

pytestmark = pytest.mark.integration

NO_REPORT = ValidationReportFlag(0)


class LimitedNode:
    """A node that limits the block range of log queries, or has pruned transactions."""

    def __init__(self, rpc: RpcClient, blocks: int, forgets: str = "") -> None:
        self._rpc, self._blocks, self._forgets = rpc, blocks, forgets
        self.asked = 0
        self.blocks_at_once = 10**9

    async def call(self, method: str, *params: Any) -> Any:
        if method != "eth_getLogs":
            return await self._rpc.call(method, *params)
        self.asked += 1
        self.first = int(params[0]["fromBlock"], 16)
        if int(params[0]["toBlock"], 16) - int(params[0]["fromBlock"], 16) >= self._blocks:
            raise JsonRpcResponseError(method, -32005, "query exceeds max block range", b"")
        return await self._rpc.call(method, *params)

    async def batch(self, requests: Any) -> list[Any]:
        answers = await self._rpc.batch(requests)
        return [None if method == self._forgets else a for (method, _), a in zip(requests, answers, strict=True)]


@pytest.mark.parametrize("version", [1, 2])
async def test_events_of_a_round_are_read_and_decoded(tmp_path: Path, version: int) -> None:
    async with swarm(tmp_path, k_max=2, contracts=version) as made:
        last = await one_round(made)
        records = await read_swarm_contract_events(made.rpc, made.address, last)
        first, second = (key.address for key in made.keys)
        sealed = next(each for each in records if isinstance(each, Sealed))
        merged = next(each for each in records if isinstance(each, Merged))
        timed = [each for each in records if isinstance(each, Opened | Enrolled | Updated)]
        times = [each.block_timestamp for each in timed]
        invited = [each.call for each in timed if isinstance(each, Enrolled)]
        assert records == (
            Opened(1, made.config.genesis, 0, 2, times[0]),
            Enrolled(first, 0, 1000, FAR, 0, times[1], invited[0]),
            Enrolled(second, 1, 1000, FAR, 0, times[2], invited[1]),
            Updated(1, first, 0, b"\x01" * 32, 5, NO_REPORT, times[3]),
            Updated(1, second, 1, b"\x02" * 32, 6, NO_REPORT, times[4]),
            Sealed(1, sealed.inputs, 3, 2, times[4]),
            Merged(1, MERGED, 3, 0, 0, last, merged.block_timestamp, merged.call),
            Opened(2, MERGED, 3, 2, merged.block_timestamp),
        )
        assert NOW <= times[0] <= times[1] <= times[4] <= merged.block_timestamp
        for key, call in zip(made.keys, invited, strict=True):
            assert isinstance(call, EnrolCall)
            assert (call.sender, call.invite.invitee, call.invite.max_weight) == (key.address, key.address, 1000)
        assert merged.block_timestamp >= NOW
        assert isinstance(merged.call, FinalizeCall)
        assert (merged.call.round, merged.call.merged, merged.call.slices) == (1, MERGED, SLICES)
        assert [mask for mask, _ in merged.call.signatures] == [3, 3]
        assert all(len(signature) == 65 for _, signature in merged.call.signatures)

        sparing = LimitedNode(made.rpc, 2)
        assert await read_swarm_contract_events(sparing, made.address, last) == records  # type: ignore[arg-type]
        assert sparing.asked > last // 2
        with pytest.raises(JsonRpcResponseError):
            await read_swarm_contract_events(LimitedNode(made.rpc, 0), made.address, last)  # type: ignore[arg-type]
        with pytest.raises(WrongChain, match="no longer has the block or transaction"):
            await read_swarm_contract_events(LimitedNode(made.rpc, 99, "eth_getTransactionByHash"), made.address, last)  # type: ignore[arg-type]
        opened = await made.rpc.call("eth_getTransactionReceipt", "0x" + made.transaction.hex())
        sparing = LimitedNode(made.rpc, 99)
        assert await read_swarm_contract_events(sparing, made.address, last, made.transaction) == records  # type: ignore[arg-type]
        assert sparing.first == int(opened["blockNumber"], 16) > 0
        elsewhere = keccak256(b"another contract")[:20]
        assert await read_swarm_contract_events(made.rpc, elsewhere, last) == ()
