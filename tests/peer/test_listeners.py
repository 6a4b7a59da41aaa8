"""Following a swarm from user code: round iterators, metrics, the best model and observers."""

import threading
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import trio
from safetensors.numpy import load_file

from swarmp2p import BlockingSwarmPeer, ConfigError, NotAMember, Round, SwarmPeer
from swarmp2p.common.home import KEY_FILE
from swarmp2p.common.identity import Key, load_key, save_key
from swarmp2p.control.terms.ballot import MAX_PROPOSAL_LIFETIME_SECONDS
from swarmp2p.control.terms.manifest import Metric
from swarmp2p.core.types import ValidationReportFlag, VoteKind
from swarmp2p.peer import BestModel
from swarmp2p.testing.local_swarm import local_swarm
from swarmp2p.testing.memory_content import MemoryStore
from swarmp2p.testing.memory_swarm import SHORT_TIMEOUT_PEER_SETTINGS, run_all
from tests.peer.swarm_support import START, Average
from tests.quick_swarm import open_quick_swarm

pytestmark = pytest.mark.integration

ROUNDS = 6


class ScriptedMetrics(Average):
    """A learner that reports the given metrics in order."""

    has_stateful_evaluation = True

    def __init__(self, metrics: list[float]) -> None:
        super().__init__(1.0)
        self.metrics = iter(metrics)

    def evaluate(self) -> Mapping[str, float]:  # type: ignore[override]
        return {"accuracy": next(self.metrics), "loss": 2.0}


async def numbers(peer: SwarmPeer, most: int = ROUNDS) -> list[int]:
    found: list[int] = []
    async for round_ in peer.rounds():
        found.append(round_.number)
        if len(found) == most:
            break
    return found


async def test_round_iterators_are_independent_and_lose_no_rounds(tmp_path: Path) -> None:
    async with open_quick_swarm(START, ["alice"], rounds=ROUNDS, folder=tmp_path) as swarm:
        with trio.fail_after(30):
            async with swarm.peer("alice", Average(1.0)) as peer:
                await peer.wait_for_round(1)
                assert await numbers(peer, 2) == [1, 2], "from before the first loop"
                both = [peer.rounds(), peer.rounds()]
                await peer.wait_for_round(ROUNDS - 1)
                assert (await anext(both[0])).number == 3
                assert [round_.number async for round_ in both[1]] == [3, 4, 5, 6], "the other one was left early"
                assert [round_.number async for round_ in both[0]] == [4, 5, 6]
                assert await numbers(peer) == [], "the swarm has stopped"


async def test_round_includes_all_metrics_and_timings(tmp_path: Path) -> None:
    metric = Metric("accuracy", True, None, 0.0)
    rounds: list[Round] = []
    async with (
        open_quick_swarm(START, ["alice"], rounds=2, folder=tmp_path, metric=metric, real_time=True) as swarm,
        swarm.peer("alice", ScriptedMetrics([0.5, 0.75])) as peer,
    ):
        rounds = [round_ async for round_ in peer.rounds()]
    assert [round_.metric for round_ in rounds] == [0.5, 0.75]
    assert [round_.metrics for round_ in rounds] == [{"accuracy": each, "loss": 2.0} for each in (0.5, 0.75)]
    assert all(0 < round_.training < round_.seconds for round_ in rounds)
    assert len({*rounds}) == 2, "rounds can be in sets"
    assert f"merged={rounds[0].merged}, included=1, metric=0.5" in repr(rounds[0])


async def test_round_eventually_includes_all_members_reports(tmp_path: Path) -> None:
    metric, rounds = Metric("accuracy", True, None, 0.0), dict[str, list[Round]]()
    async with open_quick_swarm(START, ["alice", "bob"], rounds=2, folder=tmp_path, metric=metric) as swarm:

        async def run(name: str, metrics: list[float]) -> None:
            async with swarm.peer(name, ScriptedMetrics(metrics)) as peer:
                rounds[name] = [round_ async for round_ in peer.rounds()]

        with trio.fail_after(30):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run, "alice", [0.5, 0.75])
                nursery.start_soon(run, "bob", [0.25, 0.125])
    expected = [{"alice": 0.5, "bob": 0.25}, {"alice": 0.75, "bob": 0.125}]
    names = {f"0x{key.address.hex()}": name for name, key in swarm.keys.items()}
    assert len(rounds) == 2
    for told in rounds.values():
        assert [{names[who]: value for who, value in each.reports.items()} for each in told] == expected


async def test_votes_only_mode_selects_the_best_model_without_publishing_metrics(tmp_path: Path) -> None:
    metric = Metric("accuracy", True, None, 0.0, "votes")
    async with open_quick_swarm(START, ["alice"], rounds=2, folder=tmp_path, metric=metric) as swarm:
        with trio.fail_after(30):
            async with swarm.peer("alice", ScriptedMetrics([0.75, 0.5])) as peer:
                rounds = [round_ async for round_ in peer.rounds()]
                contract, view = peer._ctx.contract, peer._ctx.view
                told = await contract.reports(0, view.block_number)  # type: ignore[attr-defined]
                assert peer.best == rounds[0].merged != peer.head
    assert [(each.metric, each.reports) for each in rounds] == [(0.75, {}), (0.5, {})]
    assert {each.metric for each in told} == {0}
    assert [ValidationReportFlag.IMPROVED in each.flags for each in told if each.flags] == [True, False]


