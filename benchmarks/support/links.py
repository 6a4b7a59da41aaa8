"""Emulated hosts on links with a given rate, delay and loss, built from network namespaces on one bridge.

The benchmark restarts itself in a new namespace, where it creates the bridge. Each host is an unnamed namespace that a
child process keeps alive. Everything therefore disappears when the benchmark ends, and concurrent benchmarks do not
conflict. This needs Linux with `tc tbf`, and either root or user namespaces.
"""

import argparse
import contextlib
import ctypes
import json
import os
import subprocess
import sys
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.support.delay_line import DelayLine, Direction, open_tap

NAMESPACE_VARIABLE = "SWARMP2P_BENCH_NETWORK"
"""The environment variable that is set once the benchmark has restarted in its own namespace."""
NETWORK = "10.77.0"
BRIDGE = "bench"
BRIDGE_ADDRESS = f"{NETWORK}.254"
"""The address of the benchmark and the blockchain. Unlike the hosts' links, its rate is not limited."""
BURST = "128kb"
LATENCY = "20ms"
"""The time that a packet may wait in the token bucket filter before it is dropped."""
MAX_HOSTS = 100


def enter_network() -> None:
    """Restart this program in a new network namespace, unless that has already happened."""
    if os.environ.get(NAMESPACE_VARIABLE):
        return
    done = subprocess.run([Path(__file__).parents[2] / "tools/system-packages", "network"], check=False)
    if done.returncode:
        sys.exit(done.returncode)
    own = ["unshare", "--net"] if os.geteuid() == 0 else ["unshare", "--user", "--map-root-user", "--net"]
    if subprocess.run([*own, "true"], check=False).returncode:
        sys.exit("error: this user may not create the network namespaces that emulated links need. Run as root.")
    os.environ[NAMESPACE_VARIABLE] = "1"
    os.execvp(own[0], [*own, sys.executable, *sys.orig_argv[1:]])


@dataclass(frozen=True)
class Distance:
    """The delay and packet loss between any two hosts, and between a host and the bridge's address."""

    delay: float
    """The one-way delay in seconds."""
    loss: float = 0.0
    """The fraction of packets lost in each direction."""
    away: Collection[int] | None = None
    """A group of hosts that are near each other. If set, the distance applies only between this group and the rest."""

    def __post_init__(self) -> None:
        if not (0 <= self.delay < float("inf") and 0 <= self.loss < 1):
            raise SystemExit("error: the delay and the loss must not be negative, and the loss must be below 100%.")

    def separates(self, one: int | None, other: int | None) -> bool:
        """Return whether the distance applies between two hosts. None stands for the bridge's address."""
        return one != other if self.away is None else (one in self.away) != (other in self.away)


