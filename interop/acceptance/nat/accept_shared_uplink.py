"""Two members share a fast LAN and the swarm's slowest uplink, so they must pass their merging on."""

import json
import sys
from contextlib import ExitStack

from benchmarks.speed.networks import member
from interop.support.namespaces import Namespace
from interop.support.nat import Internet
from interop.support.study_sites import Hospital

MIB = 3


def limit_uplink(host, mbit):
    host(f"tc qdisc add dev eth0 root tbf rate {mbit}mbit burst 32kb latency 100ms")


def test_members_behind_one_slow_uplink_upload_only_their_updates(tmp_path):
    with ExitStack() as stack:
        internet = Internet(stack, tmp_path)
        _, relay = internet.start_relay()
        sites = [internet.add_public_host(name) for name in ("north", "south", "east", "west")]
        for site in sites:
            limit_uplink(site.host, 50)
        sites.append(internet.add_host_behind_nat("ward"))
        router = internet.routers["ward"]
        limit_uplink(router, 6)
        neighbor = stack.enter_context(Namespace())
        router.cable("lan2", neighbor, "eth0")
        router("ip address add 192.168.2.1/24 dev lan2")
        neighbor("ip address add 192.168.2.2/24 dev eth0")
        neighbor("ip route add default via 192.168.2.1")
        sites.append(Hospital(stack, tmp_path, "lab", "", neighbor, sys.executable))

        def start(index, **role):
            options = {"seed": index, "mib": MIB, "home": "state", **role}
            return sites[index].start("python", "-P", member.__file__, json.dumps(options))

        founder = start(0, create={"members": len(sites), "rounds": 5, "relay": relay})
        tickets = json.loads(founder.until(r'"tickets": (\[.*\])')[1])
        apps = [start(index, ticket=ticket) for index, ticket in enumerate(tickets, start=1)]
        for app in apps[-2:]:
            sent = [int(app.until(rf'"number": {n}, "included": 6.*"sent": (\d+),')[1]) for n in range(1, 5)]
            assert (sent[3] - sent[2]) / (MIB * 2**20) < 1.35
