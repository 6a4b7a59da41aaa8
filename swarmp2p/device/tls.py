"""The TLS of libp2p with the standard library's `ssl`, because a light device cannot install py-libp2p.

Each side has a self-signed certificate with an extension in which its secp256k1 key signs the certificate's key.
"""

import os
import socket
import ssl
from datetime import datetime
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature, encode_dss_signature
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from swarmp2p.core.types import Address
from swarmp2p.device.addresses import address_of

_EXTENSION = x509.ObjectIdentifier("1.3.6.1.4.1.53594.1.1")
_KEY_PREFIX = bytes.fromhex("042508021221")
"""The DER and protobuf bytes that precede a compressed secp256k1 key in the extension."""
_KEY_OFFSET = 2 + len(_KEY_PREFIX)
_SIGNATURE_OFFSET = _KEY_OFFSET + 33 + 2
_ECDSA = ec.ECDSA(hashes.SHA256())


def generate_secret() -> bytes:
    return ec.generate_private_key(ec.SECP256K1()).private_numbers().private_value.to_bytes(32)


def create_client_context(secret: bytes, private_folder: Path) -> ssl.SSLContext:
    """Return a context that proves the key `secret`. It accepts any server, so use it with `start_tls`."""
    own = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "libp2p")])
    certificate = (
        x509.CertificateBuilder(name, name, own.public_key(), 1, datetime(1970, 1, 1), datetime(2999, 12, 31))
        .add_extension(x509.UnrecognizedExtension(_EXTENSION, _sign_key(secret, own.public_key())), critical=False)
        .sign(own, hashes.SHA256())
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # `ssl` reads a key only from a file. Importing `tempfile` would load four compression libraries.
    file = private_folder / f"certificate-{os.urandom(8).hex()}.pem"
    file.touch(mode=0o600, exist_ok=False)
    try:
        key = own.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        file.write_bytes(certificate.public_bytes(Encoding.PEM) + key)
        context.load_cert_chain(file)
    finally:
        file.unlink()
    return context


def start_tls(sock: socket.socket, context: ssl.SSLContext, protocol: str, server: Address) -> ssl.SSLSocket:
    """Take over a connected socket, and raise `OSError` unless the other side proves the key with the address `server`."""
    context.set_alpn_protocols([protocol])
    secure = context.wrap_socket(sock)
    if _find_signer(secure.getpeercert(binary_form=True) or b"") != server:
        secure.close()
        raise ConnectionError("the server there has another key")
    return secure


def _find_signer(der: bytes) -> Address | None:
    """Return the address of the secp256k1 key that has signed the key of an untrusted certificate."""
    try:
        certificate = x509.load_der_x509_certificate(der)
        binding = certificate.extensions.get_extension_for_oid(_EXTENSION).value.public_bytes()
        public_key = binding[_KEY_OFFSET : _SIGNATURE_OFFSET - 2]
        signer = ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256K1(), public_key)
        signer.verify(binding[_SIGNATURE_OFFSET:], _describe_key(certificate.public_key()), _ECDSA)
    except (ValueError, InvalidSignature, UnsupportedAlgorithm, x509.ExtensionNotFound, x509.DuplicateExtension):
        return None
    return address_of(public_key)


def _describe_key(certificate_key: CertificatePublicKeyTypes) -> bytes:
    return b"libp2p-tls-handshake:" + certificate_key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


def _sign_key(secret: bytes, certificate_key: CertificatePublicKeyTypes) -> bytes:
    key = ec.derive_private_key(int.from_bytes(secret), ec.SECP256K1())
    r, s = decode_dss_signature(key.sign(_describe_key(certificate_key), _ECDSA))
    signature = encode_dss_signature(r, min(s, key.curve.group_order - s))  # libsecp256k1 accepts only the lower value.
    public = key.public_key().public_bytes(Encoding.X962, PublicFormat.CompressedPoint)
    content = _KEY_PREFIX + public + bytes([4, len(signature)]) + signature
    return bytes([0x30, len(content)]) + content
