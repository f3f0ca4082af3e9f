"""Connection options for commands that send requests to a running node.

The token comes from a file, standard input or the environment. It is never an argument, because
arguments are visible to other processes and remain in the shell's history.
"""

import os
import sys
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
lazy import asyncio

import click
import msgspec

from secure_store.cli.common import TOKEN_VARIABLE, expand_path
from secure_store.cli.parsing import Decorator, option_group
from secure_store.vendor.nodekit.config.errors import ConfigError
lazy from secure_store.cli.failures import CommandError
lazy from secure_store.client import NewToken, Refused, SecureClient, SecureError, Unavailable
lazy from secure_store.client.secure_client import parse_node_urls
lazy from secure_store.client.trust import Trust, trust_from_environment
lazy from secure_store.vendor.nodekit.client.credentials import Token, follow_token_file
lazy from secure_store.vendor.nodekit.formats import encoding

DEFAULT_URL = "https://127.0.0.1:8000"
DEFAULT_TIMEOUT_S = 10.0
DEFAULT_CERT = "server.crt"  # The file that a node creates if it is given no certificate.
URL_VARIABLE = "SECURE_STORE_URL"
CERT_VARIABLE = "SECURE_STORE_CERT"
CA_VARIABLE = "SECURE_STORE_CA"


@dataclass(frozen=True)
class ConnectionOptions:
    """The options that specify which nodes to contact and how to authenticate."""

    url: Sequence[str] = ()
    cert: Sequence[str] = ()
    ca: str | None = None
    pin: Sequence[str] = ()
    token_file: str | None = None
    timeout: float = DEFAULT_TIMEOUT_S


def connection_options(
    *, single_node: bool = False, url_option: Decorator | None = None
) -> Decorator:
    """Return a decorator that adds the connection options and passes them as `connection`.

    Args:
        single_node: Whether the help of `--url` describes a command that acts on one node.
        url_option: A replacement for `--url`. The standard option leaves the default and the
            validation to `resolve_urls`, because some admin commands also work without a node.
    """
    url_help = "URL of the node." if single_node else "URL of a node. Repeat it for both nodes."
    standard_url_option = click.option(
        "--url",
        multiple=True,
        metavar="URL",
        help=f"{url_help} Default: ${URL_VARIABLE}, or {DEFAULT_URL}.",
    )
    return option_group(
        "connection",
        ConnectionOptions,
        url_option or standard_url_option,
        click.option(
            "--cert",
            multiple=True,
            type=click.Path(readable=False),  # For tab completion. `resolve_trust` checks the file.
            metavar="FILE",
            help="Trust this PEM certificate. Can be repeated. Without --ca and --pin, the "
            f"default is ${CERT_VARIABLE}, ${CA_VARIABLE} or {DEFAULT_CERT}.",
        ),
        click.option("--ca", metavar="FILE", help="Trust certificates issued by this CA (PEM)."),
        click.option(
            "--pin",
            multiple=True,
            metavar="SHA256",
            help="Trust the certificate with this fingerprint. Can be repeated.",
        ),
        click.option(
            "--token_file",
            metavar="FILE",
            help=f"File that contains the token, or - for stdin. Default: ${TOKEN_VARIABLE}.",
        ),
        click.option(
            "--timeout",
            type=float,
            default=DEFAULT_TIMEOUT_S,
            metavar="SECONDS",
            help="How long to retry. Default: 10.",
        ),
    )


def resolve_urls(connection: ConnectionOptions) -> list[str]:
    """Return the node URLs from `--url`, the environment or the default, in that order."""
    source = "--url" if connection.url else URL_VARIABLE
    text = ",".join(connection.url) if connection.url else os.environ.get(URL_VARIABLE, DEFAULT_URL)
    try:
        return list(parse_node_urls(text))
    except ValueError as e:
        raise ConfigError(f"{source}: {e}") from None


