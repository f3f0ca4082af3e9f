"""`secure-store`: the service from a shell, the operator's commands of `main.py` included."""

from __future__ import annotations

import argparse
import math
import os
import re
import signal
import subprocess
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

import click
import msgspec

from secure_store.cli import remote, script
from secure_store.cli.common import TOKEN_VARIABLE
from secure_store.client import NotFound, Refused, SecureClient, SecureError
from secure_store.client.errors import Unavailable
from secure_store.config import DEFAULT_CERT, ConfigError
from secure_store.vendor.nodekit.cli import commands, dev_cluster, subprocesses, terminal
from secure_store.vendor.nodekit.system import process

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])

DEMO_TOKEN = "token-admin-123"  # noqa: S105 - public; taken on loopback only


def _plan(port: int, count: int, folder: Path) -> list[dev_cluster.NodeSpec]:
    nodes = []
    for place, name in enumerate(("nodeA", "nodeB")[:count]):
        flags = [
            f"--id={name}",
            f"--addr={dev_cluster.HOST}:{port + place}",
            f"--data_dir={folder / name}",
        ]
        if place == 0 and count == 2:
            flags.append(f"--replica=https://{dev_cluster.HOST}:{port + 1}")
        nodes.append(dev_cluster.NodeSpec(name, (port + place,), tuple(flags)))
    return nodes


def _variables(folder: Path) -> dict[str, str]:
    return {remote.CERT_VARIABLE: str(folder / DEFAULT_CERT), TOKEN_VARIABLE: DEMO_TOKEN}


main = commands.create_program(
    dev_cluster.ClusterSpec(
        package="secure_store",
        plan=_plan,
        example_command="secure-store set a/password 's3cret' && secure-store get a/password",
        count=2,
        count_range=(1, 2),
        scheme="https",
        variables=_variables,
    ),
    "A key-value store for secrets, on two nodes.",
)


# --- secrets ----------------------------------------------------------------------------------


def _connection(function: F) -> F:
    """The options by which a node is reached and trusted, as `connection`."""
    options = (
        commands.url_option(main),
        click.option(
            "--cert",
            multiple=True,
            type=click.Path(),
            help="The nodes' certificate (PEM), pinned; many times.  "
            f"[default: the variable {remote.CERT_VARIABLE}, else {DEFAULT_CERT}]",
        ),
        click.option(
            "--ca",
            help="Trust certificates of this authority (PEM) instead.  "
            f"[default: the variable {remote.CA_VARIABLE}]",
        ),
        click.option("--pin", multiple=True, help="SHA-256 of the nodes' certificate, instead."),
        click.option(
            "--token_file",
            help="File that holds the token, - for standard input.  "
            f"[default: the variable {TOKEN_VARIABLE}]",
        ),
        click.option(
            "--timeout",
            type=float,
            default=10.0,
            show_default=True,
            help="Seconds to go on trying.",
        ),
    )
    for option in reversed(options):
        function = option(function)
    return function


def _ask(connection: dict[str, Any], work: Callable[[SecureClient], Awaitable[T]]) -> T:
    """The result of `work`, or the end with a reason."""
    try:
        return remote.connected(argparse.Namespace(**connection), work)
    except (ConfigError, ValueError) as e:  # the second: an argument that is not UTF-8
        commands.fail(str(e), 2)
    except Unavailable as e:
        commands.fail(str(e), commands.EXIT_UNAVAILABLE)
    except SecureError as e:
        commands.fail(remote.explained(e), 1)


def _text(value: msgspec.Raw) -> str:
    """A string as itself, any other value as the JSON that is stored."""
    text = bytes(value)
    return msgspec.json.decode(text, type=str) if text.startswith(b'"') else text.decode()


@main.command(short_help="Print a secret.")
@commands.as_json
@click.argument("key")
@_connection
def get(as_json: bool, key: str, **connection: Any) -> None:
    """Print the value of KEY. Exit code 1 if there is none, or none for this token."""
    entry = _ask(connection, lambda store: store.get_json(key))
    shown = {"key": key, "value": entry.value, "version": entry.version}
    terminal.print_value(shown if as_json else _text(entry.value), always_json=as_json)


