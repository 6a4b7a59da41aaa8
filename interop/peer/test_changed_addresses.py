"""Members find each other at new addresses and through a relay, on a network of namespaces without an outside route."""

import json
import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from safetensors.numpy import save_file

from interop.support import embedded_app
from interop.support.cli_runner import Command
from interop.support.nat import Internet
from interop.support.study_sites import FIREWALL, Hospital

pytestmark = pytest.mark.needs("namespaces")

FLEET_DRAFT = """
model.file = "first.safetensors"
rounds = { max_rounds = 100000, sync_interval = 1 }
timing = { interval = 1, every = 1 }
"""
MEMBER = """
import json, sys, threading, time
import numpy as np
from swarmp2p import BlockingSwarmPeer

class Learner:
    weight, w = 1, np.zeros(4, np.float32)
    def train(self, interval):
        time.sleep(0.2)
        self.w = self.w + 1
    def evaluate(self): return dict(accuracy=0.5)
    def get_weights(self): return {"w": self.w}
    def set_weights(self, weights): self.w = np.array(weights["w"])

options = json.loads(sys.argv[1]) | {"home": "home", "learner": Learner()}
ticket = options.pop("ticket", None)
if not ticket:
    options |= {"members": 2, "rounds": None}
try:
    with BlockingSwarmPeer.join(ticket, **options) if ticket else BlockingSwarmPeer.create(**options) as peer:
        if not ticket:
            print("TICKET", peer.ticket("device"), flush=True)
        for merged in peer.rounds():
            print("MERGED", merged.number, flush=True)
except KeyboardInterrupt:
    print("THREADS", [thread.name for thread in threading.enumerate()])
    sys.exit(130)
"""


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[tuple[Hospital, Hospital]]:
    with ExitStack() as stack:
        network = Internet(stack, tmp_path)
        yield network.add_public_host("founder"), network.add_public_host("device")


def start(site: Hospital, **options: object) -> Command:
    (site.folder / "member.py").write_text(MEMBER)
    return site.start("python", "member.py", json.dumps(options))


def ticket_of(founder: Command) -> str:
    return founder.until(r"TICKET (\S+)\n")[1]


def await_new_merges(member: Command, word: str = "MERGED") -> None:
    """Wait for three more rounds, since two may have been under way."""
    member.until(rf"(?s)^(?>.*?{word}){{{member.said.count(word) + 3}}}")


def move(site: Hospital, address: str) -> None:
    assert site.host is not None
    site.host("ip address flush dev eth0")
    site.host(f"ip address add {address}/24 dev eth0")


def test_a_member_follows_a_founder_that_has_moved(hosts: tuple[Hospital, Hospital]) -> None:
    first, second = hosts
    founder = start(first)
    device = start(second, ticket=ticket_of(founder))
    device.until("MERGED")

    founder.interrupt()
    move(first, "198.51.100.11")
    founder = start(first)
    await_new_merges(device)

    device.kill()
    founder.interrupt()
    assert second.host is not None
    second.host("nft -f -", FIREWALL.format(""))  # Now only a ticket can tell the device.
    move(first, "198.51.100.21")
    await_new_merges(start(second, ticket=ticket_of(start(first))))


def test_with_mdns_members_resume_after_a_restart_at_new_addresses(hosts: tuple[Hospital, Hospital]) -> None:
    first, second = hosts
    founder = start(first, mdns=True)
    ticket = ticket_of(founder)
    device = start(second, ticket=ticket, mdns=True)
    device.until("MERGED")
    threads = device.interrupt().partition("THREADS")[2]
    assert "MainThread" in threads
    assert "_run_loop" not in threads, "the responder's thread has ended"
    founder.interrupt()

    move(first, "10.9.0.1")
    move(second, "10.9.0.2")
    start(first, mdns=True)
    await_new_merges(start(second, ticket=ticket, mdns=True))


@pytest.mark.long
def test_with_mdns_a_running_fleet_resumes_at_new_addresses(hosts: tuple[Hospital, Hospital]) -> None:
    first, second = hosts
    save_file(embedded_app.Counter().weights, first.folder / "first.safetensors")
    (first.folder / "draft.toml").write_text(FLEET_DRAFT)
    first.start("fleet", "device", "--mdns").until("are in tickets/")
    shutil.copy(first.folder / "tickets/device.ticket", second.folder)
    shutil.copy(embedded_app.__file__, second.folder)
    device = second.start("run", "embedded_app:Counter", "--ticket", "device.ticket", "--mdns")
    device.until(" merged")
    move(first, "10.9.0.1")
    move(second, "10.9.0.2")
    await_new_merges(device, " merged")


@pytest.mark.long
def test_status_and_check_show_the_path_through_a_relay(tmp_path: Path) -> None:
    with ExitStack() as stack:
        network = Internet(stack, tmp_path)
        relay, string = network.start_relay()
        first, second = (network.add_host_behind_nat(name, "random ports") for name in ("founder", "device"))
        device = start(second, ticket=ticket_of(start(first, relay=string)))
        device.until("MERGED")
        assert "relayed connection" in second("status", "--home", "home")
        device.interrupt()

        said = second("check", "--home", "home")
        assert "1 of 1 other members are reachable (relayed)" in said
        assert f"the relay {relay.address} is reachable" in said
        relay.kill_service()
        assert f"cannot use the relay {relay.address}" in second("check", "--home", "home", code=1)
