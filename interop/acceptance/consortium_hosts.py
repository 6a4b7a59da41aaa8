"""The hosts of `make accept-consortium`: eight hospitals, the relays, the chain and the HTTP proxy."""

import subprocess
import sys
from pathlib import Path
from random import Random

from benchmarks.support.links import run
from interop.acceptance.chaos.hosts import Hosts

HOSPITALS = tuple(f"h{number}" for number in range(8))
RELAYS = "relay", "relay2"
CHAIN, PROXY = "chain", "proxy"
NAMES = (*HOSPITALS, *RELAYS, CHAIN, PROXY)
PORT, CHAIN_PORT, PROXY_PORT = 443, 8545, 3128
LOGIN, LOGIN_IN_URL = "hospital:p@ss", "hospital:p%40ss"
ROOT = Path(__file__).parents[2]


class Cast:
    """The hosts' roles in a run.

    Attributes:
        relays: The relay hosts, which are not members.
        other_unit: The member whose table uses a different unit, in the `program` scenario.
        open: The members that accept connections.
        ways: The hosts through whose port 443 the others reach each other and the chain. Empty for direct access.
    """

    def __init__(self, scenario: str, seed: int) -> None:
        self.slow, self.crashing, self.proxied, one = Random(f"{scenario} {seed}").sample(HOSPITALS, 4)
        self.other_unit = one if scenario == "program" else ""
        self.relays = {"closed": RELAYS[:1], "program": RELAYS[:1], "two-relays": RELAYS}.get(scenario, ())
        self.open: tuple[str, ...] = (one,) if scenario == "one-open" else ()
        self.ways = self.relays or self.open
        if not self.ways:
            self.open, self.proxied = HOSPITALS, ""

    def describe(self, name: str) -> str:
        """Return a member's name with its role."""
        roles = {self.slow: "slow", self.crashing: "crashed", self.proxied: "proxied", self.other_unit: "other unit"}
        role = roles.get(name, "open" if [name] == [*self.open] else "")
        return f"{name} ({role})" if role else name


class ConsortiumHosts(Hosts):
    """Hosts with default-deny firewalls. One runs the HTTP proxy, which writes to `log`."""

    _proxy: "subprocess.Popen[bytes] | None" = None

    def __init__(self, cast: Cast, log: Path) -> None:
        super().__init__(len(NAMES))
        self._cast = cast
        for name in NAMES:
            run(*self.within(NAMES.index(name)), "nft", f"table inet firewall {{ {self._rules(name)}; }}")
        command = [
            *self.within(NAMES.index(PROXY)),
            sys.executable,
            "-m",
            "interop.support.http_proxy",
            "--host",
            "0.0.0.0",
        ]
        # Nobody else can resolve these names.
        names = [f"{name}.example={self.address_of(name)}" for name in cast.ways]
        with log.open("wb") as output:
            self._proxy = subprocess.Popen([*command, "--login", LOGIN, *names], cwd=ROOT, stdout=output, stderr=output)

    def address_of(self, name: str) -> str:
        return self.address(NAMES.index(name))

    def _rules(self, name: str) -> str:
        """Return a host's nftables rules."""
        rules = "type filter hook {} priority 0; policy drop; {} lo accept; ct state established accept; {};"
        callers = ", ".join(map(self.address_of, self._cast.ways or HOSPITALS))
        served = dict.fromkeys((*self._cast.relays, *self._cast.open), f"tcp dport {PORT} accept") | {
            CHAIN: f"ip saddr {{ {callers} }} tcp dport {CHAIN_PORT} accept",
            PROXY: f"tcp dport {PROXY_PORT} accept",
        }
        incoming = f"chain incoming {{ {rules.format('input', 'iif', served.get(name, ''))} }}"
        if name != self._cast.proxied:
            return incoming
        outgoing = f"ip daddr {self.address_of(PROXY)} tcp dport {PROXY_PORT} accept"
        return f"{incoming}; chain outgoing {{ {rules.format('output', 'oif', outgoing)} }}"

    def close(self) -> None:
        if self._proxy is not None:
            self._proxy.kill()
            self._proxy.wait()
        super().close()
