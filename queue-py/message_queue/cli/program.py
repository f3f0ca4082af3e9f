"""The `message-queue` command group, and the helpers that its subcommands share."""

import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from math import isfinite
from typing import Any, get_args

import click
import msgspec

from message_queue.vendor.nodekit.cli import commands, dev_cluster, layouts, token_commands
from message_queue.vendor.nodekit.config.rights import Right
from message_queue.vendor.nodekit.deployment import init_command
lazy from message_queue.cli.quorums import find_quorums
lazy from message_queue.client import (
    IncompleteList,
    OutcomeUnknown,
    QueueError,
    QueueInfo,
    Refused,
    TopicInfo,
    Unavailable,
)
lazy from message_queue.client.administration import Administrator
lazy from message_queue.client.errors import InvalidArgument, Misconfigured
lazy from message_queue.vendor.nodekit.cli import terminal
lazy from message_queue.vendor.nodekit.client import admin_client
lazy from message_queue.vendor.nodekit.client.credentials import Token
lazy from message_queue.vendor.nodekit.lifecycle.safe_to_stop import Quorum


def _find_quorums(statuses: Mapping[str, Any]) -> Iterator[Quorum | str]:
    options = click.get_current_context().params
    return find_quorums(call(options["url"], options["token"], "GET", "/ring"), statuses)


main = commands.create_program(
    dev_cluster.ClusterSpec(
        package="message_queue",
        plan=layouts.plan_queue,
        example_command="message-queue send jobs hello && message-queue receive jobs",
    ),
    "A replicated, durable message queue.",
    _find_quorums,
)
init_command.add_to(main)
token_commands.add_to(main, supports_names=True, sqs=True, rights=get_args(Right))


connection_options = commands.combine_options(
    commands.url_option(main), commands.auth_options(main)
)
"""The options that give a subcommand its `url` and `token` parameters."""


yes_option = click.option("--yes", is_flag=True, help="Do not prompt for confirmation.")


class Seconds(click.FloatRange):
    """The type of an option that takes a finite number of seconds."""

    name = "seconds"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the number, or report a usage error."""
        seconds = super().convert(value, param, ctx)
        if not isfinite(seconds):
            self.fail(f"{value} is not a finite number.", param, ctx)
        return seconds


def confirm(question: str, yes: bool) -> None:
    """Exit unless the user confirms a destructive action. Scripts are not prompted."""
    if not yes and sys.stdin.isatty():
        click.confirm(question, abort=True, err=True)


def print_removal(row: Mapping[str, object], as_json: bool) -> None:
    """Print the result of a destructive action."""
    terminal.print_table(list(row), [row], always_json=as_json)


def to_json_line(value: object) -> str:
    """Format a value as one line of JSON, even if it contains `Raw` JSON with line breaks.

    Only whitespace is removed, so numbers and strings stay as their producer wrote them.
    """
    return msgspec.json.format(terminal.as_json(value), indent=-1)


@contextmanager
def exit_on_client_error(context: str = "") -> Iterator[None]:
    """Print an error of the client, prefixed with `context`, and exit with the matching code."""
    try:
        yield
    except Misconfigured as error:
        commands.fail(commands.describe_misconfiguration(error), commands.EXIT_UNAVAILABLE)
    except Unavailable as error:
        commands.fail(f"{context}the cluster is unavailable: {error}", commands.EXIT_UNAVAILABLE)
    except OutcomeUnknown as error:
        commands.fail(f"{context}the outcome is unknown: {error}", commands.EXIT_UNAVAILABLE)
    except Refused as error:
        if isinstance(error, InvalidArgument) and error.is_local:
            commands.fail(f"{context}{error}", 2)
        code = commands.EXIT_UNAVAILABLE if error.status == 503 else 1
        commands.fail(f"{context}the request was rejected: {error}", code)
    except QueueError as error:
        commands.fail(f"{context}{error}", 1)
    except ValueError as error:  # The message names the invalid argument.
        commands.fail(f"{context}{error}", 2)


def administer[T](
    url: tuple[str, ...],
    token: Token | None,
    action: Callable[[Administrator], Awaitable[T]],
    wait_s: float = 0.0,
) -> T:
    """Return the result of `action`, or print the client's error and exit.

    `wait_s` is how long a node may need for each request, in addition to the usual timeout.
    """

    async def run() -> T:
        limits = admin_client.command_limits(admin_client.REQUEST_TIMEOUT_S, wait_s)
        async with admin_client.connect(url, token, commands.tls_context()) as group:
            return await action(Administrator(group, limits))

    with exit_on_client_error():
        return commands.run_or_exit(run())


def call(url: tuple[str, ...], token: Token | None, method: str, path: str, **options: Any) -> Any:
    """Send a request that the client has no method for. Return its decoded response, or exit."""
    with exit_on_client_error():
        return commands.run_or_exit(
            admin_client.request(
                url, method, path, token=token, tls=commands.tls_context(), **options
            )
        )


async def print_list(
    listing: Awaitable[Sequence[QueueInfo | TopicInfo]], print_rows: Callable[[list[Any]], None]
) -> None:
    """Print all queues or topics. If some are missing, print the others and exit with an error."""
    try:
        print_rows([item.raw for item in await listing])
    except IncompleteList as error:
        print_rows([item.raw for item in error.items])
        commands.fail(str(error), commands.EXIT_UNAVAILABLE)


async def find_visible_queue(client: Administrator, queue: str) -> QueueInfo | None:
    """Return a queue's statistics, or None if it does not exist or the token does not cover it."""
    with suppress(Refused):
        return await client.queue(queue)
    return None
