"""The command group of `lock-manager`, and the options that its subcommands share."""

from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import Any, NoReturn

import click

from lock_manager.cli.quorums import find_quorums
from lock_manager.vendor.nodekit.cli import commands, dev_cluster, layouts, token_commands
from lock_manager.vendor.nodekit.deployment import init_command
lazy from lock_manager.client import LockClient, LockError, Misconfigured, Unavailable
lazy from lock_manager.vendor.nodekit.client import admin_client
lazy from lock_manager.vendor.nodekit.client.credentials import Token

RAFT_PORT_OFFSET = 50  # In a development cluster, from each node's HTTP port to its Raft port.
MAX_DURATION_S = 365 * 86_400
_SECONDS_PER_UNIT = {"ms": 0.001, "s": 1, "m": 60, "h": 3_600, "d": 86_400}


def _plan_cluster(port: int, count: int, directory: Path) -> list[layouts.NodeSpec]:
    """Return the specs of a local development cluster whose HTTP ports start at `port`."""
    return layouts.plan_lock(port, count, directory, port + RAFT_PORT_OFFSET)


main = commands.create_program(
    dev_cluster.ClusterSpec(
        package="lock_manager",
        plan=_plan_cluster,
        example_command='lock-manager run hello -- echo "running with the lock held"',
    ),
    "A fault-tolerant lock service.",
    find_quorums,
)
init_command.add_to(main)
token_commands.add_to(main)


class Connection:
    """The nodes that a subcommand contacts, and the token that it sends."""

    # A named tuple would evaluate `Token`, and `--help` would then load the client.
    def __init__(self, urls: tuple[str, ...], token: Token | None) -> None:
        self.urls = urls
        self.token = token

    def create_client(self) -> LockClient:
        """Return a client for these nodes. If the settings are invalid, print why and exit."""
        try:
            return LockClient(self.urls, token=self.token, tls=commands.tls_context())
        except ValueError as error:
            commands.fail(str(error), 2)

    def request(self, method: str, path: str, **options: Any) -> Any:
        """Send a request and return the body of the response. If it fails, print why and exit.

        `options` are passed to `admin_client.request`.
        """
        request = admin_client.request(
            self.urls, method, path, token=self.token, tls=commands.tls_context(), **options
        )
        return commands.run_or_exit(request)


def fail_with(action: str, error: LockError) -> NoReturn:
    """Print why the client could not perform `action`, and exit with the corresponding code."""
    reason = (
        commands.describe_misconfiguration(error) if isinstance(error, Misconfigured) else error
    )
    code = commands.EXIT_UNAVAILABLE if isinstance(error, Unavailable) else 1
    commands.fail(f"cannot {action}: {reason}", code)


def connection_options(function: Callable[..., None]) -> Callable[..., None]:
    """Add `--url`, `--token_file` and `--ca` to a subcommand, which receives a `Connection`."""

    @commands.url_option(main)
    @commands.auth_options(main)
    @wraps(function)
    def call(url: tuple[str, ...], token: Token | None, **parameters: Any) -> None:
        function(Connection(url, token), **parameters)

    return call


def duration_type(minimum_s: float = 0.0) -> Callable[[str], float]:
    """Return the type of an option that takes seconds, or a number with a unit such as `5m`."""

    def duration(text: str) -> float:  # click shows this function's name in the help.
        number = text.rstrip("mshd")
        try:
            seconds = float(number) * _SECONDS_PER_UNIT[text[len(number) :] or "s"]
        except ValueError, KeyError:
            message = f"{text!r} is not a duration such as 30, 500ms, 5m, 2h or 1d"
            raise click.BadParameter(message) from None
        if not minimum_s <= seconds <= MAX_DURATION_S:
            raise click.BadParameter(f"{text} is not between {minimum_s:g} s and one year")
        return seconds

    return duration


def check_utf8(_: click.Context, __: click.Parameter, value: str | None) -> str | None:
    """Reject an argument that cannot be sent as JSON. Use this as a click callback."""
    try:
        (value or "").encode()
    except UnicodeEncodeError:
        raise click.BadParameter("must be valid UTF-8") from None
    return value


min_token_option = click.option(
    "--min_fencing_token",
    type=click.IntRange(1, 1 << 62),
    metavar="NUMBER",
    help="Lowest fencing token to issue from now on. It is needed only if a node's clock is or was "
    "wrong. Default: the current Unix time in microseconds.",
)
