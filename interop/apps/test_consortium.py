"""A short consortium behind firewalls, a proxy and a relay; `make accept-consortium` runs longer ones."""

import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from interop.acceptance.consortium import enter_own_network
from interop.acceptance.consortium_hosts import CHAIN, NAMES, PROXY, Cast, ConsortiumHosts
from interop.support.namespaces import require_tools

DIAL = """
import json, socket, sys
from concurrent.futures import ThreadPoolExecutor
def answers(place):
    try:
        socket.create_connection(place, 3).close()
    except ConnectionRefusedError:  # nobody listens, but somebody is there
        return True
    except OSError:
        return False
    return True
places = [(host, port) for host in sys.argv[1:] for port in (22, 443, 3128, 4001, 8545)]
with ThreadPoolExecutor(len(places)) as pool:
    print(json.dumps([place for place, there in zip(places, pool.map(answers, places)) if there]))
"""


@pytest.mark.skipif(os.geteuid() != 0, reason="only root makes networks")
def test_only_relay_proxy_and_chain_ports_are_reachable(tmp_path: Path) -> None:
    require_tools()
    cast = Cast("closed", 0)

    def dialled() -> dict[str, list[tuple[str, int]]]:
        """Return the hosts and ports that each of three probing hosts can reach."""
        found = {}
        with closing(ConsortiumHosts(cast, tmp_path / "proxy.log")) as hosts:
            for name in (cast.slow, cast.proxied, "relay"):
                others = {hosts.address_of(other): other for other in NAMES if other != name}
                command = [*hosts.within(NAMES.index(name)), sys.executable, "-c", DIAL, *others]
                done = subprocess.run(command, stdout=subprocess.PIPE, check=True)
                found[name] = [(others[address], port) for address, port in json.loads(done.stdout)]
        return found

    with ThreadPoolExecutor(1, initializer=enter_own_network) as pool:
        assert pool.submit(dialled).result() == {
            cast.slow: [("relay", 443), (PROXY, 3128)],
            cast.proxied: [(PROXY, 3128)],
            "relay": [(CHAIN, 8545), (PROXY, 3128)],
        }


@pytest.mark.long
def test_hospitals_without_open_ports_train_together(tmp_path: Path) -> None:
    short = ["--scenario", "closed", "--seeds", "1", "--rounds", "5", "--folder", str(tmp_path)]
    command = [sys.executable, "-m", "interop.acceptance.consortium", *short]
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    print(done.stdout)
    assert done.returncode == 0
    assert "1 passed, 0 failed" in done.stdout
