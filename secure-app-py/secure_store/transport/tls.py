"""TLS contexts, certificate pinning and certificate generation.

A node uses one certificate for clients and for its peer. Peers need no certificate
authority. Each node pins the set of certificates that its peer may present. By default, a node pins
its own certificate, because both nodes share one in the README's walkthrough. During a renewal,
both the old and the new certificate are pinned.

OpenSSL verifies the chain up to a pinned certificate, which may be the leaf itself. The leaf is
then compared with the pins. Host names are not checked, because a pin is stricter and the
walkthrough's certificate contains no name.

With `--tls_ca` and no pins, OpenSSL verifies the chain up to that authority instead. The leaf must
then name the peer's host, so that the witness and other holders of its certificates are rejected.

One port serves both the peer and clients, so the server requests an optional client certificate on
every connection. Browsers may show a certificate prompt for that reason. TLS 1.2 is allowed because
curl and PowerShell on Windows 10 support nothing newer.
"""

import asyncio
import datetime
import ipaddress
import logging
import ssl
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.x509.oid import ExtendedKeyUsageOID as EKU

from secure_store.config import (
    Config,
    ConfigError,
    WitnessConfig,
    cert_command,
    suggest_private_mode,
)
from secure_store.vendor.nodekit.config.addresses import is_ip_address
from secure_store.vendor.nodekit.config.tls import (
    describe_load_error,
    load_certificate,
    normalize_pem,
)
from secure_store.vendor.nodekit.deployment.certificates import VALID_DAYS as VALID_DAYS
from secure_store.vendor.nodekit.deployment.certificates import create_self_signed
from secure_store.vendor.nodekit.formats.certificates import (
    Validity,
    expiry_warnings,
    read_validity,
)
from secure_store.vendor.nodekit.system.files import is_private, locking
from secure_store.vendor.nodekit.system.polling import next_poll_s

log = logging.getLogger(__name__)

RELOAD_INTERVAL_S = 1.0
# A node offers this ALPN protocol when it dials. The listener uses it only for log messages, to
# distinguish a node's failed handshake from a client's.
NODE_PROTOCOL = "secure-store-node"
# Forward-secret AEAD ciphers. TLS 1.3 has its own list.
TLS_12_CIPHERS = "ECDHE+AESGCM:ECDHE+CHACHA20"
# OpenSSL's reasons for a key that does not match the certificate, depending on the key types.
_KEY_MISMATCH_REASONS = ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED")


class LinkTlsSettings(NamedTuple):
    """The settings of a link that trusts other certificates than the node's listener does.

    The configurations of a node and of a witness have the same attributes.

    Attributes:
        cert: The process's own certificate.
        key: The private key for `cert`.
        peer_certs: The certificates to pin. If there are none, `cert` is pinned.
        tls_ca: The authorities to trust instead of `cert`, if there are no `peer_certs`.
        trusted_hosts: The hosts, one of which a certificate from `tls_ca` must name.
        tls_min: The minimum TLS version, either "1.2" or "1.3".
    """

    cert: Path
    key: Path
    peer_certs: tuple[Path, ...]
    tls_ca: Path | None
    trusted_hosts: tuple[str, ...]
    tls_min: str


type TlsSettings = Config | WitnessConfig | LinkTlsSettings


class TlsState(NamedTuple):
    """The contexts and pins built from one version of the certificate files.

    A reload creates new contexts, because OpenSSL keeps one certificate per key type and would go
    on presenting an old one.

    Attributes:
        server: The server context. A client certificate is optional, except on the peer's route.
        client: The client context for connecting to the peer with this node's certificate.
        anonymous: A client context that verifies the peer but presents no certificate.
        pins: The pinned DER certificates, by their SHA-256.
        own_hosts: The host names and IP addresses in this node's certificate.
        peer_hosts: The host names and IP addresses in the pinned certificates.
        file_stamp: A value that changes whenever one of the files does.
        chain: The validity of this node's certificate, and of the others in its file.
        trusted: The validity of the pinned certificates, or of the authorities.
    """

    server: ssl.SSLContext
    client: ssl.SSLContext
    anonymous: ssl.SSLContext
    pins: dict[bytes, bytes]
    own_hosts: tuple[str, ...]
    peer_hosts: tuple[str, ...]
    file_stamp: tuple[object, ...]
    chain: list[Validity]
    trusted: list[Validity]