@main.command("set", short_help="Write a secret.")
@commands.as_json
@click.option("--ttl", "ttl_s", type=click.FloatRange(0.001), help="Seconds until it is destroyed.")
@click.argument("key")
@click.argument("value", required=False)
@_connection
def set_(
    as_json: bool, ttl_s: float | None, key: str, value: str | None, **connection: Any
) -> None:
    """Write VALUE to KEY. Better than as an argument, which other users of this machine and the
    shell's history see, it comes from the standard input:

    \b
    secure-store set app/password < password.txt"""
    if value is None and sys.stdin.isatty():
        text = click.prompt("Value", hide_input=True)
    else:
        text = commands.argument_or_stdin(value, "VALUE")
    wanted = commands.parse_value(text, as_json)
    if ttl_s is not None and not math.isfinite(ttl_s):
        raise click.UsageError("--ttl: expected a number of seconds")
    ttl_ms = None if ttl_s is None else round(ttl_s * 1000)
    written = _ask(connection, lambda store: store.set(key, wanted, ttl_ms=ttl_ms))
    if as_json:
        terminal.print_value({"key": key, "version": written.version}, always_json=True)
    if written.degraded:
        terminal.echo("secure-store: written on one node only: the replica is away", error=True)


@main.command(
    cls=commands.WrapperCommand, short_help="Run a command with secrets in its environment."
)
@click.option("--env", "named", multiple=True, metavar="NAME=KEY", help="One secret; many times.")
@click.option(
    "--prefix",
    "prefixes",
    multiple=True,
    help="All keys below it: of app/, app/db-password becomes DB_PASSWORD.",
)
@click.argument(
    "words", nargs=-1, required=True, type=click.UNPROCESSED, metavar="[--] COMMAND [ARGUMENT]..."
)
@_connection
def run(
    named: tuple[str, ...], prefixes: tuple[str, ...], words: tuple[str, ...], **connection: Any
) -> None:
    """Run COMMAND with secrets in its environment, and nowhere else: not on a disk, not among its
    arguments. It does not find the token there.

    \b
    secure-store run --env PGPASSWORD=app/db/password -- psql -h db
    secure-store run --prefix app/production/ -- ./server"""
    wanted = [each.partition("=")[::2] for each in named]
    if not all(name and key for name, key in wanted) or not (named or prefixes):
        raise click.UsageError("give --env NAME=KEY or --prefix PREFIX")

    async def read(store: SecureClient) -> dict[str, str]:
        found = {}
        for prefix in prefixes:
            keys: dict[str, str] = {}
            async for key in store.list(prefix):
                name = _variable(key.removeprefix(prefix))
                if not name:
                    raise ConfigError(f"{key} gives no name of a variable: use --env NAME=KEY")
                if keys.setdefault(name, key) != key:
                    raise ConfigError(f"{keys[name]} and {key} would both be {name}")
                with suppress(NotFound):  # deleted meanwhile
                    found[name] = _text((await store.get_json(key)).value)
            if not keys:
                terminal.echo(f"secure-store: this token lists no key below {prefix}", error=True)
        for name, key in wanted:
            try:
                found[name] = _text((await store.get_json(key)).value)
            except Refused as e:
                raise SecureError(f"{key}: {remote.explained(e)}") from None
        return found

    secrets = _ask(connection, read)
    environment = {k: v for k, v in os.environ.items() if k != TOKEN_VARIABLE} | secrets
    try:
        if sys.platform == "win32":
            sys.exit(subprocess.run(words, env=environment, check=False).returncode)  # noqa: S603 - asked for
        for ignored in (signal.SIGPIPE, signal.SIGXFSZ):  # by Python, and so by what it executes
            signal.signal(ignored, signal.SIG_DFL)
        os.execvpe(words[0], words, environment)  # noqa: S606 - the same
    except FileNotFoundError:
        commands.fail(f"{words[0]}: not found", subprocesses.EXIT_NOT_FOUND)
    except (OSError, ValueError) as e:
        commands.fail(f"{words[0]}: {e}", subprocesses.EXIT_CANNOT_RUN)


def _variable(key: str) -> str:
    name = re.sub(r"[^A-Za-z0-9]+", "_", key).strip("_").upper()
    return f"_{name}" if name[:1].isdigit() else name


# --- the operator's commands of main.py -------------------------------------------------------


_OPERATORS = (
    ("audit", "Verify the audit log."),
    ("backup", "Copy all that a node has into one file."),
    ("cert", "Make a self-signed certificate and its key."),
    ("doctor", "Open all that is stored; go through the production checklist."),
    ("key", "Make a master key; rotate keys."),
    ("policy", "Show, change and try policies."),
    ("promote", "Make the replica the primary."),
    ("quarantine", "Show what an old primary had alone."),
    ("restore", "Make a data directory of a backup."),
    ("token", "Make, list and revoke tokens."),
)


def _add_operator(name: str, help: str) -> None:
    @main.command(name, cls=commands.RawArgumentsCommand, add_help_option=False, short_help=help)
    @click.pass_context
    def operate(context: click.Context) -> None:
        process.program = context.find_root().command_path
        sys.exit(script.main([name, *context.args]))


for _name, _help in _OPERATORS:
    _add_operator(_name, _help)