class Links:
    """Hosts on a bridge, each behind a rate-limited link.

    Args:
        hosts: The number of hosts.
        mbit: The rate of each link in each direction, in Mbit/s.
        distance: The delay and packet loss to add, if any.
        offloads: Whether delayed cables pass TCP segments of up to 64 KiB whole, as network cards do. Counters then omit
            most packet headers, and a loss drops a whole segment.
    """

    def __init__(self, hosts: int, mbit: float, distance: Distance | None = None, *, offloads: bool = False) -> None:
        if hosts > MAX_HOSTS:
            raise ValueError(f"At most {MAX_HOSTS} hosts are supported.")
        self._holders: list[subprocess.Popen[bytes]] = []
        self._line: DelayLine | None = None
        self._offloads = offloads
        self.delayed = self.lost = 0
        """The numbers of packets that `distance` delayed and dropped. They are set by `close`."""
        run("ip", "link", "set", "lo", "up")
        run("ip", "link", "add", BRIDGE, "type", "bridge")
        run("ip", "address", "add", f"{BRIDGE_ADDRESS}/24", "dev", BRIDGE)
        run("ip", "link", "set", BRIDGE, "up")
        try:
            directions: list[Direction] = []
            for index in range(hosts):
                holder = self._add_host()
                if distance is None:
                    run("ip", "link", "add", f"veth{index}", "type", "veth", "peer", "name", "eth0", "netns", holder)
                else:
                    directions += self._add_delayed_cable(index, holder, hosts, distance)
                self._connect(index)
                self.rate(index, mbit)
            if distance is not None:
                self._line = DelayLine(directions, distance.delay, distance.loss)
        except BaseException:
            self.close()
            raise

    def _add_host(self) -> str:
        """Create a network namespace, and return the ID of the process that keeps it alive."""
        # The process prints a line when it is ready, and then reads from a pipe that closes when the benchmark ends.
        command = ["unshare", "--net", "sh", "-c", "echo; exec cat >/dev/null"]
        holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self._holders.append(holder)
        assert holder.stdout is not None
        if not holder.stdout.readline():
            raise SystemExit("error: cannot make a network namespace.")
        return str(holder.pid)

    def _add_delayed_cable(self, index: int, holder: str, hosts: int, distance: Distance) -> list[Direction]:
        """Create a host's cable. A packet between two hosts crosses two cables, and only the second delays it."""
        here = open_tap(f"veth{index}", offloads=self._offloads)
        there = open_tap("eth0", offloads=self._offloads)
        own = self.address(index)
        run("ip", "link", "set", "eth0", "netns", holder)
        hosts_far = [self.address(other) for other in range(hosts) if distance.separates(index, other)]
        bridge_far = [BRIDGE_ADDRESS] if distance.separates(index, None) else []
        return [
            Direction(here, there, [(source, own) for source in hosts_far + bridge_far]),
            Direction(there, here, [(own, target) for target in bridge_far]),
        ]

    def _connect(self, index: int) -> None:
        here = f"veth{index}"
        there = self.within(index)
        run("ip", "link", "set", here, "master", BRIDGE, "up")
        run(*there, "ip", "link", "set", "lo", "up")
        run(*there, "ip", "address", "add", f"{self.address(index)}/24", "dev", "eth0")
        run(*there, "ip", "link", "set", "eth0", "up")

    def rate(self, index: int, mbit: float) -> None:
        """Limit a host's link to `mbit` Mbit/s in each direction."""
        limit = ["root", "tbf", "rate", f"{mbit:g}mbit", "burst", BURST, "latency", LATENCY]
        run("tc", "qdisc", "replace", "dev", f"veth{index}", *limit)
        run(*self.within(index), "tc", "qdisc", "replace", "dev", "eth0", *limit)

    def address(self, index: int) -> str:
        return f"{NETWORK}.{index + 1}"

    def within(self, index: int) -> list[str]:
        """Return the prefix that runs a command on host `index`."""
        return ["nsenter", f"--net=/proc/{self._holders[index].pid}/ns/net"]

    def enter(self, index: int) -> None:
        """Move the calling thread to host `index`. Threads that it starts afterward run there too."""
        with open(f"/proc/{self._holders[index].pid}/ns/net") as network:
            if ctypes.CDLL(None, use_errno=True).setns(network.fileno(), 0):
                raise OSError(ctypes.get_errno(), "cannot enter a network namespace")

    def processes(self, *hosts: int) -> list[int]:
        """Return the IDs of the processes that run on `hosts`, including those whose parents have exited."""
        holders = {self._holders[index].pid for index in hosts}
        networks = {os.readlink(f"/proc/{pid}/ns/net") for pid in holders}
        found = []
        for pid in {int(name) for name in os.listdir("/proc") if name.isdigit()} - holders:
            with contextlib.suppress(OSError):  # The process has exited, or belongs to another user.
                if os.readlink(f"/proc/{pid}/ns/net") in networks:
                    found.append(pid)
        return found

    def bytes_in(self) -> list[int]:
        """Return the bytes that each host has received, including all headers but not the Ethernet checksum.

        They are counted at the bridge's end of each link, after the rate limiter, so its dropped packets are excluded.
        """
        sent = {each["ifname"]: each["stats64"]["tx"]["bytes"] for each in _read_link_statistics()}
        return [sent[f"veth{index}"] for index in range(len(self._holders))]

    def from_bridge(self) -> int:
        """Return the bytes that all hosts have received from the bridge's address, where the blockchain runs."""
        return next(int(each["stats64"]["tx"]["bytes"]) for each in _read_link_statistics() if each["ifname"] == BRIDGE)

    def close(self) -> None:
        if self._line is not None:
            self.delayed, self.lost = self._line.close()
            self._line = None
        for holder in self._holders:
            holder.kill()
            holder.communicate()
        # The kernel would delete a host's link with its namespace, but only some time after the process exits.
        for link in (*(f"veth{index}" for index in range(len(self._holders))), BRIDGE):
            with contextlib.suppress(SystemExit):
                run("ip", "link", "delete", link)


def on_host(links: Links | None, index: int) -> tuple[list[str], str]:
    """Return a host's command prefix and IP address. Without `links`, the host is this machine."""
    return ([], "127.0.0.1") if links is None else (links.within(index), links.address(index))


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that `links_for` reads."""
    parser.add_argument("--rate", type=float, metavar="MBIT", help="limit each peer's link to this rate in Mbit/s")
    parser.add_argument(
        "--delay", type=float, default=0, metavar="MS", help="with --rate: the one-way delay, also to the blockchain"
    )
    parser.add_argument(
        "--loss", type=float, default=0, metavar="PERCENT", help="with --rate: the packet loss in each direction"
    )


@contextlib.contextmanager
def links_for(options: argparse.Namespace, hosts: int) -> Iterator[Links | None]:
    """Restart the program in its own network, and yield the links that `options` describe. Yield None without --rate."""
    distance = Distance(options.delay / 1000, options.loss / 100) if options.delay or options.loss else None
    if options.rate is None:
        if distance is not None:
            sys.exit("error: --delay and --loss need --rate.")
        yield None
        return
    if not 0 < options.rate < float("inf"):
        sys.exit(f"error: --rate is {options.rate:g}. Give the Mbit/s of a link, above 0.")
    enter_network()
    with contextlib.closing(Links(hosts, options.rate, distance)) as links:
        yield links


def _read_link_statistics() -> list[dict[str, Any]]:
    found = subprocess.run(["ip", "-json", "-statistics", "link", "show"], check=True, stdout=subprocess.PIPE)
    links: list[dict[str, Any]] = json.loads(found.stdout)
    return links


def run(*command: str) -> None:
    """Run a system command. If it fails, exit with its error output."""
    done = subprocess.run(command, check=False, stderr=subprocess.PIPE, text=True)
    if done.returncode:
        raise SystemExit(f"error: {' '.join(command)}: {done.stderr.strip()}")
