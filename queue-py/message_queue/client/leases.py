"""The background task that keeps a client's leases alive.

A lease hides a delivered message from other consumers for a limited time. The task has its own
connection and runs in the background thread that all clients share, so it does not depend on the
application's event loop:

* If a handler blocks that loop, the thread keeps extending the leases, three times per lease
  period.

* If a task is canceled, the loop is closed, the process exits or SIGTERM arrives, the thread
  returns the messages to the queue immediately. Their `lost` becomes true first, because their jobs
  may still be running. In the last three cases, the thread also revokes the deliveries that the
  client has not read yet, and repeats the overlapped acks that are not confirmed.

* If the whole process is suspended, cut off or killed, the leases expire and other consumers
  receive the messages.
"""

import asyncio
import atexit
import logging
from collections import deque
from collections.abc import Callable, Collection, Coroutine, Mapping
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass
from functools import partial
from typing import Any

from message_queue.client._retries import send_fitting_delay
from message_queue.client._sigterm import SigtermHandler
from message_queue.client.connection import StreamConnection
from message_queue.client.delivery import Delivery
from message_queue.client.errors import QueueError
from message_queue.client.items import Reply
from message_queue.clock import monotonic_ms
from message_queue.vendor.nodekit.client.runtime import forking
from message_queue.vendor.nodekit.client.runtime.background import (
    Pending,
    native_sleep,
    shared_loop,
)
from message_queue.vendor.nodekit.client.settings import Settings
from message_queue.vendor.nodekit.system.tasks import (
    run_restarting,
    set_result_if_pending,
    wait_for_event,
)

log = logging.getLogger(__name__)

EXTENDS_PER_LEASE = 3
MAX_POLL_INTERVAL_S = 1.0
"""The thread checks at least this often whether the client's event loop has been closed."""
SETTLE_TIMEOUT_S = 30.0
SHUTDOWN_TIMEOUT_S = 2.0
"""How long to wait for messages to be released at shutdown."""
ACK_SHUTDOWN_TIMEOUT_S = 8.0
"""The same for overlapped acks. It outlasts a failover, but not Docker's grace period of 10 s."""
_EXIT_POLL_INTERVAL_S = 0.005


@dataclass(slots=True, eq=False)
class Consumer:
    """A subscription on one link, whose deliveries in transit can be revoked."""

    queue: str
    partition: int
    number: int
    """The random number by which the server knows the subscription."""
    received: int = 0
    """The number of deliveries whose messages the client has added to its held messages."""

    def revoke_item(self) -> dict[str, Any]:
        """Return the request that releases all later deliveries and ends the subscription."""
        return {
            "op": "revoke",
            "queue": self.queue,
            "consumer": self.number,
            "received": self.received,
        }


