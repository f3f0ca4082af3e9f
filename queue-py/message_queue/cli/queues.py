"""The subcommands that list, create, configure, inspect and remove queues."""

import time
from collections.abc import Callable, Sequence
from functools import partial
from itertools import permutations
from typing import Any

import click
import msgspec

from message_queue.cli.program import (
    POLL_INTERVAL_S,
    Seconds,
    call,
    confirm,
    connection_options,
    find_queue,
    main,
    path_of,
    print_list,
    to_json_line,
    yes_option,
)
from message_queue.core.ids import parse_id
from message_queue.vendor.nodekit.cli import commands, progress, terminal
from message_queue.vendor.nodekit.cli.commands import combine_options
from message_queue.vendor.nodekit.client.arguments import to_milliseconds
from message_queue.vendor.nodekit.client.credentials import Token
from message_queue.vendor.nodekit.formats.json_codec import unquote_json

REDRIVE_STALL_S = 5.0
PURGE_WAIT_S = 60.0
"""How long a node may need to remove a large queue's messages."""
MAX_PREVIEW_CHARS = 60
_DETAILS = ("group_id", "consumer", "held_ms", "source", "deliveries", "nack_reason", "sqs_id")
"""The columns that `peek` shows if a message has them."""
_SETTINGS = ("visibility_ms", "max_deliveries", "dead_letter", "retention_ms", "max_length")


class _Peeked(msgspec.Struct):
    """The response to a peek. The fields of its messages stay JSON text, so that none changes."""

    messages: list[dict[str, msgspec.Raw]]
    omitted: int = 0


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
        print_list(url, token, "queues", print_rows)
    else:
        print_rows([call(url, token, "GET", path_of("queues", queue))])


def _setting_option[F: Callable[..., Any]](
    flag: str, setting: str, value_type: click.ParamType[Any], help: str, *, optional: bool = True
) -> Callable[[F], F]:
    """Return an option whose value is the change `{setting: value}`, or `{}` if it is omitted.

    An `optional` setting is disabled by the word `none`.
    """

    def convert(context: click.Context, option: click.Parameter, text: str | None) -> object:
        if text is None:
            return {}
        if optional and text == "none":
            return {setting: None}
        value = value_type.convert(text, option, context)
        return {setting: to_milliseconds(value, flag) if setting.endswith("_ms") else value}

    metavar = {"text": "QUEUE", "seconds": "SECONDS"}.get(value_type.name, "COUNT")
    metavar += "|none" if optional else ""
    return click.option(flag, setting, callback=convert, metavar=metavar, help=help)


_settings_options = combine_options(
    _setting_option(
        "--visibility",
        "visibility_ms",
        Seconds(0),
        "How long a delivered message is hidden from other consumers. New queues have 30.",
        optional=False,
    ),
    _setting_option(
        "--max-deliveries",
        "max_deliveries",
        click.IntRange(1),
        "Deliveries after which a message becomes a dead letter, so that its group continues. New "
        "queues have 5 for a message without a group, and no limit for one with a group.",
    ),
    _setting_option(
        "--dead-letter",
        "dead_letter",
        click.STRING,
        "The queue that receives the dead letters. New queues have QUEUE.dead.",
    ),
    _setting_option(
        "--retention", "retention_ms", Seconds(0.001), "Age at which messages are removed."
    ),
    _setting_option(
        "--max-length",
        "max_length",
        click.IntRange(1),
        "Number of messages at which the queue rejects new ones.",
    ),
)


def _merge_changes(options: dict[str, dict[str, object]]) -> dict[str, object]:
    return {name: value for change in options.values() for name, value in change.items()}


def _change_settings(
    url: tuple[str, ...], token: Token | None, queue: str, changes: dict[str, object]
) -> dict[str, Any]:
    """Store settings, and warn if one of them has no effect without another."""
    response: dict[str, Any] = call(url, token, "PUT", path_of("queues", queue), body=changes)
    flags = {"max_deliveries": "--max-deliveries", "dead_letter": "--dead-letter"}
    for name, other in permutations(flags):
        if changes.get(name) is not None and response["settings"][other] is None:
            warning = f"warning: {flags[name]} has no effect until {flags[other]} is set too"
            terminal.echo(warning, error=True)
    return response


