"""The client's side of a subscription: its prefetch buffer, its credit and its link.

*Credit* is the number of further messages that the server may send to a subscription.

Deliveries can be in transit when a subscription leaves a link, and are lost if that link is dead.
The subscription therefore counts the deliveries that it has received, and *revokes* all later ones
before it subscribes on the next link. Their messages are then delivered again immediately, in order
and without counting an attempt.
"""

import asyncio
import logging
import math
import secrets
from collections import deque
from collections.abc import Coroutine
from itertools import islice
from typing import Any

from message_queue.client.delivery import GROUP_TRUST_MS, Delivery, DeliveryBatch, delivered_decoder
from message_queue.client.errors import (
    OutcomeUnknown,
    QueueError,
    Refused,
    Unavailable,
    refusal,
)
from message_queue.client.idle import FAILOVER_S, IdleCheck
from message_queue.client.items import Reply
from message_queue.client.leases import Consumer
from message_queue.client.link import Link
from message_queue.client.offers import MAX_OFFERS, Offers
from message_queue.client.session import Session
from message_queue.core.placement.ring import partition_of
from message_queue.vendor.nodekit.formats.json_codec import encode
from message_queue.vendor.nodekit.system.tasks import wait_for_event

log = logging.getLogger(__name__)

REVOKE_TIMEOUT_S = 30.0
"""How long to try a revoke. Lost deliveries also return when their leases expire."""
GROUP_PING_INTERVAL_MS = GROUP_TRUST_MS // 5


