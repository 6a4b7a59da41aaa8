"""Whole swarms whose merge plan departs from the contract's election. Loopback is not measured, so rates are injected."""

from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import numpy as np
import pytest
import trio

from swarmp2p.control.terms.roster import Roster
from swarmp2p.core.capacity import Capacity
from swarmp2p.core.config import PeerSettings
from swarmp2p.core.types import CHUNK_SIZE, Address, Digest
from swarmp2p.dataplane.content.exchange import Fetcher
from swarmp2p.peer.notices.capacity_exchange import CapacityMeter
from swarmp2p.peer.round.merge import ModelSliceMerger
from swarmp2p.peer.state.model_files import in_progress_merge_slice_id
from swarmp2p.peer.swarm_peer import SwarmPeer
from swarmp2p.peer.transfer.prefetch import ModelSliceStreamer
from swarmp2p.testing.local_swarm import LOCAL_SETTINGS
from swarmp2p.testing.memory_swarm import MemorySwarm
from tests.peer.swarm_support import Average
from tests.quick_swarm import open_quick_swarm

pytestmark = [
    pytest.mark.integration,
    # py-libp2p leaves sockets and streams of an ended host to the garbage collector
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

NAMES = ("ann", "bob", "cy", "dee")
SIZE = 8 * CHUNK_SIZE // 4
ROUNDS = 3
HUB = {"ann": 20, "bob": 30, "cy": 20, "dee": 20}
ONE_SLOW = {"ann": 22, "bob": 22, "cy": 22, "dee": 18}
NO_FAILOVER = replace(LOCAL_SETTINGS, leader_timeout=3600.0, fetch_timeout=60.0)


class SimulatedCrash(Exception):
    """Ends a peer as if its process had been killed."""


class Noisy(Average):
    """Moves toward its own random vector, so that no two chunks are equal and none can be compressed much."""

    def __init__(self, name: str) -> None:
        super().__init__(0.0, SIZE)
        self._target = np.random.default_rng(NAMES.index(name)).uniform(-1, 1, SIZE).astype(np.float32)

    def train(self, interval: int) -> None:
        self.mean = (self.mean + self._target) / np.float32(2)

    def get_weights(self) -> Mapping[str, Any]:
        return {"mean": self.mean.copy()}


@dataclass
class Run:
    """A swarm of `NAMES` in which every round needs every update, and what its members did."""

    swarm: MemorySwarm
    only_training: Collection[str]
    peers: dict[str, SwarmPeer] = field(default_factory=dict)
    heads: dict[str, str] = field(default_factory=dict)
    claimed: defaultdict[int, Counter[str]] = field(default_factory=lambda: defaultdict(Counter))
    """The number of slices that each member claimed, by round."""
    later_bytes: Counter[Address] = field(default_factory=Counter)
    """The bytes that each member sent to the others after their first round."""

    async def run_member(self, name: str, crashes: Callable[[str, str, int], bool]) -> None:
        def on_step(step: str, round_: int, rank: int | None) -> None:
            if crashes(name, step, round_):
                raise SimulatedCrash
            self.claimed[round_][name] += step == "claim"

        settings = replace(self.swarm.manifest.settings, merge=name not in self.only_training)
        try:
            async with self.swarm.peer(
                name, Noisy(name) if name in NAMES else None, on_step=on_step, settings=settings
            ) as peer:
                self.peers[name] = peer
                received = peer._ctx.fetcher.received
                after_first_round = None
                async for _ in peer.rounds():
                    after_first_round = after_first_round or Counter(received)
                self.later_bytes += Counter(received) - (after_first_round or Counter())
                self.heads[name] = str(peer.head)
        except* SimulatedCrash:
            pass

    async def finish(self, crashes: Callable[[str, str, int], bool] = lambda *_: False) -> str:
        """Run all members until the swarm stops, and return the CID on which the survivors agree."""
        async with trio.open_nursery() as nursery:
            for name in self.swarm.keys:
                nursery.start_soon(self.run_member, name, crashes)
        (head,) = set(self.heads.values())
        return head


@asynccontextmanager
async def open_run(
    folder: Path,
    rate_classes: Mapping[str, int] | None = None,
    only_training: Collection[str] = (),
    settings: PeerSettings = NO_FAILOVER,
    rounds: int = ROUNDS,
    observers: tuple[str, ...] = (),
    **overrides: Any,
) -> AsyncIterator[Run]:
    start = {"mean": np.zeros(SIZE, np.float32)}
    overrides |= {"f": 1, "min_updates": len(NAMES), "merge_timeout": 3600, "collect_timeout": 3600}
    async with open_quick_swarm(
        start,
        (*observers, *NAMES),
        observers=observers,
        rounds=rounds,
        folder=folder,
        real_layers=True,
        settings=settings,
        **overrides,
    ) as swarm:
        names = {key.address: name for name, key in swarm.keys.items()}

        def measure(self: CapacityMeter) -> Capacity:
            return replace(self._latest.next, rate_class=(rate_classes or {}).get(names[self._ctx.store.me]))

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(CapacityMeter, "_measure", measure)
            yield Run(swarm, only_training)


async def test_every_plan_gives_the_same_model(tmp_path: Path) -> None:
    async with open_run(tmp_path / "elected") as elected:
        head = await elected.finish()
    assert elected.claimed[ROUNDS] == dict.fromkeys(NAMES, 2)

    async with open_run(tmp_path / "slow", ONE_SLOW) as slow:
        assert await slow.finish() == head
    assert set(+slow.claimed[ROUNDS]) == {"ann", "bob", "cy"}

    async with open_run(tmp_path / "hub", HUB) as hub:
        assert await hub.finish() == head
    assert hub.claimed[2]["bob"] == hub.claimed[ROUNDS]["bob"] == len(NAMES)

    def uploaded_models_per_round(run: Run, name: str) -> float:
        return run.later_bytes[run.swarm.keys[name].address] / (4 * SIZE * (ROUNDS - 1))

    assert uploaded_models_per_round(slow, "dee") < 1.25 < uploaded_models_per_round(elected, "dee")
    assert max(uploaded_models_per_round(hub, name) for name in NAMES if name != "bob") < 1.25


@pytest.mark.parametrize(
    "rule",
    ["weighted_mean;wire=int8", pytest.param("weighted_mean;wire=masked", marks=pytest.mark.long)],
)
async def test_founder_without_a_learner_helps_only_in_a_swarm_that_began_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rule: str
) -> None:
    rates = dict.fromkeys(NAMES, 20) | {"hub": 30}
    mergers = []
    original = ModelSliceMerger.merge

    async def merge(self: ModelSliceMerger, action: Any) -> None:
        mergers.append(self._ctx.store.me)
        await original(self, action)

    monkeypatch.setattr(ModelSliceMerger, "merge", merge)
    async with open_run(tmp_path / "earlier", rates, rounds=2, observers=("hub",), rule=rule) as earlier:
        head = await earlier.finish()
    founder = earlier.swarm.keys["hub"].address
    assert founder not in mergers
    assert earlier.peers["hub"]._ctx.store.advice.hub is None

    monkeypatch.setattr(Roster, "has_helping_founder", lambda self, contract: True)
    async with open_run(tmp_path / "new", rates, rounds=2, observers=("hub",), rule=rule) as new:
        assert await new.finish() == head
    assert founder in mergers
    assert +new.claimed[new.swarm.chain.model.head_round] == dict.fromkeys(NAMES, 2)
    assert new.later_bytes[founder] > new.later_bytes.total() / 2


