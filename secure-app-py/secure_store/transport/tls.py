"""TLS: one certificate for clients and for the other node, and the pins by which peers know each
other.

Peers do not trust an authority: each holds the set of certificates that the other may present
(by default its own, which both use in the seed's set-up; two during a rotation). OpenSSL verifies
the chain up to one of those (a leaf may be its own anchor), and then the very certificate is
compared. The host name is not compared: a pinned certificate says more, and the seed's has no name
in it.
"""

from __future__ import annotations

import datetime
import ipaddress
import ssl
import stat
from collections.abc import Iterator
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID as EKU
from cryptography.x509.oid import NameOID

from secure_store.config import Config, ConfigError, typed
from secure_store.vendor.nodekit.config.tls import (
    describe_load_error,
    load_certificate,
    normalize_pem,
)
from secure_store.vendor.nodekit.system.files import FileLock, is_private, unlink, write_private

VALID_DAYS = 825
TLS_12_CIPHERS = "ECDHE+AESGCM:ECDHE+CHACHA20"  # (1.3 has its own) forward secret, authenticated
# What OpenSSL says, by the kinds of the two.
_ANOTHER_KEY = ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED")


class _Loaded(NamedTuple):
    """What was made of the files, whole: a context keeps the certificate of each kind of key that
    it was ever given, so new files need new ones."""

    server: ssl.SSLContext
    client: ssl.SSLContext
    stranger: ssl.SSLContext
    pins: dict[bytes, bytes]
    stamp: tuple[object, ...]


class Tls:
    """The two contexts and the pins, for new connections; `reload_if_changed` takes changed files
    over."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._loaded = _load(config)

    @property
    def server(self) -> ssl.SSLContext:
        """Asks for a client's certificate; one is required on the peer's route, see is_peer."""
        return self._loaded.server

    @property
    def client(self) -> ssl.SSLContext:
        return self._loaded.client

    @property
    def stranger(self) -> ssl.SSLContext:
        """A client's that shows no certificate."""
        return self._loaded.stranger

    def is_peer(self, certificate: bytes | None) -> bool:
        """Whether this (DER, already verified by OpenSSL) is one of the pinned certificates."""
        return certificate is not None and sha256(certificate).digest() in self._loaded.pins

    def reload_if_changed(self) -> bool:
        """Take over changed files; False if nothing changed. Raises ConfigError, and changes
        nothing, if the new ones cannot be used (they may be half written: the next look tries
        again)."""
        if _stamp(self._config) == self._loaded.stamp:
            return False
        loaded = _load(self._config)
        if problem := unusable_now(self._config.cert):
            raise ConfigError(f"certificate {self._config.cert}: {problem}")
        self._loaded = loaded
        return True


def _load(config: Config) -> _Loaded:
    """Raises ConfigError."""
    stamp = _stamp(config)
    pins = _pins(config)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.verify_mode = ssl.CERT_OPTIONAL
    client, stranger = (ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT) for _ in range(2))
    for context in (client, stranger):
        context.check_hostname = False  # pinned instead
        context.verify_mode = ssl.CERT_REQUIRED
    for context in (server, client, stranger):
        context.minimum_version = (
            ssl.TLSVersion.TLSv1_2 if config.tls_min == "1.2" else ssl.TLSVersion.TLSv1_3
        )
        context.set_ciphers(TLS_12_CIPHERS)
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        if context is not stranger and (problem := _take(context, config.cert, config.key)):
            raise ConfigError(f"--cert/--key: {config.cert} and {config.key}: {problem}")
        context.load_verify_locations(cadata=b"".join(pins.values()))
    return _Loaded(server, client, stranger, pins, stamp)


def _stamp(config: Config) -> tuple[object, ...]:
    """Tells whether a file was written or replaced. Raises ConfigError."""
    found: list[object] = []
    for path in (config.cert, config.key, *config.peer_certs):
        try:
            seen = path.stat()
        except OSError as e:
            raise ConfigError(f"certificate {path}: {e.strerror}") from None
        if not stat.S_ISREG(seen.st_mode):  # reading a pipe would wait for ever
            raise ConfigError(f"certificate {path}: not a file")
        found.append((seen.st_mtime_ns, seen.st_size, seen.st_ino))
    return tuple(found)


class _Encrypted(Exception):
    """OpenSSL would ask for a pass phrase: at the terminal, while nothing else happens."""


def _take(context: ssl.SSLContext, cert: Path, key: Path) -> str:
    """Load a certificate and its key; gives what is wrong, or ""."""

    def ask() -> str:
        raise _Encrypted

    try:
        load_certificate(context, cert, key, password=ask)
    except _Encrypted:
        return f"the key is encrypted: openssl pkey -in {key} -out <a file of mode 0600>"
    except OSError as e:
        is_another = isinstance(e, ssl.SSLError) and e.reason in _ANOTHER_KEY
        return "the key is not this certificate's" if is_another else describe_load_error(e)
    return ""