class Tls:
    """The node's current TLS contexts and pinned certificates.

    Attributes:
        current: The state of the last successful load. A reload replaces it, so read it for each
            connection.
    """

    def __init__(self, config: TlsSettings) -> None:
        self._config = config
        self.current = _load(config)

    def is_peer(self, certificate: bytes | None) -> bool:
        """Return whether a DER certificate, already verified by OpenSSL, is the peer's."""
        if certificate is None:
            return False
        if _authority_files(self._config):
            hosts = _alternative_names([x509.load_der_x509_certificate(certificate)])
            return any(covers(hosts, host) for host in self._config.trusted_hosts)
        return sha256(certificate).digest() in self.current.pins

    def warnings(self, pin_flag: str = "--peer_cert") -> Iterator[str]:
        """Yield the warnings about loaded certificates that have expired or expire soon."""
        trust_flag = pin_flag if self.current.pins else "--tls_ca"
        return expiry_warnings(self.current.chain, self.current.trusted, trust_flag)

    def reload_if_changed(self) -> bool:
        """Reload the certificate files if they have changed, and return whether they had.

        Raises:
            ConfigError: The new files are unusable, perhaps because they are still being written.
                The old contexts stay in use, and the next call tries again.
        """
        if _file_stamp(self._config) == self.current.file_stamp:
            return False
        loaded = _load(self._config)
        # A node whose certificate has expired must still load the pins for a renewal.
        is_new = loaded.chain[0] != self.current.chain[0]
        if is_new and (problem := _validity_problem(loaded.chain[0])):
            raise ConfigError(f"certificate {self._config.cert}: {problem}")
        self.current = loaded
        return True


async def reload_certificates(tls: Tls, on_reloaded: Callable[[], None] = lambda: None) -> None:
    """Reload the certificate files whenever they change. New connections use the new ones."""
    last_error = ""
    while True:
        await asyncio.sleep(next_poll_s(RELOAD_INTERVAL_S))
        try:
            if tls.reload_if_changed():
                log.warning("reloaded the changed certificate files", extra={"event": "reloaded"})
                on_reloaded()
            last_error = ""
        except ConfigError as e:
            if str(e) != last_error:
                last_error = str(e)
                log.error("keeping the old certificate: %s", e, extra={"event": "reload_failed"})


def _authority_files(config: TlsSettings) -> tuple[Path, ...]:
    """Return the file of `--tls_ca` if it is in effect. Pins take precedence."""
    return (config.tls_ca,) if config.tls_ca and not config.peer_certs else ()


def _load(config: TlsSettings) -> TlsState:
    """Build the contexts from the configured files, or raise `ConfigError`."""
    file_stamp = _file_stamp(config)
    authorities = [each for path in _authority_files(config) for each in _read_certificates(path)]
    pins = {} if authorities else _load_pins(config)
    trusted = authorities or [x509.load_der_x509_certificate(der) for der in pins.values()]
    trusted_der = b"".join(each.public_bytes(serialization.Encoding.DER) for each in trusted)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.verify_mode = ssl.CERT_OPTIONAL
    client, anonymous = (ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT) for _ in range(2))
    for context in (client, anonymous):
        context.check_hostname = bool(authorities)  # A pin is stricter than a name.
        context.verify_mode = ssl.CERT_REQUIRED
        context.set_alpn_protocols([NODE_PROTOCOL, "http/1.1"])
    for context in (server, client, anonymous):
        context.minimum_version = (
            ssl.TLSVersion.TLSv1_2 if config.tls_min == "1.2" else ssl.TLSVersion.TLSv1_3
        )
        context.set_ciphers(TLS_12_CIPHERS)
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        if context is not anonymous and (
            problem := _load_key_pair(context, config.cert, config.key)
        ):
            raise ConfigError(f"--cert/--key: {config.cert} and {config.key}: {problem}")
        context.load_verify_locations(cadata=trusted_der)
    own_hosts = certificate_hosts(config.cert)
    return TlsState(
        server,
        client,
        anonymous,
        pins,
        own_hosts,
        config.trusted_hosts if authorities else _alternative_names(trusted),
        file_stamp,
        list(map(read_validity, _read_certificates(config.cert))),
        list(map(read_validity, trusted)),
    )


