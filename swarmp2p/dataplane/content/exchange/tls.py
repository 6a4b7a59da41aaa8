"""High-throughput TLS between members, for both blocking threads and trio.

Only the certificates that members have presented over libp2p are trusted.
"""

import contextlib
import math
import os
import select
import socket
import struct
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import trio
from cryptography import x509
from cryptography.hazmat.bindings.openssl.binding import Binding
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from OpenSSL import SSL, crypto

from swarmp2p import timeouts
from swarmp2p.common.connection_limits import get_remote_ip_for_rate_limiting
from swarmp2p.common.locks import exclude_descriptor_from_forks
from swarmp2p.core.types import CHUNK_SIZE, Address

try:
    from cryptography.hazmat.bindings._rust import _openssl

    from swarmp2p.dataplane.content import _receiving
except ImportError:  # The extension is not built, or this version of `cryptography` is incompatible.
    _receiving = None  # type: ignore[assignment]

_openssl_lib: Any = Binding.lib
_openssl_ffi: Any = Binding.ffi
_SSL_READ_FUNCTION_POINTER = (
    0 if _receiving is None else int(_openssl_ffi.cast("uintptr_t", _openssl_ffi.addressof(_openssl.lib, "SSL_read")))
)
"""The memory address of OpenSSL's `SSL_read` function, for the C extension."""

REJECTED_PEER_LINGER_SECONDS = 1.0
"""Seconds that a rejected peer gets to read the TLS alert before the connection is closed."""
_MAX_PLAINTEXT_RECORD_BYTES = 16_384
_MAX_WIRE_RECORD_BYTES = _MAX_PLAINTEXT_RECORD_BYTES + 256 + 5
"""The maximum size of an encrypted TLS record (RFC 8446, section 5.2)."""
_CLOSE_TIMEOUT = 10.0
"""Seconds for which the kernel retransmits on a closed connection. It would call a dead machine for many minutes."""
_TCP_CORK: int | None = getattr(socket, "TCP_CORK", None)
"""The `TCP_CORK` socket option of Linux, or None where it is not available."""


class TlsError(ConnectionError):
    """The remote side violated the TLS protocol or rejected the connection."""