async def test_watch_best_saves_only_improved_models(tmp_path: Path) -> None:
    metric, found = Metric("accuracy", True, None, 0.0), dict[int, float]()
    async with open_quick_swarm(START, ["alice"], rounds=ROUNDS, folder=tmp_path, metric=metric) as swarm:
        with trio.fail_after(30):
            async with swarm.peer("alice", ScriptedMetrics([0.5, 0.6, 0.4, 0.5, 0.7, 0.1])) as peer:
                async for best in peer.watch_best(tmp_path / "best.safetensors"):
                    found[best.round] = float(load_file(best.path)["mean"][0])
                assert best.cid == peer.best
    assert set(found) <= {1, 2, 5}, "the others were no better"
    assert best.round == 5
    assert found == {round_: 1 - 0.5**round_ for round_ in found}


def test_blocking_peer_supports_iterators_in_several_threads(tmp_path: Path, chain_url: str) -> None:
    found: dict[str, list[Any]] = {}
    with (
        local_swarm(START, ["alice"], rounds=3, folder=tmp_path, rpc=chain_url, metric="accuracy") as swarm,
        BlockingSwarmPeer.open(swarm.manifest, learner=Average(1.0), weight=1, **swarm.options("alice")) as peer,
    ):
        loops = {"one": peer.rounds(), "other": peer.rounds(), "best": peer.watch_best(tmp_path / "best.safetensors")}
        threads = [threading.Thread(target=lambda name=name: found.update({name: [*loops[name]]})) for name in loops]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert peer.result.reason == "max_rounds"
    assert [round_.number for round_ in found["one"]] == [1, 2, 3]
    assert found["one"] == found["other"]
    assert [[*round_.reports.values()] for round_ in found["one"]] == [[-0.5], [-0.25], [-0.125]]
    assert found["best"][-1].round == 3


def test_blocking_peer_has_the_api_of_the_async_peer(tmp_path: Path, chain_url: str) -> None:
    def names(form: type) -> set[str]:
        return {name for name in vars(form) if not name.startswith("_")}

    assert names(SwarmPeer) - names(BlockingSwarmPeer) == {"running", "export_held", "context"}
    with (
        local_swarm(START, ["alice", "bob"], rounds=3, folder=tmp_path, rpc=chain_url, metric="accuracy") as swarm,
        BlockingSwarmPeer.open(swarm.manifest, learner=Average(1.0), weight=1, **swarm.options("alice")) as peer,
    ):
        events = peer.events()
        bob = bytes(range(20))
        invitation = peer.invite(bob, max_weight=10)
        assert [*peer.proposals().values()] == [peer.sign(next(iter(peer.proposals())))] == [invitation]
        assert next(event for event in events if event.kind == "proposal").data["id"] == next(iter(peer.proposals()))
        assert all("/p2p/" in each for each in peer.multiaddrs)
        assert peer.address == f"0x{load_key(swarm.home('alice') / KEY_FILE).address.hex()}"
        assert peer.invite(f"0x{bob.hex()}", max_weight=10).body.invitee == bob, (
            "addresses as the peer itself gives them"
        )
        with pytest.raises(ConfigError, match="Invalid value for `kind`: 'stop'"):
            peer.propose("stop")  # type: ignore[arg-type]
        longest = peer.propose(VoteKind.STOP, days=1000).body.deadline
        assert longest < time.time() + 2 * MAX_PROPOSAL_LIFETIME_SECONDS, "else the others would not take it"
        peer.leave()
        with pytest.raises(NotAMember):
            peer.run()


async def test_a_member_without_a_learner_follows_the_swarm(tmp_path: Path) -> None:
    key = Key.from_seed("olga")
    save_key(key, tmp_path / "olga" / KEY_FILE)
    found: list[BestModel] = []
    settings = replace(SHORT_TIMEOUT_PEER_SETTINGS, linger=0.5)
    async with open_quick_swarm(START, ["alice"], rounds=8, folder=tmp_path, settings=settings, grace=1) as swarm:
        swarm.keys, swarm.stores["olga"] = {**swarm.keys, "olga": key}, MemoryStore()
        with trio.fail_after(30):
            async with swarm.peer("olga", None) as olga, trio.open_nursery() as nursery:
                nursery.start_soon(run_all, swarm, {"alice": Average(1.0)})
                async for best in olga.watch_best(tmp_path / "best.safetensors"):
                    found.append(best)
                    assert float(load_file(best.path)["mean"][0]) == 1 - 0.5**best.round
        state = swarm.chain.model.state()
        member = state.member(key.address)
    assert found[-1].cid == olga.best
    assert (state.merged_rounds, member is not None and member.last_round) == (8, 0), "it handed in nothing"


async def test_observer_loads_models_without_training_or_delaying_rounds(tmp_path: Path) -> None:
    key, learner = Key.from_seed("olga"), Average(5.0)
    save_key(key, tmp_path / "olga" / KEY_FILE)
    async with open_quick_swarm(START, ["alice"], rounds=4, folder=tmp_path, grace=1) as swarm:
        swarm.keys, swarm.stores["olga"] = {**swarm.keys, "olga": key}, MemoryStore()
        swarm.max_weight = 0
        swarm.invitations["olga"] = swarm.invitation("olga")
        swarm.max_weight = 100
        with trio.fail_after(30):
            await run_all(swarm, {"olga": learner, "alice": Average(1.0)})
        state = swarm.chain.model.state()
    member = state.member(key.address)
    assert member is not None
    assert (state.merged_rounds, member.is_observer, member.last_round) == (4, True, 0)
    assert float(learner.mean[0]) == 1 - 0.5**4
