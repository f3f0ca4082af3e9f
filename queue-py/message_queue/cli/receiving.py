"""The subcommands that consume messages: `receive` and `work`."""

import signal
import sys
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
lazy import asyncio

import click

from message_queue.cli.program import (
    Seconds,
    connection_options,
    exit_on_client_error,
    main,
    to_json_line,
)
from message_queue.client.options import DEFAULT_RETRY_DELAY_S, MIN_IDLE_S
from message_queue.vendor.nodekit.cli import commands
lazy from message_queue.client import Message, QueueClient, QueueError, Refused
lazy from message_queue.client.delivery import Delivery
lazy from message_queue.client.message import delivery_of
lazy from message_queue.client.subscription import Subscription
lazy from message_queue.vendor.nodekit.cli import subprocesses, terminal
lazy from message_queue.vendor.nodekit.client.credentials import Token
lazy from message_queue.vendor.nodekit.formats.json_codec import unquote_json

MAX_PREFETCH = 100
# Windows and Linux limit each environment variable, and macOS limits their total size.
MAX_VARIABLE_BYTES = {"win32": 32_767, "darwin": 900 << 10}.get(sys.platform, 128 << 10)
CHECK_TIMEOUT_S = 4.0
"""How long the check for an empty queue may take. This allows for one failover."""
MIN_GROUP_LEASE_MS = 2000
"""The shortest lease of a grouped message, which leaves time to stop its command."""
STOP_WARNING_SHARE = 0.1
"""The last part of a grouped message's lease, in which its command is terminated."""
LOSS_POLL_INTERVAL_S = 0.5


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
    type=Seconds(MIN_IDLE_S),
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
        async with QueueClient(url, token=token, tls=commands.tls_context()) as client:
            subscription = client._subscribe(
                queue, min(count, MAX_PREFETCH), idle_s=wait_s, check_timeout_s=CHECK_TIMEOUT_S
            )
            while received < count and (delivery := await subscription.next()) is not None:
                async with Message(delivery) as message:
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
    type=Seconds(MIN_IDLE_S),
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
        async with QueueClient(url, token=token, tls=commands.tls_context()) as client:
            worker = _Worker(client, runner, argv)
            subscription = client._subscribe(
                queue, jobs, retry_delay_s=retry_s, idle_s=idle_s, check_timeout_s=CHECK_TIMEOUT_S
            )
            try:
                await worker.dispatch(subscription)
            except asyncio.CancelledError:
                if not runner.last_signal:
                    raise
        if worker.start_failure is not None:
            commands.fail(str(worker.start_failure), worker.start_failure.exit_code)
        if subscription.left_delayed:
            commands.fail(
                f"failed messages that still await a retry: {subscription.left_delayed}. Run the "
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
    """

    def __init__(
        self, client: QueueClient, runner: subprocesses.CommandRunner, argv: tuple[str, ...]
    ) -> None:
        self.start_failure: subprocesses.CannotStart | None = None
        self._client = client
        self._runner = runner
        self._argv = argv

    async def dispatch(self, subscription: Subscription) -> None:
        """Process the messages until the subscription has ended and all commands have exited.

        It ends after a stop signal, when the command cannot be started, or when it is idle.
        """
        async with asyncio.TaskGroup() as group, aclosing(subscription):
            stopper = group.create_task(self._stop_after_signal())
            while (delivery := await subscription.next()) is not None:
                group.create_task(self._process(Message(delivery)))
            stopper.cancel()

    async def _stop_after_signal(self) -> None:
        await self._runner.signaled.wait()
        self._client.stop_consuming()

    async def _process(self, message: Message) -> None:
        """Run the command. Failing to settle one message must not stop the other commands."""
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
                self._client.stop_consuming()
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
            await delivery.fail(_describe_exit(exit_code))