def certificate_hosts(path: Path) -> tuple[str, ...]:
    """Return the host names and IP addresses in a certificate file, or raise `ConfigError`."""
    return _alternative_names(_read_certificates(path)[:1])


def _alternative_names(certificates: Iterable[x509.Certificate]) -> tuple[str, ...]:
    """Return the certificates' host names, followed by their IP addresses."""
    names: list[str] = []
    addresses: list[str] = []
    for certificate in certificates:
        with suppress(x509.ExtensionNotFound):
            extension = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
            names += map(str.lower, extension.value.get_values_for_type(x509.DNSName))
            addresses += map(str, extension.value.get_values_for_type(x509.IPAddress))
    return (*names, *addresses)


def _file_stamp(config: TlsSettings) -> tuple[object, ...]:
    """Return a value that changes whenever a certificate file is modified or replaced."""
    stamps: list[object] = []
    for path in (config.cert, config.key, *config.peer_certs, *_authority_files(config)):
        try:
            info = path.stat()
        except OSError as e:
            raise ConfigError(f"certificate {path}: {e.strerror}") from None
        if not stat.S_ISREG(info.st_mode):  # Reading a pipe could block forever.
            raise ConfigError(f"certificate {path}: not a file")
        stamps.append((info.st_mtime_ns, info.st_size, info.st_ino))
    return tuple(stamps)


class _EncryptedKeyError(Exception):
    """Raised instead of letting OpenSSL block the event loop with a passphrase prompt."""


def _load_key_pair(context: ssl.SSLContext, cert: Path, key: Path) -> str:
    """Load a certificate and its key. Return a description of the problem, or ""."""

    def reject_passphrase() -> str:
        raise _EncryptedKeyError

    try:
        load_certificate(context, cert, key, password=reject_passphrase)
    except _EncryptedKeyError:
        return (
            f"the key is encrypted; decrypt it with: openssl pkey -in {key} -out <file of "
            "mode 0600>"
        )
    except OSError as e:
        is_mismatch = isinstance(e, ssl.SSLError) and e.reason in _KEY_MISMATCH_REASONS
        return "the key does not match the certificate" if is_mismatch else describe_load_error(e)
    return ""


def _read_certificates(path: Path) -> list[x509.Certificate]:
    """Return all certificates in a PEM file, or raise `ConfigError`."""
    try:
        return x509.load_pem_x509_certificates(normalize_pem(path.read_bytes()))
    except OSError as e:
        raise ConfigError(f"certificate {path}: {e.strerror}") from None
    except ValueError:
        raise ConfigError(f"certificate {path}: not a PEM certificate") from None


def _load_pins(config: TlsSettings) -> dict[bytes, bytes]:
    """Map the SHA-256 of each pinned certificate to its DER encoding.

    All certificates in the `--peer_cert` files are pinned, except CAs that issued another one in
    the same file. Without that flag, the node's own certificate is pinned.
    """
    leaves = [leaf for path in config.peer_certs for leaf in _read_leaves(path)]
    pins = (
        certificate.public_bytes(serialization.Encoding.DER)
        for certificate in leaves or _read_certificates(config.cert)[:1]
    )
    return {sha256(der).digest(): der for der in pins}


def _read_leaves(path: Path) -> list[x509.Certificate]:
    """Return the certificates in a file that have issued no other one, or raise `ConfigError`."""
    certificates = _read_certificates(path)
    leaves = [
        candidate
        for candidate in certificates
        if not any(_has_issued(candidate, other) for other in certificates)
    ]
    if not leaves:
        raise ConfigError(f"certificate {path}: contains only authorities, and no node's")
    return leaves


def _has_issued(authority: x509.Certificate, certificate: x509.Certificate) -> bool:
    """Return whether `authority` issued `certificate` for another key.

    Self-signed certificates verify each other if a renewal has kept the key.
    """
    try:
        certificate.verify_directly_issued_by(authority)
        return authority.public_key() != certificate.public_key()
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        return False