class SecureSocket:
    """One end of a TLS connection, with blocking methods. The constructor performs the handshake.

    Only one thread may use it at a time, except for `abort` and `close`.

    Args:
        raw: A connected socket. This object takes ownership of it.
        context: The local TLS context.
        server: Whether this is the server side.
        timeout: Seconds allowed for the handshake.
        name: The server name (SNI) that a client sends.

    Raises:
        TlsError: The handshake was rejected.
        ConnectionError: The connection ended during the handshake.
        TimeoutError: The handshake took too long.
    """

    def __init__(
        self, raw: socket.socket, context: SSL.Context, *, server: bool, timeout: float, name: str = ""
    ) -> None:
        self._raw = raw
        self.source = get_remote_ip_for_rate_limiting(raw)
        """The remote address that this connection is counted against in connection limits."""
        self._lock = threading.Lock()
        self._closed = False
        self._low_watermark = 1
        self._corked = False
        self.has_received = False
        """Whether any data has arrived since this attribute was last reset."""
        # A blocking socket would need fewer calls, but a peer that trickles bytes could keep OpenSSL waiting forever.
        raw.setblocking(False)
        self._connection = SSL.Connection(context, raw)
        self._ssl = self._connection._ssl
        if name:
            self._connection.set_tlsext_host_name(name.encode())
        deadline = time.monotonic() + timeout
        set_role = self._connection.set_accept_state if server else self._connection.set_connect_state
        set_role()
        try:
            while (result := _openssl_lib.SSL_do_handshake(self._ssl)) <= 0:
                if not self._wait_for_retry(result, deadline):
                    raise ConnectionError("the connection ended during the TLS handshake")
        except TlsError:
            self._drain_after_alert()
            raise
        peer_certificate = self._connection.get_peer_certificate(as_cryptography=True)
        self.certificate = None if peer_certificate is None else peer_certificate.public_bytes(Encoding.DER)
        """The remote side's certificate in DER format."""
        self.protocol = self._connection.get_alpn_proto_negotiated()
        """The negotiated ALPN protocol, which is b"" for the content exchange."""

    def send_all(self, data: bytes | memoryview, timeout: float, *, more: bool = False) -> None:
        """Send all of `data`.

        Args:
            data: The bytes to send.
            timeout: Seconds that the remote side may take to accept each 256 KiB.
            more: Whether another call follows immediately. The end of `data` may then be delayed for up to 0.2 s.

        Raises:
            TimeoutError: The remote side is too slow.
            ConnectionError: The connection is closed or broken.
        """
        if not data:
            return
        with self._lock, _buffer_pointer(data) as buffer:
            self._check_open()
            self._set_cork(more or len(data) > _MAX_PLAINTEXT_RECORD_BYTES)
            try:
                for offset in range(0, len(data), CHUNK_SIZE):
                    self._write(buffer + offset, min(CHUNK_SIZE, len(data) - offset), time.monotonic() + timeout)
            finally:
                self._set_cork(more)

    def _write(self, buffer: Any, size: int, deadline: float) -> None:
        while (result := _openssl_lib.SSL_write(self._ssl, buffer, size)) <= 0:
            if not self._wait_for_retry(result, deadline):
                raise ConnectionError("the remote peer ended the TLS connection")

    def _set_cork(self, corked: bool) -> None:
        """Turn `TCP_CORK` on or off.

        OpenSSL writes one record at a time. Without corking, each is sent separately and wakes the receiver.
        """
        if _TCP_CORK is not None and corked != self._corked:
            self._corked = corked
            with contextlib.suppress(OSError):  # If the connection is gone, the next send reports it.
                self._raw.setsockopt(socket.IPPROTO_TCP, _TCP_CORK, corked)

    def fill(self, view: memoryview, timeout: float, min_bytes: int | None = None) -> int:
        """Receive into `view` until it is full or the stream ends, and return the number of bytes received.

        With `min_bytes`, return as soon as that many bytes have arrived and no more are immediately available.

        Raises:
            TimeoutError: The data does not arrive within `timeout` seconds.
            ConnectionError: The connection is closed or broken.
        """
        deadline = time.monotonic() + timeout
        size, offset = len(view), 0
        min_bytes = size if min_bytes is None else min_bytes
        with self._lock:
            self._check_open()
            while True:
                offset, result = _read_available_bytes(self._ssl, view, offset)
                self.has_received |= offset > 0
                if offset >= min_bytes:
                    if offset < size:
                        _openssl_lib.ERR_clear_error()  # Any failure is left for the next call to detect.
                    return offset
                if not self._wait_for_retry(result, deadline, min_bytes - offset):
                    return offset

    def receive(self, timeout: float, max_bytes: int = _MAX_PLAINTEXT_RECORD_BYTES) -> bytes:
        """Receive up to `max_bytes` bytes from one TLS record (16 KiB), or b"" at the end of the stream.

        Raises:
            TimeoutError: Nothing arrives within `timeout` seconds.
            ConnectionError: The connection is closed or broken.
        """
        deadline = time.monotonic() + timeout
        record = bytearray(min(max_bytes, _MAX_PLAINTEXT_RECORD_BYTES))
        with self._lock, _buffer_pointer(record) as buffer:
            self._check_open()
            while (result := _openssl_lib.SSL_read(self._ssl, buffer, len(record))) <= 0:
                if not self._wait_for_retry(result, deadline):
                    return b""
        self.has_received = True
        return bytes(memoryview(record)[:result])

    @property
    def raw(self) -> socket.socket:
        """The underlying socket, for its addresses and its identity."""
        return self._raw

    def fileno(self) -> int:
        """Return the socket's file descriptor, so that an event loop can wait on it."""
        return self._raw.fileno()

    def setsockopt(self, level: int, option: int, value: int) -> None:
        self._raw.setsockopt(level, option, value)

    def is_idle(self) -> bool:
        """Return whether the remote side has neither sent data nor closed the connection."""
        self._set_low_watermark(1)
        poll = select.poll()  # `select.select` would fail for file descriptors from 1024 on.
        poll.register(self._raw, select.POLLIN)
        return not poll.poll(0)

    def abort(self) -> None:
        """Reset the connection. A thread that is sending or receiving on it gets an error."""
        abort_socket(self._raw)

    def unwrap(self, timeout: float) -> socket.socket:
        """Shut down TLS in both directions and return the underlying socket, which stays connected.

        Raises:
            TimeoutError: The remote side has not shut down TLS yet. The call may be repeated.
            ConnectionError: The connection is closed or broken.
        """
        deadline = time.monotonic() + timeout
        with self._lock:
            self._check_open()
            self._set_cork(False)
            while (result := _openssl_lib.SSL_shutdown(self._ssl)) != 1:
                if result < 0 and not self._wait_for_retry(result, deadline):
                    raise ConnectionError("the remote peer ended the TLS connection")
            self._closed = True
            plain = self._raw.dup()
            self._raw.close()
        return plain

    def close(self) -> None:
        """Close the connection. This is idempotent, and safe while another thread is sending or receiving."""
        with contextlib.suppress(AttributeError, OSError):  # The option exists only on Linux.
            milliseconds = int(min(1000 * timeouts.adapt(_CLOSE_TIMEOUT), 2**31 - 1))
            self._raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, milliseconds)
        with contextlib.suppress(OSError):
            self._raw.shutdown(socket.SHUT_RDWR)
        with self._lock:  # Without the lock, another thread might continue on a new socket that reuses the descriptor.
            self._closed = True
            self._raw.close()

    def __del__(self) -> None:
        # Close immediately, as plain sockets do, because pyOpenSSL's objects also hold the socket and form reference
        # cycles. This happens when a thread finishes dialing for a caller that has stopped waiting.
        self._raw.close()

    def __enter__(self) -> "SecureSocket":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _check_open(self) -> None:
        if self._closed:
            raise ConnectionError("the TLS connection is closed")

    def _drain_after_alert(self) -> None:
        """Discard input until a rejected peer has read the TLS alert and closed the connection.

        A client has already sent its first request by then. If that stayed unread, the kernel would respond with a
        reset, which could overtake the alert.
        """
        deadline = time.monotonic() + REJECTED_PEER_LINGER_SECONDS
        with contextlib.suppress(OSError):
            self._raw.shutdown(socket.SHUT_WR)
            while True:
                self._wait_until_ready(select.POLLIN, deadline)
                if not self._raw.recv(_MAX_PLAINTEXT_RECORD_BYTES):
                    return

    def _wait_for_retry(self, result: int, deadline: float, needed: int = 1) -> bool:
        """Wait until an unsuccessful OpenSSL call can be retried. Return False if the remote side has closed.

        `needed` is the number of bytes that the caller still has to receive.
        """
        match _openssl_lib.SSL_get_error(self._ssl, result):
            case _openssl_lib.SSL_ERROR_WANT_READ:
                self._set_low_watermark(needed)
                self._wait_until_ready(select.POLLIN, deadline)
            case _openssl_lib.SSL_ERROR_WANT_WRITE:
                self._wait_until_ready(select.POLLOUT, deadline)
            case _openssl_lib.SSL_ERROR_ZERO_RETURN:
                return False
            case _:
                return self._raise_ssl_error(result)
        return True

    def _raise_ssl_error(self, result: int) -> bool:
        """Raise the error of a failed OpenSSL call, or return False if the remote side closed without a TLS shutdown."""
        try:
            self._connection._raise_ssl_error(self._ssl, result)
        except SSL.SysCallError as error:
            # pyOpenSSL leaves the error queued, which would make this thread's next call appear to fail.
            _openssl_lib.ERR_clear_error()
            if error.args[0] == -1:
                return False
            raise OSError(error.args[0], os.strerror(error.args[0])) from error
        except SSL.Error as error:
            reasons = [reason for _, _, reason in error.args[0] if reason] if error.args else []
            if not reasons:  # This is a system error, or the consequence of an earlier error.
                raise ConnectionResetError("the TLS connection was reset") from error
            raise TlsError(", ".join(reasons)) from error
        return True

    def _set_low_watermark(self, needed: int) -> None:
        """Make polling wait for about `needed` bytes. On a slow link, the thread would otherwise wake for every record."""
        if not _IS_LINUX:  # macOS may never let that many bytes arrive.
            return
        # OpenSSL may already have buffered most of a record, and will not read those bytes again.
        watermark = max(1, needed - _MAX_WIRE_RECORD_BYTES)
        if watermark != self._low_watermark:
            self._low_watermark = watermark
            with contextlib.suppress(OSError):  # The socket may have been closed.
                self._raw.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, watermark)

    def _wait_until_ready(self, event: int, deadline: float) -> None:
        # Fail after the deadline even if data is ready. Otherwise a peer could avoid the timeout by trickling bytes.
        remaining = deadline - time.monotonic()
        poll = select.poll()
        poll.register(self._raw, event)
        if remaining < 0 or not poll.poll(1000 * remaining):
            raise TimeoutError("the remote peer did not respond in time")


