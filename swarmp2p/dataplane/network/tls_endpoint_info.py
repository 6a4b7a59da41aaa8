"""The greeting in which a member announces its TLS certificate and addresses (protocol section 7)."""

from collections.abc import Sequence

from multiaddr import Multiaddr
from multiaddr.exceptions import Error as MultiaddrError

from swarmp2p.core.errors import MessageRefused
from swarmp2p.core.types import Address
from swarmp2p.dataplane.network.addresses import DNS_PROTOCOLS, IP_PROTOCOLS, host_and_port, tcp_multiaddr
from swarmp2p.dataplane.network.interface import PREFIX, Stream
from swarmp2p.dataplane.network.messages import decode_cbor_list, encode_cbor_list
from swarmp2p.dataplane.network.peer_ids import account_from_certificate
from swarmp2p.dataplane.network.streams import (
    receive_exactly,
)

TLS_ENDPOINT_PROTOCOL_ID = f"{PREFIX}/tls/names"
MAX_TLS_ENDPOINT_INFO_BYTES = 4096
MAX_TLS_ENDPOINT_ADDRESSES = 8

TlsCertificateAndAddresses = tuple[bytes, tuple[tuple[str, int], ...]]
"""A member's TLS endpoint: its DER certificate, and its hosts and ports."""


def encode_tls_endpoint_info(certificate: bytes, addresses: Sequence[tuple[str, int]]) -> bytes:
    """Encode a member's certificate and TLS addresses, prefixed with their length."""
    multiaddrs = [f"{tcp_multiaddr(host, port)}/tls/http" for host, port in addresses]
    data = encode_cbor_list([certificate, multiaddrs[:MAX_TLS_ENDPOINT_ADDRESSES]])
    return len(data).to_bytes(2, "big") + data


def decode_tls_endpoint_info(data: bytes, sender: Address) -> TlsCertificateAndAddresses:
    """Decode the message in which a member sends its TLS certificate and addresses, given without its length prefix.

    Raises:
        MessageRefused: The message is malformed, or its certificate does not belong to `sender`.
    """
    try:
        certificate, multiaddrs = decode_cbor_list(data)
        if not isinstance(multiaddrs, list) or not all(isinstance(text, str) for text in multiaddrs):
            raise TypeError("the TLS addresses must be a list of strings")
        addresses = tuple(_parse_tls_address(text) for text in multiaddrs[:MAX_TLS_ENDPOINT_ADDRESSES])
    except Exception as error:  # multiaddr raises many exception types for untrusted input.
        raise MessageRefused(f"the peer's TLS connection details are malformed ({type(error).__name__})") from error
    if not isinstance(certificate, bytes) or account_from_certificate(certificate) != sender:
        raise MessageRefused("the peer sent a TLS certificate that does not belong to its account")
    return certificate, addresses


def _parse_tls_address(text: str) -> tuple[str, int]:
    address = Multiaddr(text)
    kind, *rest = [protocol.name for protocol in address.protocols()]
    if kind not in (*IP_PROTOCOLS, *DNS_PROTOCOLS) or rest != ["tcp", "tls", "http"]:
        raise MultiaddrError(f"{address} is not a valid TLS endpoint address")
    return host_and_port(address)


async def send_tls_endpoint_info(stream: Stream, greeting: TlsCertificateAndAddresses) -> None:
    """Send this member's certificate and TLS addresses."""
    await stream.send_all(encode_tls_endpoint_info(*greeting))


async def receive_tls_endpoint_info(stream: Stream, sender: Address) -> TlsCertificateAndAddresses:
    """Receive a member's certificate and TLS addresses. Raise `MessageRefused` if they are invalid.

    Errors of the stream are propagated.
    """
    size = int.from_bytes(
        await receive_exactly(stream, 2, "the stream ended in the middle of the peer's TLS connection details"), "big"
    )
    if size > MAX_TLS_ENDPOINT_INFO_BYTES:
        raise MessageRefused("the peer's TLS connection details exceed the size limit")
    return decode_tls_endpoint_info(
        await receive_exactly(stream, size, "the stream ended in the middle of the peer's TLS connection details"),
        sender,
    )
