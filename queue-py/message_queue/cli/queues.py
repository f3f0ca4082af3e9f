"""The subcommands that list, create, configure, inspect and remove queues."""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import permutations
from typing import Any, get_args

import click
import msgspec
from msgspec import UNSET, UnsetType

from message_queue.cli.program import (
    Seconds,
    administer,
    confirm,
    connection_options,
    find_visible_queue,
    main,
    print_list,
    print_removal,
    to_json_line,
    yes_option,
)
from message_queue.client.options import MessageState
from message_queue.vendor.nodekit.cli import commands
from message_queue.vendor.nodekit.cli.commands import combine_options
lazy from message_queue.client import (
    IncompleteRedrive,
    QueueInfo,
    QueueSettings,
    Redriven,
    Unavailable,
)
lazy from message_queue.client.administration import Administrator, check_message_id
lazy from message_queue.vendor.nodekit.cli import progress, terminal
lazy from message_queue.vendor.nodekit.client.credentials import Token
lazy from message_queue.vendor.nodekit.formats.json_codec import decode_raw_fields, unquote_json

PURGE_WAIT_S = 60.0
"""How long a node may need to remove a large queue's messages."""
MAX_PREVIEW_CHARS = 60
_DETAILS = ("group_id", "consumer", "held_ms", "source", "deliveries", "nack_reason", "sqs_id")
"""The columns that `peek` shows if a message has them."""
_SETTINGS = ("visibility_ms", "max_deliveries", "dead_letter", "retention_ms", "max_length")


@main.command(short_help="List the queues, and explain their backlogs.")
@connection_options
@commands.as_json
@click.argument("queue", required=False)
def queues(url: tuple[str, ...], token: Token | None, as_json: bool, queue: str | None) -> None:
    """List all queues, or only QUEUE, with the evident cause of each backlog.

    ARRIVED, ACKED and FAILED count from the time at which the queue's owner took over. FAILED is
    the number of nacks and expired leases.

    In a queue that was working, messages can wait for 15 seconds before a cause appears. A consumer
    that has crashed counts until its leases expire.

    The exit code is 69 if some queues cannot be listed, because they have no owner.
    """
    counts = ("queue", "ready", "in_flight", "delayed", "dead", "owner")
    activity = ("arrived", "acked", "failed", "consumers", "cause")
    print_rows = partial(terminal.print_table, counts + activity, always_json=as_json)
    if queue is None:
        administer(url, token, lambda client: print_list(client.queues(), print_rows))
    else:
        print_rows([_require_queue(url, token, queue).raw])


def _require_queue(url: tuple[str, ...], token: Token | None, queue: str) -> QueueInfo:
    """Return a queue's statistics. Exit if it does not exist, because the name may be mistyped."""
    return administer(url, token, lambda client: client.queue(queue))


def _setting_option[F: Callable[..., Any]](
    flag: str, value_type: click.ParamType[Any], help: str, *, optional: bool = True
) -> Callable[[F], F]:
    """Return an option whose value is the client's argument with the same name.

    An `optional` setting is disabled by the word `none`.
    """

    def convert(context: click.Context, option: click.Parameter, text: str | None) -> object:
        if text is None:
            return UNSET
        return None if optional and text == "none" else value_type.convert(text, option, context)

    metavar = {"text": "QUEUE", "seconds": "SECONDS"}.get(value_type.name, "COUNT")
    metavar += "|none" if optional else ""
    return click.option(flag, callback=convert, metavar=metavar, help=help)


_settings_options = combine_options(
    _setting_option(
        "--visibility",
        Seconds(0),
        "How long a delivered message is hidden from other consumers. New queues have 30.",
        optional=False,
    ),
    _setting_option(
        "--max-deliveries",
        click.IntRange(1),
        "Deliveries after which a message becomes a dead letter, so that its group continues. New "
        "queues have 5 for a message without a group, and no limit for one with a group.",
    ),
    _setting_option(
        "--dead-letter",
        click.STRING,
        "The queue that receives the dead letters. New queues have QUEUE.dead.",
    ),
    _setting_option("--retention", Seconds(0.001), "Age at which messages are removed."),
    _setting_option(
        "--max-length",
        click.IntRange(1),
        "Number of messages at which the queue rejects new ones.",
    ),
)


def _print_settings(
    queue: str, settings: QueueSettings, changes: dict[str, Any], as_json: bool
) -> None:
    """Print a queue's settings, and warn if a changed one has no effect without another."""
    row = {"queue": queue, **settings.raw}
    flags = {"max_deliveries": "--max-deliveries", "dead_letter": "--dead-letter"}
    for name, other in permutations(flags):
        if changes[name] not in (None, UNSET) and row[other] is None:
            warning = f"warning: {flags[name]} has no effect until {flags[other]} is set too"
            terminal.echo(warning, error=True)
    columns = [name for name in ("queue", *_SETTINGS, "max_deliveries_chosen") if name in row]
    terminal.print_table(columns, [row], always_json=as_json)