def _read_available_python(ssl: Any, view: memoryview, offset: int) -> tuple[int, int]:
    """Read the available data into `view` from `offset`. Return the new offset and the last `SSL_read` result."""
    result = 1
    with _buffer_pointer(view) as buffer:
        while offset < len(view) and (result := _openssl_lib.SSL_read(ssl, buffer + offset, len(view) - offset)) > 0:
            offset += result
    return offset, result


def _read_available_native(ssl: Any, view: memoryview, offset: int) -> tuple[int, int]:
    """Read the available data like `_read_available_python`, but in the C extension and without holding the GIL."""
    offset, result, _openssl_ffi.errno = _receiving.receive(
        _SSL_READ_FUNCTION_POINTER, int(_openssl_ffi.cast("uintptr_t", ssl)), view, offset
    )
    return offset, result


_read_available_bytes = _read_available_python if _receiving is None else _read_available_native


def _buffer_pointer(data: bytes | bytearray | memoryview) -> Any:
    """Return a C pointer to `data`, which must be used in a `with` statement.

    Otherwise the pointer would live as long as any traceback that includes its frame. CPython crashes when it collects
    a cycle with a memoryview that is still exported.
    """
    return _openssl_ffi.from_buffer(data)


def abort_socket(sock: socket.socket) -> None:
    """Shut down a socket that another thread is using. That thread gets an error and closes the socket.

    The remote side then receives a reset. After a graceful close it would keep sending its pending data, which Linux
    acknowledges for another minute.
    """
    with contextlib.suppress(OSError):  # The socket may already be disconnected.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        sock.shutdown(socket.SHUT_RDWR)


