"""A swarm of `roaming_member` processes behind NATs, whose network can change while it trains."""

import itertools
import json
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from interop.support.cli_runner import wait_until
from interop.support.fork_server.program import WITH_HOSTS_FILE
from interop.support.nat import Internet
from interop.support.study_sites import Hospital

MEMBER = Path(__file__).with_name("roaming_member.py")
RELAY_PORT = 443


class RoamingSwarm:
    """Members on their own sites, of which the first is the founder, and relays that are known by DNS names.

    Args:
        stack: Ends all processes. Their output is then saved in their folders.
        folder: The directory for the hosts' folders.
        nats: The kind of each member's NAT, by the member's name.
        relays: The number of relays.
    """

    def __init__(self, stack: ExitStack, folder: Path, nats: Mapping[str, str], relays: int = 1) -> None:
        internet = Internet(stack, folder)
        self.relays = [internet.add_public_host(f"relay{number}") for number in range(relays)]
        self.members = {name: internet.add_host_behind_nat(name, kind) for name, kind in nats.items()}
        self.founder = next(iter(nats))
        self.routers = internet.routers
        self._unused_host_numbers = itertools.count(100)
        self._hosts_file = folder / "hosts"
        self._publish_names()
        with_names = [*WITH_HOSTS_FILE, self._hosts_file]
        for name, site in self.members.items():
            site.within = [*site.within, *map(str, with_names)]
            # Like most firewalls, the router drops the packets of a connection that it does not know.
            self.routers[name]("tee /proc/sys/net/netfilter/nf_conntrack_tcp_loose", "0")
            self.routers[name]("nft add chain ip router through '{ type filter hook forward priority 0; }'")
            self.filter(name)
        stack.callback(self._save_output)

    def _publish_names(self) -> None:
        lines = [f"{relay.address.partition(':')[0]} {relay.name}.test\n" for relay in self.relays]
        self._hosts_file.write_text("".join(["127.0.0.1 localhost\n", *lines]))

    def _save_output(self) -> None:
        for site in (*self.members.values(), *self.relays):
            if site.service is not None:
                (site.folder / "output.log").write_text(site.service.said)

    def start_relay(self, relay: Hospital) -> str:
        relay.host("ip link set eth0 up")
        relay.service = relay.start("relay", "--announce", f"{relay.name}.test:{RELAY_PORT}")
        strings = relay.service.until(r"(relay-[a-z2-7]+)\n")
        return strings[1]

    def start(self, size: int = 1000, **terms: Any) -> None:
        """Start the relays and the members, with a model of `size` weights and `terms` for `SwarmPeer.create`."""

        def start_member(name: str, **options: Any) -> None:
            options |= {"names": [*self.members], "name": name, "size": size}
            self.members[name].service = self.members[name].start("python", MEMBER, json.dumps(options))

        start_member(self.founder, relay=[*map(self.start_relay, self.relays)], **{"rounds": 10_000} | terms)
        (opened,) = self.wait(lambda: self.events(self.founder, "opened"))
        for name, ticket in zip([*self.members][1:], opened["tickets"], strict=True):
            start_member(name, ticket=ticket)

    def finish(self) -> None:
        """Stop the swarm, and check that all members end with the same model."""
        (self.members[self.founder].folder / "stop").touch()
        for site in self.members.values():
            assert "Traceback" not in site.service.ends(), site.service.said
        assert len({self.events(name, "finished")[0]["head"] for name in self.members}) == 1

    # Observing

    def events(self, name: str, *kinds: str, since: float = 0.0) -> list[dict[str, Any]]:
        lines = self.members[name].service.said.split("\n")[:-1]
        prefixes = tuple(f'{{"kind": "{kind}"' for kind in kinds)
        events = (json.loads(line) for line in lines if line.startswith(prefixes))
        return [event for event in events if event["at"] >= since]

    def wait(self, condition: Callable[[], Any], interval: float = 0.25) -> Any:
        services = [site.service for site in self.members.values() if site.service]

        def check() -> Any:
            result = condition()
            assert result or all(service.process.poll() is None for service in services), "A member has exited."
            return result

        return wait_until(check, lambda: "\n\n".join(service.said[-3000:] for service in services), interval=interval)

    def next_merge(self, since: float | None = None) -> dict[str, Any]:
        """Wait for the first merge that starts after `since`, or from now on."""
        since = since or time.time()
        sealed = self.wait(lambda: self.events(self.founder, "sealed", since=since))[0]
        merges = self.wait(lambda: [m for m in self.events(self.founder, "merged") if m["round"] >= sealed["round"]])
        return merges[0]

    def wait_for_full_merge(self) -> None:
        self.wait(lambda: self.next_merge()["authors"] == [*self.members])

    def traffic(self, name: str) -> int:
        """Return the bytes that a member has sent and received, including all headers."""
        table = Path(f"/proc/{self.members[name].service.process.pid}/net/dev").read_text()
        counters = table.partition("eth0:")[2].split()
        return int(counters[0]) + int(counters[8])

    # Changing

    def hold(self) -> None:
        """Make training last until `release`, and wait until that holds up a round."""
        since = time.time()
        for site in self.members.values():
            (site.folder / "hold").touch()
        self.wait(lambda: any(self.events(name, "held", since=since) for name in self.members))

    def release(self) -> dict[str, Any]:
        """End the training, and return its merge."""
        since = time.time()
        for site in self.members.values():
            (site.folder / "hold").unlink()
        return self.next_merge(since)

    def limit_uplink(self, name: str, rate: str, queue: str = "100ms") -> None:
        self.routers[name](f"tc qdisc replace dev eth0 root tbf rate {rate} burst 16kb latency {queue}")

    def filter(self, name: str, *rules: str) -> None:
        """Replace the nftables rules for the packets that a member's router forwards."""
        added = [f"add rule ip router through {rule}" for rule in ("ct state invalid drop", *rules)]
        self.routers[name]("nft -f -", "\n".join(["flush chain ip router through", *added, ""]))

    def block_direct_paths(self, name: str) -> None:
        self.filter(name, f"tcp dport {RELAY_PORT} accept", f"tcp sport {RELAY_PORT} accept", "drop")

    def change_address(self, name: str, offline_seconds: float = 0.0) -> None:
        """Give a member a new private and a new public address."""
        host = self.members[name].host
        number = next(self._unused_host_numbers)
        host("ip address flush dev eth0")
        self.routers[name]("ip address flush dev eth0")
        time.sleep(offline_seconds)
        self.routers[name](f"ip address add 198.51.100.{number}/24 dev eth0")
        host(f"ip address add 192.168.1.{number}/24 dev eth0")
        host("ip route add default via 192.168.1.1")

    def drop_mappings(self, name: str) -> None:
        """Make a member's NAT forget all connections, which Linux does when their interface goes down."""
        self.routers[name]("ip link set eth0 down")
        self.routers[name]("ip link set eth0 up")

    def move_relay(self, relay: Hospital) -> None:
        """Give a relay a new address behind its DNS name."""
        address = f"198.51.100.{next(self._unused_host_numbers)}"
        relay.host("ip address flush dev eth0")
        relay.host(f"ip address add {address}/24 dev eth0")
        relay.address = f"{address}:{RELAY_PORT}"
        self._publish_names()
