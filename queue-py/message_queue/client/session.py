"""The state of an open client, which its subscriptions and messages share."""

import asyncio
import logging
import secrets
from collections.abc import Coroutine
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from message_queue.client._producing import Producer
from message_queue.client.connection import StreamConnection
from message_queue.client.delivery import Delivery, delivered_decoder
from message_queue.client.errors import QueueError
from message_queue.client.items import Reply
from message_queue.client.leases import Consumer, LeaseKeeper
from message_queue.core.ids import GENERATED_ID_PREFIX
from message_queue.core.placement.ring import partition_of
from message_queue.vendor.nodekit.client.runtime import forking
from message_queue.vendor.nodekit.client.runtime.stalls import ResponseTimeout
from message_queue.vendor.nodekit.client.settings import Settings

if TYPE_CHECKING:
    from message_queue.client.subscription import Subscription

log = logging.getLogger(__name__)

CLOSE_TIMEOUT_S = 5.0
"""How long `close` waits for messages that are being processed."""
UNSUBSCRIBE_TIMEOUT_S = 3.0
"""How long `close` waits for the deliveries in transit to be returned."""
MAX_INTERRUPTED_IDS = 10_000
"""Maximum number of IDs of canceled messages to remember."""


class StopSwitch(Struct, eq=False):
    """The request to end all `consume` loops of a client. It outlives the client's sessions."""

    is_set: bool = False
    session: Session | None = None
    """The client's latest session."""

    def set(self) -> None:
        """End the loops. This takes no lock, so any thread or signal handler may call it."""
        self.is_set = True
        if (session := self.session) is not None and session.is_usable:
            with suppress(RuntimeError):  # Another thread has just closed the event loop.
                session.loop.call_soon_threadsafe(session.close_subscriptions)


