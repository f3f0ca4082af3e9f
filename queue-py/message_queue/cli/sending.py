"""The subcommands that send messages: `send` and `publish`."""

import sys
from collections.abc import Callable, Iterator
from functools import cache, partial
from io import BufferedIOBase
from typing import Any, cast

import click

from message_queue.cli.program import (
    Seconds,
    administer,
    connection_options,
    exit_on_client_error,
    find_visible_queue,
    main,
)
from message_queue.vendor.nodekit.cli import commands
from message_queue.vendor.nodekit.cli.commands import combine_options
lazy from message_queue.blocking import Published, QueueClient
lazy from message_queue.cli.lines import Line, LineError, read_lines
lazy from message_queue.client.errors import Refused
lazy from message_queue.vendor.nodekit.cli import terminal
lazy from message_queue.vendor.nodekit.client.credentials import Token
lazy from message_queue.vendor.nodekit.formats.json_codec import to_json

MAX_BATCH_MESSAGES = 100
MAX_BATCH_BYTES = 256 * 1024

_message_options = combine_options(
    connection_options,
    commands.as_json,
    click.option(
        "--lines",
        is_flag=True,
        help="Send each non-empty line of standard input as a separate message, as soon as it "
        "arrives.",
    ),
    click.option(
        "--header",
        "headers",
        multiple=True,
        metavar="NAME=VALUE",
        help="Add a header to the message. Can be repeated with other names.",
    ),
    click.option(
        "--delay",
        "delay",
        type=Seconds(0),
        default=0.0,
        help="Seconds to wait before the message is delivered.",
    ),
    click.option(
        "--ttl",
        "ttl",
        type=Seconds(0.001),
        help="Seconds after which the message expires. This includes the delay.",
    ),
    click.option(
        "--priority",
        type=click.IntRange(0, 9),
        default=0,
        help="Messages with a higher priority are delivered first.",
    ),
    click.option(
        "--group",
        "group_id",
        help="Group ID. Messages in a group are delivered one at a time, in order.",
    ),
    click.option(
        "--dedupe-id",
        "--idempotency-key",
        "key",
        help="A message that repeats this key within 5 minutes is not stored.",
    ),
)


@main.command(short_help="Send a message to a queue.")
@_message_options
@click.argument("queue")
@click.argument("body", required=False)
def send(queue: str, as_json: bool, **arguments: Any) -> None:
    """Send BODY, or standard input, to QUEUE and print the message ID.

    \b
    message-queue send jobs 'resize cat.png'
    message-queue send jobs --json '{"resize": "cat.png"}'
    tail -f requests.log | message-queue send jobs --lines

    With --lines, the command stops at the first line that it cannot send, and prints its number.
    The earlier lines have been sent.
    """  # noqa: D301 - click's \b marker needs a regular string

    def print_ids(ids: list[str]) -> None:
        for message_id in map(str, ids):
            terminal.print_value({"id": message_id} if as_json else message_id, always_json=as_json)

    _send(
        lambda client, body, **options: print_ids([client.produce(queue, body, **options)]),
        lambda client, bodies, **options: print_ids(client.produce_many(queue, bodies, **options)),
        cache(partial(_batch_limit, arguments["url"], arguments["token"], queue)),
        as_json=as_json,
        **arguments,
    )


@main.command(short_help="Publish a message to a topic.")
@_message_options
@click.argument("topic")
@click.argument("body", required=False)
def publish(topic: str, as_json: bool, **arguments: Any) -> None:
    """Publish BODY, or standard input, to TOPIC and print the number of copies.

    Every subscribed queue whose filter matches the headers receives a copy.

    \b
    message-queue publish events 'order 17 paid' --header kind=order
    """  # noqa: D301 - click's \b marker needs a regular string
    copies = 0

    def count(result: Published) -> None:
        nonlocal copies
        copies += result.copies

    _send(
        lambda client, body, **options: count(client.publish(topic, body, **options)),
        lambda client, bodies, **options: count(client.publish_many(topic, bodies, **options)),
        lambda: MAX_BATCH_MESSAGES,
        as_json=as_json,
        **arguments,
    )
    terminal.print_value({"copies": copies} if as_json else copies, always_json=as_json)


