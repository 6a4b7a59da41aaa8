"""A server that a ticket names as an endpoint, but that does not have the founder's key."""

import ssl
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import trio

from swarmp2p.common.identity import Key
from swarmp2p.dataplane.network.peer_ids import create_member_tls_certificate


async def serve_as_impostor(
    folder: Path, on_request: Callable[[], None], *, task_status: trio.TaskStatus[int] = trio.TASK_STATUS_IGNORED
) -> None:
    """Accept TLS connections with a valid certificate of another key, and report the port that they arrive at."""
    key = Key.generate()
    certificate = folder / f"{key.address.hex()}.pem"
    certificate.write_bytes(create_member_tls_certificate(key.secret)[1])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate)
    context.set_alpn_protocols(["http/1.1"])

    async def handle(stream: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError):
            if (await trio.SSLStream(stream, context, server_side=True).receive_some()).startswith(b"POST"):
                on_request()

    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    task_status.started(listener.socket.getsockname()[1])
    await trio.serve_listeners(handle, [listener])
