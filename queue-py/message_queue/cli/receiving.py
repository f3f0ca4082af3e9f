"""The subcommands that consume messages: `receive` and `work`."""

import asyncio
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from typing import Any

import click

from message_queue.cli.program import (
    Seconds,
    connection_options,
    exit_on_client_error,
    main,
    path_of,
    to_json_line,
)
from message_queue.client import Message, QueueClient, QueueError, Refused
from message_queue.client._retries import DEFAULT_RETRY_DELAY_S
from message_queue.client.delivery import Delivery
from message_queue.client.errors import from_node_error
from message_queue.client.message import delivery_of
from message_queue.vendor.nodekit.cli import commands, subprocesses, terminal
from message_queue.vendor.nodekit.client import admin_client
from message_queue.vendor.nodekit.client.credentials import Token
from message_queue.vendor.nodekit.client.errors import NodeError
from message_queue.vendor.nodekit.client.settings import SharedUrls
from message_queue.vendor.nodekit.formats.json_codec import unquote_json

MAX_PREFETCH = 100
MAX_PEEKED = 1000
# Windows and Linux limit each environment variable, and macOS limits their total size.
MAX_VARIABLE_BYTES = {"win32": 32_767, "darwin": 900 << 10}.get(sys.platform, 128 << 10)
CHECK_TIMEOUT_S = 4.0
"""How long the check for an empty queue may take. This allows for one failover."""
FAILOVER_S = 3.0
"""How much longer to wait if a queue has ready messages although none has arrived."""
MIN_GROUP_LEASE_MS = 2000
"""The shortest lease of a grouped message, which leaves time to stop its command."""
STOP_WARNING_SHARE = 0.1
"""The last part of a grouped message's lease, in which its command is terminated."""
LOSS_POLL_INTERVAL_S = 0.5


class _Inbox:
    """A subscription on which a caller can wait for a limited time, repeatedly."""

    def __init__(self, messages: AsyncIterator[Message], urls: SharedUrls, queue: str) -> None:
        self._messages = messages
        self._urls = urls
        self._path = path_of("queues", queue)
        self._arrival: asyncio.Future[Message] | None = None

    @property
    def arrival(self) -> asyncio.Future[Message]:
        """The future of the next message."""
        if self._arrival is None:
            self._arrival = asyncio.ensure_future(anext(self._messages))
        return self._arrival

    def take(self) -> Message:
        """Return the message that has arrived, or raise the subscription's error."""
        arrival, self._arrival = self.arrival, None
        return arrival.result()

    async def is_really_empty(self) -> bool:
        """Check with the cluster whether the queue is the reason that no message has arrived.

        The client waits silently while it connects or fails over, and while there is no quorum.

        Raises:
            QueueError: The cluster cannot serve the queue.
        """
        stats = await self._get(self._path)
        if stats and stats["ready"]:
            await asyncio.wait([self.arrival], timeout=FAILOVER_S)
        return not self.arrival.done()

    async def count_delayed(self, message_ids: set[str]) -> int:
        """Return how many of these messages are delayed, or may be among those that a peek omits.

        Raises:
            QueueError: The cluster cannot serve the queue.
        """
        query = {"state": "delayed", "max": str(MAX_PEEKED)}
        if not (message_ids and (page := await self._get(f"{self._path}/peek", query))):
            return 0
        listed_ids = message_ids.intersection(message["id"] for message in page["messages"])
        return min(len(message_ids), len(listed_ids) + int(page.get("omitted", 0)))

    async def _get(self, path: str, query: dict[str, str] | None = None) -> Any:
        """Return the body of a response, or None if the queue does not exist."""
        admin_client.service.set("message_queue")
        try:
            return await admin_client.request(
                self._urls, "GET", path, query=query, timeout_s=CHECK_TIMEOUT_S
            )
        except admin_client.RejectedError as error:
            if error.status != 404:
                raise Refused(error.status, error.body) from None
            return None
        except NodeError as error:
            raise from_node_error(error) from None

    async def aclose(self) -> None:
        """Stop waiting, and give back a message that has arrived but was not taken."""
        if self._arrival is not None:
            self._arrival.cancel()
            [outcome] = await asyncio.gather(self._arrival, return_exceptions=True)
            if isinstance(outcome, Message):
                await outcome.give_back()


@asynccontextmanager
async def _subscribe(
    client: QueueClient, queue: str, prefetch: int, retry_s: float = DEFAULT_RETRY_DELAY_S
) -> AsyncIterator[_Inbox]:
    async with (
        aclosing(client.consume(queue, prefetch=prefetch, retry_delay=retry_s)) as messages,
        aclosing(_Inbox(messages, SharedUrls(client._settings), queue)) as inbox,
    ):
        yield inbox


