"""Peers recover from chain reorganizations, outages and RPC errors."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import trio

from swarmp2p import NotAMember, SwarmPeer
from swarmp2p.control.chain import fees, outages
from swarmp2p.control.chain.interface import Receipt
from swarmp2p.control.devchain.embedded.server import serve_chain
from swarmp2p.core.chain_view import View
from swarmp2p.core.errors import ChainUnreachable, SwarmError, TransactionFailed, WrongChain
from swarmp2p.peer import context, startup
from swarmp2p.peer.chain import chain_watcher
from swarmp2p.testing.fake_control_plane import InMemorySwarmContractClient
from swarmp2p.testing.local_swarm import LocalSwarm, local_swarm
from swarmp2p.testing.memory_swarm import MemorySwarm, run_all
from tests.peer.on_chain import NAMES, peers_on
from tests.peer.swarm_support import Average
from tests.quick_swarm import open_quick_swarm

pytestmark = pytest.mark.integration

START: dict[str, Any] = {"mean": np.zeros(3, np.float32)}
TWO = ("alice", "bob")
ROUNDS = 4


async def run(swarm: MemorySwarm) -> set[str]:
    with trio.fail_after(60):
        return set((await run_all(swarm, {"alice": Average(1.0), "bob": Average(4.0)})).values())


async def test_transactions_lost_in_a_reorganization_are_resent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An update and a finalization get receipts but have no effect, on a chain that mines no empty blocks."""
    monkeypatch.setattr(context, "CHAIN_STATE_SYNC_TIMEOUT", 0.1)
    vanished: list[str] = []

    class Forgetful(InMemorySwarmContractClient):
        async def submit_update(self, round_: int, *of: Any, **named: Any) -> Receipt:
            return self._vanished("update", round_) or await super().submit_update(round_, *of, **named)

        async def finalize(self, round_: int, *of: Any, **named: Any) -> Receipt:
            return self._vanished("merge", round_) or await super().finalize(round_, *of, **named)

        def _vanished(self, what: str, round_: int) -> Receipt | None:
            if round_ != 2 or what in vanished:
                return None
            vanished.append(what)
            return Receipt(bytes(32), self._chain.model.block.number + 1000, 0)

    async with open_quick_swarm(START, TWO, rounds=ROUNDS, folder=tmp_path) as swarm:
        monkeypatch.setattr(swarm.chain, "control", lambda account: Forgetful(swarm.chain, account))
        assert len(await run(swarm)) == 1
    assert sorted(vanished) == ["merge", "update"]


@pytest.mark.parametrize("error", [ChainUnreachable("dead"), WrongChain("no contract"), TransactionFailed("odd")])
async def test_peer_survives_temporary_chain_read_errors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: SwarmError
) -> None:
    monkeypatch.setattr(chain_watcher, "CHAIN_RETRY_DELAY", 0.05)
    monkeypatch.setattr(chain_watcher, "MEMBER_MULTIADDR_REFRESH_INTERVAL", 0.05)
    trouble, unread = [error] * 6, [error] * 2

    class FlakyClient(InMemorySwarmContractClient):
        async def wait_for_change(self, seen: View | None, timeout: float) -> View:
            if seen is not None and seen.round == 2 and trouble:
                raise trouble.pop()
            return await super().wait_for_change(seen, timeout)

        async def addresses(self) -> dict[bytes, tuple[str, ...]]:
            if unread:
                raise unread.pop()
            return await super().addresses()

    async with open_quick_swarm(START, TWO, rounds=ROUNDS, folder=tmp_path) as swarm:
        monkeypatch.setattr(swarm.chain, "control", lambda account: FlakyClient(swarm.chain, account))
        assert len(await run(swarm)) == 1
    assert not trouble
    assert not unread


