"""Hosts for the peers of a benchmark, on links of a given rate, delay and loss: network namespaces on one bridge.

The benchmark itself begins anew in a namespace, where it makes the bridge, and the hosts are namespaces that processes of
its own hold. No namespace has a name, and none outlives its processes: all is gone when the benchmark ends, and two at a
time do not meet. Needs Linux with `tc tbf`, and root or user namespaces.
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

from benchmarks.support.delay_line import DelayLine, Way, open_tap

INSIDE = "SWARMP2P_BENCH_NETWORK"
"""Environment variable that is set where the benchmark has begun anew."""
NETWORK = "10.77.0"
BRIDGE = "bench"
BRIDGE_ADDRESS = f"{NETWORK}.254"
"""The benchmark and the chain are here; their link to the bridge is not limited, those of the peers are."""
BURST, LATENCY = "128kb", "20ms"
"""Of the token bucket: what may pass at once, and how long a packet may wait before it is dropped."""
HOSTS_MAX = 100


def enter_network() -> None:
    """Begin this program anew in a network namespace of its own, unless it already has."""
    if os.environ.get(INSIDE):
        return
    done = subprocess.run([Path(__file__).parents[2] / "tools/system-packages", "network"], check=False)
    if done.returncode:
        sys.exit(done.returncode)
    own = ["unshare", "--net"] if os.geteuid() == 0 else ["unshare", "--user", "--map-root-user", "--net"]
    if subprocess.run([*own, "true"], check=False).returncode:
        sys.exit("error: links are made in network namespaces, which this user may not make. Run it as root.")
    os.environ[INSIDE] = "1"
    os.execvp(own[0], [*own, sys.executable, *sys.orig_argv[1:]])


@dataclass(frozen=True)
class Distance:
    """What lies between any two hosts, and between a host and the bridge's address."""

    delay: float
    """Seconds, one way."""
    loss: float = 0.0
    """Share of the packets, each way."""
    away: Collection[int] | None = None
    """Or only between these hosts, which are near each other, and all the rest."""

    def __post_init__(self) -> None:
        if not (0 <= self.delay < float("inf") and 0 <= self.loss < 1):
            raise SystemExit("error: a delay is 0 or more, and a loss from 0 to below 100 %.")

    def parts(self, one: int | None, other: int | None) -> bool:
        """Whether it lies between these two; None is the bridge's address."""
        return one != other if self.away is None else (one in self.away) != (other in self.away)


