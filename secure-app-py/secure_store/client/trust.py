"""Verification of a node's certificate, through a certificate authority or a pin.

Pinning also works for certificates without a host name, such as the walkthrough's. The pin is
checked during the handshake, before any part of the request or the token is sent. Each context
offers its last TLS session on the next connection, which saves the node a signature.
"""

import hashlib
import os
import re
import ssl
import weakref
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any

from secure_store.client.errors import InvalidArgument, invalid_argument
from secure_store.vendor.nodekit.client.arguments import read_variable
from secure_store.vendor.nodekit.config.reloading import Reloadable
from secure_store.vendor.nodekit.config.settings import ConfigError
from secure_store.vendor.nodekit.config.tls import load_trusted
from secure_store.vendor.nodekit.formats.encoding import TextError, read

MAX_CONTEXTS = 16  # Limit on the cached TLS contexts of a client. Each node URL has its own.
_PEM = re.compile(f"{ssl.PEM_HEADER}.*?{ssl.PEM_FOOTER}", re.DOTALL)


@dataclass
class _NodeState:
    """The pins of one TLS context, and the session that its next connection resumes."""

    pins: frozenset[bytes]
    session: ssl.SSLSession | None = None


# The contexts are plain `SSLContext` objects, because a subclass would stop working if gevent
# patched the `ssl` module after this module was imported.
_states: weakref.WeakKeyDictionary[object, _NodeState] = weakref.WeakKeyDictionary()


class _PinnedSSLObject(ssl.SSLObject):
    """A TLS connection whose handshake fails unless the certificate is pinned."""

    _has_started = False
    _is_verified = False
    _has_saved_session = False

    def do_handshake(self) -> None:
        state = _states[self.context]
        if not self._has_started:
            self._has_started = True
            if state.session is not None:
                self.session = state.session
        super().do_handshake()
        _check_pin(self)
        self._is_verified = True

    def write(self, data: Any) -> int:
        if not self._is_verified:  # OpenSSL's implicit handshake would skip the pin.
            self.do_handshake()
        return super().write(data)

    def read(self, *args: Any, **kwargs: Any) -> bytes:
        if not self._is_verified:
            self.do_handshake()
        data = super().read(*args, **kwargs)
        # A TLS 1.3 ticket precedes the first data. Only a connection that has come this far may
        # provide the session: OpenSSL cannot copy that of an unfinished handshake.
        if not self._has_saved_session:
            self._has_saved_session = True
            _states[self.context].session = self.session
        return data


@cache
def _pinned_socket_class(base: Any) -> Any:
    """Return a subclass of the TLS socket class `base` that checks pins.

    The base class is an argument, because gevent replaces it.
    """

    class PinnedSocket(base):  # type: ignore[misc]
        _is_verified = False

        def do_handshake(self, *args: Any, **kwargs: Any) -> None:
            super().do_handshake(*args, **kwargs)
            _check_pin(self)
            self._is_verified = True

        def _verify(self) -> None:
            if not self._is_verified:  # OpenSSL's implicit handshake would skip the pin.
                self.do_handshake()

        # All other methods that transfer data call one of these three.

        def read(self, *args: Any, **kwargs: Any) -> Any:
            self._verify()
            return super().read(*args, **kwargs)

        def write(self, *args: Any, **kwargs: Any) -> Any:
            self._verify()
            return super().write(*args, **kwargs)

        def send(self, *args: Any, **kwargs: Any) -> Any:
            self._verify()
            return super().send(*args, **kwargs)

    return PinnedSocket


def _wrap_socket(context: ssl.SSLContext, *args: Any, **kwargs: Any) -> ssl.SSLSocket:
    """Wrap a socket, and check the pins even under eventlet, which ignores `sslsocket_class`."""
    connection = type(context).wrap_socket(context, *args, **kwargs)
    if not isinstance(connection, context.sslsocket_class):
        with ExitStack() as cleanup:
            cleanup.callback(connection.close)
            connection.do_handshake()
            _check_pin(connection)
            cleanup.pop_all()
    return connection


def _check_pin(connection: ssl.SSLObject | ssl.SSLSocket) -> None:
    """Raise `SSLCertVerificationError` if the context has pins and none matches the server."""
    pins = _states[connection.context].pins
    certificate = connection.getpeercert(binary_form=True) or b""
    if pins and hashlib.sha256(certificate).digest() not in pins:
        raise ssl.SSLCertVerificationError("the certificate does not match any pinned certificate")