class Subscription:
    """The client's state for one subscription.

    The credit at the server, the credit not yet sent, and the unsettled messages always add up to
    `prefetch`. With `overlaps_acks`, the running jobs and the unconfirmed acks together never
    exceed `prefetch` either, which limits the jobs that a crash repeats.
    """

    def __init__(
        self,
        session: Session,
        queue: str,
        prefetch: int,
        visibility_ms: int | None,
        retry_delay_s: float,
        *,
        overlaps_acks: bool = False,
        idle: IdleCheck | None = None,
    ) -> None:
        self.session = session
        self.partition = partition_of(queue)
        self.visibility_ms = visibility_ms or 30_000
        """The lease duration of the latest delivery: the requested one, or the queue's setting."""
        self.retry_delay_s = retry_delay_s
        self.overlaps_acks = overlaps_acks
        self.idle = idle
        """The check by which the subscription ends when it is idle, or None if it never does."""
        self.acks: dict[asyncio.Task[None], None] = {}
        """An ordered set of the tasks that wait for the responses to overlapped acks."""
        self.left_delayed = 0
        """If the subscription has ended for being idle, the `delayed_count` of its last check."""
        self.finished: deque[Delivery] = deque()
        """The messages whose jobs another thread has finished, until `ack_finished` acks them."""
        self.offers: Offers | None = None
        """The messages that precede the buffer, while another thread may take them."""
        self.link: Link | None = None
        self._requested_visibility_ms = visibility_ms
        self._queue = queue
        self._prefetch = prefetch
        self._cid = 0
        self._consumer: Consumer | None = None
        """The consumer on the current link, or None if there is no link."""
        self._is_revoking = False
        self._buffer: deque[Delivery] = deque()
        """Messages that were received but not yet yielded to the application."""
        self._unsettled = 0
        """Number of unsettled messages, including those in the buffer."""
        self._unsent_credit = 0
        """This is negative if a message was reclaimed after its credit had been sent."""
        self._confirmation_size = 1
        """The number of buffered messages that the last confirmation of leases covered."""
        self._confirmed_s = -math.inf
        """The event loop's time at which that confirmation ended."""
        self._arrived = asyncio.Event()
        """Wakes `next` after a delivery, a confirmed ack, an error or `close`.

        With `idle`, each settlement sets it too, which restarts the idle time.
        """
        self._closed = False
        self._error: QueueError | None = None

    # --- The link ---------------------------------------------------------------------------------

    def follow(self, link: Link) -> None:
        """Move the subscription to `link`, unless it is already there."""
        if link is self.link or self._error is not None:
            return
        self._leave_link()
        if not self._is_revoking:
            self._subscribe(link)

    def _subscribe(self, link: Link) -> None:
        self.link, self._cid = link, self.session.connection.next_cid()
        self._unsent_credit = 0
        self._consumer = Consumer(self._queue, self.partition, 1 + secrets.randbits(52))
        self.session.consumers[self._consumer] = None
        item = {
            "op": "subscribe",
            "cid": self._cid,
            "queue": self._queue,
            "prefetch": True,
            "credit": max(0, self._prefetch - self._unsettled),
            "visibility_ms": self._requested_visibility_ms,
            "consumer": self._consumer.number,
        }
        link.subscriptions[self._cid] = self
        link.ping()  # The first deliveries' leases are counted from this ping.
        link.send_item(encode(item))

    def _leave_link(self) -> None:
        """Unsubscribe, and revoke the deliveries that have not arrived."""
        link, consumer = self.link, self._consumer
        if link is None or consumer is None:
            return
        self.link = self._consumer = None
        del link.subscriptions[self._cid]
        link.send_item(encode({"op": "unsubscribe", "subscription": self._cid}))
        if self._error is None:
            self._is_revoking = True
            self.session.spawn(self._revoke(consumer))
            return
        del self.session.consumers[consumer]
        if not (link.is_late or link.is_lost):
            self.session.spawn(self.session.wait_for_deliveries(self.partition))

    async def _revoke(self, consumer: Consumer) -> None:
        connection = self.session.connection
        try:
            await connection.request(
                self.partition, consumer.revoke_item(), repeatable=True, timeout_s=REVOKE_TIMEOUT_S
            )
        except QueueError as error:
            log.info("cannot revoke the lost deliveries from %s: %s", self._queue, error)
        del self.session.consumers[consumer]
        self._is_revoking = False
        connection.refresh(self.partition)

    def take_credit_item(self) -> bytes | None:
        """Return an item with the credit that was freed since the last call, or None."""
        if self._unsent_credit <= 0:
            return None
        credit, self._unsent_credit = self._unsent_credit, 0
        return encode({"op": "credit", "subscription": self._cid, "credit": credit})

    def _add_credit(self) -> None:
        self._unsent_credit += 1
        if self.link is not None:
            self.link.send_credit(self._cid)

    # --- Messages ---------------------------------------------------------------------------------

    def on_item(self, item: Reply, leased_ms: int) -> None:
        """Handle a delivery that was sent after `leased_ms`, or the subscription's rejection."""
        if item.messages is None:
            # An error with `subscription` instead of `cid` is temporary, and the node retries.
            if item.status >= 400 and item.subscription is None:
                self.fail(refusal(item.status, item.body))
            return
        if item.visibility_ms and item.visibility_ms != self.visibility_ms:
            self.visibility_ms = item.visibility_ms
            self.session.lease_keeper.expect_lease(item.visibility_ms)
        batch = None
        if item.receipt is not None and len(item.messages) > 1:
            batch = DeliveryBatch(self, item.receipt, len(item.messages))
        held, has_groups = self.session.held, False
        for raw in item.messages:
            fields = delivered_decoder.decode(raw)
            has_groups |= fields.group_id is not None
            existing = held.get(fields.id)
            if existing is not None:
                existing.renew(fields, leased_ms, self.visibility_ms)
                self._add_credit()
                continue
            delivery = held[fields.id] = Delivery(fields, self, batch, leased_ms)
            self._buffer.append(delivery)
            if self.idle is not None:
                self.idle.returned_ids.discard(fields.id)
            self._unsettled += 1
        if has_groups and self.link is not None:
            # The age of a delivery counts from a ping, so the next ones need a recent one.
            self.link.ping_if_older(GROUP_PING_INTERVAL_MS)
        if self._consumer is not None:
            self._consumer.received += 1
        self._add_offers()
        self._arrived.set()

    def fail(self, error: QueueError) -> None:
        """End the subscription with an error, which `next` raises once the buffer is empty."""
        self._error = error
        self._arrived.set()

    async def next(self) -> Delivery | None:
        """Return the next message, or None if the subscription is closed.

        Raises:
            QueueError: The server rejected the subscription, or the client is misconfigured.
        """
        if self.session.is_inherited:  # The buffered messages belong to the parent process.
            self.session.check_usable()
        self.withdraw_offers()
        while True:
            if self.session.is_stopping:
                self.close()
            if not self._buffer or (self.acks and self._unfinished >= self._prefetch):
                if self._error is not None and not self._buffer:
                    raise self._error
                if self._closed:
                    return None
                self._arrived.clear()
                await (self._arrived.wait() if self.idle is None else self._wait_or_end(self.idle))
                continue
            delivery = self._buffer[0]
            if delivery.lost or delivery.is_removed:
                # The application has not seen this message, so drop it silently.
                self._buffer.popleft()
                self.session.mark_finished(delivery)
                self.free_slot()
            elif delivery.needs_no_preparation:
                self._buffer.popleft()
                self.session.mark_started(delivery)
                return delivery
            else:
                await self._prepare_to_start(delivery)

    def start_offers(self, first: Delivery) -> Offers:
        """Offer the messages after one that `next` has returned, until it is called again."""
        self.offers = Offers(first)
        self._add_offers()
        return self.offers

    def _add_offers(self) -> None:
        while (
            self.offers is not None
            and self._buffer
            and len(self.offers.deliveries) < MAX_OFFERS
            and self._unfinished < self._prefetch
            and self._buffer[0].needs_no_preparation
        ):
            self.session.mark_started(self._buffer[0])
            self.offers.deliveries.append(self._buffer.popleft())

    def withdraw_offers(self) -> None:
        """Stop offering messages, and return those that were not taken to the buffer."""
        offers, self.offers = self.offers, None
        for delivery in offers.withdraw() if offers is not None else ():
            self.session.mark_unstarted(delivery)
            self._buffer.appendleft(delivery)

    async def _wait_or_end(self, idle: IdleCheck) -> None:
        """Wait for `_arrived`, or close the subscription if it is idle and the queue is empty."""
        await wait_for_event(self._arrived, idle.idle_s)
        if self._arrived.is_set() or self.session.has_running_jobs(self):
            return
        # The check can last through an outage, which must not hold up a stop.
        check = asyncio.create_task(self._is_drained(idle))
        arrival = asyncio.create_task(self._arrived.wait())
        try:
            await asyncio.wait((check, arrival), return_when=asyncio.FIRST_COMPLETED)
        finally:
            check.cancel()
            arrival.cancel()
        if not self._arrived.is_set() and check.result():
            self.left_delayed = idle.delayed_count
            self.close()

    async def _is_drained(self, idle: IdleCheck) -> bool:
        if await idle.has_ready_messages():
            if self._unsettled:  # The ready messages may wait for credit or for their group's head.
                return False
            await asyncio.sleep(FAILOVER_S)
        await self.session.wait_for_deliveries(self.partition)
        return True

    @property
    def _unfinished(self) -> int:
        """The number of running jobs and unconfirmed acks."""
        return self._unsettled - len(self._buffer) + len(self.acks)

    @property
    def can_continue(self) -> bool:
        """Whether the next job can start after one more overlapped ack."""
        if self.offers is not None and self.offers.deliveries:
            return True
        return bool(self._buffer) and self._unfinished + 1 < self._prefetch

    async def _prepare_to_start(self, delivery: Delivery) -> None:
        """Wait until a suspect message can run in isolation, and confirm an uncertain lease."""
        if delivery.fields.suspect or self.session.suspect is not None:
            await self.session.wait_until_idle(self.visibility_ms / 1000)
            self.session.suspect = None
        if not delivery.can_start:
            try:
                await asyncio.gather(delivery.begin(), *self._confirm_ahead())
            except (OutcomeUnknown, Unavailable, Refused) as error:
                if self._error is not None:
                    raise self._error from None
                # These errors normally follow a timeout, so the caller's loop does not spin.
                log.warning("cannot confirm the lease on message %s: %s", delivery.id, error)
            self._confirmed_s = self.session.loop.time()

    def _confirm_ahead(self) -> list[Coroutine[Any, Any, Reply]]:
        """Return the confirmations for the grouped messages that will start soon after the next.

        With one round trip for each job, a buffer of short jobs would stay too old once it has been
        delayed. The number doubles for as long as the jobs start before their confirmations expire.
        """
        is_fast = self.session.loop.time() - self._confirmed_s < GROUP_TRUST_MS / 1000
        self._confirmation_size = min(2 * self._confirmation_size, self._prefetch) if is_fast else 1
        following = islice(self._buffer, 1, self._confirmation_size)
        return [delivery.confirm() for delivery in following if delivery.fields.group_id]

    def free_slot(self) -> None:
        """Record that a message was settled, which frees one credit."""
        self._unsettled -= 1
        self._add_credit()
        if self.idle is not None:
            self._arrived.set()

    def reclaim_slot(self) -> None:
        """Undo `free_slot`, because the message is unsettled again."""
        self._unsettled += 1
        self._unsent_credit -= 1

    def ack_finished(self) -> None:
        """Ack the messages in `finished`, in one frame."""
        while self.finished:
            delivery = self.finished.popleft()
            delivery.ack_without_waiting(flushes=not self.finished)

    def track_ack(self, confirmation: Coroutine[Any, Any, None]) -> None:
        """Run the wait for an overlapped ack's response in the background."""
        task = self.session.loop.create_task(confirmation)
        self.acks[task] = self.session.acks[task] = None
        task.add_done_callback(self._on_ack_done)

    def _on_ack_done(self, task: asyncio.Task[None]) -> None:
        del self.acks[task], self.session.acks[task]
        self._add_offers()
        self._arrived.set()

    def close(self) -> None:
        """Unsubscribe, and return the buffered messages to the queue."""
        if self._closed:
            return
        self._closed = True
        self._arrived.set()
        self.session.remove_subscription(self)
        if self.session.is_usable:
            self._leave_link()
        self.withdraw_offers()
        while self._buffer:
            self._buffer.popleft().settle_in_background("release")

    async def aclose(self) -> None:
        """Call `close`, and wait for the overlapped acks."""
        self.close()
        task = asyncio.current_task() if self.acks and self.session.is_usable else None
        # A cancellation must not wait for the end of an outage. Closing the client still waits.
        if task is not None and not task.cancelling():
            await asyncio.wait(self.acks)
