"""Peers in a local swarm: interruption, resumption and user errors."""

import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import trio

from swarmp2p import (
    BlockingSwarmPeer,
    ConfigError,
    HomeLocked,
    LearnerFailed,
    NotAMember,
    SchemaMismatch,
    SwarmError,
    SwarmPeer,
)
from swarmp2p.testing.local_swarm import LocalSwarm, local_swarm
from tests.peer.swarm_support import Average

pytestmark = [
    pytest.mark.integration,
    # py-libp2p leaves sockets and streams of an ended host to the garbage collector
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

BLOCKING = """
import sys
sys.path.insert(0, {here!r})
from tests.peer.swarm_support import Average
from swarmp2p import BlockingSwarmPeer
with BlockingSwarmPeer.open({manifest!r}, learner=Average(3.0), weight=10, home={home!r}, invitation={invitation!r},
                            listen=["/ip4/127.0.0.1/tcp/0"]) as peer:
    print("open", flush=True)
    peer.run()
"""


@pytest.mark.real_start
def test_blocking_peer_exits_on_ctrl_c_and_can_resume(tmp_path: Path, chain_url: str) -> None:
    with local_swarm(
        {"mean": np.zeros(3, np.float32)}, ["alice", "bob"], rounds=1, folder=tmp_path, rpc=chain_url, metric="accuracy"
    ) as swarm:
        home, invitation = str(swarm.home("bob")), str(swarm.invitation("bob"))
        here, manifest = str(Path(__file__).parents[2]), str(swarm.manifest)
        code = BLOCKING.format(here=here, manifest=manifest, home=home, invitation=invitation)
        with subprocess.Popen(
            [sys.executable, "-c", code], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        ) as bob:
            assert bob.stdout is not None
            assert bob.stdout.readline() == "open\n"
            bob.send_signal(signal.SIGINT)
            _, complaint = bob.communicate(timeout=600)
        assert bob.returncode != 0
        assert "KeyboardInterrupt" in complaint

        def carry_on(name: str, number: float) -> str:
            options = swarm.options(name)
            with BlockingSwarmPeer.open(swarm.manifest, learner=Average(number), weight=10, **options) as peer:
                return str(peer.run().head)

        with ThreadPoolExecutor() as pool:
            heads = {*pool.map(carry_on, ("alice", "bob"), (1.0, 3.0))}
    assert len(heads) == 1


@pytest.mark.long
def test_peer_resumes_after_cancellation_at_any_step(tmp_path: Path, chain_url: str) -> None:
    hit: list[str] = []
    rounds: dict[str, list[int]] = {"alice": [], "bob": []}
    heads = set()

    async def run_learner(swarm: LocalSwarm, name: str, number: float, on_step: Any = None) -> None:
        async with SwarmPeer.open(
            swarm.manifest, learner=Average(number), weight=10, **swarm.options(name), on_step=on_step
        ) as peer:
            async for round_ in peer.rounds():
                rounds[name].append(round_.number)
            heads.add(str(peer.head))

    async def until_a_new_step(swarm: LocalSwarm) -> None:
        def cancel(step: str, _round: int, _rank: int | None) -> None:
            if step not in hit and not scope.cancel_called:
                hit.append(step)
                scope.cancel()

        with trio.CancelScope() as scope:
            await run_learner(swarm, "bob", 3.0, cancel)

    async def both(swarm: LocalSwarm) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_learner, swarm, "alice", 1.0)
            while not heads:
                await until_a_new_step(swarm)

    with local_swarm(
        {"mean": np.zeros(3, np.float32)},
        ["alice", "bob"],
        rounds=24,
        folder=tmp_path,
        rpc=chain_url,
        metric="accuracy",
    ) as swarm:
        trio.run(both, swarm)
    assert {"train", "publish", "submit", "fetch", "claim", "attest", "apply"} <= set(hit)
    assert len(heads) == 1
    for applied in rounds.values():
        assert applied == sorted(applied)


class Wider(Average):
    """A learner whose tensor shape differs from the swarm's."""

    def __init__(self) -> None:
        super().__init__(1.0, size=4)


class Broken(Average):
    """A learner that raises during training."""

    def train(self, interval: int) -> None:
        raise ZeroDivisionError("a bug of the user's")


def test_blocking_peer_propagates_errors_unwrapped(tmp_path: Path, chain_url: str) -> None:
    zeros = {"mean": np.zeros(3, np.float32)}
    with local_swarm(zeros, ["alice", "bob"], rounds=1, folder=tmp_path, rpc=chain_url, metric="accuracy") as swarm:

        def run(learner: Average, **options: Any) -> None:
            options = {**swarm.options("alice"), **options}
            with BlockingSwarmPeer.open(swarm.manifest, learner=learner, weight=10, **options) as peer:
                peer.run()

        with pytest.raises(NotAMember):
            run(Average(1.0), home=tmp_path / "stranger", invitation=None)
        with pytest.raises(LearnerFailed) as caught:
            run(Broken(1.0))
        assert isinstance(caught.value.__cause__, ZeroDivisionError)
        with (
            pytest.raises(ZeroDivisionError),
            BlockingSwarmPeer.open(swarm.manifest, learner=Average(1.0), weight=10, **swarm.options("alice")),
        ):
            raise ZeroDivisionError("the caller's own")


def test_user_errors_have_a_specific_type_and_a_hint(tmp_path: Path, chain_url: str) -> None:
    async def opened(swarm: LocalSwarm, learner: Average, weight: int = 10, **options: Any) -> None:
        async with SwarmPeer.open(
            swarm.manifest, learner=learner, weight=weight, **{**swarm.options("alice"), **options}
        ) as peer:
            async for _ in peer.rounds():
                pass

    def refused(kind: type[SwarmError], match: str, *args: Any, **options: Any) -> None:
        with pytest.raises(kind, match=match) as caught:
            trio.run(lambda: opened(swarm, *args, **options))
        assert caught.value.hint

    with local_swarm(
        {"mean": np.zeros(3, np.float32)}, ["alice", "bob"], rounds=1, folder=tmp_path, rpc=chain_url, metric="accuracy"
    ) as swarm:
        stranger = {"home": tmp_path / "stranger", "invitation": None}
        refused(NotAMember, "not a member", Average(1.0), **stranger)
        bobs = swarm.invitation("bob")
        refused(SwarmError, "but your key belongs to", Average(1.0), invitation=bobs)
        refused(ConfigError, "weight", Average(1.0), weight=0)
        refused(ConfigError, "Cannot listen on", Average(1.0), listen=["nonsense"])
        refused(SchemaMismatch, "mean", Wider())
        refused(LearnerFailed, "ZeroDivisionError", Broken(1.0))

        async def twice() -> None:
            async with SwarmPeer.open(swarm.manifest, learner=Average(1.0), weight=1, **swarm.options("alice")):
                await opened(swarm, Average(1.0))

        with pytest.raises(HomeLocked, match="is in use by another process"):
            trio.run(twice)
