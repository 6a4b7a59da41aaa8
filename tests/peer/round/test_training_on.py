"""Training that overlaps with the merge, and whose progress is added to the merged model."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import trio
from safetensors.numpy import load_file

from swarmp2p.control.chain.interface import Receipt
from swarmp2p.core.errors import ConfigError
from swarmp2p.peer.round.apply import DuringMergeTrainer
from swarmp2p.peer.state.downloads import Downloads
from swarmp2p.testing.fake_control_plane import InMemorySwarmContractClient
from swarmp2p.testing.memory_swarm import SHORT_TIMEOUT_PEER_SETTINGS, run_all
from tests.peer.round.training_on_support import INTERVAL, ROUNDS, Steady, start
from tests.quick_swarm import open_quick_swarm

pytestmark = pytest.mark.integration

SEED = 20_261_221
NAMES = ("alice", "bob", "carol")
OVERLAPPING = replace(SHORT_TIMEOUT_PEER_SETTINGS, overlap=True)


@pytest.mark.parametrize("rule", ["weighted_mean", "weighted_mean;wire=int8;down=plain"])
async def test_no_batch_is_lost_or_counts_twice(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rule: str) -> None:
    """Each round except the last is delayed until all members have trained half of the next interval."""
    learners = {name: Steady(3 * number) for number, name in enumerate(NAMES, 1)}
    finalize = InMemorySwarmContractClient.finalize

    async def held_back(control: InMemorySwarmContractClient, round_: int, *arguments: Any) -> Receipt:
        if round_ < ROUNDS:
            for learner in learners.values():
                assert await trio.to_thread.run_sync(learner.ahead[round_ - 1].wait, 60)
        return await finalize(control, round_, *arguments)

    monkeypatch.setattr(InMemorySwarmContractClient, "finalize", held_back)
    async with open_quick_swarm(
        start(), NAMES, rounds=ROUNDS, folder=tmp_path, seed=SEED, settings=OVERLAPPING, sync_interval=INTERVAL,
        rule=rule, grace=60, min_updates=3,
    ) as swarm:  # fmt: skip
        with trio.fail_after(120):
            await run_all(swarm, learners)
        swarm.stores["alice"].export(swarm.chain.model.state().head, tmp_path / "head.safetensors")
    head = load_file(tmp_path / "head.safetensors")
    np.testing.assert_allclose(head["matrix"], ROUNDS * INTERVAL * 6, rtol=1e-6)  # 6: the mean of 3, 6 and 9
    for learner in learners.values():
        assert learner.trained == ROUNDS * INTERVAL
        for name, value in learner.weights.items():
            np.testing.assert_array_equal(value, head[name])


@pytest.mark.parametrize(
    ("overlap", "apply", "slow", "trains_on"),
    [
        (None, "replace", True, True), (None, "replace", False, False), (None, "elastic", True, False),
        (False, "replace", True, False), (True, "replace", False, True),
    ],
)  # fmt: skip
async def test_overlap_defaults_to_on_for_slow_links(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, overlap: bool | None, apply: str, slow: bool, trains_on: bool
) -> None:
    chosen, choose = list[bool](), DuringMergeTrainer.decide_overlap
    monkeypatch.setattr(Downloads, "slow_links", slow)
    monkeypatch.setattr(DuringMergeTrainer, "decide_overlap", lambda on: chosen.append(choose(on)) or chosen[-1])
    learners = {name: Steady(3) for name in NAMES[:2]}
    async with open_quick_swarm(
        start(), NAMES[:2], rounds=ROUNDS, folder=tmp_path, seed=SEED,
        settings=replace(SHORT_TIMEOUT_PEER_SETTINGS, overlap=overlap),
        sync_interval=INTERVAL, apply=apply, grace=60, min_updates=2,
    ) as swarm:  # fmt: skip
        with trio.fail_after(120):
            await run_all(swarm, learners)
    assert set(chosen) == {trains_on}
    assert [learner.trained for learner in learners.values()] == [ROUNDS * INTERVAL] * 2


async def test_elastic_averaging_cannot_be_combined_with_overlap(tmp_path: Path) -> None:
    async with open_quick_swarm(
        start(), NAMES[:2], rounds=1, folder=tmp_path, settings=OVERLAPPING, apply="elastic;alpha=0.5"
    ) as swarm:
        with pytest.raises(ConfigError, match="overlap") as caught:
            async with swarm.peer("alice", Steady(1)):
                pass
        assert "overlap = false" in caught.value.hint
