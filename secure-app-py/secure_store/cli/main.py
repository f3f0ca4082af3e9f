"""The `secure-store` executable: client commands, node commands and admin commands."""

from __future__ import annotations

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
from secure_store.client import NotFound, Refused, SecureClient, SecureError, Unavailable
from secure_store.config import DEFAULT_CERT, ConfigError
from secure_store.vendor.nodekit.cli import commands, dev_cluster, subprocesses, terminal
from secure_store.vendor.nodekit.system import process

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])

DEMO_TOKEN = "token-admin-123"  # noqa: S105 - public, and accepted only on loopback


def _plan_nodes(port: int, count: int, directory: Path) -> list[dev_cluster.NodeSpec]:
    nodes = []
    for index, name in enumerate(("nodeA", "nodeB")[:count]):
        flags = [
            f"--id={name}",
            f"--addr={dev_cluster.HOST}:{port + index}",
            f"--data_dir={directory / name}",
        ]
        if index == 0 and count == 2:
            flags.append(f"--replica=https://{dev_cluster.HOST}:{port + 1}")
        nodes.append(dev_cluster.NodeSpec(name, (port + index,), tuple(flags)))
    return nodes


def _client_environment(directory: Path) -> dict[str, str]:
    return {remote.CERT_VARIABLE: str(directory / DEFAULT_CERT), TOKEN_VARIABLE: DEMO_TOKEN}


main = commands.create_program(
    dev_cluster.ClusterSpec(
        package="secure_store",
        plan=_plan_nodes,
        example_command="secure-store set a/password 's3cret' && secure-store get a/password",
        count=2,
        count_range=(1, 2),
        scheme="https",
        variables=_client_environment,
    ),
    "A replicated key-value store for secrets.",
)


# Client commands


def _connection_options(function: F) -> F:
    """Add the connection options, which the command receives as keyword arguments."""
    options = (
        commands.url_option(main),
        click.option(
            "--cert",
            multiple=True,
            type=click.Path(),
            help="Trust this PEM certificate. Can be repeated.  "
            f"[default: ${remote.CERT_VARIABLE}, or {DEFAULT_CERT}]",
        ),
        click.option(
            "--ca",
            help=f"Trust certificates issued by this CA (PEM).  [default: ${remote.CA_VARIABLE}]",
        ),
        click.option("--pin", multiple=True, help="Trust the certificate with this SHA-256."),
        click.option(
            "--token_file",
            help=f"File that contains the token, or - for stdin.  [default: ${TOKEN_VARIABLE}]",
        ),
        click.option(
            "--timeout",
            type=float,
            default=10.0,
            show_default=True,
            help="How long to retry, in seconds.",
        ),
    )
    for option in reversed(options):
        function = option(function)
    return function


def _run_or_exit(
    connection: dict[str, Any], operation: Callable[[SecureClient], Awaitable[T]]
) -> T:
    """Run `operation` with a client and return its result, or exit with an error message."""
    try:
        return remote.run_with_client(remote.ConnectionOptions(**connection), operation)
    except (ConfigError, ValueError) as e:  # ValueError: an argument is not valid UTF-8.
        commands.fail(str(e), 2)
    except Unavailable as e:
        commands.fail(str(e), commands.EXIT_UNAVAILABLE)
    except SecureError as e:
        commands.fail(remote.describe_error(e), 1)


def _format_value(value: msgspec.Raw) -> str:
    """Return a JSON string without its quotes, and any other value as JSON text."""
    text = bytes(value)
    return msgspec.json.decode(text, type=str) if text.startswith(b'"') else text.decode()


@main.command(short_help="Print a secret.")
@commands.as_json
@click.argument("key")
@_connection_options
def get(as_json: bool, key: str, **connection: Any) -> None:
    """Print the value of KEY. Exit with code 1 if it does not exist or access is denied."""
    entry = _run_or_exit(connection, lambda store: store.get_json(key))
    result = {"key": key, "value": entry.value, "version": entry.version}
    terminal.print_value(result if as_json else _format_value(entry.value), always_json=as_json)


@main.command("set", short_help="Write a secret.")
@commands.as_json
@click.option(
    "--ttl", "ttl_s", type=click.FloatRange(0.001), help="Lifetime of the value, in seconds."
)
@click.argument("key")
@click.argument("value", required=False)
@_connection_options
def set_(
    as_json: bool, ttl_s: float | None, key: str, value: str | None, **connection: Any
) -> None:
    """Write VALUE to KEY.

    Prefer to omit VALUE and pass it on standard input, because arguments are visible to other users
    and remain in the shell's history.

    \b
    secure-store set app/password < password.txt
    """  # noqa: D301 - click needs a real backspace character
    if value is None and sys.stdin.isatty():
        text = click.prompt("Value", hide_input=True)
    else:
        text = commands.argument_or_stdin(value, "VALUE")
    parsed = commands.parse_value(text, as_json)
    if ttl_s is not None and not math.isfinite(ttl_s):
        raise click.UsageError("--ttl: expected a number of seconds")
    ttl_ms = None if ttl_s is None else round(ttl_s * 1000)
    written = _run_or_exit(connection, lambda store: store.set(key, parsed, ttl_ms=ttl_ms))
    if as_json:
        terminal.print_value({"key": key, "version": written.version}, always_json=True)
    if written.degraded:
        terminal.echo(
            "secure-store: written to the primary only: the replica is unreachable", error=True
        )


