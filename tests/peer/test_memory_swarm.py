"""Peers on an in-memory chain, network and store, with network faults and faulty members."""

from dataclasses import replace
from pathlib import Path

import pytest
import trio

from swarmp2p import SwarmPeer
from swarmp2p.core.types import StopReason
from swarmp2p.dataplane.content.exchange import CONTENT_PROTOCOL, ContentServer
from swarmp2p.testing.memory_swarm import SHORT_TIMEOUT_PEER_SETTINGS, run_all
from tests.long_runs import long_cases
from tests.peer.memory_swarm_support import (
    FOUR_CHUNKS,
    NAMES,
    PATIENT,
    SEED,
    SMALL,
    Rotten,
    check_agreed,
    learners,
    start,
)
from tests.quick_swarm import open_quick_swarm


@pytest.mark.integration
async def test_peers_merge_until_the_swarm_stops(tmp_path: Path) -> None:
    async with open_quick_swarm(start(SMALL), NAMES, rounds=4, folder=tmp_path, seed=SEED, k_max=1) as swarm:
        with trio.fail_after(60):
            heads = await run_all(swarm, learners())
        check_agreed(swarm, heads)


@pytest.mark.integration
async def test_swarm_is_abandoned_if_an_initial_member_never_joins(tmp_path: Path, virtual_time) -> None:
    names, timing = NAMES[:2], {"collect_timeout": 1, "merge_timeout": 1, "abandon_after": 3}
    async with open_quick_swarm(start(SMALL), NAMES[:3], rounds=4, folder=tmp_path, **timing) as swarm:
        with trio.fail_after(60):
            assert len(await run_all(swarm, learners(names=names))) == 2
        state = swarm.chain.model.state()
        assert (state.merged_rounds, state.stop_reason) == (0, StopReason.ABANDONED)


@pytest.mark.integration
async def test_one_leader_and_four_make_the_same_models(tmp_path: Path) -> None:
    heads = set()
    for k in (1, 4):
        folder = tmp_path / str(k)
        async with open_quick_swarm(
            start(FOUR_CHUNKS), NAMES, rounds=2, folder=folder, seed=SEED, k_max=k, grace=60, settings=PATIENT
        ) as swarm:
            with trio.fail_after(60):
                heads_by_member = await run_all(swarm, learners(FOUR_CHUNKS))
            check_agreed(swarm, heads_by_member)
            heads.update(heads_by_member.values())
    assert len(heads) == 1


@pytest.mark.integration
async def test_swarm_finishes_despite_message_loss_and_delay(tmp_path: Path, virtual_time) -> None:
    async with open_quick_swarm(start(SMALL), NAMES, rounds=6, folder=tmp_path, seed=SEED) as swarm:
        swarm.network.loss, swarm.network.delay = 0.5, (0.0, 0.05)
        with trio.fail_after(60):
            heads = await run_all(swarm, learners())
        check_agreed(swarm, heads)


@pytest.mark.integration
async def test_partitioned_member_catches_up_after_reconnecting(tmp_path: Path, virtual_time) -> None:
    heads: dict[str, str] = {}
    applied: dict[str, list[int]] = {name: [] for name in NAMES}

    async with open_quick_swarm(start(SMALL), NAMES, rounds=12, folder=tmp_path, seed=SEED, grace=1) as swarm:

        async def run(name: str) -> None:
            async with swarm.peer(name, learners()[name]) as peer:
                async for round_ in peer.rounds():
                    applied[name].append(round_.number)
                    if name == "alice" and round_.number == 2:
                        swarm.cut_off("dave")
                    if name == "alice" and round_.number == 4:
                        swarm.network.heal()
                heads[name] = str(peer.head)

        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                for name in NAMES:
                    nursery.start_soon(run, name)
        check_agreed(swarm, heads)
        assert applied["alice"] == list(range(1, 13))
        assert applied["dave"][-1] == 12


