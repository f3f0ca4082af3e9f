"""Verification of a node's certificate, through a certificate authority or a pin.

Pinning also works for certificates without a host name, such as the walkthrough's. The pin is
checked during the handshake, before any part of the request or the token is sent. Each context
offers its last TLS session on the next connection, which saves the node a signature.
"""

from __future__ import annotations

import hashlib
import re
import ssl
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from secure_store.vendor.nodekit.config.tls import load_trusted
from secure_store.vendor.nodekit.formats.encoding import TextError, read

_PEM = re.compile(f"{ssl.PEM_HEADER}.*?{ssl.PEM_FOOTER}", re.DOTALL)


class TrustError(ValueError):
    """The trust settings are invalid, or a certificate file cannot be read."""


class _PinnedSSLObject(ssl.SSLObject):
    """A TLS connection whose handshake fails unless the certificate is pinned."""

    def do_handshake(self) -> None:
        super().do_handshake()
        context = self.context
        if isinstance(context, NodeContext):
            context.check(self.getpeercert(binary_form=True))


class NodeContext(ssl.SSLContext):
    """The TLS client context for one node. Create it with `Trust.context`."""

    pins: frozenset[bytes] = frozenset()
    _last_connection: ssl.SSLObject | None = None

    def check(self, certificate: bytes | None) -> None:
        """Raise `SSLCertVerificationError` if there are pins and none matches the certificate."""
        if not self.pins or (certificate and hashlib.sha256(certificate).digest() in self.pins):
            return
        raise ssl.SSLCertVerificationError("the certificate does not match any pinned certificate")

    def wrap_bio(
        self,
        incoming: ssl.MemoryBIO,
        outgoing: ssl.MemoryBIO,
        server_side: bool = False,
        server_hostname: str | bytes | None = None,
        session: ssl.SSLSession | None = None,
    ) -> ssl.SSLObject:
        """Create a TLS connection that resumes the last session. The event loop calls this."""
        if session is None and self._last_connection is not None:
            # Read the session only now, because a TLS 1.3 ticket arrives after the handshake.
            session = self._last_connection.session
        name: Any = server_hostname
        connection = super().wrap_bio(incoming, outgoing, server_side, name, session)
        self._last_connection = connection
        return connection

    @property
    def session_reused(self) -> bool | None:
        """Whether the latest connection resumed a session, or None before the first one."""
        return self._last_connection.session_reused if self._last_connection is not None else None


class Trust:
    """The settings for verifying the nodes' certificates.

    Without `ca`, `cert` or `pin`, the system's certificate authorities are trusted.

    Args:
        ca: A PEM file of certificate authorities. The host name is verified.
        cert: One or more PEM files with the nodes' own certificates, which are pinned.
        pin: One or more SHA-256 certificate fingerprints in hex. Colons are allowed.
        tls_min: The minimum TLS version.

    Raises:
        TrustError: `ca` is combined with `cert` or `pin`, or a file or fingerprint is invalid.
    """

    def __init__(
        self,
        *,
        ca: str | Path | None = None,
        cert: str | Path | Sequence[str | Path] = (),
        pin: str | Sequence[str] = (),
        tls_min: ssl.TLSVersion = ssl.TLSVersion.TLSv1_3,
    ) -> None:
        if ca is not None and (cert or pin):
            raise TrustError("use either a certificate authority or pinned certificates, not both")
        self._ca = str(ca) if ca is not None else None
        paths = [cert] if isinstance(cert, str | Path) else cert
        certificates = [der for path in paths for der in _read_certificates(Path(path))]
        self._certificates = b"".join(certificates)
        self._pins = frozenset(
            map(_parse_fingerprint, [pin] if isinstance(pin, str) else pin)
        ).union(hashlib.sha256(der).digest() for der in certificates)
        self._has_fingerprints = bool(pin)
        self._tls_min = tls_min
        self.context()  # Report an invalid file now rather than on first use.

    def context(self) -> NodeContext:
        """Create a TLS context for one node."""
        context = NodeContext(ssl.PROTOCOL_TLS_CLIENT)
        context.sslobject_class = _PinnedSSLObject
        context.minimum_version = self._tls_min
        context.pins = self._pins
        try:
            if self._pins:
                context.check_hostname = False
                if self._has_fingerprints:
                    # There is no chain to verify. The handshake proves that the server has the
                    # certificate's key, and the pin identifies the certificate.
                    context.verify_mode = ssl.CERT_NONE
                else:
                    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
                    context.load_verify_locations(cadata=self._certificates)
            elif self._ca is not None:
                # Accept a node's own certificate as the CA, as Python 3.13 does by default.
                context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
                load_trusted(context, Path(self._ca))
            else:
                context.load_default_certs()
        except (ssl.SSLError, OSError) as e:
            raise TrustError(f"{self._ca or 'certificate'}: {e}") from None
        return context


def _read_certificates(path: Path) -> list[bytes]:
    """Return all certificates in a PEM file as DER. There are two during a renewal."""
    try:
        text = read(path)
    except (OSError, TextError) as e:
        raise TrustError(f"certificate {path}: {getattr(e, 'strerror', None) or e}") from None
    with suppress(ValueError):
        if certificates := [ssl.PEM_cert_to_DER_cert(pem) for pem in _PEM.findall(text)]:
            return certificates
    raise TrustError(f"certificate {path}: not a PEM certificate")


def _parse_fingerprint(text: str) -> bytes:
    try:
        digest = bytes.fromhex(text.removeprefix("sha256:").replace(":", ""))
    except ValueError:
        digest = b""
    if len(digest) != 32:
        raise TrustError("a pin must be the SHA-256 of a certificate: 64 hex digits")
    return digest
