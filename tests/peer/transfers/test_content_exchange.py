"""Content transfer over TLS on the libp2p port, and the exchange of TLS endpoints."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from multiaddr import Multiaddr

from swarmp2p.common.identity import Key
from swarmp2p.common.ports import free_ports
from swarmp2p.core.errors import ContentUnavailable
from swarmp2p.core.types import Address
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.dataplane.content.exchange import Fetcher, LiveRegistry
from swarmp2p.dataplane.content.interface import Stream
from swarmp2p.dataplane.network.addresses import host_and_port
from swarmp2p.dataplane.network.host import Libp2pHost, open_host
from swarmp2p.peer.connections.transfers import TlsConnectionManager, open_tls_connection_manager
from tests.dataplane.content.wire import pattern


class Node:
    """A host with TLS and a store that it serves."""

    def __init__(self, host: Libp2pHost, tls: TlsConnectionManager, store: EmbeddedStore) -> None:
        self.host, self.tls, self.store = host, tls, store

    @property
    def port(self) -> int:
        return host_and_port(Multiaddr(self.host.multiaddrs()[0]))[1]

    async def fetches_from(self, other: "Node") -> bool:
        """Return whether a download succeeds with TLS as the only transport."""
        peer = other.host.address
        data = pattern(600_000, peer[0])

        class NoStreams:
            async def open(self, _: Address) -> Stream:
                raise ConnectionRefusedError("not over a stream")

            def reachable(self) -> list[Address]:
                return [peer]

        file = other.store.put(data)
        try:
            await Fetcher(self.store, NoStreams(), direct=self.tls.links).fetch_file(file.digest, file.size)
        except ContentUnavailable:
            return False
        return self.store.read(file.digest) == data


@asynccontextmanager
async def pair(folder: Path, *announce: str, connected: bool = True) -> AsyncIterator[tuple[Node, Node]]:
    """Run two members, of which the first announces the given addresses."""
    async with AsyncExitStack() as stack:
        nodes = []
        for name, told in (("a", announce), ("b", ())):
            secret, store = Key.from_seed(name).secret, EmbeddedStore(folder / name)
            stack.callback(store.close)
            host = await stack.enter_async_context(open_host(secret, announce=told))
            tls = await stack.enter_async_context(open_tls_connection_manager(host, secret))
            tls.serve(store, LiveRegistry())
            nodes.append(Node(host, tls, store))
        a, b = nodes
        members = frozenset([a.host.address, b.host.address])
        a.tls.set_members(members)
        b.tls.set_members(members)
        if connected:
            await connect(a, b)
        yield a, b


async def connect(a, b):
    a.host.know(b.host.multiaddrs())
    await a.host.wait_connected([b.host.address])
    await b.host.wait_connected([a.host.address])


async def test_tls_is_used_as_soon_as_a_missing_member_connects(tmp_path):
    async with pair(tmp_path, connected=False) as (a, b):
        a.tls.links._clock = lambda: 0.0  # A backoff would never expire.
        assert not await a.fetches_from(b)
        await connect(a, b)
        assert await a.fetches_from(b)


async def test_tls_and_libp2p_share_a_port(tmp_path: Path) -> None:
    async with pair(tmp_path) as (a, b):
        assert await b.fetches_from(a)
        assert await a.fetches_from(b)
        (endpoint,) = b.tls.links._endpoints.values()
        assert endpoint.addresses == (("127.0.0.1", a.port),)
        for node in (a, b):  # sockets handed to TLS no longer count toward libp2p's limit
            assert node.host._network._inbound_limiter.borrowed_tokens <= 1


async def test_tls_connects_to_the_announced_address(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    async with pair(tmp_path, f"localhost:{port}") as (a, b):
        assert await b.fetches_from(a)
        (endpoint,) = b.tls.links._endpoints.values()
        assert endpoint.addresses == (("localhost", port),)


async def test_a_key_that_is_connected_only_as_a_validator_gets_nothing_over_tls(tmp_path):
    async with pair(tmp_path) as (a, b):
        a.tls.set_members(frozenset([a.host.address]), unserved=frozenset([b.host.address]))
        await a.fetches_from(b)  # Its own greeting must not let the other side in.
        assert not await b.fetches_from(a)
        assert b.host.address in a.host.connected()
