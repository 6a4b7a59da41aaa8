"""Aggregation weights that change between rounds."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import trio

from swarmp2p import LearnerFailed
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.core.contract_events import Updated
from swarmp2p.peer.options import AggregationWeightProvider, require_weight_within_limit
from swarmp2p.testing.memory_swarm import MemorySwarm
from tests.peer.swarm_support import Average
from tests.quick_swarm import open_quick_swarm


async def weights_of(swarm: MemorySwarm, name: str, weight: Any) -> list[int]:
    """Run the swarm's only member and return the weights that it submitted."""
    with unwrapped():
        async with swarm.peer(name, Average(1.0), weight=weight) as peer:
            async for _ in peer.rounds():
                pass
    return [record.weight for record in swarm.chain.evidence().records if isinstance(record, Updated)]


@pytest.mark.integration
async def test_weight_function_is_called_per_update_and_refused_above_the_invitation(tmp_path: Path) -> None:
    grows = iter([4, np.int64(9), 10, 11])
    async with open_quick_swarm({"mean": np.zeros(3, np.float32)}, ["alice"], rounds=4, folder=tmp_path) as swarm:
        swarm.max_weight = 10
        with trio.fail_after(30), pytest.raises(LearnerFailed, match="weight 11 exceeds the maximum of 10"):
            await weights_of(swarm, "alice", lambda: next(grows))
        assert [each.weight for each in swarm.chain.evidence().records if isinstance(each, Updated)] == [4, 9, 10]


def test_a_scripts_weight_is_not_refused_because_of_its_rounding() -> None:
    assert require_weight_within_limit(1300, 1260, is_rounded=True) == 1260
    with pytest.raises(LearnerFailed, match="weight 1300 exceeds the maximum of 1240"):
        require_weight_within_limit(1300, 1240, is_rounded=True)


@pytest.mark.integration
async def test_invitation_with_a_higher_limit_is_redeemed_at_startup(tmp_path: Path) -> None:
    async with open_quick_swarm({"mean": np.zeros(3, np.float32)}, ["alice"], rounds=2, folder=tmp_path) as swarm:
        swarm.max_weight = 10
        with trio.fail_after(30):
            async with swarm.peer("alice", Average(1.0), weight=5) as peer:
                await peer.wait_for_round(0)
            swarm.max_weight = 100
            assert (await weights_of(swarm, "alice", lambda: 70))[-1] == 70


@pytest.mark.integration
@pytest.mark.parametrize("wrong", [-1, 2.5, None, "ten"])
async def test_invalid_weight_function_result_stops_the_peer(tmp_path: Path, wrong: Any) -> None:
    with pytest.raises(LearnerFailed, match=r"The `weight` function failed\. Invalid value .*number of local samples"):
        AggregationWeightProvider(lambda: wrong).next_weight()
    async with open_quick_swarm({"mean": np.zeros(3, np.float32)}, ["alice"], rounds=1, folder=tmp_path) as swarm:
        with trio.fail_after(30), pytest.raises(LearnerFailed):
            await weights_of(swarm, "alice", lambda: wrong)


def test_weight_function_exception_is_wrapped_in_learner_failed() -> None:
    with pytest.raises(LearnerFailed, match="The `weight` function raised TypeError") as caught:
        AggregationWeightProvider(len).next_weight()  # type: ignore[arg-type]
    assert isinstance(caught.value.__cause__, TypeError)
