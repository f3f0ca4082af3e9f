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
from message_queue.vendor.nodekit.cli import commands, dev_cluster, progress, subprocesses, terminal
from message_queue.vendor.nodekit.client import admin_client
from message_queue.vendor.nodekit.formats.json_codec import to_json

MAX_BATCH_MESSAGES = 100
MAX_BATCH_BYTES = 256 * 1024
MAX_RETRY_DELAY_S = 3_600
POLL_INTERVAL_S = 0.2
REDRIVE_STALL_S = 5.0


def _dev_cluster_nodes(port: int, count: int, directory: Path) -> list[dev_cluster.NodeSpec]:
    addresses = [f"{dev_cluster.HOST}:{port + index}" for index in range(count)]
    names = [f"node{'ABCDEFG'[index]}" for index in range(count)]
    return [
        dev_cluster.NodeSpec(
            name,
            (port + index,),
            (
                f"--id={name}",
                f"--addr={addresses[index]}",
                f"--peers={','.join(addresses)}",
                f"--dataDir={directory / name}",
            ),
        )
        for index, name in enumerate(names)
    ]


main = commands.create_program(
    dev_cluster.ClusterSpec(
        package="message_queue",
        plan=_dev_cluster_nodes,
        example_command="message-queue send jobs hello && message-queue receive jobs",
    ),
    "A replicated, durable message queue.",
)


def _run_client(coroutine: Coroutine[Any, Any, int]) -> int:
    """Run `coroutine` and return its exit code. On a client error, print it and exit."""
    try:
        return asyncio.run(coroutine)
    except Unavailable as error:
        commands.fail(f"the cluster is unavailable: {error}", commands.EXIT_UNAVAILABLE)
    except OutcomeUnknown as error:
        commands.fail(f"the outcome is unknown: {error}", commands.EXIT_UNAVAILABLE)
    except Refused as error:
        commands.fail(f"the request was rejected: {error}", 1)
    except ValueError as error:  # The message names the invalid argument.
        commands.fail(str(error), 2)