_BYTES_PER_SEND_CALL = 64 * 1024
"""The number of bytes sent per call. If a write would block, OpenSSL must be given the same bytes again."""


class SecureStream(trio.abc.Stream):
    """A trio stream that wraps and owns a `SecureSocket`. It supports one reader and one writer at a time."""

    def __init__(self, sock: SecureSocket) -> None:
        self._sock = sock
        self._closed = False
        self.setsockopt = sock.setsockopt
        self.source = sock.source
        self.raw = sock.raw
        self.getpeername = sock.raw.getpeername

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        payload = bytes(data)
        for offset in range(0, len(payload), _BYTES_PER_SEND_CALL):
            await self._retry_when_ready(
                trio.lowlevel.wait_writable,
                partial(self._sock.send_all, payload[offset : offset + _BYTES_PER_SEND_CALL], 0),
            )

    async def wait_send_all_might_not_block(self) -> None:
        await trio.lowlevel.wait_writable(self._sock)

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        return await self._retry_when_ready(
            trio.lowlevel.wait_readable, partial(self._sock.receive, 0, max_bytes or _BYTES_PER_SEND_CALL)
        )

    async def unwrap(self) -> socket.socket:
        """Shut down TLS in both directions and return the underlying socket, which stays connected."""
        plain = await self._retry_when_ready(trio.lowlevel.wait_readable, partial(self._sock.unwrap, 0))
        self._closed = True
        return plain

    async def aclose(self) -> None:
        if not self._closed:
            self._closed = True
            trio.lowlevel.notify_closing(self._sock)
            self._sock.close()
        await trio.lowlevel.checkpoint()

    async def _retry_when_ready[ResultT](
        self, wait_ready: Callable[[SecureSocket], Awaitable[None]], operation: Callable[[], ResultT]
    ) -> ResultT:
        """Run a non-blocking socket operation, waiting with `wait_ready` and retrying whenever it would block."""
        await trio.lowlevel.checkpoint()
        while True:
            if self._closed:
                raise trio.ClosedResourceError("the TLS connection is closed")
            try:
                return operation()
            except TimeoutError:
                await wait_ready(self._sock)
            except OSError as error:
                raise trio.BrokenResourceError(str(error)) from error


