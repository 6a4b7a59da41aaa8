"""Two members, each behind a router that translates addresses and forwards one port to it, and a third one outside.

All is in network namespaces. Both members have the same inner address, as behind most routers:

    alice 192.168.1.2 ── router 203.0.113.11 ──┐
    bob   192.168.1.2 ── router 203.0.113.12 ──┼── carol 203.0.113.1, and the chain
"""

import json
import os
import re
import shlex
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from interop.support.fork_server.program import WITH_HOSTS_FILE
from interop.support.namespaces import Namespace, require_tools

PORT, ROUNDS = 4001, 6
OUTSIDE, ALICE, BOB = "203.0.113.1", "203.0.113.11", "203.0.113.12"
HOSTS = f"127.0.0.1 localhost\n{ALICE} alice.hospital.example\n"
ADDRESSES = {
    "alice": f"--announce alice.hospital.example:{PORT}",
    "bob": f"--announce {BOB}:{PORT}",
    "carol": f"--listen {OUTSIDE}:{PORT}",
}

SIZE = 196_000
"""The number of float32 weights. With three chunks, every member merges an equal slice, whoever is elected first."""

LEARNER = f"""
import numpy as np
from interop.support.mean_learner import MeanLearner

def genesis():  # Random weights keep compression from hiding the traffic.
    return dict(mean=np.random.default_rng(0).standard_normal({SIZE}, np.float32))

class Learner(MeanLearner):
    def __init__(self):
        super().__init__()
        self.weights = genesis()
"""

FOUND = f"""
from dataclasses import replace
from pathlib import Path
from learner import genesis
from swarmp2p.testing.local_swarm import LOCAL_SETTINGS, local_swarm
settings = replace(LOCAL_SETTINGS, fetch_timeout=60.0, leader_timeout=60.0)  # Wait until all members are connected.
options = dict(folder=Path("."), rpc="http://{OUTSIDE}:8545", grace=30, settings=settings)
with local_swarm(genesis(), {list(ADDRESSES)}, rounds={ROUNDS}, **options):
    pass
"""


def rules(other: str) -> str:
    """Return a router's nftables rules, which count TLS traffic to `other`. A connection's first byte identifies TLS."""
    return f"""
table ip router {{
    counter tls {{ }}
    chain forwarded {{
        type nat hook prerouting priority dstnat
        iifname wan tcp dport {PORT} dnat to 192.168.1.2
    }}
    chain translated {{
        type nat hook postrouting priority srcnat
        oifname wan masquerade
    }}
    chain passed {{
        type filter hook forward priority filter; policy drop
        iifname wan tcp dport {PORT} ct mark 0 @ih,0,8 0x16 ct mark set 1
        iifname wan tcp dport {PORT} ct mark 0 @ih,0,8 != 0x16 ct mark set 2
        oifname wan ip daddr {other} ct mark 1 counter name tls
        iifname lan accept
        ct state established accept
        ct status dnat accept
    }}
}}
"""


@pytest.fixture
def hosts() -> Iterator[dict[str, Namespace]]:
    """The members' machines, and the routers as "alice's" and "bob's"."""
    require_tools()
    with ExitStack() as stack:
        outside = stack.enter_context(Namespace())
        outside("ip link add internet type bridge")
        outside("ip link set internet up")
        outside(f"ip address add {OUTSIDE}/24 dev internet")
        made = {"carol": outside}
        for name, address, other in (("alice", ALICE, BOB), ("bob", BOB, ALICE)):
            router, member = stack.enter_context(Namespace()), stack.enter_context(Namespace())
            outside.cable(name, router, "wan")
            outside(f"ip link set {name} master internet")
            router(f"ip address add {address}/24 dev wan")
            router.cable("lan", member, "eth0")
            router("ip address add 192.168.1.1/24 dev lan")
            router("tee /proc/sys/net/ipv4/ip_forward", "1")
            router("nft -f -", rules(other))
            member("ip address add 192.168.1.2/24 dev eth0")
            member("ip route add default via 192.168.1.1")
            made |= {name: member, f"{name}'s": router}
        yield made


@pytest.mark.skipif(os.geteuid() != 0, reason="only root makes networks")
def test_members_behind_nat_train_and_serve_content_over_tls(hosts: dict[str, Namespace], tmp_path: Path) -> None:
    (tmp_path / "hosts").write_text(HOSTS)
    chain = hosts["carol"].start(f"{sys.executable} -m swarmp2p chain --host {OUTSIDE} --json", tmp_path, "chain.log")
    while not (tmp_path / "chain.log").read_text().endswith("\n"):
        assert chain.poll() is None
        time.sleep(0.05)
    (tmp_path / "learner.py").write_text(LEARNER)
    (tmp_path / "found.py").write_text(FOUND)
    founding = hosts["carol"].start(f"{sys.executable} found.py", tmp_path, "founding.log")
    assert founding.wait() == 0, (tmp_path / "founding.log").read_text()

    members = {}
    for number, (name, where) in enumerate(ADDRESSES.items()):
        run = f"{sys.executable} -m swarmp2p run swarm.toml learner:Learner {where}"
        run += f" --home {name} --invitation {name}.invitation.json"
        named = f"{shlex.join(WITH_HOSTS_FILE)} hosts {run}"
        members[name] = hosts[name].start(named, tmp_path, f"{name}.log", DATUM=str(number))
    for name, process in members.items():
        code, log = process.wait(), (tmp_path / f"{name}.log").read_text()
        assert code == 0, log
        assert re.findall(r"^round number \d+ merged \S+ included (\d)", log, re.MULTILINE) == ["3"] * ROUNDS, log
    for router in ("alice's", "bob's"):
        (_, counted) = json.loads(hosts[router]("nft --json list counter ip router tls"))["nftables"]
        assert counted["counter"]["bytes"] > 4 * SIZE, "less than one model"
