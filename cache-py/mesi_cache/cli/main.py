"""The `mesi-cache` command: reads and writes, and the subcommands of every service."""

import shlex
import sys
from collections.abc import Awaitable, Callable
from typing import Any, BinaryIO
lazy import asyncio
lazy import secrets

import click
import msgspec

from mesi_cache.cli import doctor, quorums
from mesi_cache.cli.members import CacheMembers
from mesi_cache.vendor.nodekit.cli import commands, dev_cluster, layouts, token_commands
from mesi_cache.vendor.nodekit.cli.members import group as members
from mesi_cache.vendor.nodekit.deployment import init_command
lazy from mesi_cache.client import CacheClient, Row
lazy from mesi_cache.client.protocol import CANNOT_READ
lazy from mesi_cache.core.stored_form import unwrap_bytes
lazy from mesi_cache.errors import CacheError, CacheUnavailable, Misconfigured
lazy from mesi_cache.vendor.nodekit.cli import terminal
lazy from mesi_cache.vendor.nodekit.client.credentials import Token

TIMEOUT_S = 15.0  # Longer than a request takes with --classroom.


main = commands.create_program(
    dev_cluster.ClusterSpec(
        package="mesi_cache",
        plan=layouts.plan_cache,
        example_command="mesi-cache set city Balikpapan && mesi-cache get city",
    ),
    "A coherent distributed cache.",
    quorums.find_quorums,
    quorums.fetch_nodes,
)
doctor.add_to(main)
members.add_to(main, CacheMembers)
init_command.add_to(main, store_bytes="500000000")
token_commands.add_to(main)


_common_options = commands.combine_options(
    commands.url_option(main), commands.auth_options(main), commands.as_json
)


_write_arguments = commands.combine_options(
    _common_options,
    click.option(
        "--ttl", "ttl_s", type=click.FloatRange(0.001), help="Seconds until the value expires."
    ),
    click.option(
        "--file",
        type=click.File("rb"),
        help="Store the contents of this file as a binary value. Use - for standard input.",
    ),
    click.argument("key"),
    click.argument("value", required=False),
)


def _read_value(value: str | None, file: BinaryIO | None, *, as_json: bool) -> Any:
    if file is None:
        return commands.parse_value(commands.argument_or_stdin(value, "VALUE"), as_json)
    if value is not None:
        raise click.UsageError("Pass either VALUE or --file, not both.")
    return file.read()


def _print_if_json(as_json: bool, **fields: object) -> None:
    if as_json:
        terminal.print_value(fields, always_json=True)


@main.command(short_help="Print the value of a key.")
@_common_options
@click.argument("key")
def get(url: tuple[str, ...], token: Token | None, as_json: bool, key: str) -> None:
    """Print the value of KEY. Exit with status 1 if the key does not exist.

    If the output is redirected, a binary value is written unchanged.
    """
    row = _run_with_client(url, token, lambda cache: cache.rows((key,)))[key]
    if row.definite is not None:  # The key is unavailable.
        commands.fail(f"{key}: {row.reason}", commands.EXIT_UNAVAILABLE)
    if row.error == CANNOT_READ:
        commands.fail(f"{key}: {row.detail}", 1)
    if not row.value:
        sys.exit(1)
    content = unwrap_bytes(bytes(row.value))
    if content is not None and not as_json and not sys.stdout.isatty():
        click.echo(content, nl=False)
    else:
        terminal.print_value(_as_json(row) if as_json else _as_text(row))


@main.command("set", short_help="Write a key.")
@_write_arguments
def set_(
    url: tuple[str, ...],
    token: Token | None,
    as_json: bool,
    ttl_s: float | None,
    file: BinaryIO | None,
    key: str,
    value: str | None,
) -> None:
    """Write VALUE to KEY. Without VALUE, read it from standard input.

    \b
    mesi-cache set city Balikpapan
    mesi-cache set limits --json '{"requests": 100}' --ttl 60
    mesi-cache set logo --file logo.png
    """  # noqa: D301 - click's \b marker needs a regular string
    parsed, request_id = _read_value(value, file, as_json=as_json), secrets.token_hex(16)
    version = _run_with_client(
        url, token, lambda cache: cache.set(key, parsed, ttl=ttl_s, idempotency_key=request_id)
    )
    _print_if_json(as_json, key=key, version=version)


