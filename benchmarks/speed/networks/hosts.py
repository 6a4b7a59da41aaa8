"""The benchmark's networks, and the emulated hosts on them. The hub's host always has an open port."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from benchmarks.support.links import Distance, Links, run

MIN_BURST_KB = 32
QUEUE_LATENCY = "100ms"
"""The time that a packet may wait for a full link before it is dropped."""
MIN_MBIT_FOR_OFFLOAD = 200
"""The rate from which links pass whole TCP segments, because delaying single packets would take up a core."""


@dataclass(frozen=True)
class Link:
    """The rates of a host's link in Mbit/s."""

    up: float
    down: float


@dataclass(frozen=True)
class Router:
    """A NAT, as nftables statements for outgoing packets and for unsolicited incoming ones."""

    translation: str
    unsolicited: str = "drop"


@dataclass(frozen=True)
class Network:
    """The links of a swarm's members, and the kind of router that each member except the founder is behind."""

    link: Link
    router: Router | None = None
    founder_link: Link | None = None
    last_link: Link | None = None

    def links(self, members: int) -> list[Link]:
        return [self.founder_link or self.link, *[self.link] * (members - 2), self.last_link or self.link]

    def faster(self, factor: float) -> "Network":
        def scale(link: Link) -> Link:
            return Link(link.up * factor, link.down * factor)

        founder, last = (link and scale(link) for link in (self.founder_link, self.last_link))
        return replace(self, link=scale(self.link), founder_link=founder, last_link=last)

    def link_seconds(self, sent: Sequence[float], received: Sequence[float]) -> float:
        """Return the time that the busiest link needs if each host, starting with the hub's, transfers so many bytes."""
        hosts = zip(self.links(len(sent)), sent, received, strict=True)
        return max(max(up / link.up, down / link.down) for link, up, down in hosts) * 8 / 1e6

    def ideal_seconds(self, members: int, model_bytes: float) -> float:
        """Return the round time of a server on the founder's host that has no overhead.

        It receives every update and then sends the model. Each phase lasts as long as its busiest link needs.
        """
        server, *clients = self.links(members)
        receiving_rate = min(server.down / len(clients), *(client.up for client in clients))
        sending_rate = min(server.up / len(clients), *(client.down for client in clients))
        megabits = model_bytes * 8 / 1e6
        return megabits / receiving_rate + megabits / sending_rate


KEEPS_PORTS = Router("masquerade")
RANDOMIZES_PORTS = Router("masquerade fully-random")
SENDS_RESETS = Router("masquerade", unsolicited="meta l4proto tcp reject with tcp reset")
NETWORKS = {
    "open": Network(Link(20, 20)),
    "nat": Network(Link(20, 20), KEEPS_PORTS),
    "strict-nat": Network(Link(20, 20), RANDOMIZES_PORTS),
    "cloud-founder": Network(Link(up=5, down=50), RANDOMIZES_PORTS, founder_link=Link(1000, 1000)),
    "cloud-and-homes": Network(Link(up=5, down=50), KEEPS_PORTS, founder_link=Link(1000, 1000)),
    "one-slow-site": Network(Link(100, 100), last_link=Link(up=4, down=20)),
    "resets": Network(Link(20, 20), SENDS_RESETS),
}


class Hosts(Links):
    """One host for each member of a swarm on `network`. Their links keep the network's rates, so do not call `rate`."""

    def __init__(self, network: Network, members: int, distance: Distance | None, hub_index: int = 0) -> None:
        self.network = network
        self.member_links = network.links(members)
        self.member_links.insert(hub_index, self.member_links.pop(0))
        self.private_addresses: dict[int, str] = {}
        """The addresses of the hosts that are behind a router, by index."""
        super().__init__(members, network.link.up, distance, offloads=network.link.down >= MIN_MBIT_FOR_OFFLOAD)
        try:
            for index, link in enumerate(self.member_links):
                run(*_limit_command(f"veth{index}", link.down))
                run(*self.within(index), *_limit_command("eth0", link.up))
                if index != hub_index and network.router is not None:
                    self._put_behind_router(index, network.router)
        except BaseException:
            self.close()
            raise

    def address(self, index: int) -> str:
        return self.private_addresses.get(index) or super().address(index)

    def bytes_sent(self) -> list[int]:
        """Return the bytes that each host has sent, including headers and retransmissions."""
        return [self.read_counters(index)["sent"] for index in range(len(self.member_links))]

    def read_counters(self, index: int) -> dict[str, int]:
        """Return a host's traffic in bytes, the packets that it has sent, and its TCP connections to other hosts."""
        folder = Path(f"/proc/{self._holders[index].pid}/net")
        counters = [*map(int, (folder / "dev").read_text().partition("eth0:")[2].split()[:10])]
        rows = [line.split() for table in folder.glob("tcp*") for line in table.read_text().splitlines()]
        sockets = sum(row[3] == "01" and row[1].split(":")[0] != row[2].split(":")[0] for row in rows)
        return {"received": counters[0], "sent": counters[8], "packets": counters[9], "sockets": sockets}

    def _put_behind_router(self, index: int, router: Router) -> None:
        """Turn the namespace at the end of a link into a router, and give its index to a new host behind it."""
        on_router = self.within(index)
        holder = self._add_host()
        self._holders.insert(index, self._holders.pop())
        self._holders.append(self._holders.pop(index + 1))  # `close` still has to end the router's namespace.
        on_host = self.within(index)
        gateway = f"192.168.{index}.1"
        self.private_addresses[index] = f"192.168.{index}.2"
        rules = (
            "table ip router {\n"
            f"chain out {{ type nat hook postrouting priority 100; oifname eth0 {router.translation}; }}\n"
            f"chain in {{ type filter hook input priority 0; iifname eth0 {router.unsolicited}; }}\n"
            "}"
        )
        run(*on_router, "ip", "link", "add", "lan", "type", "veth", "peer", "name", "eth0", "netns", holder)
        run(*on_router, "ip", "address", "add", f"{gateway}/24", "dev", "lan")
        run(*on_router, "ip", "link", "set", "lan", "up")
        run(*on_router, "sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward")
        run(*on_router, "nft", rules)
        run(*on_host, "ip", "address", "add", f"{self.address(index)}/24", "dev", "eth0")
        for device in ("lo", "eth0"):
            run(*on_host, "ip", "link", "set", device, "up")
        run(*on_host, "ip", "route", "add", "default", "via", gateway)


def _limit_command(device: str, mbit: float) -> list[str]:
    burst = f"{max(MIN_BURST_KB, mbit):g}kb"
    bucket = ["tbf", "rate", f"{mbit:g}mbit", "burst", burst, "latency", QUEUE_LATENCY]
    return ["tc", "qdisc", "replace", "dev", device, "root", *bucket]
