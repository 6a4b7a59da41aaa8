"""Peers recover from chain reorganizations that remove a round's transactions.

`anvil_reorg` replaces blocks with empty ones and drops their transactions. This is harsher than a real network, whose
nodes return them to the mempool.
"""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import trio

from interop.support.swarm_on_anvil import needs_anvil, open_anvil_swarm
from swarmp2p.common.identity import Key
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.history import get_swarm_event_topics, read_logs
from swarmp2p.control.chain.interface import Receipt
from swarmp2p.control.devchain.anvil import DEFAULT_BLOCK_TIME
from swarmp2p.core.types import Phase
from tests.long_runs import long_cases
from tests.peer.on_chain import NAMES, PEER_SETTINGS, Peers

pytestmark = needs_anvil
ROUNDS, HIT = 4, 2
"""The total number of rounds, and the round of the reorganization."""


async def _until_applied(swarm: Peers, round_: int) -> None:
    """Until the learner of every member has been given the head of a round."""
    for name in NAMES:
        await swarm.open[name].wait_for_round(round_ - 1)


async def block_of(swarm: Peers, event: str, round_: int) -> int:
    """The first chain block with this event of a round."""
    last = await swarm.rpc.block_number()
    logs = await read_logs(swarm.rpc, swarm.contract.address, get_swarm_event_topics({event}), 0, last)
    return next(int(log["blockNumber"], 16) for log in logs if int(log["topics"][1], 16) == round_)


async def reorganise(swarm: Peers, first: int, *, shorter: bool = False) -> None:
    """Replace all blocks from this one on by empty ones, or by none. Their transactions are gone, from the pool too."""

    async def block() -> Any:
        return await swarm.rpc.call("eth_getBlockByNumber", hex(first), False)

    before = after = await block()
    # A new block may come before the node is told how many to replace.
    while after is not None and after["hash"] == before["hash"]:
        depth = await swarm.rpc.block_number() - first + 1
        await (swarm.rpc.call("anvil_rollback", depth) if shorter else swarm.rpc.call("anvil_reorg", depth, []))
        after = await block()
    # Use a new client, because the old one would treat the rewound state as stale.
    swarm.contract = SwarmContract(swarm.rpc, swarm.contract.address, Key.generate().secret)


@pytest.mark.parametrize("shorter", [False, True])
async def test_updates_are_resubmitted_after_a_reorg(tmp_path: Path, shorter: bool) -> None:
    """With `shorter`, the blocks are removed without replacement, on a chain that produces no empty blocks."""
    block_time = None if shorter else DEFAULT_BLOCK_TIME
    async with open_anvil_swarm(tmp_path, rounds=ROUNDS, block_time=block_time, min_updates=4) as swarm:
        slow = swarm.learners["dave"]
        slow.hold_at = HIT
        async with swarm.running():
            await swarm.until(lambda view: view.round == HIT and view.count == 3)
            await reorganise(swarm, await block_of(swarm, "Updated", HIT), shorter=shorter)
            begun = trio.current_time()
            await swarm.until(lambda view: view.round == HIT and view.count == 3)
            print(f"submissions back after {trio.current_time() - begun:.2f} s")
            slow.go_on.set()
        await swarm.check_ended(ROUNDS)


@pytest.mark.parametrize("event", ["Sealed", *long_cases(["Updated"])])
async def test_round_is_sealed_again_after_a_reorg(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, event: str) -> None:
    """The reorganization removes all blocks from the round's first `event` on."""
    finalize, go_on = SwarmContract.finalize, trio.Event()

    async def held(self: SwarmContract, round_: int, *arguments: Any) -> Receipt:
        if round_ == HIT:
            await go_on.wait()
        return await finalize(self, round_, *arguments)

    monkeypatch.setattr(SwarmContract, "finalize", held)
    async with open_anvil_swarm(tmp_path, rounds=ROUNDS) as swarm:
        async with swarm.running():
            await swarm.until(lambda view: view.round == HIT and view.phase is Phase.MERGING)
            await reorganise(swarm, await block_of(swarm, event, HIT))
            begun = trio.current_time()
            await swarm.until(lambda view: view.round == HIT and view.phase is Phase.MERGING)
            print(f"sealed again after {trio.current_time() - begun:.2f} s")
            go_on.set()
        await swarm.check_ended(ROUNDS)


@pytest.mark.parametrize("event", ["Merged", "Updated", *long_cases(["Sealed"])])
async def test_round_is_finalized_again_after_a_reorg(tmp_path: Path, event: str) -> None:
    """All members have applied the merged model before the blocks from the round's first `event` on are removed."""
    settings = replace(PEER_SETTINGS, confirmations=1000)
    async with open_anvil_swarm(tmp_path, rounds=ROUNDS, settings=settings) as swarm:
        for learner in swarm.learners.values():
            learner.hold_at = HIT + 1
        async with swarm.running():
            await swarm.until(lambda view: view.round == HIT + 1)
            await _until_applied(swarm, HIT)
            await reorganise(swarm, await block_of(swarm, event, HIT))
            begun = trio.current_time()
            for learner in swarm.learners.values():
                learner.go_on.set()
            await swarm.until(lambda view: view.round == HIT + 1)
            print(f"finalized again after {trio.current_time() - begun:.2f} s")
        await swarm.check_ended(ROUNDS)