class LeaseKeeper:
    """The background task of one client.

    Args:
        held: The client's messages by ID. Only the client's event loop modifies this mapping.
        consumers: The client's consumers that are not revoked yet. The same restriction applies.
        settings: How to reach the nodes.
        disconnect: Closes the client's connection, on which messages arrive.
    """

    def __init__(
        self,
        held: Mapping[str, Delivery],
        consumers: Collection[Consumer],
        settings: Settings,
        disconnect: Callable[[], None],
    ) -> None:
        self._held = held
        self._consumers = consumers
        self._disconnect = disconnect
        self._settings = settings
        self._connection: StreamConnection | None = None
        self._client_loop = asyncio.get_running_loop()
        self._client_context = copy_context()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._wake = asyncio.Event()
        self._to_settle: deque[tuple[int, dict[str, Any]]] = deque()
        """The partition and the item of each unsent ack, nack or release."""
        self._tasks: set[asyncio.Task[object]] = set()
        self._extending: set[Delivery] = set()
        self._poll_interval_s = MAX_POLL_INTERVAL_S
        self._shutdown_timeout_s = SHUTDOWN_TIMEOUT_S
        self._stopping = self._closed = False
        self._ended: asyncio.Future[None] = self._client_loop.create_future()

    # --- Called from the client's event loop ------------------------------------------------------

    def start(self) -> None:
        """Start the task. Its thread is a daemon thread, so it does not keep the process alive."""
        _active_keepers.add(self)
        Pending(shared_loop(), self.run()).start()
        sigterm_handler.add_user(self)

    def expect_lease(self, visibility_ms: int) -> None:
        """Poll often enough to extend leases that last `visibility_ms`."""
        self._poll_interval_s = min(
            self._poll_interval_s, visibility_ms / 1000 / EXTENDS_PER_LEASE / 2
        )
        self._wake_thread()

    def settle(self, op: str, partition: int, message_id: str, receipt: str, **fields: Any) -> None:
        """Ack, nack or release a message in the background."""
        item = {"op": op, "message_id": message_id, "receipt": receipt, **fields}
        self._to_settle.append((partition, item))
        self._wake_thread()

    def repeat_ack(self, message: Delivery) -> None:
        """Send an overlapped ack that the client's event loop cannot confirm."""
        self._shutdown_timeout_s = ACK_SHUTDOWN_TIMEOUT_S
        self.settle("ack", message.partition, message.id, message.receipt)

    async def stop(self) -> None:
        """Release all held messages and stop the task.

        This takes about `SHUTDOWN_TIMEOUT_S` at most.
        """
        self._closed = True
        self._request_stop()
        try:
            await self._ended
        finally:
            sigterm_handler.remove_user(self)

    def _request_stop(self) -> None:
        self._stopping = True
        self._wake_thread()

    def _wake_thread(self) -> None:
        if self._loop is not None:
            # RuntimeError means that the background thread has ended.
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._wake.set)

    @staticmethod
    def stop_all() -> None:
        """Release all clients' messages at process exit, instead of letting the leases expire."""
        forking.check()
        for keeper in list(_active_keepers):
            keeper._request_stop()
        # Poll, because a signal handler can neither take a lock nor switch to another greenlet.
        margin_ends_ms = monotonic_ms() + SHUTDOWN_TIMEOUT_S * 1000
        while any(
            monotonic_ms() < margin_ends_ms + keeper._shutdown_timeout_s * 1000
            for keeper in list(_active_keepers)
        ):
            native_sleep(_EXIT_POLL_INTERVAL_S)

    # --- Running in the thread --------------------------------------------------------------------

    async def run(self) -> None:
        """Extend and settle leases until the client or its event loop is closed."""
        await run_restarting("lease extension", self._keep_leases)

    async def _keep_leases(self) -> None:
        self._loop = asyncio.get_running_loop()
        while not (self._stopping or self._client_loop.is_closed()):
            self._settle_all()
            # While the client's loop is not running, no message is being processed, so the leases
            # are not extended.
            if self._client_loop.is_running():
                self._extend_all(monotonic_ms())
            await wait_for_event(self._wake, self._poll_interval_s)
            self._wake.clear()
        try:
            # Disconnect first, or the returned messages would be delivered to this client again.
            if not self._closed:
                self._disconnect()
                # Revoke before listing the held messages. A delivery that the client's loop reads
                # in between is then returned twice, which is harmless, instead of never.
                for consumer in list(self._consumers):
                    item = consumer.revoke_item()
                    self._spawn(self._send(SETTLE_TIMEOUT_S, consumer.partition, item))
            for message in list(self._held.values()):
                if message.has_overlapped_ack:
                    self.repeat_ack(message)
                elif not message.settled:
                    op, fields = message.abandon("the worker stopped during the job")
                    self.settle(op, message.partition, message.id, message.receipt, **fields)
            self._settle_all()
            if self._tasks:
                await asyncio.wait(self._tasks, timeout=self._shutdown_timeout_s)
            if self._tasks and self._shutdown_timeout_s == ACK_SHUTDOWN_TIMEOUT_S:
                log.warning("cannot confirm all acks before the exit, so jobs may run again")
        finally:
            for task in self._tasks:
                task.cancel()
            if self._connection is not None:
                await self._connection.close()
            _active_keepers.discard(self)
            with suppress(RuntimeError):  # The client's loop is closed, so no caller is waiting.
                self._client_loop.call_soon_threadsafe(
                    set_result_if_pending, self._ended, None, context=self._client_context
                )

    def _extend_all(self, now_ms: int) -> None:
        """Extend every lease that has used up a third of its duration."""
        for message in list(self._held.values()):
            due_ms = message.leased_until_ms - (1 - 1 / EXTENDS_PER_LEASE) * message.visibility_ms
            has_lease = not (message.lost or message.is_removed or message.is_acked_by_keeper)
            if due_ms <= now_ms and has_lease and message not in self._extending:
                self._extending.add(message)
                self._spawn(self._extend(message))

    def _settle_all(self) -> None:
        while self._to_settle:
            self._spawn(self._send(SETTLE_TIMEOUT_S, *self._to_settle.popleft()))

    def _spawn(self, coroutine: Coroutine[Any, Any, object]) -> None:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _extend(self, message: Delivery) -> None:
        """Extend one lease, or record that the server has rejected its receipt."""
        receipt, visibility_ms = message.receipt, message.visibility_ms
        requested_ms, extended_until_ms = monotonic_ms(), message.extended_until_ms
        item = {
            "op": "extend",
            "message_id": message.id,
            "receipt": receipt,
            "visibility_ms": max(visibility_ms, extended_until_ms - requested_ms),
        }
        try:
            reply = await self._send(visibility_ms / 1000, message.partition, item)
        finally:
            self._extending.discard(message)
        # If the job has extended the lease meanwhile, either request may have been applied last.
        # The extension then remains due, and the next one restores a known duration.
        if reply.status == 200 and message.extended_until_ms == extended_until_ms:
            message.leased_until_ms = requested_ms + visibility_ms
        elif reply.status in (404, 409) and message.receipt == receipt and not message.settled:
            message.on_receipt_rejected(reply)
        if reply.status in (200, 404, 409) and message.has_overlapped_ack:
            # The next job blocks the client's loop, which can neither read a response nor retry.
            message.is_acked_by_keeper = True
            if reply.status == 200:  # The message is still leased, so the first ack was lost.
                self.repeat_ack(message)

    async def _send(self, timeout_s: float, partition: int, item: dict[str, Any]) -> Reply:
        """Send an item and return its response. The status is 0 if there was no response."""
        if self._connection is None:
            self._connection = StreamConnection(self._settings)
        op, message_id = item["op"], item.get("message_id")
        subject = f"message {message_id}" if message_id else f"the deliveries from {item['queue']}"
        send = partial(self._connection.request, partition, repeatable=True, timeout_s=timeout_s)
        try:
            reply = await send_fitting_delay(send, item)
        except QueueError as error:
            log.warning("cannot %s %s: %s", op, subject, error)
            return Reply(0, {})
        # For an extension, 400 means that the lease has reached the 12-hour limit.
        if reply.status == 400 or (op == "ack" and reply.status > 400):
            log.warning("cannot %s %s: %s", op, subject, reply.body)
        return reply


_active_keepers: set[LeaseKeeper] = set()
atexit.register(LeaseKeeper.stop_all)
forking.after_fork(_active_keepers.clear)
sigterm_handler = SigtermHandler(LeaseKeeper.stop_all)