@main.command(short_help="Create a queue.")
@connection_options
@commands.as_json
@_settings_options
@click.argument("queue")
def create(
    url: tuple[str, ...], token: Token | None, as_json: bool, queue: str, **changes: Any
) -> None:
    """Create QUEUE and print its settings.

    If the queue exists, it receives the given settings and keeps the others and its messages.

    \b
    message-queue create jobs --visibility 120 --max-deliveries 3
    """  # noqa: D301 - click's \b marker needs a regular string
    settings = administer(url, token, lambda client: client.create_queue(queue, **changes))
    _print_settings(queue, settings, changes, as_json)


@main.command(short_help="Change or show the settings of a queue.")
@connection_options
@commands.as_json
@_settings_options
@click.argument("queue")
def configure(
    url: tuple[str, ...], token: Token | None, as_json: bool, queue: str, **changes: Any
) -> None:
    """Change the given settings of QUEUE, which must exist, and print all its settings.

    \b
    message-queue configure jobs --retention 86400 --max-length none
    """  # noqa: D301 - click's \b marker needs a regular string
    settings = administer(url, token, lambda client: client.configure(queue, **changes))
    _print_settings(queue, settings, changes, as_json)


@main.command(short_help="Show messages without receiving them.")
@connection_options
@commands.as_json
@click.option(
    "--max",
    "count",
    type=click.IntRange(1, 1000),
    default=10,
    show_default=True,
    help="Maximum number of messages to show.",
)
@click.option(
    "--state",
    type=click.Choice(get_args(MessageState)),
    default="ready",
    show_default=True,
    help="Which messages to show.",
)
@click.argument("queue")
def peek(
    url: tuple[str, ...],
    token: Token | None,
    as_json: bool,
    count: int,
    state: MessageState,
    queue: str,
) -> None:
    """Show the next messages of QUEUE, which stay in the queue.

    An in-flight message shows its consumer and how long that consumer has held it. A failed
    message shows the reason of its last nack. The table shortens long bodies. Use --json for whole
    messages with their headers.

    The Python client appears with its host name and process ID. Any other consumer appears with its
    IP address, unless it sends a name in the header X-Consumer.
    """
    _require_queue(url, token, queue)
    page = administer(url, token, lambda client: client.peek(queue, max=count, state=state))
    messages = [decode_raw_fields(message.json) for message in page]
    if as_json:
        for message in messages:
            terminal.print_value(to_json_line(message))
    else:
        details = [name for name in _DETAILS if any(name in message for message in messages)]
        rows = [{name: _preview(name, raw) for name, raw in row.items()} for row in messages]
        terminal.print_table(("id", "attempt", "enqueued_at", "body", *details), rows)
    if omitted := page.omitted:
        limit = "--max" if len(messages) == count else "the size of a response"
        summary = f"Showing {len(messages):,} of {len(messages) + omitted:,} messages"
        terminal.echo(f"{summary}, limited by {limit}.", error=True)


def _preview(name: str, value: msgspec.Raw) -> str:
    """Return a message's field as the text of a table cell."""
    text = unquote_json(to_json_line(value).encode())
    is_too_long = name == "body" and len(text) > MAX_PREVIEW_CHARS
    return text[:MAX_PREVIEW_CHARS] + "..." if is_too_long else text


def _check_id(
    _context: click.Context, _option: click.Parameter, ids: Sequence[str]
) -> str | UnsetType:
    """Return the only ID, if any. Without `multiple`, click would silently keep the last one."""
    if len(ids) > 1:
        raise click.BadParameter(f"It was given {len(ids)} times. Run one command for each ID.")
    try:
        return check_message_id(ids[0]) if ids else UNSET
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def _describe_content(info: QueueInfo) -> str:
    """Describe everything that a purge or a deletion removes, as the dashboard does."""
    pending = info.raw.get("pending")
    total = f"at least {info.messages:,}" if pending is None else f"{info.messages + pending:,}"
    copies = "an unknown number" if pending is None else f"{pending:,}"
    return (
        f"{total} in total: {info.ready:,} ready, {info.in_flight:,} in flight, "
        f"{info.delayed:,} delayed and {copies} pending in topics"
    )


