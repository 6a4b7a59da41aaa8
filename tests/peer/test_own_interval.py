"""Callable and adaptive values of `sync_interval`."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import trio

from swarmp2p import ConfigError, LearnerFailed
from swarmp2p.peer.options import BatchesPerRoundProvider, PeerOptions
from swarmp2p.testing.memory_swarm import MemorySwarm
from tests.peer.swarm_support import Counting
from tests.quick_swarm import open_quick_swarm


class ScriptedMetrics(Counting):
    """A learner that reports the given metrics in order."""

    has_stateful_evaluation = True

    def __init__(self, metrics: list[float | None]) -> None:
        super().__init__()
        self.metrics = iter(metrics)

    def evaluate(self) -> float | None:  # type: ignore[override]
        return next(self.metrics)


async def alone(swarm: MemorySwarm, learner: Counting, sync_interval: Any) -> None:
    async with swarm.peer("alice", learner, sync_interval=sync_interval) as peer:
        async for _ in peer.rounds():
            pass


@pytest.mark.integration
async def test_interval_function_is_called_each_round_and_keeps_the_full_weight(tmp_path: Path) -> None:
    learner = Counting()
    async with open_quick_swarm({"mean": np.zeros(3, np.float32)}, ["alice"], rounds=3, folder=tmp_path) as swarm:
        with trio.fail_after(30):
            await alone(swarm, learner, lambda round_: np.int64(10 * round_))
        assert swarm.chain.model.state().members[0].weight == 10
    assert learner.calls == [10, 20, 30]


@pytest.mark.integration
async def test_adaptive_interval_follows_the_validation_metric(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    learner = ScriptedMetrics([0.1, 0.2, 0.2, None, 0.1, 0.3])
    start = {"mean": np.zeros(3, np.float32)}
    async with open_quick_swarm(start, ["alice"], rounds=6, folder=tmp_path, sync_interval=8) as swarm:
        with trio.fail_after(30):
            await alone(swarm, learner, "adaptive")
    assert learner.calls == [8, 4, 2, 4, 4, 8], "no report changes nothing"
    assert caplog.text.count("evaluate() returns no metric") == 1


@pytest.mark.parametrize("wrong", [0, 2.5, None])
def test_interval_function_must_return_a_positive_integer(wrong: Any) -> None:
    with pytest.raises(LearnerFailed, match=r"In round 7, the `sync_interval` function failed\. Invalid value"):
        BatchesPerRoundProvider(lambda _: wrong, 8).batches_for_round(7, None)


def test_unknown_sync_interval_string_is_rejected() -> None:
    with pytest.raises(ConfigError, match="Invalid value for `sync_interval`: 'adaptiv'"):
        PeerOptions(learner=Counting(), weight=1, sync_interval="adaptiv")  # type: ignore[arg-type]
