"""The sections of `REVIEW.md` on network access, encryption and the blockchain, generated from the node's settings.

The review calls the blockchain "the ledger".
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import ip_address

from swarmp2p.common.http_client import find_proxy_for_url
from swarmp2p.common.relay_pass import RelayPass
from swarmp2p.common.urls import extract_host_port_string, is_loopback_url, redact_url
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.validator.program import Genesis
from swarmp2p.core.types import Address
from swarmp2p.dataplane.network.addresses import format_host_port
from swarmp2p.peer.hosting.node_settings import NodeSettings
from swarmp2p.project.reviews.markdown import code_span, format_table, join_paragraphs
from swarmp2p.project.reviews.validators import describe_validators

LOOPBACK_ONLY = "This machine only"
CHAIN_PORT_PURPOSE = "The blockchain's JSON-RPC API (HTTP)"
NODE_PORT_PURPOSE = "The node's port, for members and for invited partners"
_TRANSPORT_ENCRYPTION_LABEL = "Noise (libp2p) or TLS 1.3"
_CONNECTIONS_TO_MEMBERS_LABEL = "The other members, at the addresses that they publish on the blockchain"


@dataclass(frozen=True, slots=True)
class NetworkSettings:
    """The settings that determine a node's connections.

    Attributes:
        settings: The node's stored settings.
        peer_id: The node's libp2p peer ID.
        inviter: The addresses in the ticket. The founder has none.
        relays: The standalone relays that the node uses.
        mdns: Whether the node uses local discovery.
    """

    settings: NodeSettings
    peer_id: str
    inviter: Sequence[str] = ()
    relays: Sequence[RelayPass] = ()
    mdns: bool = False


def listening_port_rows(network: NetworkSettings) -> list[tuple[str, str, str]]:
    """Return a table row for each port on which the node listens.

    The first two cells are compared with those in reviews that were approved earlier, so their wording must not change.
    """
    settings, rows = network.settings, []
    for address in settings.listen_addresses(network.peer_id):
        if address.startswith(("0.0.0.0:", "[::]:")):
            reach = "All network interfaces"
        else:
            reach = LOOPBACK_ONLY if is_loopback_url(f"http://{address}") else "This interface only"
        rows.append((code_span(address), reach, NODE_PORT_PURPOSE))
    if address := settings.local_chain_address:
        rows.append((code_span(address), LOOPBACK_ONLY, CHAIN_PORT_PURPOSE))
    if network.mdns:
        rows.append((code_span("224.0.0.251:5353"), "The local network", "Finding members by multicast DNS (UDP)"))
    return rows


def relay_rows(network: NetworkSettings) -> list[tuple[str, str, str]]:
    """Return a table row for each address of a standalone relay. As with ports, the first two cells must not change."""
    return [
        (code_span(format_host_port(*endpoint)), "A relay that forwards calls to this node", "TLS 1.3")
        for relay in network.relays
        for endpoint in relay.endpoints
    ]


def _describe_relays(terms: Manifest, network: NetworkSettings) -> list[str]:
    if not network.relays:
        return []
    return [
        "**The node keeps a standing outgoing connection to each relay, through which others can call it although "
        "the firewall has no open port.** The relay forwards the calls of members. It forwards those of ticket holders "
        "and former members only to a site that answers tickets. It sees the members' keys and IP addresses, and who "
        "exchanges how much data with whom, and when. It cannot read models or requests to a member's blockchain.",
        "After a call through a relay, both members learn each other's public IP address and port, and try to connect "
        "directly with outgoing connections from both sides (hole punching). The node never does so where a proxy is "
        "configured. To turn it off, set `hole_punching = false` under `[local]` in `swarm.toml`."
        if terms.settings.hole_punching
        else "Hole punching is turned off.",
    ]


def network_section(
    terms: Manifest, network: NetworkSettings, *, installs_packages: bool, model_hub: str = ""
) -> list[str]:
    """Describe every port that the node opens and every host that it contacts, including any `model_hub`."""
    relay_rate = terms.settings.relay_rate
    announced = ", ".join(map(code_span, network.settings.announce))
    redundancy = "at least two sites must accept incoming connections"
    if network.relays:
        redundancy = f"a relay must keep running, or {redundancy}"
    return [
        "### Listening ports (TCP)",
        "",
        *format_table(["Address", "Reachable from", "Purpose"], listening_port_rows(network)),
        *join_paragraphs(
            "You can block incoming connections in your firewall, because the node also works with only outgoing ones."
            if network.inviter or network.relays
            else "Partners have to be able to connect to the node's port.",
            f"For the swarm to survive the loss of any site, {redundancy}. The "
            "node's port also belongs to the site's service, which connects the validators, always relays for other "
            "sites, and receives proposals of studies. It runs none without a new approval, and uses further ports "
            "on 127.0.0.1." * bool(network.settings.genesis),
            f"The other members are told to connect to {announced}." * bool(announced),
            "Anyone who reaches the node's port can complete a handshake and learn the node's public key. Only "
            "members can download models and updates. Anyone with an invitation ticket from this site can "
            "download the swarm settings, the training script and the initial model, and an invited partner can "
            "read the blockchain. Requests from non-members are limited in size, rate and idle time.",
            f"The node also relays encrypted traffic between members who cannot reach each other, at up to "
            f"{relay_rate:g} Mbit/s"
            " for each member. To turn that off, set `relay_rate = 0` under `[local]` in `swarm.toml`."
            if relay_rate
            else "The node relays no traffic between other members.",
        ),
        "### Outgoing connections (TCP)",
        "",
        *format_table(
            ["Destination", "Purpose", "Encryption"],
            _outgoing_connection_rows(terms, network, installs_packages, model_hub),
        ),
        *join_paragraphs(
            "Host names are resolved with this machine's DNS resolver. The node sends no telemetry and uses no public"
            " peer-to-peer network.",
            *_describe_relays(terms, network),
            _private_network_url_warning(terms, network),
            "Three options of `swarmp2p run` add ports or connections, and are off by default: `--dashboard` "
            "listens on 127.0.0.1, `--ipfs` connects to an IPFS node, and `--max-ipfs-peers` lets IPFS nodes fetch "
            "aggregated models.",
        ),
    ]


def _outgoing_connection_rows(
    terms: Manifest, network: NetworkSettings, installs_packages: bool, model_hub: str
) -> Iterator[tuple[str, str, str]]:
    endpoints = [*dict.fromkeys([*network.inviter, *terms.rpc, *terms.bootstrap])]
    for endpoint in endpoints:
        is_url = not endpoint.startswith("/")
        purposes = {
            "The inviter's node": endpoint in network.inviter,
            "A blockchain node" if is_url else "Access to the blockchain": endpoint in terms.rpc,
            "A member or relay that is used to discover other members": endpoint in terms.bootstrap,
        }
        purpose = "; ".join(text for text, applies in purposes.items() if applies).capitalize()
        encryption = (
            ("TLS" if endpoint.startswith("https") else "**None** (HTTP)") if is_url else _TRANSPORT_ENCRYPTION_LABEL
        )
        yield code_span(extract_host_port_string(endpoint)), purpose, encryption
    yield from relay_rows(network)
    yield _CONNECTIONS_TO_MEMBERS_LABEL, "Model updates, aggregated models and votes", _TRANSPORT_ENCRYPTION_LABEL
    urls = [address if "://" in address else f"https://{extract_host_port_string(address)}" for address in endpoints]
    for proxy in dict.fromkeys(filter(None, map(find_proxy_for_url, [*urls, "https://member.invalid"]))):
        yield (
            code_span(extract_host_port_string(proxy)),
            "This site's proxy, from its environment variables",
            "Same as for the final destination",
        )
    if installs_packages:
        yield (
            "The package index that pip or uv uses on this machine",
            "Installing the training script's packages",
            "As configured in pip or uv",
        )
    if model_hub:
        yield (
            f"{model_hub} and the storage servers to which it redirects",
            "Downloading the pretrained models once, after approval",
            "TLS" if "https://" in model_hub else "**None**",
        )


def _private_network_url_warning(terms: Manifest, network: NetworkSettings) -> str:
    """Return a warning about blockchain RPC URLs that the swarm's founder chose and that lead into a private network."""

    def is_private(url: str) -> bool:
        try:
            return ip_address(extract_host_port_string(url).rpartition(":")[0].strip("[]")).is_private
        except ValueError:
            return False

    founder_urls = (
        [url for url in terms.rpc if "://" in url and url not in network.settings.rpc] if network.inviter else []
    )
    if not founder_urls:
        return ""
    private = " One of them is a private network address." * any(map(is_private, founder_urls))
    return (
        f"**The inviter chose {', '.join(code_span(redact_url(url)) for url in founder_urls)},** and the node "
        f"sends HTTP requests there.{private} Check that this is a blockchain node and not one of your internal services."
    )


