"""TLS 1.3 connections between inference clients and members, in which each side presents a certificate signed by its
key.

A message is a four-byte length followed by a JSON object. A message with the key `refused` ends the exchange and gives
the reason.
"""

import json
import socket
from collections.abc import Mapping, Sequence
from typing import Any

import trio
from cryptography import x509
from cryptography.hazmat.bindings.openssl.binding import Binding
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from OpenSSL import SSL

from swarmp2p import timeouts
from swarmp2p.common.identity import Key
from swarmp2p.core.errors import MessageRefused, NoAnswer, PeerUnreachable
from swarmp2p.core.types import Address
from swarmp2p.core.untrusted_json import parse_untrusted_json
from swarmp2p.dataplane.content.exchange.tls import SecureSocket, SecureStream, abort_socket
from swarmp2p.dataplane.dialing.sockets import dial
from swarmp2p.dataplane.network.addresses import format_host_port
from swarmp2p.dataplane.network.peer_ids import account_from_certificate, create_member_tls_certificate

ALPN_PROTOCOL = b"/swarmp2p/1/ask"
"""The name of the private inference protocol in the TLS handshake."""
MAX_MESSAGE_BYTES, MAX_BULK_DATA_MESSAGE_BYTES = 32 * 1024, 24 * 1024 * 1024
"""The size limits in bytes of an ordinary message, and of one that carries shares or column and class names."""
_MAX_HANDSHAKE_THREADS = 64
_DISCONNECTED_MESSAGE = "The remote side closed the connection."


class AuthenticatedChannel(trio.abc.AsyncResource):
    """An authenticated connection to the holder of `remote_address`. Its methods raise `PeerUnreachable` after a
    disconnect.
    """

    def __init__(self, stream: SecureStream, remote_address: Address) -> None:
        self.remote_address = remote_address
        self._stream = stream

    async def send(self, message: Mapping[str, Any]) -> None:
        """Send a message as length-prefixed JSON."""
        data = json.dumps(message).encode()
        await self.send_bytes(len(data).to_bytes(4, "big") + data)

    async def receive(self, max_bytes: int = MAX_MESSAGE_BYTES) -> dict[str, Any]:
        """Receive one JSON message.

        Raises:
            MessageRefused: If the message exceeds `max_bytes` or is not a JSON object.
            NoAnswer: If the other side sends a refusal.
        """
        size = int.from_bytes(await self._receive_exactly(4), "big")
        if size > max_bytes:
            raise MessageRefused(
                f"A received message exceeds the size limit of {max_bytes:,} bytes.",
                "Use the same swarmp2p version on both sides.",
            )
        try:
            message = parse_untrusted_json(await self._receive_exactly(size))
        except (ValueError, RecursionError):
            message = None
        if not isinstance(message, dict):
            raise MessageRefused(
                "A received message is not a valid JSON object.", "Use the same swarmp2p version on both sides."
            )
        if "refused" in message:
            raise NoAnswer("".join(filter(str.isprintable, str(message["refused"])[:500])))
        return message

    async def send_bytes(self, data: bytes | bytearray) -> None:
        """Send raw bytes without framing."""
        try:
            await self._stream.send_all(data)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise PeerUnreachable(_DISCONNECTED_MESSAGE) from error

    async def receive_bytes(self, max_bytes: int | None = None) -> bytes:
        """Receive at least one raw byte, and at most `max_bytes`."""
        try:
            data = await self._stream.receive_some(max_bytes)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise PeerUnreachable(_DISCONNECTED_MESSAGE) from error
        if not data:
            raise PeerUnreachable(_DISCONNECTED_MESSAGE)
        return data

    async def aclose(self) -> None:
        await self._stream.aclose()

    async def _receive_exactly(self, size: int) -> bytearray:
        data = bytearray()
        while len(data) < size:
            data += await self.receive_bytes(size - len(data))
        return data


class AuthenticatedChannelFactory:
    """A factory for outgoing and incoming channels that are authenticated with one key."""

    def __init__(self, key: Key) -> None:
        _, chain = create_member_tls_certificate(key.secret)
        private_key: Any = load_pem_private_key(chain, None)
        self._context = context = SSL.Context(SSL.TLS_METHOD)
        context.set_min_proto_version(SSL.TLS1_3_VERSION)
        context.use_certificate(x509.load_pem_x509_certificate(chain))
        context.use_privatekey(private_key)
        # The handshake proves that the other side holds its certificate's key. `_handshake` then determines whose key
        # it is.
        context.set_verify(SSL.VERIFY_PEER | SSL.VERIFY_FAIL_IF_NO_PEER_CERT, lambda *_: True)
        context.set_session_cache_mode(SSL.SESS_CACHE_OFF)
        # `SecureSocket` assumes that every write is complete.
        context.clear_mode(Binding.lib.SSL_MODE_ENABLE_PARTIAL_WRITE)
        context.set_alpn_protos([ALPN_PROTOCOL])
        context.set_alpn_select_callback(_select_alpn_protocol)
        self._threads = trio.CapacityLimiter(_MAX_HANDSHAKE_THREADS)

    async def connect(self, member: Address, host: str, port: int) -> AuthenticatedChannel:
        """Open a channel to a member.

        Raises:
            PeerUnreachable: If the connection fails, or a different key responds.
        """
        try:
            channel = await self._handshake(await dial(host, port), server=False)
        except OSError as error:
            raise PeerUnreachable(
                f"Could not connect to the inference server at {format_host_port(host, port)} ({error})."
            ) from error
        if channel.remote_address != member:
            await channel.aclose()
            raise PeerUnreachable(
                f"The server at {format_host_port(host, port)} authenticated as "
                f"0x{channel.remote_address.hex()}, which is not the expected member."
            )
        return channel

    async def accept(self, stream: trio.SocketStream) -> AuthenticatedChannel:
        """Complete the TLS handshake of an incoming connection.

        Raises:
            OSError: If the handshake fails, or the other side does not speak the inference protocol.
        """
        return await self._handshake(socket.socket(fileno=stream.socket.detach()), server=True)

    async def _handshake(self, raw: socket.socket, *, server: bool) -> AuthenticatedChannel:
        timeout = timeouts.scale_for_latency(timeouts.HANDSHAKE)

        def handshake() -> SecureSocket:
            try:
                return SecureSocket(raw, self._context, server=server, timeout=timeout)
            except OSError:
                raw.close()
                raise

        try:
            raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            with trio.fail_after(timeout):  # The timeout includes waiting for a free thread.
                secure = await trio.to_thread.run_sync(handshake, limiter=self._threads, abandon_on_cancel=True)
        except trio.Cancelled:
            abort_socket(raw)  # This frees the abandoned thread.
            raise
        except trio.TooSlowError:
            abort_socket(raw)
            raise TimeoutError("the TLS handshake timed out") from None
        remote_address = account_from_certificate(secure.certificate or b"")
        if remote_address is None or secure.protocol != ALPN_PROTOCOL:
            secure.close()
            raise ConnectionError("the remote side does not use swarmp2p's private inference protocol")
        return AuthenticatedChannel(SecureStream(secure), remote_address)


def _select_alpn_protocol(connection: SSL.Connection, offered: Sequence[bytes]) -> Any:
    return ALPN_PROTOCOL if ALPN_PROTOCOL in offered else SSL.NO_OVERLAPPING_PROTOCOLS