class Trust:
    """The settings for verifying the nodes' certificates.

    Without `ca`, `cert` or `pin`, the system's certificate authorities are trusted. A client reads
    the files again after they have changed.

    Args:
        ca: A PEM file of certificate authorities. The host name is verified.
        cert: One or more PEM files with the nodes' own certificates, which are pinned.
        pin: One or more SHA-256 certificate fingerprints in hex. Colons are allowed.
        tls_min: The minimum TLS version.

    Raises:
        InvalidArgument: `ca` is combined with `cert` or `pin`, or a file or fingerprint is invalid.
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
            raise invalid_argument(
                "use either a certificate authority or pinned certificates, not both"
            )
        self._ca = str(ca) if ca is not None else None
        paths = [Path(path) for path in ([cert] if isinstance(cert, str | Path) else cert)]
        self._certificates = [der for path in paths for der in _read_certificates(path)]
        # The program may change its directory before the files are read again.
        self._certificate_paths = [path.absolute() for path in paths]
        self._ca_path = Path(ca).absolute() if ca is not None else None
        self._fingerprints = frozenset(
            map(_parse_fingerprint, [pin] if isinstance(pin, str) else pin)
        )
        self._tls_min = tls_min
        self.context()  # Report an invalid file now rather than on first use.

    def context(self) -> ssl.SSLContext:
        """Create a TLS context for one node.

        Returns:
            A context that verifies the node, for asyncio, `wrap_bio` or `wrap_socket`.
        """
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.sslobject_class = _PinnedSSLObject
        context.minimum_version = self._tls_min
        certificates = self._certificates
        pins = self._fingerprints.union(hashlib.sha256(der).digest() for der in certificates)
        _states[context] = _NodeState(pins)
        try:
            if pins:
                socket_class: type = context.sslsocket_class
                context.sslsocket_class = _pinned_socket_class(socket_class)
                vars(context)["wrap_socket"] = partial(_wrap_socket, context)
                context.check_hostname = False
                if self._fingerprints:
                    # There is no chain to verify. The handshake proves that the server has the
                    # certificate's key, and the pin identifies the certificate.
                    context.verify_mode = ssl.CERT_NONE
                else:
                    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
                    context.load_verify_locations(cadata=b"".join(certificates))
            elif self._ca_path is not None:
                # Accept a node's own certificate as the CA, as the default context does.
                context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
                load_trusted(context, self._ca_path)
            else:
                context.load_default_certs()
        except (ssl.SSLError, OSError) as e:
            raise invalid_argument(f"{self._ca or 'certificate'}: {e}") from None
        return context

    def _paths(self) -> list[Path]:
        return self._certificate_paths if self._ca_path is None else [self._ca_path]

    def _reload(self) -> None:
        """Reload the pinned certificates, or raise `InvalidArgument` and keep the old ones."""
        paths = self._certificate_paths
        if all(path.is_file() for path in paths):  # A temporary file or a pipe may be gone by now.
            self._certificates = [der for path in paths for der in _read_certificates(path)]


class ContextCache:
    """One client's TLS contexts. They are replaced after a file of the `Trust` has changed."""

    def __init__(self, trust: Trust) -> None:
        self._trust = trust
        try:
            self._contexts = Reloadable("trusted certificates", trust._paths(), self._load)
        except ConfigError as e:
            raise invalid_argument(str(e)) from None

    def get(self, url: str) -> ssl.SSLContext:
        """Return the context for a new connection to a node."""
        self._contexts.poll(settle=False)
        contexts = self._contexts.value
        if url not in contexts:
            try:
                if len(contexts) >= MAX_CONTEXTS:  # Bound the cache if addresses keep changing.
                    return contexts[""]
                contexts[url] = self._trust.context()
            except InvalidArgument:  # `poll` has logged that the CA file is currently unusable.
                return contexts[""]
        return contexts[url]

    def _load(self) -> dict[str, ssl.SSLContext]:
        """Return a new cache with only the context that any node can share, under the key ""."""
        try:
            self._trust._reload()
            return {"": self._trust.context()}
        except InvalidArgument as e:
            raise ConfigError(str(e)) from None


def trust_from_environment() -> Trust | None:
    """Return the settings in `SECURE_STORE_CERT` or `SECURE_STORE_CA`, or None if neither is set.

    Raises:
        InvalidArgument: Both variables are set, or a file is invalid.
    """
    ca, certificates = (read_variable("secure_store", name) for name in ("ca", "cert"))
    if ca is None and certificates is None:
        return None
    paths = certificates.split(os.pathsep) if certificates else []
    return Trust(ca=ca and os.path.expanduser(ca), cert=list(map(os.path.expanduser, paths)))


def _read_certificates(path: Path) -> list[bytes]:
    """Return all certificates in a PEM file as DER. There are two during a renewal."""
    try:
        text = read(path)
    except (OSError, TextError) as e:
        raise invalid_argument(f"certificate {path}: {getattr(e, 'strerror', None) or e}") from None
    with suppress(ValueError):
        if certificates := [ssl.PEM_cert_to_DER_cert(pem) for pem in _PEM.findall(text)]:
            return certificates
    raise invalid_argument(f"certificate {path}: not a PEM certificate")


def _parse_fingerprint(text: str) -> bytes:
    try:
        digest = bytes.fromhex(text.removeprefix("sha256:").replace(":", ""))
    except ValueError:
        digest = b""
    if len(digest) != 32:
        raise invalid_argument("a pin must be the SHA-256 of a certificate: 64 hex digits")
    return digest