def encryption_section(*, key_is_encrypted: bool) -> list[str]:
    """Describe the encryption of data in transit and at rest."""
    key = (
        "is encrypted with the password in `SWARMP2P_PASSWORD`"
        if key_is_encrypted
        else "is not encrypted, and only this user account can read it"
    )
    return join_paragraphs(
        "**In transit.** All traffic between members is encrypted with TLS 1.3 or with the Noise protocol, and "
        "both ends prove their identity with their member keys. No certificate authority is involved. A relay "
        "or a proxy sees which members communicate, but cannot read model updates. The table above states how "
        "connections to blockchain nodes are encrypted.",
        f"**At rest.** This site's private key, `me/key`, {key}. Models and results are stored unencrypted, so use an"
        " encrypted disk if your policy requires it.",
    )


def blockchain_section(terms: Manifest, network: NetworkSettings, names: Mapping[Address, str]) -> list[str]:
    """Return the review's Markdown lines that explain what the blockchain is and who runs it."""
    if network.settings.genesis:
        genesis = Genesis.parse(network.settings.genesis)
        founder = names.get(genesis.founder, f"0x{genesis.founder.hex()}")
        operator = "\n".join(describe_validators(genesis, founder, len(terms.founders))).strip()
    elif network.settings.chain_port:
        operator = (
            "**This site runs the blockchain** as a single process, with its data in `me/chain`. Whoever "
            "controls this machine can stop the blockchain or rewrite its history, so the partners have to trust this site."
        )
    elif warning := proxied_chain_access_warning(terms.rpc):
        operator = f"**The inviter controls access to the blockchain.** {warning}"
    else:
        urls = ", ".join(code_span(redact_url(url)) for url in terms.rpc if not url.startswith("/"))
        operator = (
            f"**The blockchain is run by the operators behind {urls}.** This node cannot determine who they are "
            f"or whether the blockchain is public. If it is public, anyone can read the entries. Ask before you approve."
        )
    return join_paragraphs(
        "The swarm uses an Ethereum-compatible blockchain, also called the chain or the ledger. A smart "
        "contract on it records the members, the rounds and the votes. It holds no training data and no models. "
        "Its entries are permanent, and anyone with access to it can read them.",
        f"The contract is `0x{terms.contract.hex()}` on the chain with ID {terms.chain_id}." * terms.founded,
        operator,
    )


def proxied_chain_access_warning(nodes: Sequence[str]) -> str:
    """Return a warning if the site reaches the blockchain only through other members' RPC proxies, and otherwise an
    empty string.
    """
    if not nodes or not all(node.startswith("/") for node in nodes):
        return ""
    return (
        "This site can access the blockchain only through the inviter's node. By default, the blockchain is a "
        "single process on the founder's machine, whose owner can stop it or rewrite its history. In that case, "
        "the protection against colluding members depends on trusting the founder."
    )