@main.command(short_help="Send a message to a queue.")
@commands.url_option(main)
@commands.auth_options(main)
@commands.as_json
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
    """  # noqa: D301 - click's \b marker needs a regular string
    if not all("=" in header for header in headers):
        raise click.UsageError("--header must have the form NAME=VALUE")
    if not isfinite(delay_s + (ttl_s or 0)):
        raise click.UsageError("--delay and --ttl must be finite numbers")
    header_values = dict(header.partition("=")[::2] for header in headers)
    options: dict[str, Any] = {
        "headers": header_values,
        "delay_ms": round(delay_s * 1000),
        "priority": priority,
        "ttl_ms": None if ttl_s is None else round(ttl_s * 1000),
        "group_id": group,
    }
    if lines and (body is not None or dedupe_id is not None):
        raise click.UsageError("--lines cannot be combined with BODY or --dedupe-id")
    text = commands.argument_or_stdin(body, "BODY")
    texts = filter(None, text.replace("\r\n", "\n").split("\n")) if lines else [text]
    bodies = [commands.parse_value(item, as_json) for item in texts]

    def print_ids(ids: Iterable[str]) -> None:
        for message_id in map(str, ids):
            terminal.print_value({"id": message_id} if as_json else message_id, always_json=as_json)

    async def produce() -> int:
        async with QueueClient(url, token=token, tls=commands.tls_context()) as client:
            if not lines:
                print_ids([await client.produce(queue, bodies[0], dedupe_id=dedupe_id, **options)])
            else:
                # Print the IDs per batch, so that the progress is known if a later batch fails.
                for batch in _split_into_batches(bodies):
                    print_ids(await client.produce_many(queue, batch, **options))
        return 0

    sys.exit(_run_client(produce()))


def _split_into_batches(bodies: Iterable[Any]) -> Iterator[list[Any]]:
    """Split `bodies` into batches that fit in one request."""
    batch: list[Any] = []
    batch_bytes = 0
    for body in bodies:
        size = len(to_json(body, "body"))
        if batch and (len(batch) == MAX_BATCH_MESSAGES or batch_bytes + size > MAX_BATCH_BYTES):
            yield batch
            batch, batch_bytes = [], 0
        batch.append(body)
        batch_bytes += size
    if batch:
        yield batch


@main.command(short_help="Receive messages from a queue and print them.")
@commands.url_option(main)
@commands.auth_options(main)
@commands.as_json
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
        received = 0
        async with QueueClient(url, token=token, tls=commands.tls_context()) as client:
            messages = client.consume(queue, prefetch=min(count, MAX_BATCH_MESSAGES))
            while (
                received < count and (message := await _next_message(messages, wait_s)) is not None
            ):
                async with message:
                    _print_message(message, as_json)
                received += 1
            if not client.connections:
                raise Unavailable(f"no connection within {wait_s:g} s")
        return 0 if received else 1

    sys.exit(_run_client(consume()))


async def _next_message(messages: AsyncGenerator[Message, None], wait_s: float) -> Message | None:
    """Return the next message, or None if none arrives within `wait_s` or the iterator ends."""
    try:
        async with asyncio.timeout(wait_s):
            return await anext(messages)
    except (TimeoutError, StopAsyncIteration):
        return None


def _print_message(message: Message, as_json: bool) -> None:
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
        terminal.print_value(_body_text(message))
    sys.stdout.flush()  # Flush before the ack removes the message.


def _body_text(message: Message) -> str:
    """Return a string body without quotes, or any other body as its original JSON text."""
    text = message.text
    return str(message.body) if text.startswith('"') else text


@main.command(cls=commands.WrapperCommand, short_help="Run a command for each message of a queue.")
@commands.url_option(main)
@commands.auth_options(main)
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
    "argv", nargs=-1, required=True, type=click.UNPROCESSED, metavar="[--] COMMAND [ARGUMENT]..."
)
def work(
    url: tuple[str, ...],
    token: str | None,
    jobs: int,
    retry_s: float,
    idle_s: float | None,
    queue: str,
    argv: tuple[str, ...],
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
    """  # noqa: D301 - click's \b marker needs a regular string

    async def serve(runner: subprocesses.CommandRunner) -> int:
        worker = _Worker(runner, argv, retry_s)
        async with QueueClient(url, token=token, tls=commands.tls_context()) as client:
            try:
                await worker.work(client.consume(queue, prefetch=jobs), idle_s)
            except asyncio.CancelledError:
                if not runner.last_signal:
                    raise
            if not (client.connections or runner.last_signal):
                commands.fail(
                    f"the cluster is unavailable: no connection within {idle_s} s",
                    commands.EXIT_UNAVAILABLE,
                )
        return 0

    errors: list[BaseException] = []
    exit_code = 1
    try:
        exit_code = subprocesses.run(serve)
    except* QueueError as group:
        errors += group.exceptions
    for error in errors:
        commands.fail(str(_first_leaf(error)), 1)
    sys.exit(exit_code)


def _first_leaf(error: BaseException) -> BaseException:
    """Return the first exception in a possibly nested exception group."""
    return _first_leaf(error.exceptions[0]) if isinstance(error, BaseExceptionGroup) else error


class _Worker:
    """A worker that runs a command for each message, concurrently."""

    def __init__(
        self, runner: subprocesses.CommandRunner, argv: tuple[str, ...], retry_s: float
    ) -> None:
        self._runner = runner
        self._argv = argv
        self._retry_s = retry_s

    async def work(self, messages: AsyncGenerator[Message, None], idle_s: float | None) -> None:
        """Process messages until a signal arrives, or until none has arrived for `idle_s`."""
        async with asyncio.TaskGroup() as group:
            consuming = group.create_task(self._dispatch(messages, idle_s, group.create_task))
            stopping = asyncio.create_task(self._runner.signaled.wait())
            await asyncio.wait((consuming, stopping), return_when=asyncio.FIRST_COMPLETED)
            consuming.cancel()
            stopping.cancel()

    async def _dispatch(
        self,
        messages: AsyncGenerator[Message, None],
        idle_s: float | None,
        start_task: Callable[[Coroutine[Any, Any, None]], object],
    ) -> None:
        """Start a task for each message. An `idle_s` of None waits practically forever (1e9 s)."""
        while (message := await _next_message(messages, idle_s or 1e9)) is not None:
            start_task(self._process(message))

    async def _process(self, message: Message) -> None:
        environment = {
            "MESSAGE_ID": message.id,
            "MESSAGE_QUEUE": message.queue,
            "MESSAGE_ATTEMPT": str(message.attempt),
            "MESSAGE_HEADERS": terminal.as_json(message.headers),
        }
        async with message:
            exit_code = await self._runner.run(
                self._argv, environment, _body_text(message).encode()
            )
            if not exit_code:
                return
            # A failure after a stop signal is an interruption, so it does not count as an attempt.
            if self._runner.last_signal:
                await message.give_back()
                return
            retry_delay_s = min(self._retry_s * 2 ** (message.attempt - 1), MAX_RETRY_DELAY_S)
            terminal.echo(
                f"{message.id}: exit code {exit_code}, attempt {message.attempt}", error=True
            )
            await message.nack(round(retry_delay_s * 1000))


