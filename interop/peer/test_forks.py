"""Forked processes can neither use nor harm their parent's peer, and do not keep its port or its home."""

import os
import signal
import subprocess
import sys
import types
from contextlib import suppress

import pytest

from swarmp2p import BlockingSwarmPeer, ConfigError
from swarmp2p.common.home import Home
from swarmp2p.common.ports import free_ports
from swarmp2p.dataplane.network.addresses import check_can_listen, parse_listen_address
from tests.reader.blocks import ROOT

pytestmark = pytest.mark.real_start

PROGRAM = """
import asyncio, faulthandler, logging, os, signal, sys, warnings
import numpy as np, trio
from swarmp2p import BlockingSwarmPeer, SwarmError, SwarmPeer
from swarmp2p.adapters.numpy import SwarmCallback
from tests.peer.guest_support import member

warnings.filterwarnings("ignore", ".*multi-threaded.*", DeprecationWarning)
# A fork during another thread's write to standard error inherits that stream's lock, and Python then hangs at its exit.
logging.disable()
# A process that hangs prints its stacks and ends.
faulthandler.register(signal.SIGALRM, chain=True)
os.register_at_fork(after_in_child=lambda: signal.alarm(400))
signal.alarm(500)
folder, rpc, listen = sys.argv[1:]
os.chdir(folder)

def settings(home):
    return member(home, members=1, rounds=None, metric="loss", rpc=rpc, listen=listen)

def expect_refusals(*uses):
    for number, use in enumerate(uses):
        try:
            use()
        except SwarmError as error:
            assert "forked process" in str(error), error
        else:
            raise AssertionError(f"use {number} was not refused")

def wait_for_child(expected):
    status = os.waitstatus_to_exitcode(os.wait()[1])
    assert status == expected, status
"""

USES = """
with BlockingSwarmPeer.create(**settings("blocking")) as peer:
    iterators = peer.rounds(), peer.models(), peer.events()
    if not os.fork():
        expect_refusals(peer.status, lambda: peer.head, peer.run, lambda: peer.export("model"))
        expect_refusals(*(iterator.__next__ for iterator in iterators))
        peer.close()
        sys.exit(7)
    wait_for_child(7)
    peer.wait_for_round(peer.status().round)
if not os.fork():
    sys.exit(7 if peer.head else 1)  # A closed peer's answers are final.
wait_for_child(7)

async def main(home):
    async with SwarmPeer.create(**settings(home)) as peer:
        iterators = [peer.rounds(), peer.models(), *([peer.events()] if home == "asyncio" else [])]
        if not os.fork():
            expect_refusals(lambda: peer.status(), lambda: peer.head, lambda: peer.ticket("a"), lambda: peer.leave())
            for iterator in iterators:
                expect_refusals(lambda: [step.send(None) for step in [anext(iterator)] * 2])
            sys.exit(7)
        wait_for_child(7)
        await peer.wait_for_round(peer.status().round)

asyncio.run(main("asyncio"))
trio.run(main, "trio")

create = {"invite": [], "rounds": None, "rpc": rpc, "sync_interval": 1}
callback = SwarmCallback(None, {"w": np.zeros(1, np.float32)}, weight=1, create=create, home="callback", listen=listen)
if os.fork():  # A peer that has not been started belongs to no process yet.
    wait_for_child(0)
    print("done")
    sys.exit()
callback.on_train_begin()
if not os.fork():
    expect_refusals(callback.on_batch_end, callback.on_train_end, lambda: callback.save("model"))
    callback.__exit__(None, None, None)
    sys.exit(7)
wait_for_child(7)
assert callback.on_batch_end()
os._exit(0)
"""

ORPHAN = """
with BlockingSwarmPeer.create(**settings("home")) as peer:
    if not os.fork():
        print("forked", flush=True)
    signal.pause()
"""


@pytest.fixture
def start(tmp_path, chain_url):
    started = []

    def start_program(body, listen="127.0.0.1:0"):
        command = [sys.executable, "-c", PROGRAM + body, tmp_path, chain_url, listen]
        started.append(subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, start_new_session=True))
        return started[-1]

    yield start_program
    for process in started:
        with process, suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)


def test_a_fork_is_refused_at_once_and_its_exit_leaves_the_parent_training(start):
    program = start(USES)
    assert program.communicate()[0] == "done\n"
    assert program.returncode == 0


def test_a_fork_that_outlives_its_parent_keeps_neither_the_port_nor_the_home(start, tmp_path):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    program = start(ORPHAN, address)
    assert program.stdout.readline() == "forked\n"
    program.kill()
    program.wait()
    check_can_listen(parse_listen_address(address))
    Home.open(tmp_path / "home").close()


def test_a_process_that_gevent_has_patched_gets_an_explanation(monkeypatch, tmp_path):
    monkeypatch.setitem(sys.modules, "gevent.monkey", types.SimpleNamespace(is_module_patched=lambda name: True))
    with pytest.raises(ConfigError, match="gevent"):
        BlockingSwarmPeer.join(learner=None, home=tmp_path).start()