class Session:
    """A client's connection and messages, in one process and one event loop.

    Attributes:
        held: The messages that were received and not yet settled or returned, by ID.
        consumers: An ordered set of the consumers that may have deliveries in transit.
        acks: An ordered set of the tasks that wait for the responses to overlapped acks.
        suspect: The message that is being processed in isolation, if any.
        is_closing: Set by the blocking client's thread, before `close` can run on the event loop.
    """

    def __init__(self, settings: Settings, timeout_s: float, stop: StopSwitch) -> None:
        self.timeout_s = timeout_s
        self.stop = stop
        self.loop = asyncio.get_running_loop()
        self.connection = StreamConnection(settings, self._release_stray_delivery)
        self.held: dict[str, Delivery] = {}
        self.consumers: dict[Consumer, None] = {}
        self.acks: dict[asyncio.Task[None], None] = {}
        self.suspect: Delivery | None = None
        self.is_closing = False
        self._settings = settings
        self._generation = forking.generation()
        self._subscriptions: list[Subscription] = []
        self._has_subscribed = False
        self._producer = Producer(self.connection)
        self._tasks: dict[asyncio.Task[None], None] = {}  # An ordered set, for simulations.
        self._in_progress: set[Delivery] = set()
        """Messages that the application is processing."""
        self._finished = asyncio.Event()
        """Set whenever a message leaves `_in_progress`."""
        self._closers: set[Delivery] = set()
        """Messages inside whose blocks `close` was called. It waits for them without a limit."""
        self._interrupted: set[str] = set()
        """IDs of messages whose processing was canceled while this client stayed open."""
        self._closing: asyncio.Task[None] | None = None
        # Each session has its own prefix, so that forked copies of a client never share a key.
        self._key_prefix = GENERATED_ID_PREFIX + secrets.token_hex(8)
        self._key_counter = 0

    @property
    def is_inherited(self) -> bool:
        """Whether the session belongs to a parent process."""
        return self._generation != forking.generation()

    @property
    def is_usable(self) -> bool:
        """Whether the session can still send anything."""
        return not (self.connection.closed or self.is_inherited or self.loop.is_closed())

    @property
    def is_stopping(self) -> bool:
        """Whether no further job may start."""
        return self.stop.is_set or self.is_closing

    @cached_property
    def lease_keeper(self) -> LeaseKeeper:
        """The keeper of this session's leases, which starts on first use."""
        keeper = LeaseKeeper(
            self.held, self.consumers, self._settings, self.connection.disconnect_threadsafe
        )
        keeper.start()
        return keeper

    def next_idempotency_key(self) -> str:
        """Return a key that no other message has."""
        self._key_counter += 1
        return f"{self._key_prefix}-{self._key_counter:x}"

    def check_usable(self) -> None:
        """Raise `QueueError` if the session cannot be used by the caller."""
        if self.connection.closed:
            raise QueueError("this client is closed")
        if self._generation != forking.generation():
            raise QueueError(
                "this client was opened by the parent process: open a new one in this process"
            )
        if self.loop is not asyncio.get_running_loop():
            raise QueueError(
                "this client was opened in another event loop: open a new one in this loop"
            )

    def request(
        self, partition: int, item: dict[str, Any], *, repeatable: bool = True
    ) -> Coroutine[Any, Any, Reply]:
        """Send an item with the client's timeout. See `StreamConnection.request`."""
        self.check_usable()
        return self.connection.request(
            partition, item, repeatable=repeatable, timeout_s=self.timeout_s
        )

    def produce(
        self, partition: int, name: str, item: dict[str, Any], repeatable: bool
    ) -> Coroutine[Any, Any, Reply]:
        """Send a produce or publish after the earlier ones for the queue or topic `name`."""
        self.check_usable()
        return self._producer.send(partition, name, item, repeatable, self.timeout_s)

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run the cleanup after a subscription in the background. `close` waits for it."""
        task = self.loop.create_task(coroutine)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)

    async def close(self, worker: object) -> None:
        """Return the messages and disconnect, for a task or thread. See `QueueClient.close`."""
        if self.is_inherited:
            return
        if self.loop.is_closed():  # The lease keeper has already returned the held messages.
            self.connection.closed = True
            return
        if self._closing is None:
            self._closing = asyncio.create_task(self._close())
        if own_blocks := self.blocks_of(worker):
            self._closers.update(own_blocks)
        else:
            await asyncio.shield(self._closing)

    async def _close(self) -> None:
        try:
            self.close_subscriptions()
            if self._tasks and self.connection.connected:
                with suppress(TimeoutError):
                    async with ResponseTimeout(UNSUBSCRIBE_TIMEOUT_S):
                        await asyncio.wait(self._tasks)
            await self.wait_until_idle(CLOSE_TIMEOUT_S)
            for delivery in list(self.held.values()):
                if delivery not in self._closers and not delivery.settled:
                    self._return_unfinished(delivery)
            while self._closers & self._in_progress:
                await self._wait_for_finish()
            while self.acks:  # Each ends within the client's timeout.
                await asyncio.wait(self.acks)
        finally:
            try:
                if self._has_subscribed:
                    await self.lease_keeper.stop()
            finally:  # The end of `asyncio.run` cancels even a shielded task.
                await self.connection.close()
            await self._producer.wait_closed()
            if self._tasks:
                await asyncio.wait(self._tasks)  # Their requests have ended with the connection.

    def _return_unfinished(self, delivery: Delivery) -> None:
        log.warning(
            "returning message %s to the queue although it is still being processed", delivery.id
        )
        delivery.lost = True
        op, fields = delivery.abandon("the worker stopped during the job")
        self.settle_in_background(op, delivery, **fields)

    # --- Subscriptions ----------------------------------------------------------------------------

    def add_subscription(self, subscription: Subscription) -> None:
        """Start a subscription."""
        self.check_usable()
        if self._closing is not None:
            raise QueueError("this client is closed")
        self.lease_keeper.expect_lease(subscription.visibility_ms)
        self._has_subscribed = True
        self._subscriptions.append(subscription)
        self.connection.add_subscription(subscription)

    def close_subscriptions(self) -> None:
        """End every `consume` loop, and return the prefetched messages."""
        for subscription in list(self._subscriptions):
            subscription.close()

    def remove_subscription(self, subscription: Subscription) -> None:
        """Stop tracking a closed subscription."""
        self._subscriptions.remove(subscription)
        self.connection.remove_subscription(subscription)

    async def wait_for_deliveries(self, partition: int) -> None:
        """Wait for the deliveries in transit from a partition."""
        # The response arrives after all earlier deliveries. No subscription has the ID 0, so the
        # request changes nothing.
        item = {"op": "unsubscribe", "subscription": 0}
        with suppress(QueueError):
            await self.connection.request(
                partition, item, repeatable=False, timeout_s=UNSUBSCRIBE_TIMEOUT_S
            )

    def _release_stray_delivery(self, item: Reply) -> None:
        """Return the messages that arrived for a subscription that has moved or ended."""
        for raw in item.messages or ():
            fields = delivered_decoder.decode(raw)
            self.lease_keeper.settle(
                "release", partition_of(fields.queue), fields.id, fields.receipt
            )

    # --- Messages ---------------------------------------------------------------------------------

    def blocks_of(self, worker: object) -> list[Delivery]:
        """Return the held messages whose blocks a task or thread is inside."""
        return [delivery for delivery in list(self.held.values()) if delivery.worker is worker]

    def has_running_jobs(self, subscription: Subscription) -> bool:
        """Return whether a subscription has a message that is inside its block or being settled."""
        return any(
            delivery.subscription is subscription
            and (delivery.settled or delivery.worker is not None)
            for delivery in self._in_progress
        )

    def mark_started(self, delivery: Delivery) -> None:
        """Record that the application has started to process a message."""
        delivery.is_started = True
        self._in_progress.add(delivery)
        if delivery.fields.suspect:
            self.suspect = delivery

    def mark_unstarted(self, delivery: Delivery) -> None:
        """Undo `mark_started` for an offer that the application has not taken."""
        delivery.is_started = False
        self._in_progress.discard(delivery)

    def mark_finished(self, delivery: Delivery) -> None:
        """Record that the client no longer holds a message."""
        if self.held.get(delivery.id) is delivery:
            del self.held[delivery.id]
        self._in_progress.discard(delivery)
        self._finished.set()

    def settle_in_background(self, op: str, delivery: Delivery, **fields: Any) -> None:
        """Settle a message through the lease keeper, which does not depend on this event loop."""
        if delivery.has_overlapped_ack and not self.is_inherited:
            self.lease_keeper.repeat_ack(delivery)
        elif not self.is_inherited:
            self.lease_keeper.settle(
                op, delivery.partition, delivery.id, delivery.receipt, **fields
            )
        self.mark_finished(delivery)

    def handle_cancellation(self, delivery: Delivery, reason: str = "") -> None:
        """Give a message back to its queue after its processing was canceled.

        The first cancellation normally does not count as an attempt, because the application is
        probably shutting down. A second one in the same client does count, because it suggests that
        this message takes too long.
        """
        canceled_before = delivery.id in self._interrupted
        if len(self._interrupted) == MAX_INTERRUPTED_IDS:
            self._interrupted.clear()
        self._interrupted.add(delivery.id)
        delivery.abandon_in_background(reason, has_failed=canceled_before)

    async def wait_until_idle(self, within_s: float) -> None:
        """Wait until no message is being processed, or until the timeout expires."""
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                while True:
                    for subscription in self._subscriptions:
                        subscription.withdraw_offers()
                    if not self._in_progress:
                        return
                    await self._wait_for_finish()

    async def _wait_for_finish(self) -> None:
        self._finished.clear()
        await self._finished.wait()