def _print_settings(response: dict[str, Any], as_json: bool) -> None:
    row = {"queue": response["queue"], **response["settings"]}
    columns = [name for name in ("queue", *_SETTINGS, "max_deliveries_chosen") if name in row]
    terminal.print_table(columns, [row], always_json=as_json)


@main.command(short_help="Create a queue.")
@connection_options
@commands.as_json
@_settings_options
@click.argument("queue")
def create(
    url: tuple[str, ...], token: Token | None, as_json: bool, queue: str, **options: Any
) -> None:
    """Create QUEUE and print its settings.

    If the queue exists, it receives the given settings and keeps the others and its messages.

    \b
    message-queue create jobs --visibility 120 --max-deliveries 3
    """  # noqa: D301 - click's \b marker needs a regular string
    changes = _merge_changes(options)
    _print_settings(_change_settings(url, token, queue, changes), as_json)


@main.command(short_help="Change or show the settings of a queue.")
@connection_options
@commands.as_json
@_settings_options
@click.argument("queue")
def configure(
    url: tuple[str, ...], token: Token | None, as_json: bool, queue: str, **options: Any
) -> None:
    """Change the given settings of QUEUE, which must exist, and print all its settings.

    \b
    message-queue configure jobs --retention 86400 --max-length none
    """  # noqa: D301 - click's \b marker needs a regular string
    response = call(url, token, "GET", path_of("queues", queue))
    if changes := _merge_changes(options):
        response = _change_settings(url, token, queue, changes)
    _print_settings(response, as_json)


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
    type=click.Choice(("ready", "in_flight", "delayed")),
    default="ready",
    show_default=True,
    help="Which messages to show.",
)
@click.argument("queue")
def peek(
    url: tuple[str, ...], token: Token | None, as_json: bool, count: int, state: str, queue: str
) -> None:
    """Show the next messages of QUEUE, which stay in the queue.

    An in-flight message shows its consumer and how long that consumer has held it. A failed
    message shows the reason of its last nack. The table shortens long bodies. Use --json for whole
    messages with their headers.

    The Python client appears with its host name and process ID. Any other consumer appears with its
    IP address, unless it sends a name in the header X-Consumer.
    """
    call(url, token, "GET", path_of("queues", queue))  # Report a mistyped name.
    query = {"max": str(count), "state": state}
    path = path_of("queues", queue, "peek")
    page = call(url, token, "GET", path, query=query, decode=msgspec.json.Decoder(_Peeked).decode)
    messages = page.messages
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


def _check_id(_context: click.Context, _option: click.Parameter, ids: Sequence[str]) -> str | None:
    """Return the only ID, if any. Without `multiple`, click would silently keep the last one."""
    if len(ids) > 1:
        raise click.BadParameter(f"It was given {len(ids)} times. Run one command for each ID.")
    # In a URL, a malformed ID such as "" or ".." could address the whole queue.
    if ids and parse_id(ids[0]) is None:
        raise click.BadParameter(f"{ids[0]!r} is not a message ID. Use an ID that peek shows.")
    return ids[0] if ids else None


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
    message_id: str | None,
    queue: str,
) -> None:
    """Remove all messages of QUEUE, including delayed and leased ones, and print their number.

    With --id, the command fails if a consumer holds that message.
    """
    call(url, token, "GET", path_of("queues", queue))  # Report a mistyped name.
    subject = "all messages" if message_id is None else f"message {message_id}"
    confirm(f"Remove {subject} of {terminal.escape(queue)}?", yes)
    path = path_of("queues", queue, "messages") + (
        "" if message_id is None else path_of(message_id)
    )
    response = call(url, token, "DELETE", path, wait_s=PURGE_WAIT_S)
    terminal.print_table(("queue", "status", "messages"), [response], always_json=as_json)


