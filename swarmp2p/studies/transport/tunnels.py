"""Loopback ports through which a run's peer reaches the other sites' peers and the run's chain.

A peer announces a name that does not resolve, and dials the others through this service as its HTTP proxy. The service
opens a connection to the other site's service, which joins it to the loopback port of its own peer.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any, TypeAlias

import h11
import trio

from swarmp2p.common.http_server import HttpServerConnection
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.control.chain.rpc import RpcClient, passing_on
from swarmp2p.core.errors import MessageRefused, PeerUnreachable
from swarmp2p.dataplane.relay.loopback import LOOPBACK, copy_both_ways
from swarmp2p.dataplane.relay.rpc_proxy import RpcProxy
from swarmp2p.dataplane.relay.server import ConnectionAndRpcRelay
from swarmp2p.studies.documents import SiteId, address_of
from swarmp2p.studies.transport.channel import Channel
from swarmp2p.studies.transport.network import REQUEST_TIMEOUT, SiteNetwork

PEER_DOMAIN, PEER_PORT = "swarmp2p.invalid", 443
_MAX_CONNECT_REQUEST_BYTES = 8192

Gate: TypeAlias = Callable[[], str]
"""A function that returns why a tunnel must not carry any more bytes, or an empty string."""


def peer_address(site: SiteId) -> str:
    """Return the address that a site's peer announces in every run."""
    return f"{site[2:]}.{PEER_DOMAIN}:{PEER_PORT}"


async def forward_to_loopback(port: int, local: trio.abc.Stream, gate: Gate) -> None:
    """Join a local connection to a port of this machine whose server passes requests on to other sites."""
    async with await trio.open_tcp_stream(LOOPBACK, port) as server:
        await copy_both_ways(server, local, lambda: not gate())


class Tunnels:
    """The named local endpoints that other sites may connect to, and the tunnels to theirs."""

    def __init__(self, network: SiteNetwork) -> None:
        self._network = network
        self._endpoints: dict[str, tuple[tuple[SiteId, ...] | None, Callable[[Channel], Awaitable[None]]]] = {}
        network.handlers["tunnel"] = self._accept

    async def _accept(self, channel: Channel, request: dict[str, Any]) -> None:
        sites, handler = self._endpoints.get(str(request.get("name")), ((), None))
        # A site outside the run cannot tell that it exists.
        if handler is None or (sites is not None and channel.remote not in sites):
            raise MessageRefused(
                "The contacted site does not currently offer the requested connection to a training run."
            )
        await handler(channel)

    async def _forward(self, channel: Channel, local: trio.abc.Stream, gate: Gate) -> None:
        await copy_both_ways(channel.stream, local, lambda: not gate() and self._network.is_in_roster(channel.remote))

    @asynccontextmanager
    async def _expose(
        self, name: str, sites: tuple[SiteId, ...] | None, handler: Callable[[Channel], Awaitable[None]]
    ) -> AsyncIterator[None]:
        self._endpoints[name] = sites, handler
        try:
            yield
        finally:
            del self._endpoints[name]

    @asynccontextmanager
    async def expose_port(
        self, name: str, sites: tuple[SiteId, ...] | None, port: int, gate: Gate = str
    ) -> AsyncIterator[None]:
        """Let `sites`, or all in the roster, connect to a loopback port under `name`, for the duration of the block."""

        async def join(channel: Channel) -> None:
            try:
                local = await trio.open_tcp_stream(LOOPBACK, port)
            except OSError:
                raise MessageRefused(
                    "Cannot open a tunnel: the target process at the remote site is not running yet."
                ) from None
            async with local:
                await channel.send()
                await self._forward(channel, local, gate)

        async with self._expose(name, sites, join):
            yield

    @asynccontextmanager
    async def expose_chain(self, name: str, sites: tuple[SiteId, ...], url: str, gate: Gate) -> AsyncIterator[None]:
        """Answer the JSON-RPC requests of `sites` under `name`, with the methods and limits of a member's RPC proxy."""

        async def refuse_call(*_: object) -> None:
            raise PeerUnreachable("this endpoint only answers requests to the blockchain")

        async def answer(channel: Channel) -> None:
            await channel.send()
            server.handle_connection(channel.detach())

        allowed = {address_of(site) for site in sites}
        server = ConnectionAndRpcRelay(refuse_call, lambda address: address in allowed and not gate())
        with unwrapped():
            async with RpcClient((url,)) as rpc, trio.open_nursery() as nursery:
                forward = passing_on(rpc)
                assert forward is not None
                server.rpc_proxy = RpcProxy(forward, rpc.now)
                await nursery.start(server.run)
                async with self._expose(name, sites, answer):
                    yield
                nursery.cancel_scope.cancel()

    async def connect(self, site: SiteId, name: str, local: trio.abc.Stream, gate: Gate = str) -> None:
        """Join a local connection to the endpoint that `site` exposes under `name`, until either side closes."""
        channel, _ = await self._network.request(site, type="tunnel", name=name)
        async with channel:
            await self._forward(channel, local, gate)

    async def proxy(self, name: str, sites: tuple[SiteId, ...], local: trio.SocketStream, gate: Gate) -> None:
        """Answer a peer's HTTP CONNECT request for the `peer_address` of one of `sites`."""
        http = HttpServerConnection(local, _MAX_CONNECT_REQUEST_BYTES)
        with trio.fail_after(REQUEST_TIMEOUT):
            request = await http.receive_head()
        if request is None:
            return
        site = next((site for site in sites if peer_address(site).encode() == request.target), None)
        try:
            if request.method != b"CONNECT" or site is None:
                raise MessageRefused("This proxy only connects the peers of one run, and refuses all other requests.")
            channel, _ = await self._network.request(site, type="tunnel", name=name)
        except (PeerUnreachable, MessageRefused) as error:
            with suppress(h11.ProtocolError):
                await http.send_response(502, {}, str(error).encode())
            return
        async with channel:
            await local.send_all(b"HTTP/1.1 200 OK\r\n\r\n")
            await self._forward(channel, local, gate)
