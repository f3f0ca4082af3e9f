"""The commands for single secrets: get, set, list, history, delete, undelete and destroy."""

import math
import re
import sys
from collections.abc import Awaitable, Callable
from typing import Any

import click
import msgspec

from secure_store.cli.common import format_time
from secure_store.cli.program import client_options, exit_on_error, run_or_exit, warn
from secure_store.cli.remote import ConnectionOptions
from secure_store.vendor.nodekit.cli import commands
from secure_store.vendor.nodekit.config.command_line import StrictCommand
from secure_store.vendor.nodekit.config.errors import ConfigError
lazy from secure_store.cli.client import values
lazy from secure_store.client import InvalidArgument, Refused, SecureClient, SecureError, Written
lazy from secure_store.client.binary import decode_binary, encode_binary
lazy from secure_store.core.access.policy import has_irregular_segment
lazy from secure_store.vendor.nodekit.cli import terminal
lazy from secure_store.vendor.nodekit.formats.json_codec import unquote_json

_ASSIGNMENT = re.compile(r"[A-Za-z_][\w.-]*=.")
_version_option = click.option("--version", type=click.IntRange(1), help="Number of the version.")


def _run_on_key[T](
    connection: ConnectionOptions, key: str, operation: Callable[[SecureClient], Awaitable[T]]
) -> T:
    """Call `run_or_exit`, and add the key's name to the message of a rejected request."""

    async def run(store: SecureClient) -> T:
        try:
            return await operation(store)
        except Refused as e:
            if isinstance(e, InvalidArgument) and e.is_local:
                raise
            raise SecureError(f"{key}: {e}") from None

    return run_or_exit(connection, run)


@click.command(cls=StrictCommand, short_help="Print a secret.")
@commands.as_json
@click.option("--field", help="Print only this field of a secret that is a JSON object.")
@_version_option
@click.option(
    "--out", metavar="FILE", help="Write the exact value to this file (mode 0600), not to stdout."
)
@click.argument("key")
@client_options
def get(
    as_json: bool,
    field: str | None,
    version: int | None,
    out: str | None,
    key: str,
    connection: ConnectionOptions,
) -> None:
    """Print the value of KEY. Exit with code 1 if it does not exist or access is denied.

    Text ends with a line break, and a binary value is printed unchanged.
    """
    if as_json and out is not None:
        raise click.UsageError("--json and --out cannot be combined")
    entry = _run_on_key(connection, key, lambda store: store.get_json(key, version=version))
    with exit_on_error():
        value = entry.value if field is None else values.select_field(key, entry.value, field)
        if as_json:
            result = {"key": key, "value": value, "version": entry.version}
            terminal.print_value(result, always_json=True)
        else:
            _output_value(key, value, out)


def _output_value(key: str, value: msgspec.Raw, out: str | None) -> None:
    data = decode_binary(value)
    if out is not None:
        content = unquote_json(value).encode() if data is None else data
        values.write_secret_file(out, content)
    elif data is None:
        text = unquote_json(value)
        # `set` keeps the final line break of several lines, so a second one must not be added.
        terminal.print_value(text.removesuffix("\n") if "\n" in text[:-1] else text)
    elif sys.stdout.isatty():
        raise ConfigError(f"{key} is binary: use --out FILE, or redirect the output")
    else:
        click.echo(data, nl=False)


@click.command("set", cls=StrictCommand, short_help="Write a secret.")
@commands.as_json
@click.option(
    "--ttl", "ttl_s", type=click.FloatRange(0.001), help="Lifetime of the value, in seconds."
)
@click.option("--file", metavar="FILE", help="Store the exact content of this file.")
@click.option("--binary", is_flag=True, help="Store the input as bytes, which need not be text.")
@click.option("--force", is_flag=True, help="Accept a KEY that looks like a mistake.")
@click.argument("key")
@click.argument("value", required=False)
@client_options
def set_(
    as_json: bool,
    ttl_s: float | None,
    file: str | None,
    binary: bool,
    force: bool,
    key: str,
    value: str | None,
    connection: ConnectionOptions,
) -> None:
    """Write VALUE to KEY.

    Prefer to omit VALUE and pass it on standard input, because arguments are visible to other users
    and remain in the shell's history. A single line is stored without its line break. Several lines
    are stored as they are, including the last line break.

    Empty input is rejected, and so is input that is not text unless you pass --binary. A text file
    must be UTF-8. A binary value may have 767 KiB, and is stored as {"$base64": "..."}.

    KEY=VALUE is rejected, and so is a key with an empty or "." segment, such as /app/db. Such a key
    is accepted with --force.

    \b
    secure-store set app/password < password.txt
    secure-store set app/keystore --binary --file keystore.p12
    """  # noqa: D301 - click needs a real backspace character
    if ttl_s is not None and not math.isfinite(ttl_s):
        raise click.UsageError("--ttl: expected a number of seconds")
    if value not in (None, "-") and (file is not None or binary):
        raise click.UsageError("VALUE cannot be combined with --file or --binary")
    if binary and as_json:
        raise click.UsageError("--binary and --json cannot be combined")
    if not force:
        _reject_mistaken_key(key, value if file is None else "")
    with exit_on_error():
        parsed = _read_value(value, file, binary=binary, as_json=as_json)
    ttl_ms = None if ttl_s is None else round(ttl_s * 1000)
    written = _run_on_key(connection, key, lambda store: store.set(key, parsed, ttl_ms=ttl_ms))
    _report_change(key, written, as_json)