def resolve_single_url(connection: ConnectionOptions) -> str:
    """Return the URL for a command that acts on exactly one node, or raise `ConfigError`."""
    url, *other_urls = resolve_urls(connection)
    if other_urls:
        raise ConfigError(
            "this command acts on one node, but got several nodes: choose one with a single --url"
        )
    return url


def read_token(path: str | None) -> str:
    """Read the token from a file, from standard input (`-`) or from the environment (None).

    Raises:
        ConfigError: The token is missing or malformed.
    """
    if path is None:
        token = os.environ.get(TOKEN_VARIABLE, "")
        missing_message = f"a token is required: use --token_file or set {TOKEN_VARIABLE}"
    else:
        try:
            token = _read_stdin_line() if path == "-" else encoding.read_stripped(expand_path(path))
        except (OSError, ValueError) as e:
            reason = getattr(e, "strerror", None) or e
            # The name is not quoted, because it may be the token itself.
            raise ConfigError(f"--token_file: {reason}") from None
        missing_message = f"--token_file: {path} contains no token"
    token = _unwrap_token(encoding.strip(token))
    if not token:
        raise ConfigError(missing_message)
    if not token.isascii() or not token.isprintable() or " " in token:
        raise ConfigError("the token must consist of printable ASCII characters without spaces")
    return token


def _follow_token(path: str | None) -> Token | None:
    """Return the `token` argument of a client. A file is read again while the command runs."""
    if path is None or path == "-":
        return read_token(path)
    return follow_token_file(expand_path(path), lambda file: read_token(str(file)))


def _unwrap_token(text: str) -> str:
    """Return the token in the JSON that `token create` prints, or else `text` itself."""
    try:
        return msgspec.json.decode(text, type=NewToken).token
    except msgspec.DecodeError, UnicodeError:
        return text


def _read_stdin_line() -> str:
    """Return the first line of standard input. On a terminal, do not wait for end of file."""
    stdin = sys.stdin.buffer
    text = encoding.decode(stdin.readline() if stdin.isatty() else stdin.read())
    return text.partition("\n")[0]


def resolve_trust(connection: ConnectionOptions) -> Trust:
    """Build the trust settings from the options, falling back to the environment."""
    try:
        if not (connection.cert or connection.ca or connection.pin):
            return trust_from_environment() or Trust(cert=DEFAULT_CERT)
        return Trust(
            ca=expand_path(connection.ca) if connection.ca else None,
            cert=[expand_path(path) for path in connection.cert],
            pin=connection.pin,
        )
    except ValueError as e:
        raise ConfigError(f"--cert/--ca/--pin: {e}") from None


def run_with_client[T](
    connection: ConnectionOptions,
    operation: Callable[[SecureClient], Awaitable[T]],
    *,
    needs_token: bool = True,
) -> T:
    """Open a client, run `operation` with it and return the result.

    Raises:
        ConfigError: The options are invalid.
        SecureError: A request failed.
    """
    urls = resolve_urls(connection)
    trust = resolve_trust(connection)
    token = _follow_token(connection.token_file) if needs_token else None
    if not connection.timeout >= 0:
        raise ConfigError(f"--timeout: expected a number of seconds, got {connection.timeout}")

    async def run() -> T:
        async with SecureClient(urls, token, tls=trust, timeout=connection.timeout) as client:
            return await operation(client)

    return asyncio.run(run())


def run_admin_request[T](
    connection: ConnectionOptions,
    operation: Callable[[SecureClient], Awaitable[T]],
    *,
    needs_token: bool = True,
) -> T:
    """Run `operation` with a client, and report a failed request as a `CommandError`."""
    try:
        return run_with_client(connection, operation, needs_token=needs_token)
    except SecureError as e:
        is_definite = not isinstance(e, Refused | Unavailable) or e.definite
        raise CommandError(str(e), "refused" if is_definite else "outcome unknown") from None
