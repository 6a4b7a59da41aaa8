"""Stopping a swarm whose members finish training at different times."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import trio

from swarmp2p import SwarmPeer
from swarmp2p.common.home import KEY_FILE
from swarmp2p.common.identity import Key, save_key
from swarmp2p.core.types import StopReason
from swarmp2p.testing.memory_swarm import SHORT_TIMEOUT_PEER_SETTINGS, run_all
from tests.long_runs import long_cases
from tests.peer.memory_swarm_support import FOUR_CHUNKS, check_agreed, start
from tests.peer.swarm_support import Average
from tests.quick_swarm import open_quick_swarm

pytestmark = pytest.mark.integration

ROUNDS = 50
LASTS = {"alice": 1, "bob": 3, "carol": 6}
"""The number of intervals that each member trains."""


class Finite(Average):
    """Finishes after `lasts` intervals. With `snapshot`, it then keeps its own weights instead of loading new ones."""

    def __init__(self, number: float, lasts: int, size: int = 3, *, snapshot: bool = False) -> None:
        super().__init__(number, size)
        self.left, self.snapshot = lasts, snapshot

    @property
    def finished(self) -> bool:
        return self.left == 0

    def train(self, interval: int) -> None:
        assert self.left > 0, "it had finished"
        super().train(interval)
        self.left -= 1

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        if not (self.finished and self.snapshot):
            super().set_weights(weights)


def learners(size: int = 3, *, snapshot: bool = False) -> dict[str, Finite]:
    return {
        name: Finite(float(number), lasts, size, snapshot=snapshot)
        for number, (name, lasts) in enumerate(LASTS.items(), 1)
    }


MASKED = {"rule": "weighted_mean;wire=masked", "min_updates": 3}


@pytest.mark.parametrize(
    ("size", "snapshot"), [(3, True), (FOUR_CHUNKS, False), *long_cases([(3, False), (FOUR_CHUNKS, True)])]
)
async def test_a_swarm_stops_when_all_have_finished(tmp_path: Path, size: int, snapshot: bool) -> None:
    members = learners(size, snapshot=snapshot)
    # With a short grace period, a member could miss rounds on a busy machine, and the swarm would need more of them.
    async with open_quick_swarm(start(size), [*LASTS], rounds=ROUNDS, folder=tmp_path, grace=60) as swarm:
        with trio.fail_after(60):
            heads = await run_all(swarm, members)
        check_agreed(swarm, heads, len(LASTS))
        state = swarm.chain.model.state()
    assert all(learner.finished for learner in members.values())
    assert state.stop_reason is StopReason.VOTE
    assert max(LASTS.values()) <= state.merged_rounds <= max(LASTS.values()) + 1


async def test_masked_swarm_stops_when_too_few_members_still_train(tmp_path: Path) -> None:
    """Finished members add nothing, so the sum would reveal the update of a member that still trains."""
    members = learners()
    async with open_quick_swarm(start(3), [*LASTS], rounds=ROUNDS, folder=tmp_path, **MASKED) as swarm:
        with trio.fail_after(60):
            heads = await run_all(swarm, members)
        check_agreed(swarm, heads, len(LASTS))
        state = swarm.chain.model.state()
    assert state.stop_reason is StopReason.VOTE
    assert state.merged_rounds == min(LASTS.values())


@pytest.mark.parametrize("missed", [0, 1])
async def test_restarted_member_completes_its_training(tmp_path: Path, missed: int) -> None:
    """It restarts after the others have finished. With `missed`, they have merged a round without it."""
    members, heads = learners(), dict[str, str]()
    timing: dict[str, Any] = {"interval_seconds": 0.1, "grace": 1}
    async with open_quick_swarm(start(3), [*LASTS], rounds=ROUNDS, folder=tmp_path, **timing) as swarm:

        async def run(name: str) -> None:
            async with swarm.peer(name, members[name]) as peer:
                async for _ in peer.rounds():
                    pass
                heads[name] = str(peer.head)

        def kill(step: str, round_: int, _rank: int | None) -> None:
            if (step, round_) == ("submit", 4):
                scope.cancel()

        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run, "alice")
                nursery.start_soon(run, "bob")
                with trio.CancelScope() as scope:
                    async with swarm.peer("carol", members["carol"], on_step=kill) as peer:
                        await peer.wait_for_round(ROUNDS)
                assert members["carol"].left == 2
                while swarm.chain.model.state().merged_rounds < 3 + missed:
                    await swarm.chain.wait_for_block()
                await run("carol")
        check_agreed(swarm, heads, len(LASTS))
        state = swarm.chain.model.state()
    assert members["carol"].finished
    assert state.stop_reason is StopReason.VOTE
    assert state.merged_rounds < 12


async def test_swarm_stops_even_if_a_crashed_member_never_returns(tmp_path: Path) -> None:
    members, heads = learners(), dict[str, str]()
    settings = replace(SHORT_TIMEOUT_PEER_SETTINGS, linger=1.0)
    async with open_quick_swarm(
        start(3), [*LASTS], rounds=ROUNDS, folder=tmp_path, grace=1, settings=settings
    ) as swarm:

        def kill(step: str, round_: int, _rank: int | None) -> None:
            if (step, round_) == ("submit", 2):
                scope.cancel()

        async def run_others() -> None:
            heads.update(await run_all(swarm, members, ["alice", "bob"]))

        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run_others)
                with trio.CancelScope() as scope:
                    async with swarm.peer("carol", members["carol"], on_step=kill) as peer:
                        await peer.wait_for_round(ROUNDS)
        check_agreed(swarm, heads, 2)
        state = swarm.chain.model.state()
    assert state.stop_reason is StopReason.VOTE
    assert state.merged_rounds <= LASTS["bob"] + 5


async def test_swarm_continues_if_a_member_never_reports_completion(tmp_path: Path) -> None:
    """Earlier releases do not report it."""
    members = {**learners(), "carol": Average(3.0)}
    async with open_quick_swarm(start(3), [*LASTS], rounds=8, folder=tmp_path) as swarm:
        with trio.fail_after(60):
            check_agreed(swarm, await run_all(swarm, members), len(LASTS))
        assert swarm.chain.model.state().stop_reason is StopReason.MAX_ROUNDS


async def test_swarm_continues_if_most_nodes_cannot_vote_for_their_owners(tmp_path: Path) -> None:
    """Two of the three members have separate node keys, and one vote is not a majority."""
    members = learners()
    async with open_quick_swarm(start(3), [*LASTS], rounds=8, folder=tmp_path) as swarm:
        nodes = {f"node of {name}": Key.from_seed(name) for name in ("alice", "bob")}
        for (name, node), learner in zip(nodes.items(), ("alice", "bob"), strict=True):
            save_key(node, tmp_path / name / KEY_FILE)
            swarm.stores[name], members[name] = swarm.stores[learner], members.pop(learner)
            async with swarm.peer(learner, Average(1.0)):  # enrols
                pass
            owner = swarm.keys[learner].address
            swarm.chain.transact(
                lambda model, owner=owner, node=node: model.name_key(owner, node.address, node.address)
            )
        swarm.keys = {**swarm.keys, **nodes}
        with trio.fail_after(60):
            check_agreed(swarm, await run_all(swarm, members), len(LASTS))
        assert swarm.chain.model.state().stop_reason is StopReason.MAX_ROUNDS
    assert all(learner.finished for learner in members.values())


async def test_finished_members_do_not_start_the_grace_period(tmp_path: Path) -> None:
    members, seen = learners(), list[int]()
    async with open_quick_swarm(start(3), [*LASTS], rounds=ROUNDS, folder=tmp_path, interval_seconds=20.0) as swarm:

        class Slow(Finite):
            """Blocks in training until the finished members are ready to submit."""

            def train(self, interval: int) -> None:
                super().train(interval)
                if self.left < 3:
                    trio.from_thread.run(others_are_ready)

        async def others_are_ready() -> None:
            while not all(
                "carol, because this member has finished" in (peer.status().wait_reason or "") for peer in peers
            ):
                await trio.sleep(0.01)
            seen.append(swarm.chain.model.state().submitted)

        async def run(peer: SwarmPeer) -> None:
            async for _ in peer.rounds():
                pass

        members["carol"] = Slow(3.0, 6)
        with trio.fail_after(60):
            async with (
                swarm.peer("alice", members["alice"]) as alice,
                swarm.peer("bob", members["bob"]) as bob,
                trio.open_nursery() as nursery,
            ):
                peers = [alice, bob]
                for peer in peers:
                    nursery.start_soon(run, peer)
                await run_all(swarm, members, ["carol"])
    assert seen == [0] * 3, "nobody had handed in anything"


async def test_completion_vote_works_over_real_connections(tmp_path: Path) -> None:
    members = {"alice": Finite(1.0, 1), "bob": Finite(1.0, 2)}
    async with open_quick_swarm(start(3), [*members], rounds=ROUNDS, folder=tmp_path, real_layers=True) as swarm:
        check_agreed(swarm, await run_all(swarm, members), 2)
        assert swarm.chain.model.state().stop_reason is StopReason.VOTE


class Silent(Average):
    """Has no metric."""

    def evaluate(self) -> Any:
        return None


async def test_members_without_a_metric_leave_when_all_have_the_last_model(tmp_path: Path) -> None:
    """`linger` applies only while some member has not responded."""
    members = {name: Silent(float(number)) for number, name in enumerate(LASTS, 1)}
    settings = replace(SHORT_TIMEOUT_PEER_SETTINGS, linger=3600.0)
    async with open_quick_swarm(start(3), [*LASTS], rounds=2, folder=tmp_path, settings=settings) as swarm:
        with trio.fail_after(60):
            heads = await run_all(swarm, members)
        assert not swarm.chain.model.state().reported
    assert len(set(heads.values())) == 1