def _reject_mistaken_key(key: str, value: str | None) -> None:
    """Exit if a key may contain a secret, which the audit log would record, or has a bad path."""
    name, equals, _ = key.partition("=")
    if equals and (value is None or _ASSIGNMENT.match(value)):
        problem = f"KEY=VALUE is not supported: pass the value of {name} on standard input"
    elif key and has_irregular_segment(key):
        problem = f"the key {key!r} has an empty or '.' segment, which Vault clients cannot read"
    else:
        return
    commands.fail(f"{problem} (--force accepts the key as it is)", 2)


def _read_value(value: str | None, file: str | None, *, binary: bool, as_json: bool) -> Any:
    """Return the value to store, from the argument, the file, a prompt or standard input."""
    if value is not None and value != "-":
        return commands.parse_value(value, as_json)
    if value is None and file is None and not binary and sys.stdin.isatty():
        return commands.parse_value(click.prompt("Value", hide_input=True), as_json)
    data = values.read_file("-" if file is None else file)
    if not data and (binary or file is not None):
        raise ConfigError('the input is empty: to store an empty value, pass "" as VALUE')
    if binary:
        return encode_binary(data)
    if file is None or as_json:
        return commands.parse_value(values.decode_piped_text(data), as_json)
    return values.decode_exact_text(data, file)


@click.command("list", cls=StrictCommand, short_help="List the names of secrets.")
@commands.as_json
@click.argument("prefix", default="")
@client_options
def list_(as_json: bool, prefix: str, connection: ConnectionOptions) -> None:
    """Print the keys that start with PREFIX and that the token may list, one per line."""

    async def print_keys(store: SecureClient) -> None:
        async for key in store.list(prefix):
            terminal.print_value({"key": key} if as_json else key, always_json=as_json)

    run_or_exit(connection, print_keys)


@click.command(cls=StrictCommand, short_help="List the versions of a secret.")
@commands.as_json
@click.argument("key")
@client_options
def history(as_json: bool, key: str, connection: ConnectionOptions) -> None:
    """List the retained versions of KEY, oldest first. `get --version` prints one of them."""
    versions = _run_on_key(connection, key, lambda store: store.history(key))
    rows = versions if as_json else [_describe_version(version) for version in versions]
    terminal.print_table(("version", "created", "expires", "state"), rows, always_json=as_json)


def _describe_version(version: dict[str, Any]) -> dict[str, Any]:
    if version["destroyed"]:
        state = "destroyed"
    elif version["deleted_ms"]:
        state = "deleted"
    else:
        state = "readable" if version["readable"] else "expired"
    return {
        "version": version["version"],
        "created": format_time(version["created_ms"]),
        "expires": format_time(version["expires_ms"]),
        "state": state,
    }


def _report_change(key: str, written: Written, as_json: bool) -> None:
    if as_json:
        terminal.print_value({"key": key, "version": written.version}, always_json=True)
    if written.degraded:
        warn("written to the primary only: the replica is unreachable")


@click.command(cls=StrictCommand, short_help="Delete a secret, so that it can still be restored.")
@commands.as_json
@click.argument("key")
@client_options
def delete(as_json: bool, key: str, connection: ConnectionOptions) -> None:
    """Delete the current version of KEY. `undelete` restores it, and `destroy` removes it."""
    _report_change(key, _run_on_key(connection, key, lambda store: store.delete(key)), as_json)


@click.command(cls=StrictCommand, short_help="Restore a deleted secret.")
@commands.as_json
@_version_option
@click.argument("key")
@client_options
def undelete(as_json: bool, version: int | None, key: str, connection: ConnectionOptions) -> None:
    """Restore a deleted version of KEY, by default the newest."""
    written = _run_on_key(connection, key, lambda store: store.undelete(key, version=version))
    _report_change(key, written, as_json)


@click.command(cls=StrictCommand, short_help="Permanently remove a secret or one of its versions.")
@commands.as_json
@_version_option
@click.argument("key")
@client_options
def destroy(as_json: bool, version: int | None, key: str, connection: ConnectionOptions) -> None:
    """Permanently remove KEY with its whole history, or only the version given by --version.

    Removing the whole key also resets its version numbers.
    """
    written = _run_on_key(connection, key, lambda store: store.destroy(key, version=version))
    _report_change(key, written, as_json)


COMMANDS = (get, set_, list_, history, delete, undelete, destroy)
