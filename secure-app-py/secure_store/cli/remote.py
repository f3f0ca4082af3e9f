"""How a command speaks to a running node: where, trusted by what, and with which token.

The token comes from a file, standard input or the environment, never from an argument: arguments
are seen by every process on the machine and stay in the shell's history.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
from collections.abc import Awaitable, Callable
from typing import TypeVar

from secure_store.cli.terminal import TOKEN_VARIABLE, Failed, given_path
from secure_store.client import SecureClient, SecureError
from secure_store.client.trust import Trust, TrustError
from secure_store.config import DEFAULT_CERT, ConfigError, https_url
from secure_store.vendor.nodekit.formats import encoding

T = TypeVar("T")
DEFAULT_URL = "https://127.0.0.1:8000"
URL_VARIABLE, CERT_VARIABLE, CA_VARIABLE = (f"SECURE_STORE_{n}" for n in ("URL", "CERT", "CA"))


def add_connection(p: argparse.ArgumentParser, *, one_node: bool = False) -> None:
    """The flags of every command that asks a running node."""
    group = p.add_argument_group("connection")
    which = "the node" if one_node else "a node; many times, the primary is found among them"
    group.add_argument(
        "--url",
        action="append",
        default=[],
        help=f"https://host:port of {which} (default: the variable {URL_VARIABLE}, "
        f"else {DEFAULT_URL})",
    )
    group.add_argument(
        "--cert",
        action="append",
        default=[],
        help="the nodes' certificate (PEM), pinned; many times "
        f"(without --ca and --pin the default is the variable {CERT_VARIABLE} or "
        f"{CA_VARIABLE}, else {DEFAULT_CERT})",
    )
    group.add_argument("--ca", help="trust certificates of this authority (PEM) instead")
    group.add_argument(
        "--pin",
        action="append",
        default=[],
        help="SHA-256 of the nodes' certificate, instead; many times",
    )
    group.add_argument(
        "--token_file",
        help="file that holds the token, - for standard input "
        f"(default: the variable {TOKEN_VARIABLE})",
    )
    group.add_argument(
        "--timeout", type=float, default=10.0, help="seconds to go on trying (default 10)"
    )


def urls_of(args: argparse.Namespace) -> list[str]:
    if args.url:
        return [https_url(url, "--url") for url in args.url]
    named = os.environ.get(URL_VARIABLE, "").replace(",", " ").split()
    return [https_url(url, URL_VARIABLE) for url in named] or [DEFAULT_URL]


def url_of(args: argparse.Namespace) -> str:
    """For a command that is about one node; raises ConfigError."""
    *others, url = urls_of(args)
    if others and not args.url:
        raise ConfigError(f"{URL_VARIABLE} names several nodes: say by --url which one is meant")
    return url


def read_token(path: str | None) -> str:
    """The token for a command; raises ConfigError."""
    if path is None:
        token = os.environ.get(TOKEN_VARIABLE, "")
        missing = f"a token is needed: --token_file, or the variable {TOKEN_VARIABLE}"
    else:
        try:
            token = _from_stdin() if path == "-" else encoding.read_word(given_path(path))
        except (OSError, ValueError) as e:
            raise ConfigError(
                f"--token_file: {path}: {getattr(e, 'strerror', None) or e}"
            ) from None
        missing = f"--token_file: {path} holds no token"
    token = encoding.strip(token)
    if not token:
        raise ConfigError(missing)
    if not token.isascii() or not token.isprintable() or " " in token:
        raise ConfigError("the token holds characters that no token has")
    return token


def _from_stdin() -> str:
    """Its first line; who types it ends it by Enter."""
    stdin = sys.stdin.buffer
    typed = encoding.decode(stdin.readline() if stdin.isatty() else stdin.read())
    return typed.partition("\n")[0]


def trust_of(args: argparse.Namespace) -> Trust:
    certificates, ca = args.cert, args.ca
    if not (certificates or ca or args.pin):
        ca, named = os.environ.get(CA_VARIABLE), os.environ.get(CERT_VARIABLE)
        certificates = named.split(os.pathsep) if named else [] if ca else [DEFAULT_CERT]
    try:
        ca = given_path(ca) if ca else None
        return Trust(ca=ca, cert=[given_path(each) for each in certificates], pin=args.pin)
    except TrustError as e:
        raise ConfigError(f"--cert/--ca/--pin: {e}") from None


def connected(args: argparse.Namespace, work: Callable[[SecureClient], Awaitable[T]]) -> T:
    """Connect and do `work`. Raises SecureError, or ConfigError for a mistake in the arguments."""
    urls, trust, token = urls_of(args), trust_of(args), read_token(args.token_file)

    async def done() -> T:
        async with SecureClient(urls, token, trust=trust, persist_s=args.timeout) as client:
            return await work(client)

    return asyncio.run(done())


def ask(args: argparse.Namespace, work: Callable[[SecureClient], Awaitable[T]]) -> T:
    """The same for an operator's command: raises Failed if the nodes refuse or do not answer."""
    try:
        return connected(args, work)
    except SecureError as e:
        raise Failed(explained(e), "refused") from None


def explained(error: SecureError) -> str:
    """With the node's detail, if it gave one."""
    detail = getattr(error, "body", {}).get("detail")
    return f"{error} ({detail})" if detail else str(error)
