"""A member's port on loopback, and clients for it."""

import functools
import ssl
import tempfile
import zlib
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass

import httpx
import trio
from multiaddr import Multiaddr

from swarmp2p import timeouts
from swarmp2p.common.http_responses import Response, send_request
from swarmp2p.common.identity import Key
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.control.chain.endpoint import MemberRpcProxyTransport, RpcProxyClientCredentials
from swarmp2p.dataplane.network.addresses import host_and_port
from swarmp2p.dataplane.network.host import Libp2pHost, open_host
from swarmp2p.dataplane.network.peer_ids import create_member_tls_certificate
from swarmp2p.peer.connections.transfers import TlsConnectionManager, open_tls_connection_manager
from swarmp2p.peer.hosting.invitation_ticket_client import TicketClient
from swarmp2p.peer.hosting.ticket_store import IssuedInvitationTicket

OWNER, MEMBER, HOLDER, STRANGER = (Key.from_seed(name) for name in ("owner", "member", "holder", "stranger"))
CHAIN_ID = b'{"jsonrpc":"2.0","id":1,"method":"eth_chainId","params":[]}'


@functools.cache
def gzip_bomb() -> bytes:
    """Return the start of a gzip stream, which expands from 2 MiB to 2 GiB."""
    packer = zlib.compressobj(wbits=31)
    first, following = (packer.compress(bytes(2**20)) + packer.flush(zlib.Z_FULL_FLUSH) for _ in range(2))
    return first + following * 2047


@dataclass
class Port:
    """A port whose only member is MEMBER, and whose ticket server accepts HOLDER alone."""

    host: Libp2pHost
    tls: TlsConnectionManager
    stack: AsyncExitStack

    @property
    def address(self) -> tuple[str, int]:
        return host_and_port(Multiaddr(self.host.multiaddrs()[0]))

    def client(self, caller: Key | RpcProxyClientCredentials) -> MemberRpcProxyTransport:
        client = MemberRpcProxyTransport(
            self.host.multiaddrs()[0], RpcProxyClientCredentials(caller) if isinstance(caller, Key) else caller
        )
        self.stack.push_async_callback(client.aclose)
        return client

    def ticket_client(self) -> TicketClient:
        return TicketClient(
            IssuedInvitationTicket("south", 1.0, 1).ticket("heart", OWNER, [self.address]), HOLDER, self.stack
        )

    async def connect(self) -> trio.SocketStream:
        return await self.stack.enter_async_context(await trio.open_tcp_stream(*self.address))

    async def connect_tls(self, key: Key) -> trio.SSLStream:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        with tempfile.NamedTemporaryFile(buffering=0) as file:
            file.write(create_member_tls_certificate(key.secret)[1])
            context.load_cert_chain(file.name)
        context.set_alpn_protocols(["http/1.1"])
        stream = trio.SSLStream(await self.connect(), context, https_compatible=True)
        await stream.do_handshake()
        return stream


@asynccontextmanager
async def open_port() -> AsyncIterator[Port]:
    async def ticket_server(who, *_):
        return (200, {}, b"{}") if who == HOLDER.address else (403, {}, b'["Unknown ticket.", "Ask for one."]')

    with unwrapped():
        async with (
            open_host(OWNER.secret) as host,
            open_tls_connection_manager(host, OWNER.secret) as tls,
            AsyncExitStack() as stack,
        ):
            host.set_members(frozenset([MEMBER.address]))
            tls.relay.desk = ticket_server
            yield Port(host, tls, stack)


async def post(client: MemberRpcProxyTransport, path: str = "", body: bytes = CHAIN_ID, **headers: str) -> Response:
    timeout = {"timeout": httpx.Timeout(20).as_dict()}
    request = httpx.Request("POST", client.url + path, content=body, headers=headers, extensions=timeout)
    return await send_request(client, request, 2**23)


def before_idle_timeout():
    """Return a deadline that is shorter than every idle timeout of the servers, and that grows with the load as they do."""
    return trio.fail_after(timeouts.scale_for_load(4))


async def read_to_end(stream: trio.abc.ReceiveStream) -> bytes:
    """Read until the server closes the connection, which must not be due to its idle timeout."""
    data = b""
    with before_idle_timeout(), suppress(trio.BrokenResourceError):
        while more := await stream.receive_some():
            data += more
    return data


async def until(condition) -> None:
    while not condition():
        await trio.sleep(0.005)
