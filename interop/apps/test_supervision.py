"""A founder keeps its chain and its validator running, shares its chain with commands, and says whom it waits for."""

import os
import signal
import socket
import threading
from contextlib import ExitStack

import pytest
import trio

from swarmp2p import BlockingSwarmPeer, ChainUnreachable, PortInUse, SwarmPeer
from swarmp2p.common import child_process
from swarmp2p.control.devchain.embedded import process as chain
from swarmp2p.control.validator.node import ValidatorNode
from swarmp2p.peer.hosting.local_chain import run_embedded_chain
from swarmp2p.peer.hosting.node_settings import NodeSettings
from tests.peer.hosting.test_create_and_join import member
from tests.peer.swarm_support import Average

pytestmark = [  # py-libp2p leaves sockets and streams of a closed host to the garbage collector
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]


class Gated(Average):
    """Trains one round for each release of `gate`."""

    weight = 1

    def __init__(self):
        super().__init__(1)
        self.gate = threading.Semaphore(0)

    def train(self, interval):
        self.gate.acquire()
        super().train(interval)


@pytest.fixture
def children(monkeypatch):
    """The processes that peers start, oldest first."""
    started, open_process = [], trio.lowlevel.open_process

    async def record(*arguments, **options):
        started.append(await open_process(*arguments, **options))
        return started[-1]

    monkeypatch.setattr(trio.lowlevel, "open_process", record)
    monkeypatch.setattr(child_process, "FIRST_RESTART_DELAY", 0.01)
    return started


@pytest.mark.parametrize("validators", [False, pytest.param(True, marks=pytest.mark.needs("validator"))])
def test_a_killed_chain_is_restarted_until_it_keeps_failing(tmp_path, monkeypatch, children, validators):
    learner = Gated()
    options = member(tmp_path) | {"learner": learner, "members": 1, "rounds": 9, "validators": validators}
    with pytest.raises(ChainUnreachable, match=r"failed 5 times.*out of order"):  # noqa: PT012, SIM117
        with BlockingSwarmPeer.create(metric="accuracy", **options) as founder:
            os.kill(children[-1].pid, signal.SIGKILL)
            learner.gate.release()
            founder.wait_for_round(0)
            assert founder.status().merged_rounds == 1
            broken = ["sh", "-c", "echo 'Error: out of order' >&2; exit 1"]
            monkeypatch.setattr(chain, "swarmp2p_command", lambda *_: broken)
            monkeypatch.setattr(ValidatorNode, "_build_command", lambda _: broken)
            os.kill(children[-1].pid, signal.SIGKILL)
            learner.gate.release(9)
            founder.run()
    assert all(process.poll() is not None for process in children)


def test_a_peer_takes_over_the_chain_of_a_command_but_not_a_strangers_port(tmp_path, monkeypatch, children):
    learner = Gated()
    options = member(tmp_path) | {"learner": learner, "members": 1, "rounds": 1}
    BlockingSwarmPeer.create(metric="accuracy", **options).start().close()
    learner.gate.release(2)  # The closed peer may still wait for one.
    learner = options["learner"] = Gated()
    monkeypatch.setattr("swarmp2p.peer.hosting.local_chain.CHAIN_PORT_RELEASE_TIMEOUT", 0)
    with socket.create_server(("127.0.0.1", NodeSettings.load(tmp_path).chain_port)), pytest.raises(PortInUse):
        BlockingSwarmPeer.create(metric="accuracy", **options).start()
    with ExitStack() as stack:
        with run_embedded_chain(tmp_path):
            founder = stack.enter_context(BlockingSwarmPeer.create(metric="accuracy", **options))
            assert len(children) == 1
        learner.gate.release()
        assert founder.run().rounds == 1
        with run_embedded_chain(tmp_path):
            assert len(children) == 2


async def test_the_founder_names_unused_tickets_and_members_without_the_final_model(tmp_path, caplog):
    settings = {"members": 3, "rounds": 2, "grace": 1, "draft": {"local": {"linger": 6}}}
    learners = {name: Gated() for name in ("founder", "south", "laptop")}

    def options(name):
        learners[name].gate.release()
        return member(tmp_path / name) | {"learner": learners[name]}

    async with SwarmPeer.create(metric="accuracy", **options("founder"), **settings) as founder:
        laptop = founder.ticket("laptop")
        async with SwarmPeer.join(founder.ticket("south"), **options("south")) as south:
            while founder.status().awaited_members > 1:
                await founder.context.wait_for_change()
            assert south.status().awaited_members == 1
            assert (founder.status().unused_tickets, south.status().unused_tickets) == (("laptop",), ())
            async with SwarmPeer.join(laptop, **options("laptop")) as peer:
                await peer.wait_for_round(0)
            assert (founder.status().awaited_members, founder.status().unused_tickets) == (0, ())
            for learner in learners.values():
                learner.gate.release()
            assert (await founder.run()).without_final_model == ("laptop",)
    assert "have the final model: laptop." in caplog.text
