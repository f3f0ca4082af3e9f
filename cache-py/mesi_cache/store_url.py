"""The URL of Redis or of an HTTP origin in `--store`, and the TLS files that it names.

The TLS options have the names that redis-py gives them. There is no option that turns off the
verification of the server's certificate. Errors do not quote the URL, which may contain a password.
"""

import ssl
from collections.abc import Mapping
from importlib.util import find_spec
from typing import NoReturn
from urllib.parse import parse_qsl, unquote_plus, urlsplit

from mesi_cache.vendor.nodekit.config.tls import describe_load_error

_TLS_OPTIONS = ("ssl_ca_certs", "ssl_certfile", "ssl_keyfile")


def check_store_url(url: str) -> None:
    """Raise `ValueError` if the URL is invalid or one of its files cannot be loaded."""
    url, tls_files = split_tls_files(url)
    parts = urlsplit(url)
    try:
        port = parts.port
    except ValueError:
        port = 0  # Not a valid port number, so the check below rejects the URL.
    if not parts.hostname or port == 0 or parts.fragment:
        raise ValueError(f"expected {parts.scheme}://host, optionally with a port and a path")
    tls_options = f"{', '.join(_TLS_OPTIONS)} for TLS"
    if parts.scheme in ("redis", "rediss"):
        if find_spec("redis") is None:
            raise ValueError("Redis requires redis-py: pip install redis")
        if any(name != "prefix" for name, _ in parse_qsl(parts.query, keep_blank_values=True)):
            raise ValueError(f"a Redis URL accepts only the option prefix, and {tls_options}")
        if parts.path.strip("/") and not parts.path.strip("/").isdigit():
            raise ValueError("expected redis://host:port/NUMBER")
    elif parts.query or parts.username is not None:
        raise ValueError(f"an origin's URL accepts no user name, and no options but {tls_options}")
    if tls_files and parts.scheme in ("redis", "http"):
        raise ValueError(f"{', '.join(tls_files)}: use {parts.scheme}s:// to connect with TLS")
    if tls_files:
        create_tls_context(tls_files)


def split_tls_files(url: str) -> tuple[str, dict[str, str]]:
    """Return the URL without its TLS options, and the path that each of those options names.

    The rest of the URL keeps its spelling, because a data directory records it.
    """
    address, _, query = url.partition("?")
    tls_files, other_options = {}, []
    for option in query.split("&"):
        name, _, path = option.partition("=")
        if name in _TLS_OPTIONS:
            tls_files[name] = unquote_plus(path)
        else:
            other_options.append(option)
    return f"{address}?{'&'.join(other_options)}".removesuffix("?"), tls_files


def create_tls_context(tls_files: Mapping[str, str]) -> ssl.SSLContext:
    """Create a context that trusts the system's certificates, and add `tls_files` to it.

    Raises:
        ValueError: A file cannot be loaded.
    """
    ca_certs, certfile, keyfile = map(tls_files.get, _TLS_OPTIONS)
    context = ssl.create_default_context()
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # It rejects a CA from `openssl req -x509`.
    try:
        if ca_certs is not None:
            context.load_verify_locations(ca_certs)
    except OSError as e:
        reason = describe_load_error(e)
        raise ValueError(f"cannot load ssl_ca_certs={ca_certs} as a PEM file: {reason}") from None
    try:
        if certfile is not None:
            context.load_cert_chain(certfile, keyfile, _reject_passphrase)
        elif keyfile is not None:
            raise ValueError("ssl_keyfile needs its certificate in ssl_certfile")
    except OSError as e:
        files = f"ssl_certfile={certfile} and ssl_keyfile={keyfile or '(not set)'}"
        raise ValueError(f"cannot load {files} as PEM files: {describe_load_error(e)}") from None
    return context


def _reject_passphrase() -> NoReturn:
    """Fail on an encrypted key. Without this callback, OpenSSL would prompt on the terminal."""
    raise ValueError("ssl_keyfile is encrypted: decrypt it with `openssl pkey -in KEY -out NEW`")
