"""The list of members to which a device can turn."""

from collections.abc import Iterable, Mapping
from contextlib import suppress

from multiaddr import Multiaddr
from multiaddr.exceptions import Error as MultiaddrError

from swarmp2p.common.identity import public_keys_by_address
from swarmp2p.core.types import Address
from swarmp2p.dataplane.network.addresses import host_and_port
from swarmp2p.device.connection import Server

MAX_SERVERS = 32
MAX_ENDPOINTS = 4


def describe_servers(addresses: Mapping[Address, Iterable[str]]) -> list[str]:
    """Convert the untrusted multiaddrs that members have recorded in the contract."""
    keys = public_keys_by_address(addresses)
    servers = []
    for member in sorted(addresses.keys() & keys.keys()):
        with suppress(ValueError, OverflowError, MultiaddrError):
            endpoints = [host_and_port(Multiaddr(text)) for text in addresses[member] if "/tcp/" in text]
            text = Server(keys[member], (*endpoints[:MAX_ENDPOINTS],)).to_text()
            servers.append(Server.from_text(text).to_text())  # Devices refuse the whole list if one host is malformed.
    return servers[:MAX_SERVERS]
