"""Peer startup with a new invitation, a new address, or a reused or copied home."""

import shutil
import sys
import time
import traceback
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import trio

from swarmp2p import SwarmPeer
from swarmp2p.common.ports import free_ports
from swarmp2p.control.chain import outages
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.failover import FailoverNodeGroup
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.invitation import Invitation, new_invitation_payload
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.errors import ChainUnreachable, ConfigError, HomeLocked
from swarmp2p.peer.learner import LearnerThread
from swarmp2p.peer.startup import sync_learner_privacy_ledger
from swarmp2p.testing.fake_control_plane import MEMORY_CHAIN_ID, MEMORY_CONTRACT_ADDRESS
from swarmp2p.testing.local_swarm import LocalSwarm, local_swarm
from swarmp2p.testing.memory_swarm import SECONDS_PER_YEAR, MemorySwarm, run_all
from tests.peer.swarm_support import Average
from tests.quick_swarm import open_quick_swarm

pytestmark = pytest.mark.integration

MEMBERS = ("alice", "bob")
START = {"mean": np.zeros(3, np.float32)}


def invite(swarm: MemorySwarm, name: str, max_weight: int) -> None:
    """Replace the invitation that the member starts with."""
    until, model = int(time.time()) + SECONDS_PER_YEAR, swarm.chain.model
    member = model.member_of(swarm.keys[name].address)
    body = new_invitation_payload(member, model.config.purpose, max_weight, until, until)
    paper = Invitation(MEMORY_CHAIN_ID, MEMORY_CONTRACT_ADDRESS, body).signed(swarm.keys["alice"], swarm.chain.domain)
    swarm.invitations[name] = paper


async def test_an_invitation_for_a_larger_weight_is_used(tmp_path: Path) -> None:
    async with open_quick_swarm(START, MEMBERS, rounds=1, folder=tmp_path) as swarm:
        invite(swarm, "bob", 100)
        with pytest.raises(ConfigError, match="The aggregation weight 250 exceeds the maximum of 100"):
            async with swarm.peer("bob", Average(1.0), weight=250):
                pass
        assert swarm.chain.model.member_of(swarm.keys["bob"].address).term == 0, "it was enrolled all the same"
        async with swarm.peer("bob", Average(1.0), weight=100):
            pass
        with pytest.raises(ConfigError, match="The aggregation weight 250 exceeds the maximum of 100"):
            async with swarm.peer("bob", Average(1.0), weight=250):
                pass
        invite(swarm, "bob", 1000)
        async with swarm.peer("bob", Average(1.0), weight=250):
            pass


def test_a_copied_home_does_not_run_beside_the_first(tmp_path: Path, chain_url: str) -> None:
    async def both(swarm: LocalSwarm) -> None:
        options = swarm.options("alice")
        async with SwarmPeer.open(swarm.manifest, learner=Average(1.0), weight=1, **options) as first:
            shutil.copytree(swarm.home("alice"), copy)
            with pytest.raises(HomeLocked, match=f"already running at {first.multiaddrs[0]} with the key from {copy}"):
                async with SwarmPeer.open(swarm.manifest, learner=Average(1.0), weight=1, **{**options, "home": copy}):
                    pass
        async with SwarmPeer.open(swarm.manifest, learner=Average(1.0), weight=1, **{**options, "home": copy}):
            pass

    copy = tmp_path / "copy"
    with local_swarm(START, ["alice"], folder=tmp_path, rpc=chain_url, metric="accuracy") as swarm:
        trio.run(both, swarm)


async def test_reused_home_carries_no_state_into_a_new_swarm(tmp_path: Path) -> None:
    """The earlier best metric and update must be ignored, even though the initial model is the same."""
    bests = []
    for name in ("first", "second"):
        async with open_quick_swarm(START, MEMBERS, rounds=3, folder=tmp_path, name=name) as swarm:
            heads = await run_all(swarm, {"alice": Average(1.0), "bob": Average(3.0)})
            model = swarm.chain.model
            assert len(set(heads.values())) == 1
            bests.append((model.best_round, model.head))
    assert bests[0] == bests[1]
    assert bests[0][0] > 0


