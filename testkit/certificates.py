"""Certificates with chosen dates, for tests of their expiry."""

from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat


class DatedCertificate(NamedTuple):
    """A certificate and its private key."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey

    @property
    def pem(self) -> bytes:
        """The certificate in PEM format."""
        return self.certificate.public_bytes(Encoding.PEM)

    def install(self, cert: Path, key: Path) -> None:
        """Write or overwrite both files."""
        key.touch(0o600)
        key.write_bytes(self.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
        cert.write_bytes(self.pem)


def dated_certificate(
    days_left: float,
    life_days: float = 365,
    *,
    name: str = "node",
    issuer: DatedCertificate | None = None,
    key: ec.EllipticCurvePrivateKey | None = None,
) -> DatedCertificate:
    """Create a certificate for 127.0.0.1. Without `issuer`, it is a self-signed authority."""
    key = key or ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name.from_rfc4514_string(f"CN={name}")
    end = datetime.now(UTC) + timedelta(days=days_left)
    builder = x509.CertificateBuilder(
        issuer.certificate.subject if issuer else subject,
        subject,
        key.public_key(),
        x509.random_serial_number(),
        end - timedelta(days=life_days),
        end,
    )
    for extension in (
        x509.BasicConstraints(ca=issuer is None, path_length=None),
        x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))]),
    ):
        builder = builder.add_extension(extension, critical=False)
    return DatedCertificate(builder.sign(issuer.key if issuer else key, hashes.SHA256()), key)
