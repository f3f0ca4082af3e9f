"""`mesi-cache`: the service from a shell."""

from __future__ import annotations

import asyncio
import secrets
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TypeVar

import click
import msgspec

from mesi_cache.client import CacheClient, Row
from mesi_cache.errors import CacheError, CacheUnavailable
from mesi_cache.vendor.nodekit.cli import commands, dev_cluster, terminal

T = TypeVar("T")


def _plan(port: int, count: int, folder: Path) -> list[dev_cluster.NodeSpec]:
    every = [f"http://{dev_cluster.HOST}:{port + place}" for place in range(count)]
    names = [f"node{'ABCDEFG'[place]}" for place in range(count)]
    return [
        dev_cluster.NodeSpec(
            name,
            (port + place,),
            (
                f"--id={name}",
                f"--addr={dev_cluster.HOST}:{port + place}",
                f"--peers={','.join(url for url in every if url != every[place])}",
                f"--data_dir={folder / name}",
            ),
        )
        for place, name in enumerate(names)
    ]


main = commands.create_program(
    dev_cluster.ClusterSpec(
        package="mesi_cache",
        plan=_plan,
        example_command="mesi-cache set city Balikpapan && mesi-cache get city",
    ),
    "A cache that several nodes share and that is never stale.",
)


@main.command(short_help="Print the value of a key.")
@commands.url_option(main)
@commands.auth_options(main)
@commands.as_json
@click.argument("key")
def get(url: tuple[str, ...], token: str | None, as_json: bool, key: str) -> None:
    """Print the value of KEY. Exit code 1 if there is none."""
    row = _ask(url, token, lambda cache: cache.rows((key,)))[key]
    if row.definite is not None:
        commands.fail(f"{key}: {row.reason}", commands.EXIT_UNAVAILABLE)
    if not row.value:
        sys.exit(1)
    terminal.print_value(_as_json(row) if as_json else _as_text(row))


@main.command("set", short_help="Write a key.")
@commands.url_option(main)
@commands.auth_options(main)
@commands.as_json
@click.option("--ttl", "ttl_s", type=click.FloatRange(0.001), help="Seconds until it is forgotten.")
@click.argument("key")
@click.argument("value", required=False)
def set_(
    url: tuple[str, ...],
    token: str | None,
    as_json: bool,
    ttl_s: float | None,
    key: str,
    value: str | None,
) -> None:
    """Write VALUE (or the standard input) to KEY. Afterwards no node shows the old one.

    \b
    mesi-cache set city Balikpapan
    mesi-cache set limits --json '{"requests": 100}' --ttl 60"""
    given = commands.parse_value(commands.argument_or_stdin(value, "VALUE"), as_json)
    once = secrets.token_hex(16)
    version = _ask(url, token, lambda cache: cache.set(key, given, ttl=ttl_s, once=once))
    if as_json:
        terminal.print_value({"key": key, "version": version}, always_json=True)


@main.command(short_help="Print the values of keys whenever they change.")
@commands.url_option(main)
@commands.auth_options(main)
@commands.as_json
@click.option(
    "--every",
    "every_s",
    type=click.FloatRange(0.05),
    default=0.5,
    show_default=True,
    help="Seconds between two looks.",
)
@click.argument("keys", nargs=-1, required=True)
def watch(
    url: tuple[str, ...], token: str | None, as_json: bool, every_s: float, keys: tuple[str, ...]
) -> None:
    """Print the values of KEYS, and again whenever they have changed, until Ctrl-C.

    A look at what the node holds costs it next to nothing. Changes between two looks are one."""
    seen: dict[str, int] = {}

    async def look(cache: CacheClient) -> None:
        while True:
            for key, row in (await cache.rows(keys)).items():
                if row.version != seen.get(key) and row.definite is None:
                    seen[key] = row.version
                    line = f"{key}\t{row.version or '-'}\t{_as_text(row)}"
                    terminal.print_value(_as_json(row) if as_json else line)
                    sys.stdout.flush()
            await asyncio.sleep(every_s)

    try:
        _ask(url, token, look)
    except KeyboardInterrupt:
        sys.exit(130)


def _ask(
    urls: tuple[str, ...], token: str | None, work: Callable[[CacheClient], Awaitable[T]]
) -> T:
    async def ask() -> T:
        async with CacheClient(urls, token=token, tls=commands.tls_context()) as cache:
            return await work(cache)

    try:
        return asyncio.run(ask())
    except CacheUnavailable as e:
        commands.fail(f"no node answers: {e}", commands.EXIT_UNAVAILABLE)
    except (CacheError, ValueError) as e:
        commands.fail(f"refused: {e}", 1)


def _as_json(row: Row) -> str:
    return terminal.as_json({"key": row.key, "value": row.value or None, "version": row.version})


def _as_text(row: Row) -> str:
    """A string is itself, everything else JSON."""
    text = bytes(row.value).decode() or "(no value)"
    return msgspec.json.decode(text, type=str) if text.startswith('"') else text
