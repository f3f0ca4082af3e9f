"""Fetching an issuer's public keys.

Requests go only to the origin that an administrator has configured. Neither a JWT's header, a
redirect nor a discovery document can name another one (RFC 8725, section 3.10).

A proxy only relays the TLS connection, so it can neither replace the keys nor read a bearer token.
Plain HTTP is allowed only on loopback, and never uses the proxy.
"""

import asyncio
import ssl
from typing import Annotated, Any, NamedTuple

import aiohttp
import msgspec
from yarl import URL

from secure_store.core.issuer_proxy import IssuerProxy
from secure_store.node.logins import issuer_keys
from secure_store.node.logins.jwt_entries import IssuerConfig, KeySet
from secure_store.vendor.nodekit.config.addresses import Address
from secure_store.vendor.nodekit.peers.resolver import new_session

FETCH_TIMEOUT_S = 5.0  # For discovery and the keys together.
MAX_DOCUMENT_BYTES = 256 * 1024
MAX_KEYS = 100
DISCOVERY_PATH = "/.well-known/openid-configuration"


class IssuerError(Exception):
    """The issuer's keys cannot be loaded."""


class _Discovery(msgspec.Struct, frozen=True):
    issuer: Annotated[str, msgspec.Meta(max_length=1024)]
    jwks_uri: Annotated[str, msgspec.Meta(max_length=1024)]


class _Jwks(msgspec.Struct, frozen=True):
    keys: Annotated[list[Any], msgspec.Meta(max_length=MAX_KEYS)]


class _Client(NamedTuple):
    """The session and the request settings of one fetch."""

    session: aiohttp.ClientSession
    bearer_token: str  # aiohttp would send a header of the session to the proxy too.
    proxy: IssuerProxy | None


async def load_keys(config: IssuerConfig, proxy: IssuerProxy | None = None) -> KeySet:
    """Return the configured keys, or fetch the issuer's current ones. Raise `IssuerError`."""
    try:
        if config.pem_keys:
            return KeySet(tuple(map(issuer_keys.from_pem, config.pem_keys)))
        async with asyncio.timeout(FETCH_TIMEOUT_S), _open_session(config) as session:
            return await _fetch_keys(_Client(session, config.bearer_token, proxy), config)
    except TimeoutError:
        raise IssuerError(f"the issuer did not respond within {FETCH_TIMEOUT_S:g} s") from None
    except aiohttp.ClientHttpProxyError as e:
        raise IssuerError(
            f"the proxy responded with status {e.status}: check --issuer_proxy, or list the "
            "issuer's host in --issuer_no_proxy"
        ) from None
    except aiohttp.ClientProxyConnectionError as e:
        raise IssuerError(f"--issuer_proxy: {e}") from None
    except aiohttp.ClientResponseError:  # Its message would include the response's bytes.
        raise IssuerError("the issuer's response is not valid HTTP") from None
    except aiohttp.ClientConnectorCertificateError as e:
        raise IssuerError(
            f"the certificate of {e.host} is not trusted, so check the CA setting (such as "
            f"jwks_ca_pem) and the host name: {e.certificate_error}"
        ) from None
    except (aiohttp.ClientError, OSError, ValueError) as e:
        raise IssuerError(" ".join(str(e).split())[:500]) from None


def _open_session(config: IssuerConfig) -> aiohttp.ClientSession:
    context = None
    if config.ca_pem:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # Verifies the host name too.
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        try:
            # A byte order mark or a comment outside the PEM blocks need not be ASCII.
            context.load_verify_locations(cadata=config.ca_pem.encode("ascii", "ignore").decode())
        except ssl.SSLError, ValueError:
            raise IssuerError("the CA setting must contain certificates in PEM format") from None
    headers = {"Accept-Encoding": "identity"}  # Decompression would bypass the size limit.
    return new_session(context, headers=headers, auto_decompress=False)


async def _fetch_keys(client: _Client, config: IssuerConfig) -> KeySet:
    jwks_url, issuer = config.jwks_url, ""
    if not jwks_url:
        discovery = await _discover(client, config.discovery_url)
        jwks_url, issuer = discovery.jwks_uri, discovery.issuer
    usable_keys = issuer_keys.from_jwks((await _get(client, jwks_url, _Jwks)).keys)
    if not usable_keys:
        raise IssuerError(f"{jwks_url!r} has no public key for {', '.join(issuer_keys.ALGORITHMS)}")
    return KeySet(usable_keys, issuer)


async def _discover(client: _Client, url: str) -> _Discovery:
    """Return the issuer's OpenID Connect discovery document, if it describes that issuer."""
    url = url.removesuffix(DISCOVERY_PATH).rstrip("/")
    document = await _get(client, url + DISCOVERY_PATH, _Discovery)
    if document.issuer.rstrip("/") != url or _origin(document.jwks_uri) != _origin(url):
        raise IssuerError(
            f"the discovery document of {url!r} names another issuer or another server. If you "
            f"trust them, configure jwks_url={document.jwks_uri!r} and "
            f"bound_issuer={document.issuer!r} instead"
        )
    return document


def _origin(text: str) -> tuple[str, str | None, int | None]:
    url = URL(text)
    return url.scheme, url.host, url.port


async def _get[T](client: _Client, text: str, document_type: type[T]) -> T:
    url = URL(text)
    if url.user or url.password:
        raise IssuerError("the URL must not contain a user name or a password")
    is_local = url.scheme == "http" and Address(url.host or "", 0).is_loopback
    if not (url.host and (url.scheme == "https" or is_local)):
        raise IssuerError(f"expected an https:// URL, or http:// on loopback, got {text!r}")
    options: dict[str, Any] = {}
    if client.bearer_token:
        options["headers"] = {"Authorization": f"Bearer {client.bearer_token}"}
    if client.proxy is not None and not is_local and client.proxy.serves(url.host):
        options |= {"proxy": client.proxy.url, "proxy_headers": client.proxy.headers}
    body = bytearray()
    async with client.session.get(url, allow_redirects=False, **options) as response:
        if response.status != 200:
            raise IssuerError(f"{url} responded with status {response.status} instead of 200")
        async for chunk in response.content.iter_any():
            body += chunk
            if len(body) > MAX_DOCUMENT_BYTES:
                raise IssuerError(f"{url} sent more than {MAX_DOCUMENT_BYTES} bytes")
    try:
        return msgspec.json.decode(body, type=document_type)
    except (msgspec.DecodeError, RecursionError) as e:
        raise IssuerError(f"{url} sent an unexpected document: {e}") from None
