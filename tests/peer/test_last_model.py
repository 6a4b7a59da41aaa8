"""The final model reaches members that return after the others exit (docs/reference/protocol.md, section 9)."""

import logging
import math
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from swarmp2p.peer import task_reconciler
from swarmp2p.testing.memory_swarm import SHORT_TIMEOUT_PEER_SETTINGS, MemorySwarm, run_all
from tests.peer.memory_swarm_support import FOUR_CHUNKS, learners, start
from tests.quick_swarm import open_quick_swarm

pytestmark = pytest.mark.integration

NAMES = ("alice", "bob", "carol")


async def leave_after_one_round(swarm: MemorySwarm, name: str) -> None:
    async with swarm.peer(name, learners(FOUR_CHUNKS)[name]) as peer:
        await peer.wait_for_round(0)


async def test_late_member_gets_the_final_model_from_a_restarted_peer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(task_reconciler, "FAILURES_BEFORE_WARNING", 1)
    settings = replace(SHORT_TIMEOUT_PEER_SETTINGS, linger=1.0)
    async with open_quick_swarm(
        start(FOUR_CHUNKS), NAMES, rounds=4, folder=tmp_path, settings=settings, grace=1, collect_timeout=3
    ) as swarm:
        heads: dict[str, str] = {}

        async def run(*names: str) -> None:
            heads.update(await run_all(swarm, learners(FOUR_CHUNKS), names))

        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run, "alice", "bob")
                nursery.start_soon(leave_after_one_round, swarm, "carol")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run, "carol")
                while not any("has the model is running again" in record.getMessage() for record in caplog.records):
                    await trio.sleep(0.1)
                assert "carol" not in heads
                async with swarm.peer("bob", learners(FOUR_CHUNKS)["bob"]):
                    while "carol" not in heads:
                        await trio.sleep(0.1)
        assert len(set(heads.values())) == 1
    said = next(record for record in caplog.records if "has the model is running again" in record.getMessage())
    assert said.levelno == logging.WARNING
    assert swarm.keys["bob"].address.hex() in said.getMessage()
    assert swarm.keys["carol"].address.hex() not in said.getMessage()


async def test_downloads_over_network_streams_count_as_activity(tmp_path: Path) -> None:
    """As with TLS downloads, they delay the exit of the serving peer."""
    async with open_quick_swarm(start(FOUR_CHUNKS), NAMES[:2], rounds=2, folder=tmp_path) as swarm:
        members = learners(FOUR_CHUNKS)
        with trio.fail_after(60):
            async with swarm.peer("alice", members["alice"]) as founder:
                assert founder._ctx.live.idle_time() == math.inf
                async with swarm.peer("bob", members["bob"]) as bob:
                    await bob.wait_for_round(0)
                assert math.isfinite(founder._ctx.live.idle_time())
