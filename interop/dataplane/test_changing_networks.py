"""Members behind NAT keep training when a direct path is false, an address changes, or their relay stops."""

import os
import signal
import time
from contextlib import ExitStack

import pytest

from interop.support.roaming_swarm import RELAY_PORT, RoamingSwarm
from swarmp2p.dataplane.dialing.http_transport import IDLE_CONNECTION_SECONDS

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root makes networks")

NAMES = ["founder", "clinic"]


@pytest.fixture
def swarm(tmp_path):
    with ExitStack() as stack:
        yield RoamingSwarm(stack, tmp_path, dict.fromkeys(NAMES, "ordinary"))


def test_a_member_whose_firewall_passes_only_handshakes_uses_the_relay_also_at_a_new_address(swarm):
    clinic = swarm.members["clinic"]
    swarm.filter("clinic", f"oifname eth0 tcp dport != {RELAY_PORT} ip length gt 100 drop")
    swarm.start()
    swarm.wait_for_full_merge()
    assert swarm.next_merge()["relayed"] == 1

    swarm.hold()
    moved_at = time.time()
    swarm.change_address("clinic")
    for name in NAMES:
        swarm.wait(lambda name=name: swarm.events(name, "disconnected", since=moved_at))
        swarm.wait(lambda name=name: swarm.events(name, "connected", since=moved_at))
    assert swarm.release()["authors"] == NAMES

    clinic.service.process.send_signal(signal.SIGINT)
    clinic.service.process.wait()
    clinic.start("check", "--home", "state").until("1 of 1 other members are reachable .*relay")


def test_direct_members_train_without_their_relay(swarm):
    founder = swarm.members["founder"]
    swarm.start()
    swarm.wait(lambda: [event["is_direct"] for event in swarm.events("clinic", "connected")][-1:] == [True])
    swarm.wait_for_full_merge()
    swarm.hold()
    swarm.relays[0].kill_service()
    time.sleep(IDLE_CONNECTION_SECONDS + 1)  # The next requests to the chain need new connections.
    swarm.wait(lambda: f"relay relay0.test:{RELAY_PORT}: unavailable" in founder("status", "--home", "state"))
    assert swarm.release()["authors"] == NAMES
    assert swarm.next_merge()["authors"] == NAMES
