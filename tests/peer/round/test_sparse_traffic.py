"""Tests of whole swarms with `wire=topk`, which sends updates and merged models sparsely."""

import math
from collections import defaultdict
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import trio

from swarmp2p import simulate
from swarmp2p.common.home import Home
from swarmp2p.control.admin.founding import complete_draft_manifest, store_initial_model_and_terms_file
from swarmp2p.core.config import PeerSettings
from swarmp2p.core.errors import ConfigError
from swarmp2p.dataplane.content.exchange.client import ChunkDownloadScheduler
from swarmp2p.ml.merge.tensors import write_weights
from swarmp2p.peer.round.transactions import TransactionSender
from swarmp2p.peer.transfer import prefetch
from swarmp2p.testing.local_swarm import local_draft
from tests.long_runs import long_cases
from tests.quick_swarm import open_quick_swarm

NAMES = ("alice", "bob", "carol", "dave")
RULE, ROUNDS = "weighted_mean;wire=topk", 2
INITIAL = {"w": np.random.default_rng(0).normal(size=(8, 65_500)).astype(np.float32)}
"""A model of eight chunks."""
PATIENT = PeerSettings(
    leader_timeout=60.0, fetch_timeout=30.0, slack=30.0, stagger=0.2, announce_interval=0.5, linger=60.0
)
"""Timeouts with which no member takes over another's slice on a busy machine."""


class RandomWalk:
    """A learner whose changes are unrelated to those of the other members, so that sparse updates hardly overlap."""

    weight = 10

    def __init__(self, member: int) -> None:
        self._rng, self.weights = np.random.default_rng(1 + member), dict(INITIAL)

    def train(self, interval: int) -> None:
        self.weights = {"w": self.weights["w"] + 0.01 * self._rng.standard_normal(INITIAL["w"].shape, np.float32)}

    def evaluate(self) -> float:
        return float(np.mean(self.weights["w"] != INITIAL["w"]))  # The last model is the best one.

    def get_weights(self) -> dict[str, Any]:
        return self.weights

    def set_weights(self, weights: Any) -> None:
        self.weights = {"w": np.array(weights["w"])}


@pytest.fixture
def no_hedged_requests(monkeypatch):
    monkeypatch.setattr(ChunkDownloadScheduler, "_pick_overdue", lambda *_: [])


@pytest.fixture
def uninterrupted_downloads(monkeypatch, no_hedged_requests):
    """Make the traffic independent of scheduling.

    A member requests chunks again if they are overdue, or if the round ends while they are in flight. The test's model
    fits into one request, so either event would count it twice.
    """
    finalize = TransactionSender.finalize
    holders, held_by_all = defaultdict(set), defaultdict(trio.Event)

    async def finalize_after_downloads(self, action):
        current = self._ctx.store.sealed_round(action.round)
        while not all(current.has_slice(action.excluded, *each) for each in enumerate(action.slices)):
            await self._ctx.wait_for_change()
        holders[action.round].add(self._ctx.store.me)
        if len(holders[action.round]) == len(NAMES):
            held_by_all[action.round].set()
        await held_by_all[action.round].wait()
        await finalize(self, action)

    monkeypatch.setattr(TransactionSender, "finalize", finalize_after_downloads)
    monkeypatch.setattr(prefetch, "DOWNLOAD_STALL_TIMEOUT", math.inf)


@pytest.mark.integration
@pytest.mark.usefixtures("uninterrupted_downloads")
@pytest.mark.parametrize("leaders", [16, *long_cases([1])])
async def test_no_member_receives_more_than_four_percent_of_the_model(tmp_path: Path, leaders: int) -> None:
    learners, received = {name: RandomWalk(member) for member, name in enumerate(NAMES)}, dict[str, int]()
    async with open_quick_swarm(
        INITIAL,
        NAMES,
        rounds=ROUNDS,
        folder=tmp_path,
        real_layers=True,
        settings=PATIENT,
        rule=RULE,
        k_max=leaders,
        min_updates=4,
    ) as swarm:
        assert swarm.manifest.f == 1

        async def run_member(name: str) -> None:
            with Home.open(tmp_path / name) as home:  # The download of the initial model belongs to no round.
                store_initial_model_and_terms_file(
                    home, swarm.manifest, swarm.manifest.digest, tmp_path / "genesis.safetensors"
                )
            async with swarm.peer(name, learners[name]) as peer:
                async for _ in peer.rounds():
                    pass
                received[name] = peer.status().received

        async with trio.open_nursery() as nursery:
            for name in NAMES:
                nursery.start_soon(run_member, name)
    shares = {name: size / ROUNDS / INITIAL["w"].nbytes for name, size in received.items()}
    assert all(0.025 < share <= 0.04 for share in shares.values()), shares
    assert len({learner.weights["w"].tobytes() for learner in learners.values()}) == 1
    assert 0.12 < np.mean(learners["alice"].weights["w"] != INITIAL["w"]) <= ROUNDS * len(NAMES) / 32 + 0.01

    history = simulate(RandomWalk, members=len(NAMES), rule=RULE, rounds=ROUNDS, sync_interval=1, metric="accuracy")
    assert np.mean([each.bytes for each in history.rounds]) == pytest.approx(
        np.mean([*received.values()]) / ROUNDS, rel=0.05
    )


@pytest.mark.integration
@pytest.mark.usefixtures("no_hedged_requests")
@pytest.mark.parametrize(("wire", "max_share"), [("topk", 0.04), ("int4", 0.14)])
async def test_a_member_that_missed_the_merge_receives_only_the_difference(tmp_path, wire, max_share):
    options = {"real_layers": True, "rule": f"weighted_mean;wire={wire}", "min_updates": 2, "collect_timeout": 2}
    options["grace"] = 1  # Carol stays away, so the round waits for this long.
    async with (
        open_quick_swarm(INITIAL, NAMES[:3], rounds=1, folder=tmp_path, **options) as swarm,
        swarm.peer("alice", RandomWalk(0)) as alice,
    ):
        async with swarm.peer("carol", None) as carol:
            while carol._ctx.view.member(carol._ctx.store.me) is None or not carol._ctx.store.held:
                await carol._ctx.wait_for_change()
        async with swarm.peer("bob", RandomWalk(1)):
            await alice.wait_for_round(0)
            async with swarm.peer("carol", None) as carol:
                await carol.wait_for_round(0)
                assert carol.head == alice.head
                assert 0 < carol.status().received <= max_share * INITIAL["w"].nbytes


@pytest.mark.parametrize("rule", ["coordinate_median", "trimmed_mean"])
def test_rules_that_would_discard_sparse_updates_are_refused(tmp_path: Path, rule: str) -> None:
    write_weights({"w": np.zeros(4, np.float32)}, tmp_path / "model")
    draft = local_draft((bytes(20),), 5, 3, ("memory:",), rule=f"{rule};wire=topk", min_updates=5)
    with pytest.raises(ConfigError, match=f"{rule} cannot be used with wire=topk"):
        complete_draft_manifest(draft, tmp_path / "model")
    with pytest.raises(ConfigError, match=f"{rule} cannot be used with wire=topk"):
        simulate(RandomWalk, members=5, rule=draft.rule, rounds=1, sync_interval=1, metric="accuracy")