def ensure_certificate(config: Config | WitnessConfig) -> None:
    """Generate the certificate and key if that is allowed and both are missing.

    A file lock makes two nodes that start in the same directory share one pair of files.
    """
    if config.cert.exists() and config.key.exists():
        return
    if not config.make_cert:
        missing_path = config.key if config.cert.exists() else config.cert
        command = cert_command(config.cert, config.key, config.addr)
        raise ConfigError(
            f"--cert/--key: {missing_path} does not exist (if neither does, {command} creates both)"
        )
    with locking(config.cert.with_name(f".{config.cert.name}.lock")):
        if config.cert.exists() and config.key.exists():
            return
        if config.cert.exists() or config.key.exists():
            both = f"{config.cert} and {config.key}"
            raise ConfigError(f"--cert/--key: only one of {both} exists")
        make_certificate(config.cert, config.key, (config.addr.host,))
    log.warning("generated the certificate %s and its key %s", config.cert, config.key)


def make_certificate(cert: Path, key: Path, hosts: tuple[str, ...], days: int = VALID_DAYS) -> None:
    """Generate a self-signed certificate for localhost and `hosts`. See `KeyPair.save`."""
    create_self_signed("secure-store", hosts, days).save(cert, key)


def certificate_problems(cert: Path, *pin_files: Sequence[Path], min_days: int = 14) -> list[str]:
    """Return the problems of a node's certificate, and of those that it pins.

    Args:
        cert: The node's own certificate.
        pin_files: The files that are pinned for each other process. Only the certificate that
            expires last is checked, because a renewal leaves the previous one in them.
        min_days: For how long the certificates must remain valid.
    """
    try:
        certificates = {cert: _read_certificates(cert)[0]}
        for paths in filter(None, pin_files):
            pins = [(path, leaf) for path in paths for leaf in _read_leaves(path)]
            certificates.setdefault(*max(pins, key=lambda pin: pin[1].not_valid_after_utc))
    except ConfigError as e:
        return [str(e)]
    return [
        f"certificate {path}: {problem}"
        for path, each in certificates.items()
        for problem in (
            _validity_problem(read_validity(each), min_days),
            *_key_usage_problems(each),
        )
        if problem
    ]


def _validity_problem(validity: Validity, min_days: int = 0) -> str:
    """Return the reason why a certificate is not valid now and for `min_days`, or ""."""
    now_s = _now().timestamp()
    if (days := int((validity.expiry_s - now_s) // 86400)) < min_days:
        return "has expired" if days < 0 else f"expires in {days} days"
    if now_s < validity.start_s:
        start = datetime.datetime.fromtimestamp(validity.start_s, datetime.UTC)
        return f"is not valid before {start:%Y-%m-%dT%H:%M:%SZ}"
    return ""


def _key_usage_problems(certificate: x509.Certificate) -> Iterator[str]:
    """Yield problems with the key usage. A node needs to act as both server and client."""
    with suppress(x509.ExtensionNotFound):
        uses = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
        for use, name in ((EKU.SERVER_AUTH, "serverAuth"), (EKU.CLIENT_AUTH, "clientAuth")):
            if use not in uses and EKU.ANY_EXTENDED_KEY_USAGE not in uses:
                yield f"the peer will reject it because its extendedKeyUsage lacks {name}"
    with suppress(x509.ExtensionNotFound):
        usage = certificate.extensions.get_extension_for_class(x509.KeyUsage).value
        if not usage.digital_signature:
            yield "the peer will reject it because its keyUsage lacks digitalSignature"


def key_problems(cert: Path, key: Path) -> list[str]:
    """Return warnings about a private key file."""
    if problem := _load_key_pair(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), cert, key):
        return [f"{cert} and {key}: {problem}"]
    return [] if is_private(key) else [f"{key} is readable by others: {suggest_private_mode(key)}"]


def _now() -> datetime.datetime:
    return datetime.datetime.now(datetime.UTC)


def covers(certificate_hosts: Sequence[str], host: str) -> bool:
    """Return whether a certificate with these alternative names is valid for `host`."""
    if is_ip_address(host):
        return str(ipaddress.ip_address(host)) in certificate_hosts
    name = host.lower()
    return name in certificate_hosts or f"*.{name.partition('.')[2]}" in certificate_hosts