def test_peer_keeps_its_port_across_restarts(tmp_path: Path, chain_url: str) -> None:
    """Otherwise each start would cost a transaction to publish the new port."""
    with local_swarm(START, ["alice"], folder=tmp_path, rpc=chain_url, metric="accuracy") as swarm:
        manifest, alice = load_manifest(swarm.manifest), swarm.options("alice")

        async def start(options: dict[str, Any]) -> tuple[str, ...]:
            """Start the peer and return its addresses, which must match those in the contract."""
            async with SwarmPeer.open(swarm.manifest, learner=Average(1.0), weight=1, **alice | options) as peer:
                async with RpcClient(manifest.rpc, chain_id=manifest.chain_id) as rpc:
                    told = await SwarmContract(rpc, manifest.contract, b"\1" * 32).addresses()
                assert told[bytes.fromhex(peer.address[2:])] == peer.multiaddrs
                return peer.multiaddrs

        def started(**options: Any) -> tuple[str, ...]:
            return trio.run(start, options)

        first = started()
        assert started() == first
        (port,) = free_ports(1)
        (named,) = started(announce=f"localhost:{port}")
        assert named.startswith(f"/dns/localhost/tcp/{port}/p2p/")
        with pytest.raises(ConfigError, match=r"contract stores at most 256\. Announce fewer"):
            started(announce=[f"{'x' * 60}.example:{port}"] * 2)


def test_a_start_survives_an_outage_of_the_chain_at_any_request(tmp_path, chain_url, monkeypatch):
    """A founder that restarts takes its chain along. A member's first and later starts make different requests."""
    ask = FailoverNodeGroup.ask
    callers = set()

    async def fail_once_for_each_caller(nodes, *arguments, **options):
        caller = tuple((frame.f_code, line) for frame, line in traceback.walk_stack(sys._getframe()))
        if caller not in callers:
            callers.add(caller)
            raise ChainUnreachable("No node answers.")
        return await ask(nodes, *arguments, **options)

    async def start(swarm):
        callers.clear()
        async with SwarmPeer.open(swarm.manifest, learner=Average(1.0), weight=1, **swarm.options("bob")) as peer:
            return peer.address

    with (
        local_swarm(START, MEMBERS, folder=tmp_path, rpc=chain_url, metric="accuracy") as swarm,
        monkeypatch.context() as patch,
    ):
        patch.setattr(FailoverNodeGroup, "ask", fail_once_for_each_caller)
        patch.setattr(outages, "MAX_CHAIN_RETRY_DELAY", 0.001)
        assert trio.run(start, swarm) == trio.run(start, swarm)
        assert callers


async def test_privacy_ledger_gets_its_member_even_if_the_chain_is_unreachable(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Entries that name no member would be missed at the next start."""

    async def count_updates(*_: object, masked: bool) -> int:
        raise ChainUnreachable("No node answers.", "Wait.")

    told: list[tuple[str, str, int]] = []
    learner: Any = SimpleNamespace(belongs_to=lambda *whose: told.append(whose))
    context: Any = SimpleNamespace(
        site=SimpleNamespace(learner=LearnerThread(learner)),
        contract=SimpleNamespace(count_updates=count_updates),
        manifest=SimpleNamespace(contract=b"\x01" * 20, transaction=b""),
        store=SimpleNamespace(me=b"\x02" * 20),
        config=SimpleNamespace(mask_group=0),
    )
    await sync_learner_privacy_ledger(context)
    assert told == [(f"0x{'01' * 20}", f"0x{'02' * 20}", 0)]
    assert "privacy accounting includes all updates that this member has submitted: No node answers" in caplog.text