async def test_peer_warns_and_retries_while_gas_is_above_the_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Covers both startup and a running round."""
    monkeypatch.setattr(fees, "GAS_PRICE_POLL_INTERVAL", 0.01)
    dear = {1: 3, 2: 3}

    class ExpensiveGasClient(InMemorySwarmContractClient):
        async def _send(self, call: Callable[[Any], None], sent: Any = None) -> Receipt:
            round_ = self._chain.model.round
            if dear.get(round_):
                dear[round_] -= 1
                raise TransactionFailed(f"The gas price is {dear[round_]} gwei", error=fees.FEE_TOO_HIGH_ERROR)
            return await super()._send(call, sent)

    async with open_quick_swarm(START, TWO, rounds=ROUNDS, folder=tmp_path) as swarm:
        monkeypatch.setattr(swarm.chain, "control", lambda account: ExpensiveGasClient(swarm.chain, account))
        assert len(await run(swarm)) == 1
    assert not any(dear.values())
    assert "The gas price is 2 gwei (waiting)" in caplog.text
    assert "The gas price is 2 gwei (retrying)" in caplog.text


@pytest.mark.parametrize("comes_back", [True, False])
async def test_missing_enrollment_is_tolerated_for_a_grace_period(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, comes_back: bool
) -> None:
    monkeypatch.setattr(chain_watcher, "OWN_MEMBERSHIP_MISSING_GRACE_PERIOD", 60.0 if comes_back else 0.2)
    monkeypatch.setattr(chain_watcher, "CONTRACT_STATE_REFRESH_INTERVAL", 0.05)
    left = 3 if comes_back else 10**9

    class MissingMemberClient(InMemorySwarmContractClient):
        async def state(self) -> View:
            nonlocal left
            view = await super().state()
            if view.round < 2 or not left or self.account != swarm.keys["bob"].address:
                return view
            left -= 1
            members = tuple(member for member in view.members if member.address != self.account)
            return replace(view, members=members, block_number=view.block_number + left % 2)

        async def wait_for_change(self, seen: View | None, timeout: float) -> View:
            await trio.sleep(0.02)
            return await super().wait_for_change(seen, timeout)

    async with open_quick_swarm(START, TWO, rounds=ROUNDS, folder=tmp_path) as swarm:
        monkeypatch.setattr(swarm.chain, "control", lambda account: MissingMemberClient(swarm.chain, account))
        if comes_back:
            assert len(await run(swarm)) == 1
            assert left == 0
        else:
            with pytest.RaisesGroup(pytest.RaisesExc(NotAMember), flatten_subgroups=True, allow_unwrapped=True):
                await run(swarm)


def test_peer_waits_for_an_unreachable_chain_at_startup(
    tmp_path: Path, chain_url: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(outages, "CHAIN_RETRY_DELAY", 0.01)
    check, answers = startup.verify_deployed_swarm_contracts, [False, False, True]

    async def silent_at_first(*arguments: Any) -> Any:
        if not answers.pop(0):
            raise ChainUnreachable("Cannot reach any blockchain node.", "Check that it runs.")
        return await check(*arguments)

    monkeypatch.setattr(startup, "verify_deployed_swarm_contracts", silent_at_first)

    async def opened(swarm: LocalSwarm) -> None:
        async with SwarmPeer.open(swarm.manifest, learner=Average(1.0), weight=1, **swarm.options("alice")):
            pass

    with local_swarm(START, ["alice"], folder=tmp_path, rpc=chain_url, metric="accuracy") as swarm:
        trio.run(opened, swarm)
    assert answers == []
    assert caplog.text.count("Cannot reach any blockchain node. Check that it runs. (retrying)") == 1


class Restartable:
    """An embedded chain that a test ends and starts again, on the same port."""

    def __init__(self, nursery: trio.Nursery, folder: Path) -> None:
        self._nursery = nursery
        self._folder = folder
        self._port = 0
        self._scope = trio.CancelScope()
        self._ended = trio.Event()

    async def start(self) -> str:
        url: str = (await self._nursery.start(self._serve)).url
        self._port = int(url.rpartition(":")[2])
        return url

    async def _serve(self, *, task_status: Any) -> None:
        self._ended = trio.Event()
        try:
            with trio.CancelScope() as self._scope:
                await serve_chain("127.0.0.1", self._port, self._folder, task_status=task_status)
        finally:
            self._ended.set()

    async def end(self) -> None:
        self._scope.cancel()
        await self._ended.wait()


async def test_peers_recover_when_the_only_chain_node_restarts_mid_round(tmp_path: Path) -> None:
    async with trio.open_nursery() as nursery:
        chain = Restartable(nursery, tmp_path / "chain")
        async with peers_on(await chain.start(), tmp_path, rounds=ROUNDS, min_updates=3) as swarm:
            slow = swarm.learners["dave"]
            slow.hold_at = 2
            async with swarm.running():
                await swarm.until(lambda view: view.round == 2 and view.count == 3)
                heard = [swarm.open[name].events() for name in NAMES]
                await chain.end()
                for channel in heard:
                    async for event in channel:
                        if event.kind == "chain_unreachable":
                            break
                slow.go_on.set()
                await chain.start()
            await swarm.check_ended(ROUNDS)
        nursery.cancel_scope.cancel()
