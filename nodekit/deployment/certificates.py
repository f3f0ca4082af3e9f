"""Generation of P-256 keys and their certificates."""

import datetime
import ipaddress
import secrets
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from ..system.files import unlink, write_private

VALID_DAYS = 825  # macOS rejects a server certificate that is valid for longer.
AUTHORITY_VALID_DAYS = 3650
CLOCK_TOLERANCE = datetime.timedelta(minutes=5)


class KeyPair(NamedTuple):
    """A certificate and its private key."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey

    @property
    def certificate_pem(self) -> bytes:
        """The content of the certificate's file."""
        return self.certificate.public_bytes(serialization.Encoding.PEM)

    def save(self, cert: Path, key: Path) -> None:
        """Write both files, or raise `FileExistsError` if one exists.

        The key gets mode 0600. The certificate is written last, so its existence implies that the
        key exists.
        """
        pem = self.key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )
        write_private(key, pem)
        try:
            write_private(cert, self.certificate_pem)
        except OSError:
            unlink(key)  # A leftover key would block the next attempt.
            raise
        cert.chmod(0o644)


def create_authority(service: str) -> KeyPair:
    """Create a certificate authority for one cluster."""
    usage = x509.KeyUsage(
        digital_signature=False,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=True,
        crl_sign=True,
        encipher_only=False,
        decipher_only=False,
    )
    name = f"{service} authority {secrets.token_hex(4)}"
    return _create(
        name, AUTHORITY_VALID_DAYS, [x509.BasicConstraints(ca=True, path_length=0), usage]
    )


def issue(authority: KeyPair, name: str, hosts: Iterable[str]) -> KeyPair:
    """Create a node's certificate for localhost and `hosts`."""
    return _create(name, VALID_DAYS, _node_extensions(hosts), authority)


def create_self_signed(name: str, hosts: Iterable[str], days: int = VALID_DAYS) -> KeyPair:
    """Create a node's self-signed certificate for localhost and `hosts`."""
    return _create(name, days, _node_extensions(hosts))


def _create(
    name: str, days: int, extensions: Iterable[x509.ExtensionType], issuer: KeyPair | None = None
) -> KeyPair:
    key = ec.generate_private_key(ec.SECP256R1())
    signing_key = issuer.key if issuer else key
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    now = datetime.datetime.now(datetime.UTC)
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer.certificate.subject if issuer else subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - CLOCK_TOLERANCE)
        .not_valid_after(now - CLOCK_TOLERANCE + datetime.timedelta(days=days))
    )
    # Without the key identifiers, OpenSSL would accept only the first of several certificates with
    # the same subject in a CA file.
    for extension in (
        *extensions,
        x509.SubjectKeyIdentifier.from_public_key(key.public_key()),
        x509.AuthorityKeyIdentifier.from_issuer_public_key(signing_key.public_key()),
    ):
        is_critical = isinstance(extension, x509.BasicConstraints | x509.KeyUsage)
        builder = builder.add_extension(extension, critical=is_critical)
    return KeyPair(builder.sign(signing_key, hashes.SHA256()), key)


def _node_extensions(hosts: Iterable[str]) -> list[x509.ExtensionType]:
    """Return the extensions that strict clients require, also of a self-signed certificate.

    rustls rejects a server whose certificate is an authority, and Apple's systems one without
    `serverAuth`. A client that trusts the certificate also trusts its key only for these hosts.
    """
    all_hosts = dict.fromkeys(("localhost", "127.0.0.1", "::1", *hosts))
    return [
        x509.SubjectAlternativeName(map(_general_name, all_hosts)),
        x509.BasicConstraints(ca=False, path_length=None),
        x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]),
    ]


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)
