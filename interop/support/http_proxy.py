"""A typical hospital HTTP proxy, which requires a password, resolves names and forwards only TLS to port 443.

    python -m interop.support.http_proxy --host 0.0.0.0 --port 3128 --login user:password relay.example=192.0.2.7

It supports only CONNECT, and closes a tunnel that carries anything but TLS records. It prints a line at start-up, for
each request, and for each tunnel that it closes.
"""

import argparse
import base64
import ipaddress
from collections.abc import Mapping
from functools import partial

import h11
import trio

PORT = 443
PATIENCE = 20.0
"""The timeout in seconds for reading a request and connecting to the server."""
PIECE = 1 << 16
LONGEST = (1 << 14) + 2048
"""Bytes in a TLS record, at most (RFC 5246, section 6.2.3)."""
CHANGE_CIPHER_SPEC, ALERT, HANDSHAKE, APPLICATION_DATA = range(20, 24)
REASONS = {
    200: "Connection established", 403: "Forbidden", 405: "Method Not Allowed", 407: "Proxy Authentication Required",
    503: "Service Unavailable",
}  # fmt: skip


class NotTls(Exception):
    """The traffic is not TLS."""


class Records:
    """Incrementally validates the TLS record framing in one direction of a connection."""

    def __init__(self) -> None:
        self._head = bytearray()
        self._body = 0
        self._types = {ALERT, HANDSHAKE}

    def check(self, data: bytes) -> None:
        """Consume the next bytes, and raise `NotTls` if they are not valid framing."""
        at = 0
        while at < len(data):
            if self._body:
                passed = min(self._body, len(data) - at)
                self._body -= passed
                at += passed
            else:
                self._head.append(data[at])
                at += 1
                self._check_head()

    def _check_head(self) -> None:
        """Validate the record's type, version (3.0 to 3.4) and length, as far as they have arrived."""
        if any(byte not in good for byte, good in zip(self._head, (self._types, {3}, range(5)), strict=False)):
            raise NotTls(f"a record that begins with 0x{self._head.hex()}")
        if len(self._head) == 5:
            self._body = int.from_bytes(self._head[3:], "big")
            if self._body > LONGEST:
                raise NotTls(f"a record of {self._body} bytes")
            self._head.clear()
            self._types = {CHANGE_CIPHER_SPEC, ALERT, HANDSHAKE, APPLICATION_DATA}


class Proxy:
    """A CONNECT proxy with basic authentication.

    Args:
        login: The credentials, as USER:PASSWORD.
        names: The address of each host name. DNS is never used.
        port: The only allowed destination port.
    """

    def __init__(self, login: str, names: Mapping[str, str], port: int = PORT) -> None:
        self._authorization = b"Basic " + base64.b64encode(login.encode())
        self._names = names
        self._port = port

    async def serve(self, client: trio.SocketStream) -> None:
        """Handle one client connection until it closes."""
        wire, wanted = h11.Connection(h11.SERVER), "nothing"
        try:
            async with client:
                with trio.fail_after(PATIENCE):
                    request = await _request(client, wire)
                    wanted = f"{request.method.decode()} {request.target.decode()}"
                    status, server = await self._answer(request)
                    print(wanted, status, flush=True)
                    await client.send_all(wire.send(_response(status)) or b"")
                if server is not None:
                    async with server, trio.open_nursery() as nursery:
                        nursery.start_soon(_copy, client, server, wire.trailing_data[0])
                        nursery.start_soon(_copy, server, client, b"")
        except* NotTls as errors:
            print(wanted, f"hung up: {errors.exceptions[0]}", flush=True)
        except* (h11.ProtocolError, trio.BrokenResourceError, trio.TooSlowError):
            print(wanted, "ended: one side has gone", flush=True)

    async def _answer(self, request: h11.Request) -> tuple[int, trio.SocketStream | None]:
        """Return the HTTP status, and the connection to the server if the status is 200."""
        if dict(request.headers).get(b"proxy-authorization") != self._authorization:
            return 407, None
        if request.method != b"CONNECT":
            return 405, None
        host, _, port = request.target.decode().rpartition(":")
        if port != str(self._port):
            return 403, None
        try:
            address = self._names.get(host) or str(ipaddress.ip_address(host.strip("[]")))
            return 200, await trio.open_tcp_stream(address, self._port)
        except (ValueError, OSError):  # The name is unknown or the server is unreachable.
            return 503, None


async def _request(client: trio.SocketStream, wire: h11.Connection) -> h11.Request:
    while (event := wire.next_event()) is h11.NEED_DATA:
        wire.receive_data(await client.receive_some(PIECE))
    if not isinstance(event, h11.Request):
        raise h11.RemoteProtocolError("no request")
    return event


def _response(status: int) -> h11.Response:
    headers = [] if status == 200 else [("Content-Length", "0"), ("Connection", "close")]
    if status == 407:
        headers.append(("Proxy-Authenticate", 'Basic realm="hospital"'))
    return h11.Response(status_code=status, headers=headers, reason=REASONS[status])


async def _copy(source: trio.SocketStream, target: trio.SocketStream, data: bytes) -> None:
    """Forward the already received `data`, and then the rest of `source`."""
    records = Records()
    while True:
        records.check(data)
        await target.send_all(data)
        if not (data := await source.receive_some(PIECE)):
            await target.send_eof()
            return


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--host", default="127.0.0.1", help="address to listen on  [default: 127.0.0.1]")
    parser.add_argument("--port", type=int, default=3128)
    parser.add_argument("--login", required=True, help="USER:PASSWORD")
    parser.add_argument("names", nargs="*", metavar="NAME=ADDRESS", help="what it can resolve")
    options = parser.parse_args()
    proxy = Proxy(options.login, dict(name.split("=", 1) for name in options.names))

    async def serve() -> None:
        async with trio.open_nursery() as nursery:
            await nursery.start(partial(trio.serve_tcp, proxy.serve, options.port, host=options.host))
            print(f"listening on {options.host}:{options.port}", flush=True)

    trio.run(serve)


if __name__ == "__main__":
    main()