class Links:
    """So many hosts on a bridge, each with a link of this rate both ways.

    Args:
        mbit: megabits a second, of each link, each way.
        distance: None: packets take no time, and none is lost.
    """

    def __init__(self, hosts: int, mbit: float, distance: Distance | None = None) -> None:
        if hosts > HOSTS_MAX:
            raise ValueError(f"{HOSTS_MAX} hosts at most")
        self._holders: list[subprocess.Popen[bytes]] = []
        self._line: DelayLine | None = None
        self.delayed = self.lost = 0
        """Packets, by the distance; known once the links are closed."""
        run("ip", "link", "set", "lo", "up")
        run("ip", "link", "add", BRIDGE, "type", "bridge")
        run("ip", "address", "add", f"{BRIDGE_ADDRESS}/24", "dev", BRIDGE)
        run("ip", "link", "set", BRIDGE, "up")
        try:
            ways: list[Way] = []
            for index in range(hosts):
                holder = self._add_host()
                if distance is None:
                    run("ip", "link", "add", f"veth{index}", "type", "veth", "peer", "name", "eth0", "netns", holder)
                else:
                    ways += self._long_cable(index, holder, hosts, distance)
                self._connect(index)
                self.rate(index, mbit)
            if distance is not None:
                self._line = DelayLine(ways, distance.delay, distance.loss)
        except BaseException:
            self.close()
            raise

    def _add_host(self) -> str:
        """Returns the process that holds it."""
        # It says that it is there, then waits until the benchmark has ended: its input is a pipe of ours.
        command = ["unshare", "--net", "sh", "-c", "echo; exec cat >/dev/null"]
        holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self._holders.append(holder)
        assert holder.stdout is not None
        if not holder.stdout.readline():
            raise SystemExit("error: cannot make a network namespace.")
        return str(holder.pid)

    def _long_cable(self, index: int, holder: str, hosts: int, distance: Distance) -> list[Way]:
        """A packet from host to host passes two cables, and is delayed in the second."""
        here, there, own = open_tap(f"veth{index}"), open_tap("eth0"), self.address(index)
        run("ip", "link", "set", "eth0", "netns", holder)
        hosts_far = [self.address(other) for other in range(hosts) if distance.parts(index, other)]
        bridge_far = [BRIDGE_ADDRESS] if distance.parts(index, None) else []
        return [
            Way(here, there, [(source, own) for source in hosts_far + bridge_far]),
            Way(there, here, [(own, target) for target in bridge_far]),
        ]

    def _connect(self, index: int) -> None:
        here, there = f"veth{index}", self.within(index)
        run("ip", "link", "set", here, "master", BRIDGE, "up")
        run(*there, "ip", "link", "set", "lo", "up")
        run(*there, "ip", "address", "add", f"{self.address(index)}/24", "dev", "eth0")
        run(*there, "ip", "link", "set", "eth0", "up")

    def rate(self, index: int, mbit: float) -> None:
        """Give a host's link this rate, both ways."""
        limit = ["root", "tbf", "rate", f"{mbit:g}mbit", "burst", BURST, "latency", LATENCY]
        run("tc", "qdisc", "replace", "dev", f"veth{index}", *limit)
        run(*self.within(index), "tc", "qdisc", "replace", "dev", "eth0", *limit)

    def address(self, index: int) -> str:
        return f"{NETWORK}.{index + 1}"

    def within(self, index: int) -> list[str]:
        """What to put before a command to run it on a host."""
        return ["nsenter", f"--net=/proc/{self._holders[index].pid}/ns/net"]

    def enter(self, index: int) -> None:
        """Move this thread to a host, and with it those that it begins from now on."""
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
        """What each host has received so far, of all layers above Ethernet's frame check.

        Counted at the bridge's end of each link, behind the limiter: what it dropped is not in it.
        """
        sent = {each["ifname"]: each["stats64"]["tx"]["bytes"] for each in _links()}
        return [sent[f"veth{index}"] for index in range(len(self._holders))]

    def from_bridge(self) -> int:
        """What all hosts together have received from the bridge's own address so far: answers of the chain."""
        return next(int(each["stats64"]["tx"]["bytes"]) for each in _links() if each["ifname"] == BRIDGE)

    def close(self) -> None:
        if self._line is not None:
            self.delayed, self.lost = self._line.close()
            self._line = None
        for holder in self._holders:
            holder.kill()
            holder.communicate()
        # A host's end would go with its namespace, but some time after its process.
        for link in (*(f"veth{index}" for index in range(len(self._holders))), BRIDGE):
            with contextlib.suppress(SystemExit):
                run("ip", "link", "delete", link)


def on_host(links: Links | None, index: int) -> tuple[list[str], str]:
    """What to put before a command to run it on a host, and its address; without links it is this one."""
    return ([], "127.0.0.1") if links is None else (links.within(index), links.address(index))


def add_options(parser: argparse.ArgumentParser) -> None:
    """Those that `links_for` reads."""
    parser.add_argument("--rate", type=float, metavar="MBIT", help="each peer on a link of so many Mbit/s both ways")
    parser.add_argument("--delay", type=float, default=0, metavar="MS", help="with --rate: one way, also to the chain")
    parser.add_argument(
        "--loss", type=float, default=0, metavar="PERCENT", help="with --rate: of the packets, each way"
    )


@contextlib.contextmanager
def links_for(options: argparse.Namespace, hosts: int) -> Iterator[Links | None]:
    """So many hosts, as the options of a command say; None: all run on this one. The program begins anew for them."""
    distance = Distance(options.delay / 1000, options.loss / 100) if options.delay or options.loss else None
    if options.rate is None:
        if distance is not None:
            sys.exit("error: --delay and --loss are those of links: give their --rate too.")
        yield None
        return
    if not 0 < options.rate < float("inf"):
        sys.exit(f"error: --rate is {options.rate:g}. Give the Mbit/s of a link, above 0.")
    enter_network()
    with contextlib.closing(Links(hosts, options.rate, distance)) as links:
        yield links


def _links() -> list[dict[str, Any]]:
    found = subprocess.run(["ip", "-json", "-statistics", "link", "show"], check=True, stdout=subprocess.PIPE)
    links: list[dict[str, Any]] = json.loads(found.stdout)
    return links


def run(*command: str) -> None:
    """A command of the system. Raises SystemExit, with what it said, if it fails."""
    done = subprocess.run(command, check=False, stderr=subprocess.PIPE, text=True)
    if done.returncode:
        raise SystemExit(f"error: {' '.join(command)}: {done.stderr.strip()}")