def _send(
    send_one: Callable[..., None],
    send_many: Callable[..., None],
    batch_limit: Callable[[], int],
    *,
    url: tuple[str, ...],
    token: Token | None,
    as_json: bool,
    lines: bool,
    headers: tuple[str, ...],
    key: str | None,
    body: str | None,
    **options: Any,
) -> None:
    """Read the messages, and pass them to `send_one` or `send_many` with a client and options."""
    if lines and (body is not None or key is not None):
        raise click.UsageError("--lines cannot be combined with BODY or --dedupe-id")
    options["headers"] = _parse_headers(headers)
    with (
        exit_on_client_error(),
        QueueClient(url, token=token, tls=commands.tls_context()) as client,
    ):
        if not lines:
            value = commands.parse_value(commands.argument_or_stdin(body, "BODY"), as_json)
            send_one(client, value, idempotency_key=key, **options)
            return
        for available_lines in read_lines(cast("BufferedIOBase", sys.stdin.buffer).read1):
            for batch in _split_into_batches(available_lines, as_json, batch_limit):
                _send_lines(partial(send_many, client, **options), list(batch.items()))


def _parse_headers(texts: tuple[str, ...]) -> dict[str, str]:
    """Convert the values of `--header` into a message's headers, or report a usage error."""
    headers: dict[str, str] = {}
    for text in texts:
        name, separator, value = text.partition("=")
        if not (name and separator):
            raise click.UsageError("--header must have the form NAME=VALUE")
        if name in headers:
            raise click.UsageError(f"--header names {name!r} twice. Give each header one value.")
        headers[name] = value
    return headers


def _send_lines(send: Callable[[list[Any]], None], lines: list[tuple[int, Any]]) -> None:
    """Send bodies with their line numbers, in smaller batches if the node's limit requires it."""
    first, last = lines[0][0], lines[-1][0]
    with exit_on_client_error(f"line {first}: " if first == last else f"lines {first} to {last}: "):
        try:
            send([body for _, body in lines])
        except Refused as error:
            if error.status != 413 or first == last:
                raise
            _send_lines(send, lines[: len(lines) // 2])
            _send_lines(send, lines[len(lines) // 2 :])


def _batch_limit(url: tuple[str, ...], token: Token | None, queue: str) -> int:
    """Return the number of messages per request.

    A queue stores a batch only if all of it fits, so a queue with a `max_length` gets small ones.
    """
    # Without statistics, the produce creates the queue or reports the error.
    info = administer(url, token, lambda client: find_visible_queue(client, queue))
    max_length = info.settings.max_length if info else None
    return min(MAX_BATCH_MESSAGES, max_length // 10 + 1) if max_length else MAX_BATCH_MESSAGES


def _split_into_batches(
    lines: list[Line], as_json: bool, batch_limit: Callable[[], int]
) -> Iterator[dict[int, Any]]:
    """Yield the bodies by line number, in batches that fit in one request.

    Raises:
        LineError: A line is not JSON. All earlier lines have been yielded.
    """
    batch: dict[int, Any] = {}
    batch_bytes = 0
    for number, text in lines:
        if not (text.strip() if as_json else text):
            continue
        try:
            body = commands.parse_value(text, as_json)
        except click.UsageError as error:
            if batch:
                yield batch
            raise LineError(number, error.message) from None
        size = len(to_json(body, "body"))
        if batch and (len(batch) == batch_limit() or batch_bytes + size > MAX_BATCH_BYTES):
            yield batch
            batch, batch_bytes = {}, 0
        batch[number] = body
        batch_bytes += size
    if batch:
        yield batch
