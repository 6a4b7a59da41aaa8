"""A private certificate authority for TLS servers on localhost."""

import datetime
import ipaddress
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID


def make_authority(folder: Path) -> tuple[Path, Path]:
    """Write two PEM files: the CA certificate, and a localhost certificate signed by it together with its key."""
    signer, key = ec.generate_private_key(ec.SECP256R1()), ec.generate_private_key(ec.SECP256R1())
    organisation = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "Hospital CA")])
    server = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "localhost")])
    names = x509.SubjectAlternativeName([x509.DNSName("localhost"), x509.IPAddress(ipaddress.ip_address("127.0.0.1"))])
    authority = _certificate_builder(organisation, organisation, signer).add_extension(
        x509.BasicConstraints(True, None), critical=True
    )
    certificate = _certificate_builder(server, organisation, key).add_extension(names, critical=False)
    files = folder / "authority.pem", folder / "server.pem"
    files[0].write_bytes(authority.sign(signer, hashes.SHA256()).public_bytes(Encoding.PEM))
    files[1].write_bytes(
        certificate.sign(signer, hashes.SHA256()).public_bytes(Encoding.PEM)
        + key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    )
    return files


def _certificate_builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePrivateKey
) -> x509.CertificateBuilder:
    now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)
    begun = x509.CertificateBuilder().subject_name(subject).issuer_name(issuer).public_key(key.public_key())
    return begun.serial_number(x509.random_serial_number()).not_valid_before(now - day).not_valid_after(now + day)
