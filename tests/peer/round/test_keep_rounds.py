"""Retention of old updates for audits."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import trio

from swarmp2p.core.config import PeerSettings
from swarmp2p.core.contract_events import Merged, Updated
from swarmp2p.core.types import Digest
from swarmp2p.testing.memory_swarm import SHORT_TIMEOUT_PEER_SETTINGS, MemorySwarm
from tests.peer.swarm_support import Average
from tests.quick_swarm import open_quick_swarm

pytestmark = pytest.mark.integration

ROUNDS = 8
NAMES = ("alice", "bob")


async def run(swarm: MemorySwarm, restart_after: int) -> None:
    """Run both members to completion, restarting bob once."""

    async def run_learner(name: str, number: float, until: int = ROUNDS) -> None:
        with trio.CancelScope() as scope:
            async with swarm.peer(name, Average(number)) as peer:
                async for round_ in peer.rounds():
                    if round_.number == until < ROUNDS:
                        scope.cancel()

    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_learner, "alice", 1.0)
            await run_learner("bob", 4.0, restart_after)
            await run_learner("bob", 4.0)


def updates(swarm: MemorySwarm) -> dict[int, set[Digest]]:
    """The updates of each round."""
    found: dict[int, set[Digest]] = {}
    for record in swarm.chain.evidence().records:
        if isinstance(record, Updated):
            found.setdefault(record.round, set()).add(record.digest)
    return found


@pytest.mark.parametrize(("keep_rounds", "kept_from"), [(0, ROUNDS + 1), (2, ROUNDS - 2), (ROUNDS, 1)])
async def test_updates_are_retained_for_keep_rounds(tmp_path: Path, keep_rounds: int, kept_from: int) -> None:
    await check_kept(tmp_path, replace(SHORT_TIMEOUT_PEER_SETTINGS, keep_rounds=keep_rounds), lambda _: kept_from)


@pytest.mark.parametrize("confirmations", [8, 1000])
async def test_updates_are_retained_until_their_merge_is_confirmed(tmp_path: Path, confirmations: int) -> None:
    """A round of two members takes three or four blocks here, and more when a machine is busy."""

    def kept_from(swarm: MemorySwarm) -> int:
        merged = {each.round: each.block_number for each in swarm.chain.evidence().records if isinstance(each, Merged)}
        # An update is wanted until its round is merged. After the last merge come the reports.
        return next(r for r in range(1, ROUNDS + 1) if merged[r] > merged[ROUNDS] + len(NAMES) - confirmations)

    await check_kept(tmp_path, replace(SHORT_TIMEOUT_PEER_SETTINGS, confirmations=confirmations), kept_from)


async def check_kept(tmp_path: Path, settings: PeerSettings, first_kept: Callable[[MemorySwarm], int]) -> None:
    start: dict[str, Any] = {"mean": np.zeros(3, np.float32)}
    async with open_quick_swarm(start, NAMES, rounds=ROUNDS, folder=tmp_path, seed=3, settings=settings) as swarm:
        await run(swarm, restart_after=2)
        held, kept_from = swarm.stores["bob"].digests(), first_kept(swarm)
        for round_, digests in updates(swarm).items():
            if round_ >= kept_from:
                assert digests <= held, round_
            elif round_ < kept_from - 2:  # deletion may lag by two rounds
                assert not digests & held, round_
