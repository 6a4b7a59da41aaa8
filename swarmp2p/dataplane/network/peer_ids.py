"""Conversions between a member's key, its libp2p PeerID and its TLS certificate."""

from datetime import UTC, datetime
from functools import lru_cache

import swarmp2p.common.name_servers  # noqa: F401

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID
from libp2p.crypto.keys import KeyPair
from libp2p.crypto.secp256k1 import Secp256k1PrivateKey, Secp256k1PublicKey
from libp2p.exceptions import BaseLibp2pError
from libp2p.peer.id import ID
from libp2p.peer.peerinfo import PeerInfo, info_from_p2p_addr
from libp2p.security.tls.certificate import generate_certificate, verify_certificate_chain
from multiaddr import Multiaddr
from multiaddr.exceptions import Error as MultiaddrError

from swarmp2p.common.http_proxies import TLS_INTERCEPTED_MESSAGE
from swarmp2p.common.identity import PEER_ID_PREFIX, address_from_public_key, public_key_from_peer_id
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import Address


def peer_id_of(public_key: bytes) -> ID:
    """Derive the libp2p PeerID of a secp256k1 public key.

    Args:
        public_key: The compressed key, 33 bytes.

    Returns:
        The PeerID, which embeds the key.
    """
    return ID(PEER_ID_PREFIX + Secp256k1PublicKey.from_bytes(public_key).to_bytes())


def account_address_from_peer_id(peer_id: ID) -> Address | None:
    """Return the account address of a PeerID, or None if its key is not secp256k1, as every member's is."""
    return _account_from_peer_id_bytes(peer_id.to_bytes())


@lru_cache(maxsize=1024)  # Listing the connected members converts every PeerID each time.
def _account_from_peer_id_bytes(data: bytes) -> Address | None:
    key = public_key_from_peer_id(data)
    return None if key is None else address_from_public_key(key)


def parse_peer_info(text: str, role: str, hint: str) -> PeerInfo:
    """Parse a multiaddr that ends in `/p2p/<PeerID>`.

    Raises:
        ConfigError: The text is invalid. The error names the expected `role`, such as "a peer", and includes `hint`.
    """
    try:
        return info_from_p2p_addr(Multiaddr(text))
    except (MultiaddrError, BaseLibp2pError, ValueError, KeyError) as error:
        raise ConfigError(f"{text!r} is not a valid address for {role}: {error}.", hint) from None


def libp2p_key_pair_from_secret(secret: bytes) -> KeyPair:
    """Return the libp2p key pair for a 32-byte secp256k1 secret key."""
    private = Secp256k1PrivateKey.from_bytes(secret)
    return KeyPair(private, private.get_public_key())


_MAX_CACHED_CERTIFICATE_BYTES = 2048
_CERTIFICATE_NAME = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "libp2p")])
_CERTIFICATE_VALIDITY_PERIOD = datetime(1970, 1, 1), datetime(2999, 12, 31)
"""A validity period that suits any clock, including an unset one. A certificate lasts only as long as its process."""


def create_member_tls_certificate(secret: bytes) -> tuple[bytes, bytes]:
    """Create a TLS certificate that is bound to a member's 32-byte secret key.

    Returns:
        The certificate in DER, and the certificate with its own private key in PEM.
    """
    template = (
        x509.CertificateBuilder()
        .serial_number(x509.random_serial_number())
        .subject_name(_CERTIFICATE_NAME)
        .issuer_name(_CERTIFICATE_NAME)
        .not_valid_before(_CERTIFICATE_VALIDITY_PERIOD[0])
        .not_valid_after(_CERTIFICATE_VALIDITY_PERIOD[1])
    )
    certificate, key = generate_certificate(libp2p_key_pair_from_secret(secret).private_key, template)
    return x509.load_pem_x509_certificate(certificate.encode()).public_bytes(Encoding.DER), (certificate + key).encode()


@lru_cache(maxsize=512)  # A relay sees a member's certificate again with each call. Failures are not cached.
def _verify_certificate(der: bytes) -> Address | None:
    public = verify_certificate_chain([x509.load_der_x509_certificate(der)])
    return account_address_from_peer_id(peer_id_of(public.to_bytes()))


def account_from_certificate(der: bytes) -> Address | None:
    """Verify a DER certificate's signatures and return the account that it is bound to, or None if it is invalid."""
    try:
        return (_verify_certificate if len(der) <= _MAX_CACHED_CERTIFICATE_BYTES else _verify_certificate.__wrapped__)(
            der
        )
    except Exception:  # Two libraries parse untrusted input here, and they raise many exception types.
        return None


def describe_tls_interception(der: bytes) -> str | None:
    """Explain a TLS certificate that is not bound to any Ethereum account's key, which suggests that TLS is being
    intercepted.

    Returns:
        A message that names the certificate's issuer or this machine's clock, or None if `account_from_certificate`
        accepts the certificate. Whether its account is a member of the swarm is not checked.
    """
    if account_from_certificate(der) is not None:
        return None
    try:
        certificate = x509.load_der_x509_certificate(der)
        issuer = certificate.issuer
        now = datetime.now(UTC)
        if issuer == _CERTIFICATE_NAME and now < certificate.not_valid_before_utc:
            return f"this machine's clock shows {now:%Y-%m-%d}, when the certificate is not valid yet: set the clock"
        names = issuer.get_attributes_for_oid(NameOID.COMMON_NAME)
        name = str(names[0].value) if names else issuer.rfc4514_string()
    except (ValueError, TypeError, x509.InvalidVersion):
        name = "unknown"
    return f"{TLS_INTERCEPTED_MESSAGE}, or another server replied: the certificate's issuer is {name[:44]!r}"