@main.command(
    cls=commands.WrapperCommand, short_help="Run a command with secrets in its environment."
)
@click.option(
    "--env",
    "assignments",
    multiple=True,
    metavar="NAME=KEY",
    help="Set the variable NAME to the value of KEY. Can be repeated.",
)
@click.option(
    "--prefix",
    "prefixes",
    multiple=True,
    help="Export all keys with this prefix. With app/, app/db-password becomes DB_PASSWORD.",
)
@click.argument(
    "command", nargs=-1, required=True, type=click.UNPROCESSED, metavar="[--] COMMAND [ARGUMENT]..."
)
@_connection_options
def run(
    assignments: tuple[str, ...],
    prefixes: tuple[str, ...],
    command: tuple[str, ...],
    **connection: Any,
) -> None:
    """Run COMMAND with secrets in its environment.

    The secrets are not written to disk or passed as arguments. The token is removed from the
    environment. Put options before COMMAND, because everything after it is passed on unchanged.

    \b
    secure-store run --env PGPASSWORD=app/db/password -- psql -h db
    secure-store run --prefix app/production/ -- ./server
    """  # noqa: D301 - click needs a real backspace character
    name_key_pairs = [assignment.partition("=")[::2] for assignment in assignments]
    if not all(name and key for name, key in name_key_pairs) or not (assignments or prefixes):
        raise click.UsageError("--env NAME=KEY or --prefix PREFIX is required")

    async def read(store: SecureClient) -> dict[str, str]:
        variables = {}
        for prefix in prefixes:
            key_by_name: dict[str, str] = {}
            async for key in store.list(prefix):
                name = _variable_name(key.removeprefix(prefix))
                if not name:
                    raise ConfigError(
                        f"cannot derive a variable name from {key}: use --env NAME=KEY"
                    )
                if key_by_name.setdefault(name, key) != key:
                    raise ConfigError(
                        f"{key_by_name[name]} and {key} both map to the variable {name}"
                    )
                with suppress(NotFound):  # The key was deleted after it was listed.
                    variables[name] = _format_value((await store.get_json(key)).value)
            if not key_by_name:
                terminal.echo(
                    f"secure-store: this token cannot list any key under {prefix}", error=True
                )
        for name, key in name_key_pairs:
            try:
                variables[name] = _format_value((await store.get_json(key)).value)
            except Refused as e:
                raise SecureError(f"{key}: {remote.describe_error(e)}") from None
        return variables

    secrets = _run_or_exit(connection, read)
    environment = {k: v for k, v in os.environ.items() if k != TOKEN_VARIABLE} | secrets
    try:
        if sys.platform == "win32":
            sys.exit(subprocess.run(command, env=environment, check=False).returncode)  # noqa: S603 - the user's command
        # Python ignores these signals, and the command would inherit that.
        for signum in (signal.SIGPIPE, signal.SIGXFSZ):
            signal.signal(signum, signal.SIG_DFL)
        os.execvpe(command[0], command, environment)  # noqa: S606 - the user's command
    except FileNotFoundError:
        commands.fail(f"{command[0]}: not found", subprocesses.EXIT_NOT_FOUND)
    except (OSError, ValueError) as e:
        commands.fail(f"{command[0]}: {e}", subprocesses.EXIT_CANNOT_RUN)


def _variable_name(key: str) -> str:
    name = re.sub(r"[^A-Za-z0-9]+", "_", key).strip("_").upper()
    return f"_{name}" if name[:1].isdigit() else name


# Admin commands. They are registered as stubs that delegate to `script.main`, so that they behave
# exactly as under `main.py` and the client commands need not import them.


_ADMIN_COMMANDS = (
    ("audit", "Verify or archive an audit log."),
    ("backup", "Create or verify a backup."),
    ("cert", "Generate a self-signed certificate and its key."),
    ("doctor", "Check a node's stored data and configuration."),
    ("key", "Generate a master key, or rotate keys."),
    ("policy", "Show, change and test policies."),
    ("promote", "Make a replica the primary."),
    ("quarantine", "Show the writes that were lost in a forced promotion."),
    ("restore", "Restore a data directory from a backup."),
    ("token", "Create, list and revoke tokens."),
)


def _add_admin_command(name: str, help: str) -> None:
    @main.command(name, cls=commands.RawArgumentsCommand, add_help_option=False, short_help=help)
    @click.pass_context
    def delegate(context: click.Context) -> None:
        process.program = context.find_root().command_path
        sys.exit(script.main([name, *context.args]))


for _name, _help in _ADMIN_COMMANDS:
    _add_admin_command(_name, _help)
