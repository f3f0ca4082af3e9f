"""The `message-queue` command and its subcommands."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterable, Iterator
from functools import partial
from math import isfinite
from pathlib import Path
from typing import Any
from urllib.parse import quote

import click
import msgspec

from message_queue.client import (
    Message,
    OutcomeUnknown,
    QueueClient,
    QueueError,
    Refused,
    Unavailable,
)
from message_queue.vendor.nodekit.cli import commands as command
from message_queue.vendor.nodekit.cli import dev_cluster, progress, subprocesses, terminal
from message_queue.vendor.nodekit.client import admin_client
from message_queue.vendor.nodekit.formats.json_codec import to_json

MOST_AT_ONCE = 100
BYTES_AT_ONCE = 256 * 1024
LONGEST_PAUSE_S = 3_600
POLL_S = 0.2
STILL_S = 5.0


def _plan(port: int, count: int, folder: Path) -> list[dev_cluster.NodeSpec]:
    every = [f"{dev_cluster.HOST}:{port + place}" for place in range(count)]
    names = [f"node{'ABCDEFG'[place]}" for place in range(count)]
    return [
        dev_cluster.NodeSpec(
            name,
            (port + place,),
            (
                f"--id={name}",
                f"--addr={every[place]}",
                f"--peers={','.join(every)}",
                f"--dataDir={folder / name}",
            ),
        )
        for place, name in enumerate(names)
    ]


main = command.create_program(
    dev_cluster.ClusterSpec(
        package="message_queue",
        plan=_plan,
        example_command="message-queue send jobs hello && message-queue receive jobs",
    ),
    "A replicated, durable message queue.",
)


def _ask(work: Coroutine[Any, Any, int]) -> int:
    """Run `coroutine` and return its exit code. On a client error, print it and exit."""
    try:
        return asyncio.run(work)
    except Unavailable as e:
        command.fail(f"the cluster is unavailable: {e}", command.EXIT_UNAVAILABLE)
    except OutcomeUnknown as e:
        command.fail(f"the outcome is unknown: {e}", command.EXIT_UNAVAILABLE)
    except Refused as e:
        command.fail(f"the request was rejected: {e}", 1)
    except ValueError as e:  # The message names the invalid argument.
        command.fail(str(e), 2)


@main.command(short_help="Send a message to a queue.")
@command.url_option(main)
@command.auth_options(main)
@command.as_json
@click.option(
    "--lines",
    is_flag=True,
    help="Send each non-empty line of standard input as a separate message.",
)
@click.option(
    "--header",
    "headers",
    multiple=True,
    metavar="NAME=VALUE",
    help="Add a header to the message. Can be repeated.",
)
@click.option(
    "--delay",
    "delay_s",
    type=click.FloatRange(0),
    default=0.0,
    help="Seconds to wait before the message is delivered.",
)
@click.option(
    "--ttl",
    "ttl_s",
    type=click.FloatRange(0.001),
    help="Seconds after which the message expires.",
)
@click.option(
    "--priority",
    type=click.IntRange(0, 9),
    default=0,
    help="Messages with a higher priority are delivered first.",
)
@click.option(
    "--group", help="Group ID. Messages in a group are delivered one at a time, in order."
)
@click.option(
    "--dedupe-id",
    help="Deduplication ID. A message that repeats it within 5 minutes is not stored.",
)
@click.argument("queue")
@click.argument("body", required=False)
def send(
    url: tuple[str, ...],
    token: str | None,
    as_json: bool,
    lines: bool,
    headers: tuple[str, ...],
    delay_s: float,
    ttl_s: float | None,
    priority: int,
    group: str | None,
    dedupe_id: str | None,
    queue: str,
    body: str | None,
) -> None:
    """Send BODY, or standard input, to QUEUE and print the message ID.

    \b
    message-queue send jobs 'resize cat.png'
    message-queue send jobs --json '{"resize": "cat.png"}'
    find . -name '*.png' | message-queue send jobs --lines
    """
    if not all("=" in header for header in headers):
        raise click.UsageError("--header must have the form NAME=VALUE")
    if not isfinite(delay_s + (ttl_s or 0)):
        raise click.UsageError("--delay and --ttl must be finite numbers")
    named = dict(header.partition("=")[::2] for header in headers)
    how: dict[str, Any] = {
        "headers": named,
        "delay_ms": round(delay_s * 1000),
        "priority": priority,
        "ttl_ms": None if ttl_s is None else round(ttl_s * 1000),
        "group_id": group,
    }
    if lines and (body is not None or dedupe_id is not None):
        raise click.UsageError("--lines cannot be combined with BODY or --dedupe-id")
    text = command.argument_or_stdin(body, "BODY")
    texts = filter(None, text.replace("\r\n", "\n").split("\n")) if lines else [text]
    bodies = [command.parse_value(each, as_json) for each in texts]

    def tell(ids: Iterable[str]) -> None:
        for message_id in map(str, ids):
            terminal.print_value({"id": message_id} if as_json else message_id, always_json=as_json)

    async def produce() -> int:
        async with QueueClient(url, token=token, tls=command.tls_context()) as q:
            if not lines:
                tell([await q.produce(queue, bodies[0], dedupe_id=dedupe_id, **how)])
            else:
                # Print the IDs after each batch, so that the progress is known if a later one
                # fails.
                for batch in _batches(bodies):
                    tell(await q.produce_many(queue, batch, **how))
        return 0

    sys.exit(_ask(produce()))


def _batches(bodies: Iterable[Any]) -> Iterator[list[Any]]:
    """Split `bodies` into batches that fit in one request."""
    batch: list[Any] = []
    batch_bytes = 0
    for body in bodies:
        size = len(to_json(body, "body"))
        if batch and (len(batch) == MOST_AT_ONCE or batch_bytes + size > BYTES_AT_ONCE):
            yield batch
            batch, batch_bytes = [], 0
        batch.append(body)
        batch_bytes += size
    if batch:
        yield batch


@main.command(short_help="Receive messages from a queue and print them.")
@command.url_option(main)
@command.auth_options(main)
@command.as_json
@click.option(
    "--max",
    "count",
    type=click.IntRange(1),
    default=1,
    show_default=True,
    help="Maximum number of messages to receive.",
)
@click.option(
    "--wait",
    "wait_s",
    type=click.FloatRange(0.1),
    default=1.0,
    show_default=True,
    help="Seconds to wait for each message.",
)
@click.argument("queue")
def receive(
    url: tuple[str, ...], token: str | None, as_json: bool, count: int, wait_s: float, queue: str
) -> None:
    """Receive messages from QUEUE and print their bodies.

    Each message is acknowledged after it is printed, which removes it from the queue. The exit code
    is 1 if no message arrived.
    """

    async def consume() -> int:
        taken = 0
        async with QueueClient(url, token=token, tls=command.tls_context()) as q:
            messages = q.consume(queue, prefetch=min(count, MOST_AT_ONCE))
            while taken < count and (message := await _next(messages, wait_s)) is not None:
                async with message:
                    _print(message, as_json)
                taken += 1
            if not q.connections:
                raise Unavailable(f"no connection within {wait_s:g} s")
        return 0 if taken else 1

    sys.exit(_ask(consume()))


async def _next(messages: AsyncGenerator[Message, None], wait_s: float) -> Message | None:
    try:
        async with asyncio.timeout(wait_s):
            return await anext(messages)
    except (TimeoutError, StopAsyncIteration):
        return None


def _print(message: Message, as_json: bool) -> None:
    if as_json:
        row = {
            "id": message.id,
            "queue": message.queue,
            "attempt": message.attempt,
            "enqueued_at": message.enqueued_at,
            "headers": message.headers,
        }
        terminal.print_value({**row, "body": msgspec.Raw(message.text.encode())}, always_json=True)
    else:
        terminal.print_value(_text(message))
    sys.stdout.flush()  # Flush before the ack removes the message.


def _text(message: Message) -> str:
    """Return a string body without quotes, or any other body as its original JSON text."""
    text = message.text
    return str(message.body) if text.startswith('"') else text


@main.command(cls=command.WrapperCommand, short_help="Run a command for each message of a queue.")
@command.url_option(main)
@command.auth_options(main)
@click.option(
    "--jobs",
    type=click.IntRange(1, 1000),
    default=1,
    show_default=True,
    help="Number of messages to process concurrently.",
)
@click.option(
    "--retry",
    "retry_s",
    type=click.FloatRange(0),
    default=1.0,
    show_default=True,
    help="Seconds before a failed message is retried. Doubles with each attempt.",
)
@click.option(
    "--idle",
    "idle_s",
    type=click.FloatRange(0.1),
    help="Exit after this many seconds without a message.",
)
@click.argument("queue")
@click.argument(
    "words", nargs=-1, required=True, type=click.UNPROCESSED, metavar="[--] COMMAND [ARGUMENT]..."
)
def work(
    url: tuple[str, ...],
    token: str | None,
    jobs: int,
    retry_s: float,
    idle_s: float | None,
    queue: str,
    words: tuple[str, ...],
) -> None:
    """Run COMMAND for each message in QUEUE, with the body as its standard input.

    \b
    message-queue work jobs --jobs 4 -- ./resize.sh

    Options must come before COMMAND. Everything after the first word of COMMAND is passed to it
    unchanged. Its environment contains MESSAGE_ID, MESSAGE_QUEUE, MESSAGE_ATTEMPT and
    MESSAGE_HEADERS (as JSON).

    If COMMAND exits with 0, the message is acknowledged. Otherwise, it is retried. After the
    queue's max_deliveries (5 by default), it moves to QUEUE.dead.

    A stop signal is forwarded to the running commands. Messages that they do not finish return to
    the queue.
    """

    async def serve(commands: subprocesses.CommandRunner) -> int:
        worker = _Worker(commands, words, retry_s)
        async with QueueClient(url, token=token, tls=command.tls_context()) as q:
            try:
                await worker.work(q.consume(queue, prefetch=jobs), idle_s)
            except asyncio.CancelledError:
                if not commands.last_signal:
                    raise
            if not (q.connections or commands.last_signal):
                command.fail(
                    f"the cluster is unavailable: no connection within {idle_s} s",
                    command.EXIT_UNAVAILABLE,
                )
        return 0

    troubles: list[BaseException] = []
    code = 1
    try:
        code = subprocesses.run(serve)
    except* QueueError as group:
        troubles += group.exceptions
    for trouble in troubles:
        command.fail(str(_first(trouble)), 1)
    sys.exit(code)


def _first(error: BaseException) -> BaseException:
    return _first(error.exceptions[0]) if isinstance(error, BaseExceptionGroup) else error


class _Worker:
    """A worker that runs a command for each message, concurrently."""

    def __init__(
        self, commands: subprocesses.CommandRunner, words: tuple[str, ...], retry_s: float
    ) -> None:
        self._commands = commands
        self._words = words
        self._retry_s = retry_s

    async def work(self, messages: AsyncGenerator[Message, None], idle_s: float | None) -> None:
        """Process messages until a signal arrives, or until none has arrived for `idle_s`."""
        async with asyncio.TaskGroup() as group:
            taking = group.create_task(self._take(messages, idle_s, group.create_task))
            stopping = asyncio.create_task(self._commands.signaled.wait())
            await asyncio.wait((taking, stopping), return_when=asyncio.FIRST_COMPLETED)
            taking.cancel()
            stopping.cancel()

    async def _take(
        self,
        messages: AsyncGenerator[Message, None],
        idle_s: float | None,
        begin: Callable[[Coroutine[Any, Any, None]], object],
    ) -> None:
        while (message := await _next(messages, idle_s or 1e9)) is not None:
            begin(self._one(message))

    async def _one(self, message: Message) -> None:
        variables = {
            "MESSAGE_ID": message.id,
            "MESSAGE_QUEUE": message.queue,
            "MESSAGE_ATTEMPT": str(message.attempt),
            "MESSAGE_HEADERS": terminal.as_json(message.headers),
        }
        async with message:
            code = await self._commands.run(self._words, variables, _text(message).encode())
            if not code:
                return
            # The command was interrupted, so this is not a failed attempt.
            if self._commands.last_signal:
                await message.give_back()
                return
            pause_s = min(self._retry_s * 2 ** (message.attempt - 1), LONGEST_PAUSE_S)
            terminal.echo(f"{message.id}: exit code {code}, attempt {message.attempt}", error=True)
            await message.nack(round(pause_s * 1000))


@main.command(short_help="List the queues and their message counts.")
@command.url_option(main)
@command.auth_options(main)
@command.as_json
def queues(url: tuple[str, ...], token: str | None, as_json: bool) -> None:
    """List the queues and their message counts."""
    found = command.run_or_exit(admin_client.list_all(url, "queues", token, command.tls_context()))
    terminal.print_table(
        ("queue", "ready", "in_flight", "delayed", "dead", "owner"), found, always_json=as_json
    )


@main.command(short_help="Move dead letters back to their queue.")
@command.url_option(main)
@command.auth_options(main)
@command.as_json
@click.argument("queue")
def redrive(url: tuple[str, ...], token: str | None, as_json: bool, queue: str) -> None:
    """Move the dead letters of QUEUE back to it, and print how many remain.

    The command waits until the dead-letter queue is empty or has not shrunk for 5 seconds. Dead
    letters from other queues stay where they are. The redrive continues in the cluster even if this
    command exits.
    """

    def ask(method: str, name: str, rest: str = "") -> Any:
        path = f"/queues/{quote(name, safe='')}{rest}"
        return command.run_or_exit(
            admin_client.request(url, method, path, token=token, tls=command.tls_context())
        )

    begun = ask("POST", queue, "/redrive")
    remaining, total = begun["remaining"], begun["remaining"] + begun["messages"]
    shrunk_s = time.monotonic()
    with progress.bar("Redriving") as reach:
        while (
            begun["status"] == "redriving" and remaining and time.monotonic() < shrunk_s + STILL_S
        ):
            reach(total - remaining, total)
            time.sleep(POLL_S)
            shown = ask("GET", begun["queue"])
            before, remaining = remaining, shown["ready"] + shown["in_flight"] + shown["delayed"]
            if remaining < before:
                shrunk_s = time.monotonic()
    row = {"queue": begun["queue"], "remaining": remaining}
    terminal.print_table(tuple(row), [row], always_json=as_json)


def _add_ring_change(name: str, help: str) -> None:
    @main.command(
        name, help=f"{help} Wait until its partitions have moved, then print the members."
    )
    @command.url_option(main)
    @command.auth_options(main)
    @command.as_json
    @click.argument("addr")
    def change(url: tuple[str, ...], token: str | None, as_json: bool, addr: str) -> None:
        ask = partial(admin_client.request, url, token=token, tls=command.tls_context())
        begun = command.run_or_exit(ask("POST", f"/admin/{name}", body={"addr": addr}))
        with progress.bar("Moving partitions") as reach:
            while True:
                ring = command.run_or_exit(ask("GET", "/ring"))
                if ring["change"] is not None:
                    reach(ring["change"]["moved"], ring["change"]["partitions"])
                elif ring["version"] >= begun.get("version", 0):
                    break
                time.sleep(POLL_S)
        terminal.print_table(("position", "addr", "owned"), ring["nodes"], always_json=as_json)


_add_ring_change("join", "Add the node at ADDR to the ring.")
_add_ring_change("leave", "Remove the node at ADDR from the ring.")
