"""An internet of network namespaces without an outside route, with public hosts and hosts behind nftables NATs."""

import json
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from interop.support import embedded_app
from interop.support.cli_runner import Command
from interop.support.namespaces import Namespace, require_tools
from interop.support.study_sites import Consortium, Hospital

PRIVATE_ADDRESS = "192.168.1.2"
"""The address of every host behind a NAT, so that a member that dials another's own address reaches itself."""
NAT_RULES = {
    "ordinary": ("masquerade", "drop"),
    "random ports": ("masquerade fully-random", "drop"),
    "resets": ("masquerade", "meta l4proto tcp reject with tcp reset"),
}
"""For each kind of router, its translation and its answer to unsolicited packets."""


class Internet:
    """A switch for 198.51.100.0/24. Each host is a terminal whose folder is in `folder`, and ends with `stack`."""

    def __init__(self, stack: ExitStack, folder: Path) -> None:
        require_tools()
        self._stack = stack
        self._folder = folder
        self._hosts = 0
        self.routers: dict[str, Namespace] = {}
        self._switch = stack.enter_context(Namespace())
        self._switch("ip link add bridge type bridge")
        self._switch("ip link set bridge up")

    def _connect(self) -> tuple[Namespace, str]:
        self._hosts += 1
        host, address = self._stack.enter_context(Namespace()), f"198.51.100.{self._hosts}"
        self._switch.cable(f"port{self._hosts}", host, "eth0")
        self._switch(f"ip link set port{self._hosts} master bridge")
        host(f"ip address add {address}/24 dev eth0")
        return host, address

    def add_public_host(self, name: str, port: int = 443) -> Hospital:
        host, address = self._connect()
        return Hospital(self._stack, self._folder, name, f"{address}:{port}", host, sys.executable)

    def add_host_behind_nat(self, name: str, kind: str = "ordinary") -> Hospital:
        router, _ = self._connect()
        self.routers[name] = router
        host = self._stack.enter_context(Namespace())
        router.cable("lan", host, "eth0")
        router("ip address add 192.168.1.1/24 dev lan")
        router("tee /proc/sys/net/ipv4/ip_forward", "1")
        translation, unsolicited = NAT_RULES[kind]
        router(
            "nft -f -",
            f"table ip router {{ chain out {{ type nat hook postrouting priority 100; oifname eth0 {translation}; }};\n"
            f"chain in {{ type filter hook input priority 0; iifname eth0 {unsolicited}; }}; }}",
        )
        host(f"ip address add {PRIVATE_ADDRESS}/24 dev eth0")
        host("ip route add default via 192.168.1.1")
        return Hospital(self._stack, self._folder, name, "", host, sys.executable)

    def start_relay(self, name: str = "relay") -> tuple[Hospital, str]:
        """Start a standalone relay on a public host, whose `service` it is. Return that host and the relay's string."""
        host = self.add_public_host(name)
        host.service = host.start("relay")
        return host, host.service.until(r"(relay-[a-z2-7]+)\n")[1]


class ConsortiumBehindNats(Consortium):
    """Sites that each have their own NAT and no open port, and a standalone relay whose string is `relay`."""

    def __init__(self, stack: ExitStack, folder: Path, names: Sequence[str]) -> None:
        self._internet = Internet(stack, folder)
        _, self.relay = self._internet.start_relay()
        super().__init__(stack, folder, names, namespaces=False)

    def add_site(self, name: str, *, open_port: bool = False) -> Hospital:
        self.sites.append(self._internet.add_host_behind_nat(name))
        return self.sites[-1]


def start_app(site: Hospital, *ticket: str, **options: Any) -> Command:
    """Start `embedded_app` as a host's `service`. It trains only the first round until `release` is called."""
    (site.folder / "hold").touch()
    site.service = site.start(
        "python", embedded_app.__file__, json.dumps({"listen": "0.0.0.0:4001"} | options), *ticket
    )
    return site.service


def release(*sites: Hospital) -> None:
    """Let the apps on `sites` train further rounds."""
    for site in sites:
        (site.folder / "hold").unlink()


def bytes_sent(site: Hospital) -> int:
    """Return the number of bytes that a host has sent."""
    assert site.host is not None
    return int(next(line for line in site.host("cat /proc/self/net/dev").splitlines() if "eth0:" in line).split()[9])