@main.command(short_help="List the queues and their message counts.")
@commands.url_option(main)
@commands.auth_options(main)
@commands.as_json
def queues(url: tuple[str, ...], token: str | None, as_json: bool) -> None:
    """List the queues and their message counts."""
    rows = commands.run_or_exit(admin_client.list_all(url, "queues", token, commands.tls_context()))
    terminal.print_table(
        ("queue", "ready", "in_flight", "delayed", "dead", "owner"), rows, always_json=as_json
    )


@main.command(short_help="Move dead letters back to their queue.")
@commands.url_option(main)
@commands.auth_options(main)
@commands.as_json
@click.argument("queue")
def redrive(url: tuple[str, ...], token: str | None, as_json: bool, queue: str) -> None:
    """Move the dead letters of QUEUE back to it, and print how many remain.

    The command waits until the dead-letter queue is empty or has not shrunk for 5 seconds. Dead
    letters from other queues stay where they are. The redrive continues in the cluster even if this
    command exits.
    """

    def request(method: str, name: str, suffix: str = "") -> Any:
        path = f"/queues/{quote(name, safe='')}{suffix}"
        return commands.run_or_exit(
            admin_client.request(url, method, path, token=token, tls=commands.tls_context())
        )

    response = request("POST", queue, "/redrive")
    remaining, total = response["remaining"], response["remaining"] + response["messages"]
    last_progress_s = time.monotonic()
    with progress.bar("Redriving") as update_progress:
        while (
            response["status"] == "redriving"
            and remaining
            and time.monotonic() < last_progress_s + REDRIVE_STALL_S
        ):
            update_progress(total - remaining, total)
            time.sleep(POLL_INTERVAL_S)
            stats = request("GET", response["queue"])
            previous_remaining, remaining = (
                remaining,
                stats["ready"] + stats["in_flight"] + stats["delayed"],
            )
            if remaining < previous_remaining:
                last_progress_s = time.monotonic()
    row = {"queue": response["queue"], "remaining": remaining}
    terminal.print_table(tuple(row), [row], always_json=as_json)


def _add_ring_change_command(name: str, help: str) -> None:
    @main.command(
        name, help=f"{help} Wait until its partitions have moved, then print the members."
    )
    @commands.url_option(main)
    @commands.auth_options(main)
    @commands.as_json
    @click.argument("addr")
    def change(url: tuple[str, ...], token: str | None, as_json: bool, addr: str) -> None:
        request = partial(admin_client.request, url, token=token, tls=commands.tls_context())
        response = commands.run_or_exit(request("POST", f"/admin/{name}", body={"addr": addr}))
        with progress.bar("Moving partitions") as update_progress:
            while True:
                ring = commands.run_or_exit(request("GET", "/ring"))
                if ring["change"] is not None:
                    update_progress(ring["change"]["moved"], ring["change"]["partitions"])
                elif ring["version"] >= response.get("version", 0):
                    break
                time.sleep(POLL_INTERVAL_S)
        terminal.print_table(("position", "addr", "owned"), ring["nodes"], always_json=as_json)


_add_ring_change_command("join", "Add the node at ADDR to the ring.")
_add_ring_change_command("leave", "Remove the node at ADDR from the ring.")
