"""A server that a ticket names as an endpoint, but that does not have the founder's key."""

import ssl
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import trio
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from swarmp2p.common.identity import Key
from swarmp2p.dataplane.network.peer_ids import create_member_tls_certificate


def _copy_binding(victim: Key) -> bytes:
    """Return the PEM of a certificate with a new key, and with the extension from one of `victim`'s certificates."""
    genuine = x509.load_der_x509_certificate(create_member_tls_certificate(victim.secret)[0])
    key = ec.generate_private_key(ec.SECP256R1())
    validity = genuine.not_valid_before_utc, genuine.not_valid_after_utc
    builder = x509.CertificateBuilder(genuine.issuer, genuine.subject, key.public_key(), 1, *validity)
    for extension in genuine.extensions:
        builder = builder.add_extension(extension.value, extension.critical)
    certificate = builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM)
    return certificate + key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


async def serve_as_impostor(
    folder: Path,
    on_request: Callable[[], None],
    victim: Key | None = None,
    *,
    task_status: trio.TaskStatus[int] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Accept TLS connections, and report the port that they arrive at.

    The certificate is a valid one of another key, or names the key `victim`, whose signature is for another certificate.
    """
    key = Key.generate()
    certificate = folder / f"{key.address.hex()}.pem"
    certificate.write_bytes(create_member_tls_certificate(key.secret)[1] if victim is None else _copy_binding(victim))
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