SMALL_SEND_BUFFER_BYTES, MAX_PEERS_SHARING_SEND_BUFFER = 120 * 1024, 3
"""The send buffer size for slow links, and the maximum number of members among whom it is divided.

Linux uses up to twice the requested size, so the buffers together fit a queue of a quarter of a megabyte.
"""
MAX_RTT_FOR_SMALL_SEND_BUFFER = 0.005
"""The longest round-trip time, in seconds, at which a small send buffer still keeps a slow link busy."""

_IS_LINUX = sys.platform == "linux"
_SO_BUF_LOCK = 72
"""A socket option of Linux 5.14 and later that `socket` lacks. Setting it to 0 restores automatic buffer sizing."""
_TCP_INFO_MIN_RTT_OFFSET = 148
"""The offset in `struct tcp_info` of the minimum round-trip time, which is in microseconds."""


def tune_socket(sock: socket.socket) -> None:
    """Configure a TCP socket for transfers of about a megabyte: disable send delays and choose a congestion control.

    Cubic fills low-latency links. High-latency links use BBR, because Cubic treats every lost packet as congestion and
    needs many round trips to recover.
    """
    exclude_descriptor_from_forks(sock.fileno())
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    # These options exist only on Linux, and only if the kernel supports them.
    with contextlib.suppress(AttributeError, OSError):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, 0)  # trio's streams limit unsent data to 16 KiB.
    with contextlib.suppress(AttributeError, OSError):  # conda's Python has this option, but not the one above.
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"cubic")
        if timeouts.longest_round_trip_time() > timeouts.NEAR:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")


def is_remote_connection(sock: socket.socket) -> bool:
    """Return whether the two ends of a socket have different IP addresses. Raise `OSError` if it is disconnected."""
    return bool(sock.getpeername()[:1] != sock.getsockname()[:1])


def set_send_buffers(sockets: Collection[socket.socket], *, small: bool, peer_count: int = 1) -> None:
    """Shrink the send buffers of the connections to one member, or restore automatic sizing.

    Buffers are not shrunk if the round-trip time is long, or if the kernel could not restore automatic sizing later.

    Args:
        sockets: The connections to the member.
        small: Whether to shrink the buffers.
        peer_count: The number of members that this peer sends to.
    """
    if not _IS_LINUX:
        return
    # A connection opened on a busy link has only measured queuing delay, so use the minimum over all connections.
    use_small = small and min(map(_min_rtt, sockets), default=math.inf) <= MAX_RTT_FOR_SMALL_SEND_BUFFER
    for sock in sockets:
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.SOL_SOCKET, _SO_BUF_LOCK, 0)
            if use_small:
                sock.setsockopt(
                    socket.SOL_SOCKET,
                    socket.SO_SNDBUF,
                    SMALL_SEND_BUFFER_BYTES // max(1, min(peer_count, MAX_PEERS_SHARING_SEND_BUFFER)),
                )


def _min_rtt(sock: socket.socket) -> float:
    """Return the shortest round-trip time in seconds that the kernel has measured on this connection."""
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO_MIN_RTT_OFFSET + 4)
        return float(struct.unpack_from("I", info, _TCP_INFO_MIN_RTT_OFFSET)[0]) / 1e6
    except (OSError, struct.error):  # The connection has ended, or the kernel's `tcp_info` lacks this field.
        return math.inf


ALPN_CONTENT = b""
"""The content exchange negotiates no protocol, and requires pinned certificates."""
ALPN_LIBP2P, ALPN_HTTP, ALPN_VALIDATOR = b"libp2p", b"http/1.1", b"swarmp2p-validator/1"
UNPINNED_CERT_ALPN_PROTOCOLS = (ALPN_LIBP2P, ALPN_HTTP, ALPN_VALIDATOR)
"""The ALPN protocols besides the content exchange: libp2p, HTTP requests to a relay, and a tunnel between validators."""


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A member's TLS listener: its DER certificate, and its hosts and ports with the most promising first."""

    certificate: bytes
    addresses: tuple[tuple[str, int], ...]