@main.command(short_help="Delete a queue with its messages.")
@connection_options
@commands.as_json
@yes_option
@click.argument("queue")
def delete(url: tuple[str, ...], token: Token | None, as_json: bool, yes: bool, queue: str) -> None:
    """Delete QUEUE with its messages and settings, and print the number of messages.

    Its dead-letter queue and its subscriptions to topics remain.
    """
    path = path_of("queues", queue)
    call(url, token, "GET", path)  # Report a mistyped name.
    confirm(f"Delete {terminal.escape(queue)} with all its messages?", yes)
    response = call(url, token, "DELETE", path, wait_s=PURGE_WAIT_S)
    terminal.print_table(("queue", "status", "messages"), [response], always_json=as_json)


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
    message_id: str | None,
    limit: int | None,
    queue: str,
) -> None:
    """Move the dead letters of QUEUE back to it, and print how many were moved.

    Dead letters from other queues stay where they are, and count as remaining. If QUEUE is itself a
    dead-letter queue, each message returns to its own source. A dead-letter queue runs one redrive
    at a time. A redrive that has skipped 10,000 messages ends with the status "incomplete", and the
    command fails.

    With --id, the message moves even if earlier dead letters of its group remain. The command fails
    if a consumer holds that message. The SQS ID of a message is not accepted.

    If neither QUEUE nor its dead-letter queue exists, the command prints a warning and exits with
    0, because a restart forgets empty queues without settings. With --id, it fails.

    The command waits until the redrive has ended or has moved nothing for 5 seconds. The status
    "redriving" means that the command has not seen the end, and its exit code is then 1. The
    redrive continues in the cluster even if this command exits.
    """
    if message_id is not None and limit is not None:
        raise click.UsageError("--id moves one message, so it cannot be combined with --max.")
    body = {"max": limit} if message_id is None else {"id": message_id}
    row = call(url, token, "POST", path_of("queues", queue, "redrive"), body=body)
    total = row["remaining"] + row["messages"]
    expected = 1 if message_id else min(total, limit or total)
    names = (row["queue"], queue)
    if not total and not any(commands.run_or_exit(find_queue(url, token, name)) for name in names):
        # This must not be an error. A restart or a change of owner forgets a drained queue without
        # settings, which then looks like a mistyped name. Scheduled redrives of such queues succeed
        # in release 0.6.0, and must keep doing so. With --id, the request above has already failed.
        warning = (
            f"warning: no such queue: {terminal.escape(queue)}. The name is mistyped, or the queue "
            "is empty and has no settings."
        )
        terminal.echo(warning, error=True)
    last_progress_s = time.monotonic()
    with progress.bar("Redriving") as update_progress:
        while row["status"] == "redriving" and time.monotonic() < last_progress_s + REDRIVE_STALL_S:
            update_progress(row["messages"], expected)
            time.sleep(POLL_INTERVAL_S)
            stats = call(url, token, "GET", path_of("queues", row["queue"]))
            remaining = stats["ready"] + stats["in_flight"] + stats["delayed"]
            # An owner reports no progress if it took over after the redrive's end.
            moved = max(row["messages"], total - remaining)
            update = stats.get("redrive") or {
                "status": "redriving" if remaining and moved < expected else "redriven",
                "messages": moved,
            }
            if update["messages"] > row["messages"]:
                last_progress_s = time.monotonic()
            row |= {**update, "remaining": remaining}
    terminal.print_table(
        ("queue", "remaining", "moved", "status"),
        [row | {"moved": row["messages"]}],
        always_json=as_json,
    )
    if row["status"] == "redriving":
        raise click.ClickException(
            f"The redrive has moved nothing for {REDRIVE_STALL_S:g} s, for example because the "
            f"target queue is full. Messages remaining in {terminal.escape(row['queue'])}: "
            f"{row['remaining']}. The redrive continues in the cluster."
        )
    if row["status"] == "incomplete":
        raise click.ClickException(
            "Some dead letters may remain, because the redrive had to skip too many other messages "
            f"in {terminal.escape(row['queue'])}. Redrive or remove those first, or use --id."
        )
