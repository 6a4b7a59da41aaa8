"""Parsing and selection of the addresses that a host listens on, dials, and announces to other members."""

import contextlib
import errno
import socket
from collections.abc import Iterable
from ipaddress import ip_address
from itertools import zip_longest
from urllib.parse import urlsplit

from multiaddr import Multiaddr
from multiaddr.exceptions import Error as MultiaddrError
from multiaddr.utils import get_network_addrs, is_wildcard

from swarmp2p.common.ports import free_ports
from swarmp2p.core.errors import ConfigError, PortInUse, SwarmError

MAX_ANNOUNCED_INTERFACE_ADDRESSES = 2
"""The maximum number of addresses announced for a wildcard. The contract stores 256 bytes per member, and each takes
about 90.
"""
IP_PROTOCOLS = ("ip4", "ip6")
DNS_PROTOCOLS = ("dns", "dns4", "dns6")
"""The multiaddr protocols that specify a host by name."""

_ROUTE_PROBE_ADDRESSES = {"ip4": (socket.AF_INET, "192.0.2.1"), "ip6": (socket.AF_INET6, "2001:db8::1")}
"""An address reserved for documentation in each IP family. Nobody owns it, so its route is the default route."""
_IPV6_ADDR_PREFERENCES, _IPV6_PREFER_SRC_PUBLIC = 72, 2
"""A Linux socket option and value that `socket` lacks. They avoid temporary IPv6 privacy addresses (RFC 5014)."""


def host_and_port(address: Multiaddr) -> tuple[str, int]:
    """Return the host (an IP address or a name) and the port of a TCP multiaddr."""
    (_, host), (_, port), *_ = address.items()
    return str(host), int(str(port))


