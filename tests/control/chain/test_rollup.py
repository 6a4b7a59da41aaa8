"""Swarms on chains whose contracts see another chain's block numbers."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import trio
from click.testing import CliRunner

from swarmp2p import SwarmPeer
from swarmp2p.cli import cli
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.history import read_swarm_contract_events
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.core.contract_events import Enrolled, Opened
from swarmp2p.testing.local_swarm import LocalSwarm, local_swarm
from tests.control.chain.rollup import AHEAD, Rollup
from tests.control.chain.swarm_on_chain import swarm
from tests.peer.swarm_support import Average

pytestmark = [  # py-libp2p leaves sockets and streams of an ended host to the garbage collector
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]


@pytest.mark.integration
async def test_state_uses_the_rollups_own_block_number(tmp_path: Path) -> None:
    async with swarm(tmp_path) as made, RpcClient(made.rpc.urls, transport=Rollup(), poll_interval=0.05) as rpc:
        there = replace(made, rpc=rpc)
        contract = there.contract(0)
        before = await contract.state()
        assert before.block_number == await rpc.block_number() > AHEAD
        assert await contract.state() is before
        await there.enrol(0, contract)
        after = await contract.wait_for_change(before, 30.0)
        records = await read_swarm_contract_events(rpc, made.address, after.block_number)
        assert [type(record) for record in records] == [Opened, Enrolled]
        assert (after.block_number, len(after.members)) == (before.block_number + 1, 1)
        ordinary = SwarmContract(made.rpc, made.address, made.keys[0].secret)
        assert (await ordinary.state()).block_number == after.block_number - AHEAD
        assert (contract.numbers.uses_parent_numbers, ordinary.numbers.uses_parent_numbers) == (True, False)


async def run_learner(swarm: LocalSwarm, name: str, number: float) -> None:
    learner = Average(number, 10)
    async with SwarmPeer.open(swarm.manifest, learner=learner, weight=10, **swarm.options(name)) as peer:
        async for _ in peer.rounds():
            pass


@pytest.mark.integration
def test_swarm_trains_and_passes_the_audit_on_a_rollup(
    tmp_path: Path, chain_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def both(swarm: LocalSwarm) -> None:
        async with trio.open_nursery() as nursery:
            for name, number in (("alice", 1.0), ("bob", 4.0)):
                nursery.start_soon(run_learner, swarm, name, number)

    monkeypatch.setattr("swarmp2p.control.chain.rpc.ProxyAwareTransport", Rollup)
    start = {"mean": np.zeros(10, np.float32)}
    with local_swarm(start, ["alice", "bob"], rounds=2, folder=tmp_path, rpc=chain_url, metric="accuracy") as swarm:
        trio.run(both, swarm)
        result = CliRunner().invoke(cli, ["audit", str(swarm.manifest)])
    assert result.exit_code == 0, result.output
    assert result.output.splitlines()[-1].startswith("Audit passed: ")