class PinnedCertificates:
    """A thread-safe set of members' certificates, with TLS contexts that trust only those certificates.

    Args:
        chain: This peer's own certificate and private key in PEM format.
        unpinned_protocols: The ALPN protocols for which a server accepts any certificate, and leaves it to be checked.
    """

    def __init__(self, chain: bytes, unpinned_protocols: Sequence[bytes] = UNPINNED_CERT_ALPN_PROTOCOLS) -> None:
        self._unpinned_protocols = unpinned_protocols
        self._certificate = x509.load_pem_x509_certificate(chain)
        self._key: Any = load_pem_private_key(chain, None)
        self._lock = threading.Lock()
        self._pinned: dict[Address, bytes] = {}
        self._members: Collection[Address] = ()
        self.identify: Callable[[bytes], Address | None] = lambda certificate: None
        """Returns the account that has signed an unknown certificate. If that is a member, the certificate is pinned."""
        self._contexts: dict[bool | bytes, SSL.Context] = {}
        """Cached TLS contexts: True for the server, False for the client, and an ALPN name for that protocol's client."""

    def pin(self, member: Address, certificate: bytes) -> None:
        """Trust a DER certificate as belonging to `member`, replacing any earlier one."""
        with self._lock:
            self._pinned[member] = certificate

    def retain(self, members: Collection[Address]) -> None:
        """Forget the certificates of everyone who is not in `members`."""
        with self._lock:
            self._members = members
            self._pinned = {member: pin for member, pin in self._pinned.items() if member in members}

    def member_of(self, certificate: bytes | None) -> Address | None:
        """Return the member that a certificate belongs to, or None if it is not pinned."""
        with self._lock:
            return next((member for member, pin in self._pinned.items() if pin == certificate), None)

    def wrap_socket(
        self, raw: socket.socket, *, server: bool, timeout: float, protocol: bytes = b"", name: str = ""
    ) -> SecureSocket:
        """Perform a TLS 1.3 handshake in which both sides must present a pinned certificate.

        It raises the same errors as the `SecureSocket` constructor.

        Args:
            raw: A connected socket.
            server: Whether this is the server side.
            timeout: Seconds allowed for the handshake.
            protocol: For a client, one of `unpinned_protocols`. Certificates are not verified for those protocols.
            name: For a client, the server name (SNI), for middleboxes that compare it with the connection's
                destination.
        """
        cache_key = protocol or server
        with self._lock:
            if cache_key not in self._contexts:
                self._contexts[cache_key] = self._create_context(server, protocol)
            context = self._contexts[cache_key]
        return SecureSocket(raw, context, server=server, timeout=timeout, name=name)

    def _create_context(self, server: bool, protocol: bytes) -> SSL.Context:
        context = SSL.Context(SSL.TLS_SERVER_METHOD if server else SSL.TLS_CLIENT_METHOD)
        context.set_min_proto_version(SSL.TLS1_3_VERSION)
        if protocol:
            context.set_alpn_protos([protocol])
            context.set_verify(SSL.VERIFY_NONE)
        else:
            context.set_verify(SSL.VERIFY_PEER | SSL.VERIFY_FAIL_IF_NO_PEER_CERT, self._is_pinned)
        if server:
            context.set_alpn_select_callback(partial(_select_alpn, self._unpinned_protocols))
        # Every message states its length, so truncation is detected anyway.
        context.set_options(SSL.OP_IGNORE_UNEXPECTED_EOF)
        context.set_session_cache_mode(SSL.SESS_CACHE_OFF)  # Connections are pooled, so sessions are never resumed.
        # pyOpenSSL enables partial writes by default, which costs one call per record.
        context.clear_mode(Binding.lib.SSL_MODE_ENABLE_PARTIAL_WRITE)
        context.use_certificate(self._certificate)
        context.use_privatekey(self._key)
        return context

    def _is_pinned(self, _: SSL.Connection, certificate: crypto.X509, _error: int, depth: int, _ok: int) -> bool:
        """Replace OpenSSL's verdict on a certificate. The handshake still proves possession of its key."""
        if depth:
            return False
        der = crypto.dump_certificate(crypto.FILETYPE_ASN1, certificate)
        if self.member_of(der) is None and (account := self.identify(der)) is not None:
            with self._lock:
                if account in self._members:
                    self._pinned[account] = der
        return self.member_of(der) is not None


def _select_alpn(protocols: Sequence[bytes], connection: SSL.Connection, offered: Sequence[bytes]) -> Any:
    """Select the ALPN protocol from a client's offer. OpenSSL calls this before it requests the client's certificate."""
    for protocol in protocols:
        if protocol in offered:
            connection.set_verify(SSL.VERIFY_PEER, lambda *_: True)
            return protocol
    return SSL.NO_OVERLAPPING_PROTOCOLS