def format_host_port(host: str, port: int) -> str:
    """Format a host and a port as `host:port`, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def tcp_multiaddr(host: str, port: int) -> Multiaddr:
    """Return the TCP multiaddr for a port on a host, which is given as an IP address or a name."""
    try:
        kind = f"ip{ip_address(host).version}"
    except ValueError:
        kind = "dns"
    return Multiaddr(f"/{kind}/{host}/tcp/{port}")


def parse_listen_address(text: str) -> Multiaddr:
    """Parse an address to listen on, in which port 0 selects a free port. Raise `ConfigError` if it is invalid."""
    problem = f"Cannot listen on {text!r}"
    address = _parse_tcp_address(text, problem, "Use an address such as 0.0.0.0:4001 or /ip4/0.0.0.0/tcp/4001.")
    host, port = host_and_port(address)
    if host == "localhost":
        return tcp_multiaddr("127.0.0.1", port)
    if address.protocols()[0].name in DNS_PROTOCOLS:
        raise ConfigError(
            f"{problem}: expected an IP address, not a hostname.", _suggest_announce_address_option(host, port)
        )
    if host == "0.0.0.0" and not _non_loopback_ip_addresses("ip4") and _non_loopback_ip_addresses("ip6"):
        return tcp_multiaddr("::", port)  # The machine has only IPv6 addresses, and the user meant all interfaces.
    return address


def parse_dial_address(text: str) -> Multiaddr:
    """Parse the address of a remote host. Raise `ConfigError` if it is invalid or has port 0."""
    problem, hint = f"Cannot connect to {text!r}", "Use an address such as node.hospital.example:4001."
    address = _parse_tcp_address(text, problem, hint)
    if not host_and_port(address)[1]:
        raise ConfigError(f"{problem}: the port must not be 0.", hint)
    return address


def parse_announce_address(text: str, peer_id: str) -> Multiaddr:
    """Parse an address to announce for the host `peer_id`. The text may end in `/p2p/<PeerID>`.

    Raises:
        ConfigError: The address is invalid, cannot be dialed, or names another peer.
    """
    problem = f"Cannot announce the address {text!r} to other members"
    hint = "Use an address such as node.hospital.example:4001 or /ip4/192.0.2.7/tcp/4001."
    text, _, owner = text.partition("/p2p/")
    address = _parse_tcp_address(text, problem, hint)
    host, port = host_and_port(address)
    if owner not in ("", peer_id):
        raise ConfigError(
            f"{problem}: the address ends in the peer ID of another peer.",
            f"Remove the /p2p/ suffix, or use this peer's ID, {peer_id}.",
        )
    if is_wildcard(host) or not port:
        raise ConfigError(f"{problem}: a wildcard address or port 0 is not reachable from other machines.", hint)
    return address


def _parse_tcp_address(text: str, problem: str, hint: str) -> Multiaddr:
    """Parse a TCP multiaddr or a `host:port` string. `problem` and `hint` are used in the error message."""
    text = text.strip()
    try:
        if text.startswith("/"):
            address = Multiaddr(text)
        else:
            parts = urlsplit(f"//{text}")
            host, port = parts.hostname or "", parts.port or 0
            if text.lower() != format_host_port(host, port):
                raise ValueError("the address is not of the form host:port")
            address = tcp_multiaddr(host, port)
        kind, *rest = [protocol.name for protocol in address.protocols()]
        if kind not in IP_PROTOCOLS + DNS_PROTOCOLS or rest != ["tcp"]:
            raise ValueError("the address is not a TCP address")
    except (MultiaddrError, ValueError):
        raise ConfigError(f"{problem}: expected a host and a TCP port.", hint) from None
    return address


def _suggest_announce_address_option(host: str, port: int) -> str:
    wildcard = format_host_port("::" if ":" in host else "0.0.0.0", port or 4001)
    return f"Listen on {wildcard} instead, and advertise your public address to other members with --announce."


def choose_stable_listen_port(previous_addresses: Iterable[str]) -> int:
    """Choose a TCP port to listen on that stays the same across restarts.

    This is the port in the peer's previously announced addresses, or else a free one that should also be free next
    time, or else 0.
    """
    with contextlib.suppress(MultiaddrError, ValueError):
        for text in previous_addresses:
            return host_and_port(Multiaddr(text))[1]
    with contextlib.suppress(PortInUse):
        return free_ports(1)[0]
    return 0


def fill_in_unspecified_port(address: Multiaddr, port: int) -> Multiaddr:
    """Return `address` with `port` filled in if its own port is 0."""
    host, current_port = host_and_port(address)
    return address if current_port else tcp_multiaddr(host, port)


def fill_in_port_if_bindable(addresses: list[Multiaddr], port: int) -> list[Multiaddr]:
    """Fill in `port` wherever an address has port 0. Return the addresses unchanged if any result cannot be bound."""
    candidates = [fill_in_unspecified_port(address, port) for address in addresses]
    try:
        for address in candidates:
            check_can_listen(address)
    except SwarmError:
        return addresses
    return candidates


def check_can_listen(address: Multiaddr) -> None:
    """Check that an address can be bound, because py-libp2p only logs such a failure.

    Raises:
        PortInUse: The port is taken.
        ConfigError: The address cannot be bound for another reason.
    """
    host, port = host_and_port(address)
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            sock.bind((host, port))
            sock.listen(1)
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                raise PortInUse(
                    f"Port {port} on {host} is in use.",
                    "Stop the process that is using the port, or listen on another port.",
                ) from None
            problem, hint = f"Cannot listen on {address}", "Choose another listen address."
            if error.errno == errno.EADDRNOTAVAIL:
                raise ConfigError(
                    f"{problem}: the IP address does not belong to this machine.",
                    _suggest_announce_address_option(host, port),
                ) from None
            if error.errno == errno.EACCES:
                hint = "Choose a port above 1023."
            raise ConfigError(f"{problem}: {error.strerror}.", hint) from None


def addresses_to_announce(listening: Iterable[Multiaddr]) -> list[Multiaddr]:
    """Return the addresses to give to other members, with wildcards replaced by the machine's own addresses.

    One address for each listening address comes first, because the last ones may not fit into the swarm's smart
    contract, which stores them.
    """
    groups: list[list[Multiaddr]] = []
    for address in listening:
        host, port = host_and_port(address)
        if is_wildcard(host):
            hosts = (
                _non_loopback_ip_addresses("ip6") or ["::1"]
                if ":" in host
                else _non_loopback_ip_addresses("ip4") or ["127.0.0.1"]
            )
        else:
            hosts = [host]
        groups.append([tcp_multiaddr(item, port) for item in hosts])
    return [address for item in zip_longest(*groups) for address in item if address is not None]


def _non_loopback_ip_addresses(family: str) -> list[str]:
    """Return the machine's non-loopback addresses, starting with the one that its default route uses."""
    interface_addresses = get_network_addrs(int(family[-1]))
    with socket.socket(_ROUTE_PROBE_ADDRESSES[family][0], socket.SOCK_DGRAM) as sock:
        if family == "ip6":
            with contextlib.suppress(OSError):
                sock.setsockopt(socket.IPPROTO_IPV6, _IPV6_ADDR_PREFERENCES, _IPV6_PREFER_SRC_PUBLIC)
        try:
            sock.connect(
                (_ROUTE_PROBE_ADDRESSES[family][1], 9)
            )  # Connecting a UDP socket sends nothing. It only looks up the route.
            preferred = [str(sock.getsockname()[0])]
        except OSError:
            preferred = []
    if preferred and family == "ip6":
        return preferred  # The other IPv6 addresses lead to the same machine and are temporary.
    return list(dict.fromkeys([*preferred, *interface_addresses]))[:MAX_ANNOUNCED_INTERFACE_ADDRESSES]
