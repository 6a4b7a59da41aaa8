"""Apps that can reach each other only through a relay follow a change of it."""

import re
import time
from contextlib import ExitStack

import pytest

from interop.support.cli_runner import LIMIT
from interop.support.nat import Internet, release, start_app
from swarmp2p.dataplane.dialing.relay_list import RelayList

pytestmark = pytest.mark.real_start

TERMS = {"members": 3, "rounds": 3}


def start_swarm(sites, relay):
    """Train the first round, and return the tickets."""
    founder, *members = sites
    start_app(founder, relay=relay, tickets={site.name: False for site in members}, **TERMS)
    tickets = {site.name: founder.service.until(rf"ticket {site.name} (\S+)\n")[1] for site in members}
    for site in members:
        start_app(site, tickets[site.name])
    for site in sites:
        site.service.until("model 1")
    return tickets


def finish(sites):
    release(*sites)
    assert len({re.search(r"result 3 (\S+)", site.service.ends())[1] for site in sites}) == 1


@pytest.mark.parametrize("change", ["relay", "secret"])
def test_a_running_and_an_absent_member_follow_the_founder(tmp_path, change):
    with ExitStack() as stack:
        internet = Internet(stack, tmp_path)
        relay, string = internet.start_relay()
        sites = [internet.add_host_behind_nat(name, "random ports") for name in ("founder", "running", "absent")]
        founder, _, absent = sites
        tickets = start_swarm(sites, string)
        absent.service.kill()
        founder.service.kill()
        if change == "relay":
            _, string = internet.start_relay("second")
        else:
            string = (relay.folder / re.search(r"is in (\S+)\. ", relay("relay", "--new-secret"))[1]).read_text()
        start_app(founder, relay=string, **TERMS).until(r"stay in use for absent\.")
        start_app(absent, tickets["absent"])
        founder.service.until("no longer uses its earlier relays")
        deadline = time.monotonic() + LIMIT
        while any(RelayList.load(site.folder / "state").retiring for site in sites):
            assert time.monotonic() < deadline
            time.sleep(0.2)
        if change == "relay":
            relay.service.kill()
        else:
            relay("relay", "--new-secret")  # The first secret ends with this.
        absent.service.kill()
        start_app(absent, tickets["absent"]).until("model 1")
        finish(sites)
        assert len({RelayList.load(site.folder / "state").in_use for site in sites}) == 1