def _pins(config: Config) -> dict[bytes, bytes]:
    """SHA-256 -> DER of each certificate that the other node may present: all that stand in the
    --peer_cert files (old and new during a renewal), but for authorities that signed one of them;
    else the own one."""
    pins = {}
    for path in config.peer_certs or (config.cert,):
        try:
            found = x509.load_pem_x509_certificates(normalize_pem(path.read_bytes()))
        except OSError as e:
            raise ConfigError(f"certificate {path}: {e.strerror}") from None
        except ValueError:
            raise ConfigError(f"certificate {path}: not a PEM certificate") from None
        nodes = [each for each in found if not any(_has_signed(each, other) for other in found)]
        for certificate in nodes if config.peer_certs else found[:1]:
            der = certificate.public_bytes(serialization.Encoding.DER)
            pins[sha256(der).digest()] = der
    return pins


def _has_signed(authority: x509.Certificate, other: x509.Certificate) -> bool:
    """Whether it issued another certificate than itself."""
    if authority == other:
        return False
    try:
        other.verify_directly_issued_by(authority)
    except (ValueError, TypeError, InvalidSignature):
        return False
    return True


def _first(path: Path) -> x509.Certificate:
    """The first certificate of a PEM file; raises OSError, ValueError."""
    return x509.load_pem_x509_certificates(normalize_pem(path.read_bytes()))[0]


def ensure_certificate(config: Config) -> bool:
    """Make the certificate and key if both are absent and may be made; True if they were made.

    Under a lock: two nodes started in one folder at once end with one pair of files.
    """
    if config.cert.exists() and config.key.exists():
        return False
    if not config.make_cert:
        missing = config.key if config.cert.exists() else config.cert
        raise ConfigError(f"--cert/--key: {missing} does not exist ({typed('cert')} makes both)")
    with FileLock(config.cert.with_name(f".{config.cert.name}.lock")):
        if config.cert.exists() and config.key.exists():
            return False
        if config.cert.exists() or config.key.exists():
            both = f"{config.cert} and {config.key}"
            raise ConfigError(f"--cert/--key: only one of {both} exists")
        make_certificate(config.cert, config.key, (config.addr.host,))
        return True


def make_certificate(cert: Path, key: Path, hosts: tuple[str, ...], days: int = VALID_DAYS) -> None:
    """A self-signed P-256 certificate for localhost and `hosts`; the key's file has mode 0600.

    The certificate is written last: whoever sees it finds its key. Raises FileExistsError.
    """
    private = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "secure-store")])
    now = _now()
    names = [_general_name(h) for h in dict.fromkeys(("localhost", "127.0.0.1", "::1", *hosts))]
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(private.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(minutes=5))
        .not_valid_after(now + datetime.timedelta(days=days))
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(
            x509.SubjectKeyIdentifier.from_public_key(private.public_key()), critical=False
        )
        .sign(private, hashes.SHA256())
    )
    pem = private.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
    write_private(key, pem)
    try:
        write_private(cert, certificate.public_bytes(serialization.Encoding.PEM))
    except OSError:
        unlink(key)  # a key alone would stand in the way of the next try
        raise
    cert.chmod(0o644)


def certificate_problems(path: Path) -> list[str]:
    """What an operator should know about a certificate file; empty if all is well."""
    try:
        certificate = _first(path)
    except OSError as e:
        return [f"certificate {path}: {e.strerror}"]
    except ValueError:
        return [f"certificate {path}: not a PEM certificate"]
    problems = [unusable_now(path), *_unfit_for_peers(certificate)]
    left = certificate.not_valid_after_utc - _now()
    if left.total_seconds() > 0 and left.days < 14:
        problems.append(f"expires in {left.days} days")
    return [f"certificate {path}: {problem}" for problem in problems if problem]


def unusable_now(path: Path) -> str:
    """Why nobody accepts this certificate today, or ""."""
    certificate, now = _first(path), _now()
    if now >= certificate.not_valid_after_utc:
        return "has expired; the nodes no longer accept each other"
    if now < certificate.not_valid_before_utc:
        return f"is not valid before {certificate.not_valid_before_utc:%Y-%m-%dT%H:%M:%SZ}"
    return ""


def _unfit_for_peers(certificate: x509.Certificate) -> Iterator[str]:
    """A node shows its certificate as a server and, to the other node, as a client."""
    with suppress(x509.ExtensionNotFound):
        uses = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
        for use, name in ((EKU.SERVER_AUTH, "serverAuth"), (EKU.CLIENT_AUTH, "clientAuth")):
            if use not in uses and EKU.ANY_EXTENDED_KEY_USAGE not in uses:
                yield f"the other node refuses it: its extendedKeyUsage lacks {name}"
    with suppress(x509.ExtensionNotFound):
        usage = certificate.extensions.get_extension_for_class(x509.KeyUsage).value
        if not usage.digital_signature:
            yield "the other node refuses it: its keyUsage lacks digitalSignature"


def key_problems(cert: Path, key: Path) -> list[str]:
    """What an operator should know about a private key file; empty if all is well."""
    if problem := _take(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), cert, key):
        return [f"{cert} and {key}: {problem}"]
    return [] if is_private(key) else [f"{key} is readable by others: chmod 600 it"]


def _now() -> datetime.datetime:
    return datetime.datetime.now(datetime.UTC)


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)