async def test_sparse_swarm_follows_its_coordinator_without_announcements(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in ("context", "state.downloads"):
        monkeypatch.setattr(f"swarmp2p.peer.{module}.is_sparse", lambda *_: True)
    # Advice that changes around an early seal can leave members with different plans, which only a failover resolves.
    async with open_run(tmp_path, HUB, settings=replace(NO_FAILOVER, leader_timeout=15.0)) as run:
        await run.finish()
    assert run.claimed[ROUNDS]["bob"] == len(NAMES)
    assert not any(peer._ctx.store.capacities for peer in run.peers.values())


async def test_secure_aggregation_gives_the_same_model_through_a_hub(tmp_path: Path) -> None:
    rule = "weighted_mean;wire=masked"
    async with open_run(tmp_path / "elected", rounds=2, rule=rule) as elected:
        head = await elected.finish()
    async with open_run(tmp_path / "hub", HUB, rounds=2, rule=rule) as hub:
        assert await hub.finish() == head
    assert hub.claimed[hub.swarm.chain.model.head_round]["bob"] == len(NAMES)


async def test_no_round_waits_for_a_member_that_only_trains(tmp_path: Path) -> None:
    async with open_run(tmp_path, only_training={"cy"}) as run:
        await run.finish()
    assert len(run.heads) == len(NAMES)
    assert [set(+run.claimed[round_ + 1]) for round_ in range(ROUNDS)] == [{"ann", "bob", "dee"}] * ROUNDS


async def test_members_that_join_after_an_announcement_do_not_wait_for_its_author(tmp_path: Path) -> None:
    async with open_run(tmp_path, only_training={"ann"}, rounds=1) as run, trio.open_nursery() as nursery:
        settings = replace(NO_FAILOVER, merge=False)
        async with run.swarm.peer("ann", Noisy("ann"), settings=settings) as peer:
            while not peer._ctx.store.capacities:
                await peer._ctx.wait_for_change()
            for name in NAMES[1:]:
                nursery.start_soon(run.run_member, name, lambda *_: False)
            await peer.run()
    assert set(+run.claimed[1]) == set(run.heads) == set(NAMES[1:])


async def test_status_says_that_too_few_members_merge(tmp_path: Path) -> None:
    async with open_run(tmp_path, only_training=NAMES[1:]) as run, trio.open_nursery() as nursery:
        for name in NAMES[1:]:
            nursery.start_soon(run.run_member, name, lambda *_: False)
        async with run.swarm.peer("ann", Noisy("ann")) as peer:
            while "merge = false" not in (trouble := peer.status().trouble or ""):
                await peer._ctx.wait_for_change()
        nursery.cancel_scope.cancel()
    assert "1 more member to merge" in trouble
    assert all(name in trouble for name in NAMES[1:])


async def test_swarm_finishes_after_its_hub_dies_in_mid_merge(tmp_path: Path) -> None:
    def hub_dies(name: str, step: str, round_: int) -> bool:
        if (name, step, round_) != ("bob", "claim", 2):
            return False
        plan = run.peers[name]._ctx.plan.merge_plan()
        assert len({plan.leader(slice_) for slice_ in range(len(NAMES))}) == 1
        return True

    async with open_run(tmp_path, HUB, settings=replace(LOCAL_SETTINGS, linger=5.0), rounds=2) as run:
        await run.finish(hub_dies)
    assert set(run.heads) == {"ann", "cy", "dee"}
    assert (run.swarm.chain.model.head_round, run.claimed[2]["bob"]) == (2, 0)


async def test_a_leaders_stream_cannot_alter_a_slice_that_a_member_took_over(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each leader streams zeros, just after the receiver has merged the slice itself and before it takes the digest."""
    merge_into_assembly = ModelSliceMerger._merge_into_assembly
    events: defaultdict[tuple[str, Fetcher, Digest], trio.Event] = defaultdict(trio.Event)
    checked = trio.Event()
    altered: list[bool] = []

    async def stream_zeros(self: Fetcher, name: Digest, total: int, leader: Address, write: Any, *_: Any) -> int:
        events["streaming", self, name].set()
        await events["merged", self, name].wait()
        await trio.to_thread.run_sync(write, 0, memoryview(bytes(CHUNK_SIZE)))
        events["streamed", self, name].set()
        return total

    async def merge_and_wait(self: ModelSliceMerger, current: Any, action: Any, members: Any, chunks: range) -> Any:
        stream = self._ctx.fetcher, in_progress_merge_slice_id(action.inputs, action.excluded, action.slice)
        # The elected members never get past this, so that the others take over.
        await events["streaming", *stream].wait()
        part = await merge_into_assembly(self, current, action, members, chunks)
        own_result = part.leaf_list(chunks.start, chunks.stop)
        events["merged", *stream].set()
        await events["streamed", *stream].wait()
        altered.append(part.leaf_list(chunks.start, chunks.stop) != own_result)
        checked.set()
        return part

    monkeypatch.setattr(ModelSliceStreamer, "_wait_for_own_slices", AsyncMock())
    monkeypatch.setattr(Fetcher, "stream_live", stream_zeros)
    monkeypatch.setattr(ModelSliceMerger, "_merge_into_assembly", merge_and_wait)
    async with open_run(tmp_path, settings=LOCAL_SETTINGS, rounds=1) as run, trio.open_nursery() as nursery:
        nursery.start_soon(run.finish)
        await checked.wait()
        nursery.cancel_scope.cancel()
    assert not any(altered)
