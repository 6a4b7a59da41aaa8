"""A stand-in for a member's RPC proxy: HTTP over mutual TLS with libp2p certificates."""

import socket
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field

import h11
import trio
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from OpenSSL import SSL

from swarmp2p.common.identity import Key
from swarmp2p.core.types import Address
from swarmp2p.dataplane.network.peer_ids import account_from_certificate, create_member_tls_certificate
from swarmp2p.dataplane.relay.rpc_proxy import HttpResponse

Serve = Callable[[Address | None, dict[str, str], bytes], Awaitable[HttpResponse]]


@dataclass
class PortServer:
    """A server on the loopback interface.

    Attributes:
        multiaddr: as `rpc` names it.
        handshakes: the number of completed TLS handshakes.
    """

    key: Key
    serve: Serve
    listener: socket.socket = field(default_factory=lambda: socket.create_server(("127.0.0.1", 0)))
    handshakes: int = 0

    @property
    def port(self) -> int:
        return int(self.listener.getsockname()[1])

    @property
    def multiaddr(self) -> str:
        return f"/ip4/127.0.0.1/tcp/{self.port}/p2p/{self.key.peer_id}"

    def context(self) -> SSL.Context:
        _, chain = create_member_tls_certificate(self.key.secret)
        context = SSL.Context(SSL.TLS_SERVER_METHOD)
        context.set_min_proto_version(SSL.TLS1_3_VERSION)
        context.set_verify(SSL.VERIFY_PEER | SSL.VERIFY_FAIL_IF_NO_PEER_CERT, lambda *_: True)
        context.set_alpn_select_callback(lambda _, offered: b"http/1.1" if b"http/1.1" in offered else b"")
        context.use_certificate(x509.load_pem_x509_certificate(chain))
        context.use_privatekey(load_pem_private_key(chain, None))  # type: ignore[arg-type]
        return context

    def accept(self, token: trio.lowlevel.TrioToken) -> None:
        context = self.context()
        while True:
            try:
                raw, _ = self.listener.accept()
            except OSError:
                return
            threading.Thread(target=self.connection, args=(SSL.Connection(context, raw), raw, token)).start()

    def connection(self, tls: SSL.Connection, raw: socket.socket, token: trio.lowlevel.TrioToken) -> None:
        with raw, suppress(SSL.Error, trio.RunFinishedError, trio.Cancelled):
            tls.set_accept_state()
            tls.do_handshake()
            self.handshakes += 1
            assert tls.get_alpn_proto_negotiated() == b"http/1.1"
            shown = tls.get_peer_certificate(as_cryptography=True)
            assert shown is not None
            who = account_from_certificate(shown.public_bytes(Encoding.DER))
            http = h11.Connection(h11.SERVER)
            while True:
                headers, body = _request(tls, http)
                status, more, answer = trio.from_thread.run(self.serve, who, headers, body, trio_token=token)
                head = h11.Response(status_code=status, headers=[*more.items(), ("content-length", str(len(answer)))])
                events = (head, h11.Data(answer), h11.EndOfMessage())
                tls.sendall(b"".join(http.send(event) or b"" for event in events))
                http.start_next_cycle()


def _request(tls: SSL.Connection, http: h11.Connection) -> tuple[dict[str, str], bytes]:
    headers: dict[str, str] = {}
    body = b""
    while True:
        event = http.next_event()
        if event is h11.NEED_DATA:
            http.receive_data(tls.recv(65_536))
        elif isinstance(event, h11.Request):
            headers = {name.decode(): value.decode() for name, value in event.headers}
        elif isinstance(event, h11.Data):
            body += event.data
        elif isinstance(event, h11.EndOfMessage):
            return headers, body


@asynccontextmanager
async def port_server(key: Key, serve: Serve) -> AsyncIterator[PortServer]:
    """Run a server that passes each request's account, headers and body to `serve`."""
    server = PortServer(key, serve)
    thread = threading.Thread(target=server.accept, args=(trio.lowlevel.current_trio_token(),))
    thread.start()
    try:
        yield server
    finally:
        server.listener.shutdown(socket.SHUT_RDWR)
        server.listener.close()
        thread.join()