@main.command(short_help="Receive messages from a queue and print them.")
@connection_options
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
    type=Seconds(0.1),
    default=1.0,
    show_default=True,
    help="Seconds to wait for each message.",
)
@click.argument("queue")
def receive(
    url: tuple[str, ...], token: Token | None, as_json: bool, count: int, wait_s: float, queue: str
) -> None:
    """Receive messages from QUEUE and print their bodies.

    Each message is acknowledged after it is printed, which removes it from the queue. The exit code
    is 1 if the queue had no message, and 69 if the cluster is unavailable.
    """

    async def consume() -> int:
        received = 0
        async with (
            QueueClient(url, token=token, tls=commands.tls_context()) as client,
            _subscribe(client, queue, min(count, MAX_PREFETCH)) as inbox,
        ):
            while received < count:
                await asyncio.wait([inbox.arrival], timeout=wait_s)
                if not inbox.arrival.done() and await inbox.is_really_empty():
                    break
                async with inbox.take() as message:
                    try:
                        _print_message(message, as_json)
                    except OSError:  # A closed pipe or a full disk is not the message's fault.
                        await message.give_back()
                        raise
                received += 1
        return 0 if received else 1

    with exit_on_client_error():
        sys.exit(asyncio.run(consume()))


def _print_message(message: Message, as_json: bool) -> None:
    if as_json:
        fields = delivery_of(message).fields
        row = {
            "id": message.id,
            "queue": message.queue,
            "attempt": message.attempt,
            "enqueued_at": message.enqueued_at,
            "headers": fields.headers,
            "body": fields.body,
        }
        terminal.print_value(to_json_line(row))
    else:
        terminal.print_value(unquote_json(delivery_of(message).fields.body))
    sys.stdout.flush()  # Flush before the ack removes the message.


def _headers_variable(message: Message) -> str:
    """Return the value of `MESSAGE_HEADERS`, which is empty if the system would reject it."""
    text = to_json_line(delivery_of(message).fields.headers)
    size = len(f"MESSAGE_HEADERS={text}".encode())
    if size < MAX_VARIABLE_BYTES:
        return text
    warning = f"{message.id}: MESSAGE_HEADERS is empty, because {size} bytes do not fit a variable"
    terminal.echo(warning, error=True)
    return ""


