"""Local discovery by multicast DNS (RFC 6762), which finds a known key on this IPv4 network after it has moved.

Anybody on the network can answer, so the results are only suggestions. Importing this module loads python-zeroconf.
"""

import hashlib
import logging
import math
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from ipaddress import IPv4Address

import trio
import zeroconf
from multiaddr.utils import get_network_addrs
from zeroconf import DNSOutgoing, DNSQuestion  # type: ignore[attr-defined]

from swarmp2p.common.retries import Backoff
from swarmp2p.common.ticket_format import HostAndPort
from swarmp2p.core.types import Address
from swarmp2p.dataplane.dialing.address_book import MAX_SUGGESTIONS_PER_KEY, AddressBook

_log = logging.getLogger(__name__)

SERVICE_TYPE = "_swarmp2p._tcp.local."
CHECK_INTERVAL = 2.0
"""Seconds between looks at the interfaces and the answers. This also bounds the dials that false answers can cause."""
MAX_QUERY_DELAY = 60.0
RESTART_DELAY = 30.0
_SRV_RECORD = 33
_INTERNET_CLASS = 1
_QUERY_FLAGS = 0
_EMPTY_TXT_RECORD = b"\0"
"""One empty string, because RFC 6763 (section 6.1) forbids a record without any."""


def instance_name(contract: Address, member: Address) -> str:
    """Return a member's DNS label, which only those who know both addresses can recognize."""
    return hashlib.sha256(b"swarmp2p mdns" + contract + member).hexdigest()[:32]


def usable_endpoints(endpoints: Iterable[HostAndPort]) -> list[HostAndPort]:
    """Return those of `endpoints` at which another machine could listen. Host names are left out."""
    usable = []
    for host, port in endpoints:
        with suppress(ValueError):
            address = IPv4Address(host)
            is_special = address.is_loopback or address.is_multicast or address.is_link_local or address.is_reserved
            if not is_special and address.packed[0] != 0 and 0 < port < 65536:
                usable.append((host, port))
    return usable


def _expand_wildcards(endpoints: Iterable[HostAndPort]) -> list[HostAndPort]:
    interfaces = get_network_addrs(4)
    return usable_endpoints(
        (address, port) for host, port in endpoints for address in (interfaces if host == "0.0.0.0" else [host])
    )


def nearest_first(endpoints: Iterable[HostAndPort], interfaces: Collection[str]) -> list[HostAndPort]:
    """Sort by the prefix shared with an interface. This machine's own addresses, such as Docker's bridge, come last."""

    def distance(endpoint: HostAndPort) -> float:
        return min(int(IPv4Address(endpoint[0])) ^ int(IPv4Address(own)) for own in interfaces) or math.inf

    return sorted(sorted(endpoints), key=distance)


class LocalDiscovery:
    """The task that announces one member, and suggests to its address book where the book's keys are.

    Args:
        book: The member's address book.
        me: The member's address.
        contract: The address of the swarm's contract.
        listening: Returns the addresses to which the member's port is bound, once it is open.
        connected: Returns the keys that need not be looked for.
    """

    def __init__(
        self,
        book: AddressBook,
        me: Address,
        contract: Address,
        listening: Callable[[], Sequence[HostAndPort]],
        connected: Callable[[], Collection[Address]],
    ) -> None:
        self._book = book
        self._me = me
        self._contract = contract
        self._listening = listening
        self._connected = connected

    async def run(self) -> None:
        """Run until cancelled, and start over whenever this machine's addresses change."""
        with suppress(ImportError):  # Discovery must not fail if a later release moves its private modules.
            from swarmp2p.dataplane.dialing.zeroconf_patches import use_private_random_numbers

            use_private_random_numbers()
        level = logging.WARNING
        while True:
            try:
                await self._run_until_addresses_change()
            except (OSError, RuntimeError, zeroconf.Error) as error:  # It raises RuntimeError without an interface.
                _log.log(level, "Cannot find members by multicast DNS: %r (retrying)", error)
                level = logging.INFO
                await trio.sleep(RESTART_DELAY)

    def _own_addresses(self) -> tuple[list[str], list[HostAndPort]]:
        """Return the addresses of this machine's interfaces, and those of the member's port."""
        interfaces = sorted(host for host, _ in _expand_wildcards([("0.0.0.0", 1)]))
        return interfaces, sorted(_expand_wildcards(self._listening()))

    async def _run_until_addresses_change(self) -> None:
        addresses = self._own_addresses()
        interfaces, endpoints = addresses
        if not interfaces:
            await trio.sleep(CHECK_INTERVAL)
            return
        # In a worker thread, the responder finds no asyncio loop of the application, and so starts its own.
        responder = await trio.to_thread.run_sync(zeroconf.Zeroconf, interfaces)
        try:
            if endpoints:
                await trio.to_thread.run_sync(self._announce, responder, endpoints)
            backoff = Backoff(CHECK_INTERVAL, MAX_QUERY_DELAY)
            query_at = -math.inf
            while self._own_addresses() == addresses:
                others = {*self._book.keys()} - {self._me}
                if not (missing := others - {*self._connected()}):
                    backoff.reset()
                elif trio.current_time() >= query_at:
                    self._ask_for(responder, missing)
                    query_at = trio.current_time() + backoff.next_delay()
                await trio.sleep(CHECK_INTERVAL)
                for key in others:
                    self._suggest_from_cache(responder, key, interfaces)
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(responder.close)

    def _service_name(self, key: Address) -> str:
        return f"{instance_name(self._contract, key)}.{SERVICE_TYPE}"

    def _announce(self, responder: zeroconf.Zeroconf, endpoints: Sequence[HostAndPort]) -> None:
        port = endpoints[0][1]
        service = zeroconf.ServiceInfo(
            SERVICE_TYPE,
            self._service_name(self._me),
            port=port,
            properties=_EMPTY_TXT_RECORD,
            server=f"{instance_name(self._contract, self._me)}.local.",
            parsed_addresses=[host for host, other_port in endpoints if other_port == port],
        )
        responder.register_service(service, cooperating_responders=True)  # A false claim to the name must not stop it.

    def _ask_for(self, responder: zeroconf.Zeroconf, keys: Iterable[Address]) -> None:
        """Send one query. `ServiceInfo.request` would block for each key, and would trust outdated answers."""
        query = DNSOutgoing(_QUERY_FLAGS)
        for key in keys:
            query.add_question(DNSQuestion(self._service_name(key), _SRV_RECORD, _INTERNET_CLASS))
        responder.send(query)

    def _suggest_from_cache(self, responder: zeroconf.Zeroconf, key: Address, interfaces: Collection[str]) -> None:
        service = zeroconf.ServiceInfo(SERVICE_TYPE, self._service_name(key))
        service.load_from_cache(responder)
        endpoints = usable_endpoints((host, service.port or 0) for host in service.parsed_addresses())
        self._book.suggest(key, nearest_first(endpoints, interfaces)[:MAX_SUGGESTIONS_PER_KEY])