@main.command(short_help="Write a key if it is absent.")
@_write_arguments
def add(
    url: tuple[str, ...],
    token: Token | None,
    as_json: bool,
    ttl_s: float | None,
    file: BinaryIO | None,
    key: str,
    value: str | None,
) -> None:
    """Write VALUE to KEY unless the key exists. Exit with status 1 if it exists."""
    parsed, request_id = _read_value(value, file, as_json=as_json), secrets.token_hex(16)
    was_added = _run_with_client(
        url, token, lambda cache: cache.add(key, parsed, ttl=ttl_s, idempotency_key=request_id)
    )
    _print_if_json(as_json, key=key, added=was_added)
    if not was_added:
        commands.fail(f"{key}: the key exists", 1)


@main.command(short_help="Change when a key expires.")
@_common_options
@click.option(
    "--ttl", "ttl_s", type=click.FloatRange(0.001), help="Seconds until the value expires."
)
@click.option("--forever", is_flag=True, help="Remove the expiry time.")
@click.argument("key")
def touch(
    url: tuple[str, ...],
    token: Token | None,
    as_json: bool,
    ttl_s: float | None,
    forever: bool,
    key: str,
) -> None:
    """Replace the expiry time of KEY. Exit with status 1 if the key does not exist."""
    if forever == (ttl_s is not None):
        raise click.UsageError("Pass either --ttl or --forever.")
    exists = _run_with_client(url, token, lambda cache: cache.touch(key, ttl_s))
    _print_if_json(as_json, key=key, touched=exists)
    if not exists:
        commands.fail(f"{key}: the key does not exist", 1)


@main.command(short_help="Delete keys.")
@_common_options
@click.argument("keys", nargs=-1, required=True)
def delete(url: tuple[str, ...], token: Token | None, as_json: bool, keys: tuple[str, ...]) -> None:
    """Delete KEYS. Keys that do not exist are ignored."""
    deleted = _run_with_client(url, token, lambda cache: cache.delete_many(keys))
    _print_if_json(as_json, deleted=deleted)


@main.command(short_help="Delete all keys, or those with a prefix.")
@_common_options
@click.option("--all", "all_keys", is_flag=True, help="Delete all keys.")
@click.argument("prefix", default="")
def clear(
    url: tuple[str, ...], token: Token | None, as_json: bool, all_keys: bool, prefix: str
) -> None:
    """Delete the keys that start with PREFIX, and print how many there were.

    \b
    mesi-cache clear user:7:
    mesi-cache clear --all
    """  # noqa: D301 - click's \b marker needs a regular string
    if all_keys == bool(prefix):  # An unset shell variable must not delete everything.
        raise click.UsageError("Pass either a non-empty PREFIX or --all.")
    deleted = _run_with_client(url, token, lambda cache: cache.clear(prefix))
    terminal.print_value({"deleted": deleted} if as_json else deleted, always_json=as_json)


@main.command(short_help="Print the values of keys whenever they change.")
@_common_options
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
    url: tuple[str, ...], token: Token | None, as_json: bool, every_s: float, keys: tuple[str, ...]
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


def _run_with_client[T](
    urls: tuple[str, ...], token: Token | None, action: Callable[[CacheClient], Awaitable[T]]
) -> T:
    """Run `action` with a connected client, and exit with a message if it fails."""

    async def run() -> T:
        tls = commands.tls_context()
        async with CacheClient(urls, token=token, tls=tls, timeout=TIMEOUT_S) as cache:
            return await action(cache)

    try:
        return asyncio.run(run())
    except CacheUnavailable as e:
        left = f". These keys may remain: {shlex.join(e.failed_keys)}" if e.failed_keys else ""
        commands.fail(f"no node is available: {e}{left}", commands.EXIT_UNAVAILABLE)
    except Misconfigured as e:
        commands.fail(commands.describe_misconfiguration(e), commands.EXIT_UNAVAILABLE)
    except (CacheError, ValueError) as e:
        commands.fail(f"request rejected: {e}", 1)


def _as_json(row: Row) -> str:
    return terminal.as_json({"key": row.key, "value": row.value or None, "version": row.version})


def _as_text(row: Row) -> str:
    """Return a string value without quotes, and any other value as JSON."""
    if (content := unwrap_bytes(bytes(row.value))) is not None:
        return f"({len(content)} bytes of binary data)"
    text = bytes(row.value).decode() or "(no value)"
    return msgspec.json.decode(text, type=str) if text.startswith('"') else text