@pytest.mark.integration
@pytest.mark.parametrize(
    ("speculative", "members", "rounds"), [(True, 3, 6), *long_cases([(True, 4, 20), (False, 4, 20)])]
)
async def test_swarm_finishes_despite_cancellation_at_any_step(
    tmp_path: Path, speculative: bool, members: int, rounds: int
) -> None:
    """Every member but the first is cancelled at each of its steps in turn, and opened again at once."""
    names = NAMES[:members]
    settings = replace(SHORT_TIMEOUT_PEER_SETTINGS, speculative=speculative)
    heads: dict[str, str] = {}
    cancelled: list[tuple[str, str]] = []

    async with open_quick_swarm(
        start(FOUR_CHUNKS), names, rounds=rounds, folder=tmp_path, seed=SEED, settings=settings
    ) as swarm:

        async def once(name: str) -> None:
            def cancel(step: str, _round: int, _rank: int | None) -> None:
                if name != names[0] and (name, step) not in cancelled:
                    cancelled.append((name, step))
                    scope.cancel()

            with trio.CancelScope() as scope:
                async with swarm.peer(name, learners(FOUR_CHUNKS)[name], on_step=cancel) as peer:
                    async for _ in peer.rounds():
                        pass
                    heads[name] = str(peer.head)

        async def run(name: str) -> None:
            while name not in heads:
                await once(name)

        with trio.fail_after(120):
            async with trio.open_nursery() as nursery:
                for name in names:
                    nursery.start_soon(run, name)
        check_agreed(swarm, heads, members)
    assert {"train", "publish", "submit", "fetch", "claim", "attest", "apply"} <= {step for _, step in cancelled}


@pytest.mark.integration
async def test_member_that_serves_corrupt_content_is_excluded(tmp_path: Path, virtual_time) -> None:
    """Its slices are downloaded from the members that recomputed them."""
    heads: dict[str, str] = {}

    async with open_quick_swarm(start(FOUR_CHUNKS), NAMES, rounds=2, folder=tmp_path, seed=SEED) as swarm:

        async def run(name: str) -> None:
            async with swarm.peer(name, learners(FOUR_CHUNKS)[name]) as peer:
                if name == "dave":
                    host = swarm.network.hosts[swarm.keys[name].address]
                    host.handle(CONTENT_PROTOCOL, ContentServer(Rotten(swarm.stores[name])).serve)
                async for _ in peer.rounds():
                    pass
                heads[name] = str(peer.head)

        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                for name in NAMES:
                    nursery.start_soon(run, name)
        check_agreed(swarm, heads)
        dave = swarm.chain.model.state().member(swarm.keys["dave"].address)
        assert dave is not None
        assert not any(result.included >> dave.index & 1 for result in swarm.chain.model.results.values())


@pytest.mark.integration
async def test_peer_reports_its_status_and_exports_safetensors(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with open_quick_swarm(start(SMALL), NAMES[:2], rounds=2, folder=tmp_path, seed=SEED) as swarm:
        made = learners(names=NAMES[:2])

        async def other() -> None:
            await run_all(swarm, made, ["bob"])

        with trio.fail_after(30):
            async with trio.open_nursery() as nursery, swarm.peer("alice", made["alice"]) as peer:
                assert waits_for(peer) == {key.address for key in swarm.keys.values()} - {swarm.keys["bob"].address}
                nursery.start_soon(other)
                async for _ in peer.rounds():
                    pass
                status = peer.status()
                assert (status.phase, status.merged_rounds, status.max_rounds) == ("stopped", 2, 2)
                assert min(status.received, status.sent) >= swarm.manifest.size, "an update in each round at least"
                exported = await peer.export(tmp_path / "best.safetensors")
                assert "is saved in safetensors format" not in caplog.text
                misnamed = await peer.export(tmp_path / "best.pt")
        assert exported.stat().st_size == swarm.manifest.size
        assert misnamed.read_bytes() == exported.read_bytes()
        assert (
            "best.pt is saved in safetensors format, despite its extension. Rename it to best.safetensors, or load it with"
            in caplog.text
        )


def waits_for(peer: SwarmPeer) -> set[bytes]:
    return {bytes.fromhex(address[2:]) for address in peer.status().waits_for}