@main.command(short_help="Remove all messages of a queue, or one.")
@connection_options
@commands.as_json
@yes_option
@click.option(
    "--id",
    "message_id",
    multiple=True,
    callback=_check_id,
    metavar="ID",
    help="Remove only this message. Take the ID from the first column of 'peek QUEUE'.",
)
@click.argument("queue")
def purge(
    url: tuple[str, ...],
    token: Token | None,
    as_json: bool,
    yes: bool,
    message_id: str | UnsetType,
    queue: str,
) -> None:
    """Remove all messages of QUEUE, and print their number.

    This includes delayed and leased messages, and the pending copies that topics keep for QUEUE.
    Its dead letters remain.

    With --id, the command fails if a consumer holds that message.
    """
    content, name = _describe_content(_require_queue(url, token, queue)), terminal.escape(queue)
    if message_id is UNSET:
        confirm(f"Remove all messages of {name} ({content})?", yes)
    else:
        confirm(f"Remove message {message_id} of {name}?", yes)
    count = administer(url, token, lambda client: client.purge(queue, message_id), PURGE_WAIT_S)
    print_removal({"queue": queue, "status": "purged", "messages": count}, as_json)


@main.command(short_help="Delete a queue with its messages.")
@connection_options
@commands.as_json
@yes_option
@click.argument("queue")
def delete(url: tuple[str, ...], token: Token | None, as_json: bool, yes: bool, queue: str) -> None:
    """Delete QUEUE with its messages and settings, and print the number of messages.

    This includes the pending copies that topics keep for QUEUE. Its dead-letter queue and its
    subscriptions to topics remain.
    """
    content = _describe_content(_require_queue(url, token, queue))
    confirm(f"Delete {terminal.escape(queue)} with all its messages ({content})?", yes)
    count = administer(url, token, lambda client: client.delete_queue(queue), PURGE_WAIT_S)
    print_removal({"queue": queue, "status": "deleted", "messages": count}, as_json)


@main.command(short_help="Move dead letters back to their queue.")
@connection_options
@commands.as_json
@click.option(
    "--id",
    "message_id",
    multiple=True,
    callback=_check_id,
    metavar="ID",
    help="Move only this dead letter. Take the ID from the first column of 'peek QUEUE.dead'.",
)
@click.option("--max", "limit", type=click.IntRange(1), help="Maximum number of messages to move.")
@click.argument("queue")
def redrive(
    url: tuple[str, ...],
    token: Token | None,
    as_json: bool,
    message_id: str | UnsetType,
    limit: int | None,
    queue: str,
) -> None:
    """Move the dead letters of QUEUE back to it, and print how many were moved.

    The messages get new IDs. Dead letters from other queues stay where they are, and count as
    remaining. If QUEUE is itself a dead-letter queue, each message returns to its own source. A
    dead-letter queue runs one redrive at a time. A redrive that has skipped 10,000 messages ends
    with the status "incomplete", and the command fails.

    With --id, the message moves even if earlier dead letters of its group remain. The command fails
    if a consumer holds that message. The SQS ID of a message is not accepted.

    If neither QUEUE nor its dead-letter queue exists, the command prints a warning and exits with
    0, because a restart forgets empty queues without settings. With --id, it fails.

    The command waits until the redrive has ended or has moved nothing for 5 seconds. The status
    "redriving" means that the command has not seen the end, and its exit code is then 1. The
    redrive continues in the cluster even if this command exits.
    """
    if message_id is not UNSET and limit is not None:
        raise click.UsageError("--id moves one message, so it cannot be combined with --max.")

    async def run(client: Administrator) -> None:
        try:
            with progress.bar("Redriving") as client.on_progress:
                result = await client.redrive(queue, id=message_id, max=limit)
        except IncompleteRedrive as error:
            _print_redrive(error.result, as_json)
            is_outage = isinstance(error.__cause__, Unavailable)
            commands.fail(str(error), commands.EXIT_UNAVAILABLE if is_outage else 1)
        if not (
            result.moved
            or result.remaining
            or await find_visible_queue(client, result.dead_letter)
            or await find_visible_queue(client, queue)
        ):
            # This must not be an error. A restart or a change of owner forgets a drained queue
            # without settings, which then looks like a mistyped name. Scheduled redrives of such
            # queues must succeed. With --id, the request above has already failed.
            warning = (
                f"warning: no such queue: {terminal.escape(queue)}. The name is mistyped, or the "
                "queue is empty and has no settings."
            )
            terminal.echo(warning, error=True)
        _print_redrive(result, as_json)

    administer(url, token, run)


def _print_redrive(result: Redriven, as_json: bool) -> None:
    row = {
        "status": result.status,
        "queue": result.dead_letter,
        "messages": result.moved,
        "remaining": result.remaining,
        "moved": result.moved,
    }
    terminal.print_table(("queue", "remaining", "moved", "status"), [row], always_json=as_json)
