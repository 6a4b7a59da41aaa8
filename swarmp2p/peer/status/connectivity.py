"""Diagnosis of why a peer cannot reach other members: what was tried, the result, and the remedy.

All user-facing reports of this problem use the texts from this module.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network

from multiaddr import Multiaddr
from multiaddr.exceptions import Error as MultiaddrError

from swarmp2p.common.http_proxies import TLS_INTERCEPTED_MESSAGE, find_proxy_error_hint_template
from swarmp2p.common.urls import redact_url
from swarmp2p.core.chain_view import View
from swarmp2p.core.types import Address, Phase
from swarmp2p.dataplane.network.addresses import format_host_port, host_and_port
from swarmp2p.dataplane.network.interface import NetworkStatus, Target

MAX_ITEMS_LISTED_PER_MESSAGE = 3
"""The number of members or ports that a message lists. Further ones are only counted."""
MAX_ERROR_CHARS = 120
"""The maximum length of a quoted connection error, since some come from untrusted peers."""

_HOST_PORT_PATTERN = re.compile(r"(\[[^\]\s]+\]|[^\s:/,()]+):(\d{1,5})\b")
_THROUGH_PROXY_PHRASE_PATTERN = re.compile(r" through the proxy (\S+)")
_RELAY_NAME_IN_MESSAGES = "the relay"
_PRIVATE_NETWORKS = [ip_network(each) for each in ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7")]
_LOOPBACK_NETWORKS = [ip_network(each) for each in ("127.0.0.0/8", "::1/128")]

_ERROR_TEXT_REPLACEMENTS = (
    (r"\[Errno -?\d+\] ", ""),
    (r"all attempts to connect to \S+ failed.*", "no connection"),
    (r"peer id does not correspond.*", "another peer answers"),
    (r"^the (proxy|relay) says ", ""),
)
"""Patterns in connection errors and their shorter replacements, for use after the route has been named."""

_START_NODE_HINT = (
    "start the member's peer. If it is running, open {ports} in the firewall and forward the port to that peer."
)
_DNS_ERROR_PATTERN = "name or service|nodename|name resolution|no address associated|not known"
_ERROR_HINTS = (
    (
        "another (one|peer|member)|does not match the peer ID",
        "A different peer answered: ask the member's administrator to check where {ports} is forwarded.",
    ),
    ("refused", f"Connection refused: {_START_NODE_HINT}"),
    ("no connection", f"Connection failed: {_START_NODE_HINT}"),
    (
        "no answer|timed? ?out",
        "Connection timed out: the remote machine is off, or a firewall is dropping packets. Allow connections "
        "from this machine to {ports}.",
    ),
    (
        _DNS_ERROR_PATTERN,
        "DNS lookup failed: check that {hosts} is correct (the remote peer sets it with `--announce`) and that "
        "this machine can resolve it.",
    ),
    ("no route|unreachable", "No route to host: check that this machine's network is up and can reach {hosts}."),
    (
        "reset|closed|hung up|no member|not a member",
        "Connection closed: no peer of this swarm is listening on {ports}, or a firewall is blocking the protocol.",
    ),
)
"""Pairs of a connection error pattern and a hint. The first match applies."""
UNREACHABLE_RELAY_HINT = (
    "Check that `swarmp2p relay` is running there with its original home, that its port is open, and that this "
    "machine may connect to it."
)
_RELAY_ERROR_HINTS = (
    ("connect to the relay|relay did not answer|swarm's pass", f"The relay is unavailable. {UNREACHABLE_RELAY_HINT}"),
    ("only members", "The relay does not recognize this peer as a member: check that the relay belongs to this swarm."),
    (
        "too many",
        "The relay has too many connections: add another relay to `bootstrap` under `[network]` in swarm.toml.",
    ),
    (
        ".",
        "The member is not connected to the relay: start the member's peer, and check that it has the same relay, "
        "from its ticket or in `bootstrap` under `[network]` in swarm.toml.",
    ),
)
_USE_RELAY_HINT = (
    "If no member can open a port, use a relay: run `swarmp2p relay` on a reachable machine and add its address "
    "to `bootstrap` under `[network]` in swarm.toml. A swarm with tickets can use `swarmp2p relay --standalone` "
    "instead, whose string the founder passes as `--relay` or `relay=`."
)
_NO_OTHER_NODE_STARTED_HINT = (
    "No other member has started a peer yet. Ask them to run `swarmp2p run`, which reports any connection "
    "problems on their side."
)
_LOST_CONNECTIONS_HINT = (
    "This peer was connected earlier. If all members became unreachable at once, check this machine's network "
    "connection."
)


def explain_why_no_member_is_connected(
    network: NetworkStatus, view: View, me: Address, now: float, *, earlier: bool = False
) -> tuple[str, ...]:
    """Explain why no other member is connected.

    Args:
        network: The state of the network.
        view: The state of the contract.
        me: This member's address.
        now: The Unix time.
        earlier: Whether members were connected earlier, which rules out ports that were never opened.

    Returns:
        A description of the attempts and their results, followed by one string per hint. The tuple is empty if a member
        is connected or none has to be.
    """
    others = [member.address for member in view.members if member.address != me and member.is_authorized(now)]
    own_member = view.member(me)
    if (
        network.connected
        or not others
        or own_member is None
        or not own_member.is_authorized(now)
        or view.phase is Phase.STOPPED
    ):
        return ()
    # A dialed target that is not a member is a relay.
    relays = [
        target
        for target in network.targets
        if view.member(target.address) is None and (target.connected or target.problem)
    ]
    unreached_relays = {target.address: _RELAY_NAME_IN_MESSAGES for target in relays if not target.connected}
    tried, *hints = _explain_failed_dials(network, unreached_relays | {other: _hex_address(other) for other in others})
    has_tried_relay = any(
        route.startswith(_RELAY_NAME_IN_MESSAGES) for target in network.targets for route, _ in target.tried
    )
    if earlier:
        hints.append(_LOST_CONNECTIONS_HINT)
    elif not network.targets and not any(member.last_round for member in view.members if member.address != me):
        hints.append(_NO_OTHER_NODE_STARTED_HINT)  # A node records its address when it first starts.
    elif not (relays or has_tried_relay):  # A peer with a relay does not need an open port.
        hints += [*_local_machine_fix_hints(network), _USE_RELAY_HINT]
    return (
        f"{'Lost the connection to all other members' if earlier else 'Cannot reach any member'}: {tried}",
        *hints,
    )


def explain_unreachable_members(network: NetworkStatus, members: Iterable[Address]) -> tuple[str, ...]:
    """Describe the failed attempts to reach `members`, followed by one string per hint.

    For example: `0x… (192.0.2.7:4001: connection refused).` and `Connection refused: …`.
    """
    return _explain_failed_dials(network, {member: _hex_address(member) for member in members})


def _hex_address(member: Address) -> str:
    return f"0x{member.hex()}"


def _explain_failed_dials(network: NetworkStatus, names: Mapping[Address, str]) -> tuple[str, ...]:
    targets = {target.address: target for target in network.targets}
    tried, routes_by_hint = [], dict[str, list[str]]()
    for address, name in names.items():
        attempts = _list_dialed_routes_with_errors(targets.get(address))
        details = "; ".join(f"{route}: {error.replace(name, 'it')}" for route, error in attempts)
        tried.append(f"{name} ({details or 'no known address'})")
        by_relay = [attempt for attempt in attempts if attempt[0].startswith(_RELAY_NAME_IN_MESSAGES)]
        for route, error in by_relay or attempts:
            routes_by_hint.setdefault(_hint_for_error(route, error), []).append(route)
    return (
        f"{_join_truncated_english_list(tried)}.",
        *(_fill_hint_with_addresses(hint, routes_by_hint[hint]) for hint in routes_by_hint if hint),
        *_private_address_hints(routes_by_hint.values()),
    )


def _list_dialed_routes_with_errors(target: Target | None) -> list[tuple[str, str]]:
    """Return each route to a member that was tried, with its result."""
    if target is None:
        return []
    tried = target.tried or [(", ".join(map(_format_multiaddr, target.multiaddrs)), target.problem)]
    return [
        (re.sub(r"\S+://\S+", lambda url: redact_url(url[0]), route), _sanitize_error(error)) for route, error in tried
    ]


def _sanitize_error(error: str) -> str:
    """Shorten an error to a clause, and replace any terminal control characters."""
    for pattern, replacement in _ERROR_TEXT_REPLACEMENTS:
        error = re.sub(pattern, replacement, error, flags=re.DOTALL)
    first_sentence = re.split(r"\.\s|\n", error.strip())[0][:MAX_ERROR_CHARS].rstrip(".")
    return "".join(char if char.isprintable() else "?" for char in first_sentence) or "no answer yet"


def _format_multiaddr(multiaddr: str) -> str:
    """Format a multiaddress as `host:port` if possible."""
    try:
        return format_host_port(*host_and_port(Multiaddr(multiaddr)))
    except (MultiaddrError, ValueError):
        return multiaddr


def _hint_for_error(route: str, error: str) -> str:
    """Return the hint for a connection error as a template with address placeholders, or "" if there is none."""
    if (_THROUGH_PROXY_PHRASE_PATTERN.search(route) or TLS_INTERCEPTED_MESSAGE in error) and (
        hint := find_proxy_error_hint_template(error)
    ):
        return hint
    hints = _RELAY_ERROR_HINTS if route.startswith(_RELAY_NAME_IN_MESSAGES) else _ERROR_HINTS
    return next((template for pattern, template in hints if re.search(pattern, error, re.IGNORECASE)), "")


def _fill_hint_with_addresses(template: str, routes: Sequence[str]) -> str:
    endpoints, hosts = _parse_endpoints(routes), dict[str, list[str]]()
    for host, port in endpoints:
        hosts.setdefault(port, []).append(host)
    ports = [f"TCP port {port} of {_join_truncated_english_list(parts, 'or')}" for port, parts in hosts.items()]
    return template.format(
        ports=_join_truncated_english_list(ports or routes, "or"),
        places=_join_truncated_english_list(":".join(parts) for parts in endpoints),
        hosts=_join_truncated_english_list(host for host, _ in endpoints),
        proxy=_join_truncated_english_list(
            match[1] for route in routes if (match := _THROUGH_PROXY_PHRASE_PATTERN.search(route))
        ),
    )


def _parse_endpoints(routes: Iterable[str]) -> list[tuple[str, str]]:
    """Return the hosts and ports to which the routes lead."""
    return [
        endpoint
        for route in routes
        for endpoint in _HOST_PORT_PATTERN.findall(_THROUGH_PROXY_PHRASE_PATTERN.sub("", route))
    ]


def _private_address_hints(route_groups: Iterable[Sequence[str]]) -> list[str]:
    """Return a hint about private addresses, which mean a different machine, or none, in each network."""
    hosts = _join_truncated_english_list(
        host
        for routes in route_groups
        for host, _ in _parse_endpoints(routes)
        if _is_in_networks(host, _PRIVATE_NETWORKS)
    )
    hint = (
        f"Private addresses ({hosts}) are unreachable from other networks. If the remote peer is on another "
        f"network, it must pass its public address with `--announce`."
    )
    return [hint] if hosts else []


def _is_in_networks(host: str, networks: Iterable[IPv4Network | IPv6Network]) -> bool:
    try:
        return any(ip_address(host.strip("[]")) in network for network in networks)
    except ValueError:  # The host is a DNS name.
        return False


def _join_truncated_english_list(texts: Iterable[str], conjunction: str = "and") -> str:
    """Join the first few distinct texts into an English list, and count the rest."""
    distinct = list(dict.fromkeys(texts))
    if len(distinct) > MAX_ITEMS_LISTED_PER_MESSAGE:
        distinct[MAX_ITEMS_LISTED_PER_MESSAGE:] = [f"{len(distinct) - MAX_ITEMS_LISTED_PER_MESSAGE} more"]
    return f" {conjunction} ".join(filter(None, (", ".join(distinct[:-1]), *distinct[-1:])))


def _local_machine_fix_hints(network: NetworkStatus) -> list[str]:
    """Return hints for what can be fixed on this machine, regardless of the other members."""
    listening = _parse_endpoints(map(_format_multiaddr, network.listening))
    non_loopback = [address for address in listening if not _is_in_networks(address[0], _LOOPBACK_NETWORKS)]
    remote = _parse_endpoints(_format_multiaddr(address) for target in network.targets for address in target.multiaddrs)
    if not listening:
        return []
    host, port = (non_loopback or listening)[0]
    if not non_loopback and not all(_is_in_networks(address, _LOOPBACK_NETWORKS) for address, _ in remote):
        return [
            f"This peer listens only on {host}, so other machines cannot connect to it. Use `--listen 0.0.0.0:{port}`."
        ]
    announce_hint = (
        " For members on other networks, pass this machine's public address with `--announce`."
        * _is_in_networks(host, _PRIVATE_NETWORKS)
    )
    return [
        f"No member has connected to this machine either. Only one side needs an open port, so you can open TCP "
        f"port {port} of this machine ({host}) instead.{announce_hint}"
    ]
