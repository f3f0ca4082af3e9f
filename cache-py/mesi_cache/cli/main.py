"""The `mesi-cache` command: `get`, `set`, `watch` and the subcommands of every service."""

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


def _plan_dev_cluster(port: int, count: int, directory: Path) -> list[dev_cluster.NodeSpec]:
    """Describe a local development cluster of `count` nodes on consecutive ports."""
    urls = [f"http://{dev_cluster.HOST}:{port + index}" for index in range(count)]
    names = [f"node{'ABCDEFG'[index]}" for index in range(count)]
    return [
        dev_cluster.NodeSpec(
            name,
            (port + index,),
            (
                f"--id={name}",
                f"--addr={dev_cluster.HOST}:{port + index}",
                f"--peers={','.join(url for url in urls if url != urls[index])}",
                f"--data_dir={directory / name}",
            ),
        )
        for index, name in enumerate(names)
    ]


main = commands.create_program(
    dev_cluster.ClusterSpec(
        package="mesi_cache",
        plan=_plan_dev_cluster,
        example_command="mesi-cache set city Balikpapan && mesi-cache get city",
    ),
    "A distributed cache that never returns stale values.",
)


@main.command(short_help="Print the value of a key.")
@commands.url_option(main)
@commands.auth_options(main)
@commands.as_json
@click.argument("key")
def get(url: tuple[str, ...], token: str | None, as_json: bool, key: str) -> None:
    """Print the value of KEY. Exit with status 1 if the key does not exist."""
    row = _run_with_client(url, token, lambda cache: cache.rows((key,)))[key]
    if row.definite is not None:  # The key is unavailable.
        commands.fail(f"{key}: {row.reason}", commands.EXIT_UNAVAILABLE)
    if not row.value:
        sys.exit(1)
    terminal.print_value(_as_json(row) if as_json else _as_text(row))


@main.command("set", short_help="Write a key.")
@commands.url_option(main)
@commands.auth_options(main)
@commands.as_json
@click.option(
    "--ttl", "ttl_s", type=click.FloatRange(0.001), help="Seconds until the value expires."
)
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
    """Write VALUE to KEY. Without VALUE, read it from standard input.

    \b
    mesi-cache set city Balikpapan
    mesi-cache set limits --json '{"requests": 100}' --ttl 60
    """  # noqa: D301 - click's \b marker needs a regular string
    parsed = commands.parse_value(commands.argument_or_stdin(value, "VALUE"), as_json)
    idempotency_key = secrets.token_hex(16)
    version = _run_with_client(
        url, token, lambda cache: cache.set(key, parsed, ttl=ttl_s, once=idempotency_key)
    )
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
    help="Polling interval in seconds.",
)
@click.argument("keys", nargs=-1, required=True)
def watch(
    url: tuple[str, ...], token: str | None, as_json: bool, every_s: float, keys: tuple[str, ...]
) -> None:
    """Print the values of KEYS, and print them again whenever they change, until Ctrl-C.

    The command polls a node, which is cheap while the keys are cached there. If a key changes
    several times between two polls, only the last value is printed.
    """
    versions: dict[str, int] = {}

    async def poll(cache: CacheClient) -> None:
        while True:
            for key, row in (await cache.rows(keys)).items():
                # `definite` is set only for an unavailable key, which the next poll retries.
                if row.version != versions.get(key) and row.definite is None:
                    versions[key] = row.version
                    line = f"{key}\t{row.version or '-'}\t{_as_text(row)}"
                    terminal.print_value(_as_json(row) if as_json else line)
                    sys.stdout.flush()
            await asyncio.sleep(every_s)

    try:
        _run_with_client(url, token, poll)
    except KeyboardInterrupt:
        sys.exit(130)  # The conventional status after Ctrl-C: 128 + SIGINT.


def _run_with_client(
    urls: tuple[str, ...], token: str | None, action: Callable[[CacheClient], Awaitable[T]]
) -> T:
    """Run `action` with a connected client, and exit with a message if it fails."""

    async def run() -> T:
        async with CacheClient(urls, token=token, tls=commands.tls_context()) as cache:
            return await action(cache)

    try:
        return asyncio.run(run())
    except CacheUnavailable as e:
        commands.fail(f"no node is available: {e}", commands.EXIT_UNAVAILABLE)
    except (CacheError, ValueError) as e:
        commands.fail(f"request rejected: {e}", 1)


def _as_json(row: Row) -> str:
    return terminal.as_json({"key": row.key, "value": row.value or None, "version": row.version})


def _as_text(row: Row) -> str:
    """Return a string value without quotes, and any other value as JSON."""
    text = bytes(row.value).decode() or "(no value)"
    return msgspec.json.decode(text, type=str) if text.startswith('"') else text