@main.command(cls=commands.WrapperCommand, short_help="Run a command for each message of a queue.")
@connection_options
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
    type=Seconds(0),
    default=DEFAULT_RETRY_DELAY_S,
    show_default=True,
    help="Seconds before a failed message is retried. Doubles with each attempt.",
)
@click.option(
    "--idle",
    "idle_s",
    type=Seconds(0.1),
    help="Exit when no command is running and no message has arrived for this many seconds. The "
    "exit code is 1 if a message that has failed in this worker still awaits its retry.",
)
@click.argument("queue")
@click.argument(
    "argv", nargs=-1, required=True, type=click.UNPROCESSED, metavar="[--] COMMAND [ARGUMENT]..."
)
def work(
    url: tuple[str, ...],
    token: Token | None,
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
    MESSAGE_HEADERS (as JSON). If the headers are too large for a variable (128 KiB on Linux), the
    worker prints a warning and leaves MESSAGE_HEADERS empty.

    If COMMAND exits with 0, the message is acknowledged. Otherwise, it is retried. After the
    queue's max_deliveries (5 by default), it moves to QUEUE.dead, with COMMAND's exit code as the
    reason. A message with a group is retried until it succeeds, unless max_deliveries has been set.
    If COMMAND cannot be started, the message stays in the queue, and the worker's exit code is 126
    or 127.

    The worker outlasts outages. If it loses a message's lease or cannot acknowledge the message, it
    prints a warning, and the message may be delivered again. COMMAND is allowed to finish, unless
    the message has a group. To keep the group's order, such a command receives SIGTERM when a tenth
    of the lease is left, and SIGKILL just before the lease ends. If the message was purged or
    nacked by another program, the command is killed as soon as the worker detects that.

    A stop signal is forwarded to the running commands. Messages that they do not finish return to
    the queue. Only COMMAND itself receives signals. Its descendants are terminated after it has
    exited.
    """  # noqa: D301 - click's \b marker needs a regular string

    async def serve(runner: subprocesses.CommandRunner) -> int:
        worker = _Worker(runner, argv, idle_s)
        async with QueueClient(url, token=token, tls=commands.tls_context()) as client:
            try:
                async with (
                    asyncio.TaskGroup() as group,
                    _subscribe(client, queue, jobs, retry_s) as inbox,
                ):
                    await worker.dispatch(inbox, group)
            except asyncio.CancelledError:
                if not runner.last_signal:
                    raise
        if worker.start_failure is not None:
            commands.fail(str(worker.start_failure), worker.start_failure.exit_code)
        if worker.pending_retries:
            commands.fail(
                f"failed messages that still await a retry: {worker.pending_retries}. Run the "
                "worker again later, or make --idle longer than the delay of --retry",
                1,
            )
        return 0

    with exit_on_client_error():
        try:
            subprocesses.exit_with(subprocesses.run(serve))
        except ExceptionGroup as group:
            raise group.exceptions[0] from None


def _describe_exit(code: int) -> str:
    """Describe an exit code, with the signal that a shell reports in this way, if any."""
    names = {subprocesses.EXIT_SIGNAL_BASE + number: number.name for number in signal.Signals}
    return f"exit code {code} ({names[code]})" if code in names else f"exit code {code}"


@asynccontextmanager
async def _guard_lease(delivery: Delivery) -> AsyncIterator[subprocesses.Lease | None]:
    """Yield the lease that limits a grouped message's command. For others, warn about a loss."""
    if delivery.fields.group_id is None:
        watcher = asyncio.create_task(_warn_about_loss(delivery))
        try:
            yield None
        finally:
            watcher.cancel()
    else:
        delivery.visibility_ms = max(delivery.visibility_ms, MIN_GROUP_LEASE_MS)
        lease_s = delivery.visibility_ms / 1000
        if delivery.remaining_s < lease_s / 2:  # The next automatic extension could be too late.
            await delivery.extend(delivery.visibility_ms)
        yield subprocesses.Lease(lambda: delivery.remaining_s, STOP_WARNING_SHARE * lease_s)


async def _warn_about_loss(delivery: Delivery) -> None:
    while delivery.remaining_s:  # noqa: ASYNC110 - the lease keeper's thread and the clock change it
        await asyncio.sleep(LOSS_POLL_INTERVAL_S)
    terminal.echo(f"{delivery.id}: the lease was lost, but the command continues", error=True)


class _Worker:
    """A worker that runs a command for each message, concurrently.

    Attributes:
        start_failure: Why the command could not be started, if that has happened.
        pending_retries: The number of this worker's failed messages that awaited a retry when it
            ended for being idle.
    """

    def __init__(
        self, runner: subprocesses.CommandRunner, argv: tuple[str, ...], idle_s: float | None
    ) -> None:
        self.start_failure: subprocesses.CannotStart | None = None
        self.pending_retries = 0
        self._runner = runner
        self._argv = argv
        self._idle_s = idle_s
        self._failed_ids: set[str] = set()
        """With `idle_s`, the messages that were nacked and have not arrived here again."""

    async def dispatch(self, inbox: _Inbox, group: asyncio.TaskGroup) -> None:
        """Start a task in `group` for each message.

        Return after a stop signal, when the command cannot be started, or when the worker has had
        nothing to do for `idle_s`.
        """
        jobs: set[asyncio.Task[None]] = set()
        stop_signal = asyncio.create_task(self._runner.signaled.wait())
        try:
            while True:
                events: list[asyncio.Future[Any]] = [inbox.arrival, stop_signal, *jobs]
                finished, _ = await asyncio.wait(
                    events,
                    timeout=None if jobs else self._idle_s,
                    return_when=asyncio.FIRST_COMPLETED,
                )
                jobs -= finished
                if not finished:
                    # In the other order, both checks would miss a retry that is due between them.
                    pending_retries = await inbox.count_delayed(self._failed_ids)
                    if await inbox.is_really_empty():
                        self.pending_retries = pending_retries
                        return
                if stop_signal.done() or self.start_failure is not None:
                    return
                if inbox.arrival.done():
                    jobs.add(group.create_task(self._process(inbox.take())))
        finally:
            stop_signal.cancel()

    async def _process(self, message: Message) -> None:
        """Run the command. Failing to settle one message must not stop the other commands."""
        self._failed_ids.discard(message.id)
        try:
            await self._run_and_settle(message)
        except QueueError as error:
            if isinstance(error, Refused) and error.status in (401, 403):
                raise
            warning = f"{message.id}: the message may be delivered again: {error}"
            terminal.echo(terminal.escape(warning), error=True)

    async def _run_and_settle(self, message: Message) -> None:
        environment = {
            "MESSAGE_ID": message.id,
            "MESSAGE_QUEUE": message.queue,
            "MESSAGE_ATTEMPT": str(message.attempt),
            "MESSAGE_HEADERS": _headers_variable(message),
        }
        delivery = delivery_of(message)
        async with message:
            try:
                async with _guard_lease(delivery) as lease:
                    stdin = unquote_json(delivery_of(message).fields.body).encode()
                    exit_code = await self._runner.run(
                        self._argv, environment, stdin, lease=lease, check_start=True
                    )
            except subprocesses.CannotStart as error:
                self.start_failure = error
                await message.give_back()
                return
            except subprocesses.LeaseExpiring:
                warning = f"{message.id}: stopped the command, because the lease was lost"
                terminal.echo(warning, error=True)
                delivery.abandon_in_background("the lease was lost")
                return
            if not exit_code:
                return
            # A failure after a stop signal is an interruption, so it does not count as an attempt.
            if self._runner.last_signal and not delivery.is_often_returned:
                await message.give_back()
                return
            terminal.echo(
                f"{message.id}: exit code {exit_code}, attempt {message.attempt}", error=True
            )
            if self._idle_s is not None:
                self._failed_ids.add(message.id)
            await delivery.fail(_describe_exit(exit_code))
