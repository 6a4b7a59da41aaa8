"""A member's dialer, and the ways in which the others find that member besides its port."""

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import trio
from multiaddr import Multiaddr

from swarmp2p.common.file_names import STUDIES_DIR
from swarmp2p.common.home import Home
from swarmp2p.common.identity import address_from_public_key, public_key_from_multiaddr
from swarmp2p.common.liveness import running_since
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.config import PeerSettings
from swarmp2p.core.types import Address
from swarmp2p.dataplane.dialing.address_book import AddressBook
from swarmp2p.dataplane.dialing.dialer import Dialer
from swarmp2p.dataplane.dialing.relay_list import RelayList
from swarmp2p.dataplane.network.addresses import host_and_port, tcp_multiaddr
from swarmp2p.dataplane.network.host import Libp2pHost
from swarmp2p.peer.connections.transfers import TlsConnectionManager


class Reach:
    """The routes that a home stores. They are opened before the chain, which may be a service at another member's key.

    Args:
        home: The member's home.
        settings: Its local settings.
        takes_guests: Whether the member answers tickets or light devices.
        uses_relays: Whether the home's relays are those of the swarm that it is starting in.
    """

    def __init__(self, home: Home, settings: PeerSettings, *, takes_guests: bool, uses_relays: bool = True) -> None:
        self._home = home
        self.settings = settings
        self._takes_guests = takes_guests
        self._host: Libp2pHost | None = None
        self.dialer = Dialer(home.key.secret, AddressBook(home.path))
        self.dialer.puncher.is_enabled = settings.hole_punching
        self.dialer.book.relays = RelayList.load(home.path).in_use if uses_relays else ()

    def last_addresses(self) -> list[str]:
        """Return this member's own multiaddrs from its previous run, without the peer ID."""
        return [str(tcp_multiaddr(*endpoint)) for endpoint in self.dialer.book.addresses(self._home.key.address)]

    @asynccontextmanager
    async def discover_locally(self, manifest: Path, seat_holders: Iterable[Address]) -> AsyncIterator[None]:
        """Look for the other members by multicast DNS during the block, and announce this one once it is reachable."""
        from swarmp2p.dataplane.dialing.mdns import LocalDiscovery

        terms = load_manifest(manifest)
        book = self.dialer.book
        nodes = map(
            address_from_public_key, filter(None, map(public_key_from_multiaddr, [*terms.rpc, *terms.bootstrap]))
        )
        for key in {*terms.founders, *nodes, *seat_holders} - {*book.keys()}:  # The contract names all others.
            book.replace(key, ())
        discovery = LocalDiscovery(
            book,
            self._home.key.address,
            terms.contract,
            listening=lambda: self._host.bound_endpoints() if self._host else (),
            connected=lambda: self._host.connected() | self._host.neighborhood.listed if self._host else (),
        )
        with unwrapped():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(discovery.run)
                yield
                nursery.cancel_scope.cancel()

    @asynccontextmanager
    async def be_reachable(self, tls: TlsConnectionManager) -> AsyncIterator[None]:
        """Take calls at the swarm's relays during the block."""
        endpoints = [host_and_port(Multiaddr(multiaddr)) for multiaddr in tls.host.multiaddrs()]
        self.dialer.book.replace(self._home.key.address, endpoints)
        self._host = tls.host
        # A site's service takes the calls for its key, and passes on those that are for the peer.
        is_behind_service = running_since(self._home.path / STUDIES_DIR) is not None
        with unwrapped():
            async with trio.open_nursery() as nursery:
                if not is_behind_service:
                    await nursery.start(partial(tls.listen_at_relays, takes_guests=self._takes_guests))
                yield
                nursery.cancel_scope.cancel()
