"""The client's record of a delivered message, and the requests that settle it.

A delivered message is *leased*: it is hidden from other consumers for a limited time. The client
*settles* it with an ack (done), a nack (failed attempt) or a release (not attempted). Applications
use a delivery through its `Message`.

An *attempt* is work that began and failed. A prefetching client reports the start of work only for
redeliveries, so most messages need no extra request. The server cannot determine which of several
concurrent handlers has caused a crash, so a suspect message runs alone on its last attempt.

A redelivery of a message that the client is still processing only replaces the receipt. If messages
were delayed in the network, or stayed unread while the event loop was blocked, the client confirms
their leases before it starts them.

An owner shares its leases with the replicas only periodically. After a failover, its successor can
therefore give a message to another consumer, and then the rest of that message's group. The client
trusts the lease of a grouped message only for a time that is shorter than a failover, and confirms
the lease if the job starts later. It is not enough to confirm after a change of the link, because
the client can notice a frozen owner later than the replicas do.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from message_queue.client._interruptions import MAX_UNCOUNTED_DELIVERIES
from message_queue.client._reasons import reason_fields
from message_queue.client._retries import backoff_ms, send_fitting_delay
from message_queue.client.errors import LeaseLost, QueueError, Refused, refusal
from message_queue.client.items import Reply
from message_queue.clock import monotonic_ms

if TYPE_CHECKING:
    from message_queue.client.subscription import Subscription

log = logging.getLogger(__name__)

DRIFT_SHARE = 0.01
"""The share of a lease by which a loss is reported early, because a node's clock may run faster."""
GROUP_TRUST_MS = 250
"""How long after its delivery or confirmation a grouped message may start.

A replica votes for no successor until 400 ms after the owner has failed, which is the leader lease
minus the heartbeat interval.
"""


class DeliveryFields(msgspec.Struct, frozen=True):
    """The fields of a delivered message, as the server sends them."""

    id: str
    queue: str
    attempt: int
    receipt: str
    enqueued_at: str
    body: msgspec.Raw
    headers: msgspec.Raw
    source_id: str | None = None
    source: str | None = None
    reason: str | None = None
    suspect: bool = False
    topic: str | None = None
    nack_reason: str | None = None
    group_id: str | None = None
    postponements: int = 0


delivered_decoder = msgspec.json.Decoder(DeliveryFields)


class DeliveryBatch:
    """Messages that were delivered together, with one receipt for all of them.

    If the application acks them all in the same event loop iteration, the client sends a single
    ack. Otherwise, it acks each message separately.
    """

    def __init__(self, subscription: Subscription, receipt: str, count: int) -> None:
        self._subscription = subscription
        self._receipt = receipt
        self._count = count
        self._acked = 0
        self._batch_ack: asyncio.Task[Reply] | None = None

    async def ack(self, message_id: str) -> Reply | None:
        """Ack one message as part of the batch. Return None if it must be acked separately."""
        self._acked += 1
        await asyncio.sleep(0)  # Give the other messages a chance to be acked.
        if self._acked < self._count:
            # Some messages are acked separately, so the batch receipt cannot be used. A count of -1
            # makes all later calls return None too.
            self._count = -1
        if self._count < 0:
            return None
        if self._batch_ack is None:
            item = {"op": "ack", "delivery": self._receipt}
            request = self._subscription.session.request(self._subscription.partition, item)
            self._batch_ack = asyncio.create_task(request)
            # Retrieve any exception, because all waiters may have been canceled.
            self._batch_ack.add_done_callback(lambda task: task.cancelled() or task.exception())
        reply = await asyncio.shield(self._batch_ack)
        if reply.status in (404, 409):
            # The error lists the messages whose ack failed, and the others were acked. An error
            # without a list applies to every message.
            lost_ids = reply.body.get("overtaken") or reply.body.get("unknown") or (message_id,)
            return reply if message_id in lost_ids else Reply(200, {})
        return reply


class Delivery:
    """A message that is leased to this client, from its arrival until it is settled."""

    def __init__(
        self,
        fields: DeliveryFields,
        subscription: Subscription,
        batch: DeliveryBatch | None,
        leased_ms: int,
    ) -> None:
        self.fields = fields
        self.id = fields.id
        self.receipt = fields.receipt
        self.subscription = subscription
        self.session = subscription.session
        self.partition = subscription.partition
        self.visibility_ms = subscription.visibility_ms
        """The duration of the lease, unless it is extended."""
        self.leased_until_ms = leased_ms + self.visibility_ms
        """The monotonic time until which the delivery or its last automatic extension is valid."""
        self.extended_until_ms = 0
        """The monotonic time until which `extend` has extended the lease, or 0.

        Automatic extensions continue meanwhile, to detect a loss, but never shorten the lease.
        """
        self.is_started = False
        """Whether the application has received the message, which is otherwise only prefetched."""
        self.worker: object = None
        """The task or thread that is inside the message's `async with` or `with` block."""
        self.settled = False
        """Whether an ack, nack or release has been started."""
        self.has_overlapped_ack = False
        """Whether the job has finished, and only the client waits for the response to its ack."""
        self.is_acked_by_keeper = False
        """Whether the lease keeper has found the overlapped ack stored, or has repeated it."""
        self.lost = False
        """Whether the server has rejected the receipt or the client is closed, so acks fail."""
        self.is_abandoned = False
        """Whether the client returns the message although its job may still be running."""
        self.is_declined = False
        """Whether a postponement was refused. The job has not run, so its block must not ack."""
        self.was_seen_lost = False
        """Whether `Message.lost` has been true for the application. This is never reset."""
        self.is_removed = False
        """Whether the message was removed while its lease was valid, for example by a purge."""
        self._batch = batch
        self._extension_ms = 0
        """The duration of the last successful `extend`."""
        self._is_confirmed = fields.receipt.endswith(".1")
        """True for a first delivery, whose receipt ends with `.1`, or after `begin` succeeded."""
        self._trusted_until_ms = leased_ms + GROUP_TRUST_MS
        """The monotonic time until which no successor can have delivered the message again."""
        self._confirmation_ms = 0
        """How long the last confirmation of the lease took, or 0 if there was none."""

    async def extend(self, visibility_ms: int) -> None:
        """Set the remaining duration of the lease. Raise `LeaseLost` if the lease was lost."""
        until_ms = monotonic_ms() + visibility_ms
        self._shorten_lease(until_ms)  # The request may take effect without a response.
        # A late copy would undo a later extension. It is harmless only with the duration that the
        # automatic extensions use anyway.
        repeatable = visibility_ms == self.visibility_ms
        reply = await self._extend(repeatable=repeatable, visibility_ms=visibility_ms)
        if reply.status in (404, 409):
            if not self.settled:
                self.on_receipt_rejected(reply)
            if self.settled or self.lost:
                raise LeaseLost(self.id)
        else:
            check(reply)
            self.extended_until_ms, self._extension_ms = until_ms, visibility_ms
            self._shorten_lease(until_ms)  # An automatic extension may have finished meanwhile.

    def _shorten_lease(self, until_ms: int) -> None:
        self.leased_until_ms = min(self.leased_until_ms, until_ms)
        self.extended_until_ms = min(self.extended_until_ms, until_ms)

    @property
    def _expires_ms(self) -> int:
        return max(self.leased_until_ms, self.extended_until_ms)

    @property
    def remaining_s(self) -> float:
        """The time for which no other consumer can receive the message, or 0 after a loss.

        After the application has settled the message, the end of the lease is no longer a loss. A
        forked child does not see its parent's extensions, so it cannot judge the lease.
        """
        if self.lost or self.is_removed or self.is_abandoned:
            return 0.0
        if self.settled or self.session.is_inherited:
            return math.inf
        until_ms = max(
            self.leased_until_ms - DRIFT_SHARE * self.visibility_ms,
            self.extended_until_ms - DRIFT_SHARE * self._extension_ms,
        )
        return max(0, until_ms - monotonic_ms()) / 1000

    def on_receipt_rejected(self, reply: Reply) -> None:
        """Set `is_removed` or `lost`, after a 404 or 409 for an extension, a nack or a release.

        A message that disappears after its lease has ended may have been acked by another consumer.
        """
        # A removal that has not committed yet causes this 409. If the response has a `detail`, the
        # message is being moved to another queue instead.
        is_gone = reply.status == 404 or (
            reply.body.get("error") == "Message is being settled" and "detail" not in reply.body
        )
        if is_gone and (self.is_removed or monotonic_ms() < self._expires_ms):
            self.is_removed = True
        else:
            self.lost = True

    def _failure_fields(self, reason: str) -> dict[str, Any]:
        """Return the fields of the nack for a failed job, with the subscription's backoff."""
        delay_ms = backoff_ms(self.subscription.retry_delay_s, self.fields.attempt)
        return {"delay_ms": delay_ms, **reason_fields(reason)}

    @property
    def is_often_returned(self) -> bool:
        """Whether so many deliveries have not counted that an interruption counts as an attempt."""
        deliveries = int(self.fields.receipt.rpartition(".")[2])  # A receipt ends with this number.
        returns = deliveries - self.fields.attempt - self.fields.postponements
        return returns >= MAX_UNCOUNTED_DELIVERIES

    @property
    def may_be_overtaken(self) -> bool:
        """Whether a later message of this one's group may have started without a known loss."""
        return self.fields.group_id is not None and monotonic_ms() >= self._trusted_until_ms

    @property
    def can_start(self) -> bool:
        """Whether processing can start without first calling `begin`.

        This requires a first or confirmed delivery, with enough lease time left for the lease
        keeper to extend it.
        """
        return (
            self._is_confirmed
            and monotonic_ms() < self.leased_until_ms - self.visibility_ms // 3
            and not self.may_be_overtaken
        )

    @property
    def needs_no_preparation(self) -> bool:
        """Whether the message can start, and need not wait for a suspect message to finish."""
        is_gone = self.lost or self.is_removed
        return self.can_start and not is_gone and self.session.suspect is None

    async def begin(self) -> None:
        """Confirm the lease with the server, and report that processing starts.

        If the lease is gone, set `lost`. After this call, a crash of the consumer counts as an
        attempt.
        """
        receipt = self.receipt
        reply = await self.confirm(begun=True)
        if reply.status in (400, 404, 409):  # 400 means that the 12-hour limit was reached.
            self.lost = receipt == self.receipt  # Otherwise, `renew` has adopted a new lease.
        else:
            check(reply)
            self._is_confirmed = True

    async def confirm(self, *, begun: bool = False) -> Reply:
        """Extend the lease, and trust it again if the server accepts the receipt."""
        started_ms = monotonic_ms()
        visibility_ms = max(self.visibility_ms, self.extended_until_ms - started_ms)
        reply = await self._extend(repeatable=True, visibility_ms=visibility_ms, begun=begun)
        if reply.status == 200:
            self.leased_until_ms = started_ms + self.visibility_ms
            # A response that was read late proves nothing about the present, so the confirmation
            # must be repeated. The delay is excused if it recurs, or no job could start on a slow
            # network.
            elapsed_ms = monotonic_ms() - started_ms
            excused_ms, self._confirmation_ms = min(elapsed_ms, self._confirmation_ms), elapsed_ms
            self._trusted_until_ms = started_ms + excused_ms + GROUP_TRUST_MS
        return reply

    @property
    def needs_confirmation(self) -> bool:
        """Whether the message's block must call `confirm_or_return` before its job starts."""
        is_uncertain = self.lost or self.may_be_overtaken
        return is_uncertain and not (self.settled or self.session.is_inherited)

    async def confirm_or_return(self) -> None:
        """Confirm the lease of a message that has waited in the application, as in a thread pool.

        If that fails, return the message to its queue, because its block does not start.

        Raises:
            LeaseLost: Another consumer may have processed the message.
        """
        try:
            while self.needs_confirmation and not self.lost:
                await self.begin()
            if self.lost:
                raise LeaseLost(self.id)
        except BaseException:
            self.release_if_unsettled()
            raise

    def release_if_unsettled(self) -> None:
        """Return a message whose job has not started, without waiting for the response."""
        if not self.settled:
            self.is_abandoned = True
            self.settle_in_background("release")

    def renew(self, raw: DeliveryFields, leased_ms: int, visibility_ms: int) -> None:
        """Adopt a new delivery of this message, which the client received while still holding it.

        This happens if the lease expired and the server chose the same client again.
        """
        self.receipt = raw.receipt
        self.visibility_ms = visibility_ms
        self.leased_until_ms, self.extended_until_ms = leased_ms + visibility_ms, 0
        self._batch = None
        self.lost = self.is_removed = False

    def settle_in_background(self, op: str, **fields: Any) -> None:
        """Ack, nack or release the message without waiting for the response."""
        self._mark_settled(fields)
        self.session.settle_in_background(op, self, **fields)

    def abandon(self, reason: str, *, has_failed: bool = False) -> tuple[str, dict[str, Any]]:
        """Report a loss to a job that may still be running, before its message is returned.

        Returns:
            The operation that returns the message, and its fields. This is a nack with `reason` if
            the delivery counts as an attempt, and otherwise a release.
        """
        self.is_abandoned = True
        if has_failed or (self.is_started and self.is_often_returned):
            return "nack", self._failure_fields(reason)
        return "release", {}

    def abandon_in_background(self, reason: str, *, has_failed: bool = False) -> None:
        """Call `abandon`, and return the message without waiting for the response."""
        op, fields = self.abandon(reason, has_failed=has_failed)
        self.settle_in_background(op, **fields)

    async def _extend(self, *, repeatable: bool, **fields: Any) -> Reply:
        item = {"op": "extend", "message_id": self.id, "receipt": self.receipt, **fields}
        return await self.session.request(self.partition, item, repeatable=repeatable)

    def _mark_settled(self, fields: dict[str, Any]) -> None:
        if self.settled:
            raise QueueError(f"message {self.id} has already been settled")
        self.settled = True
        self.subscription.free_slot()
        if self.subscription.idle is not None and "delay_ms" in fields:
            self.subscription.idle.returned_ids.add(self.id)

    async def fail(self, reason: str) -> None:
        """Nack the message of a failed job, so that it is retried after the backoff."""
        await self.settle("nack", self._failure_fields(reason), is_backoff=True)

    async def postpone(self, delay_ms: int) -> None:
        """Release the message with a delay. If the cluster refuses that, keep the message."""
        try:
            await self.settle("release", {"delay_ms": delay_ms})
        except Refused as error:
            self.settled, self.is_declined = False, True
            self.session.held.setdefault(self.id, self)
            self.session.mark_started(self)
            self.subscription.reclaim_slot()
            if error.body.get("error") == "Unknown field":  # The client's own node runs 0.8.0.
                detail = "The node runs 0.8.0, and cannot postpone a message. Upgrade all nodes"
                raise Refused(501, {"error": "Not supported", "detail": detail}) from None
            raise

    async def settle(self, op: str, fields: dict[str, Any], *, is_backoff: bool = False) -> None:
        """Ack, nack or release the message. Raise `LeaseLost` if the lease was lost.

        `is_backoff` means that the client has chosen the nack's delay, and so may shorten it.
        """
        self._mark_settled(fields)
        if op != "ack":  # From now on, treat a redelivery as a new message.
            self.session.held.pop(self.id, None)
        await self._complete(op, fields, is_backoff=is_backoff)

    @property
    def can_overlap_ack(self) -> bool:
        """Whether the end of a successful block calls `ack_without_waiting`."""
        return (
            self.subscription.overlaps_acks
            and self.session.is_usable
            and not (
                self.settled or self.has_overlapped_ack or self.was_seen_lost or self.is_declined
            )
        )

    def ack_without_waiting(self, *, flushes: bool = True) -> None:
        """Write the ack to the socket, because the next job may block the event loop.

        Without `flushes`, the ack is written with the next one, which must follow immediately.
        """
        self._mark_settled({})
        self.has_overlapped_ack, self._batch, first_attempt = True, None, None
        if monotonic_ms() <= self._expires_ms and not self.lost:
            item = {"op": "ack", "message_id": self.id, "receipt": self.receipt}
            first_attempt = self.session.connection.send_ack_now(
                self.partition, item, more=self.subscription.can_continue, flushes=flushes
            )
        self.subscription.track_ack(self._confirm_ack(first_attempt))

    async def _confirm_ack(self, first_attempt: Awaitable[Reply | None] | None) -> None:
        try:
            await self._complete("ack", {}, first_attempt)
        except QueueError as error:
            self.lost = True
            log.warning("cannot ack message %s, so its job may run again: %s", self.id, error)

    async def _complete(
        self,
        op: str,
        fields: dict[str, Any],
        first_attempt: Awaitable[Reply | None] | None = None,
        *,
        is_backoff: bool = False,
    ) -> None:
        """Send a settlement until it is confirmed, unless `first_attempt` succeeds."""
        try:
            if first_attempt is not None:
                if (reply := await first_attempt) is not None and reply.status < 400:
                    return
            elif (
                op == "ack"
                and monotonic_ms() > self._expires_ms
                and not (self.is_removed or self.lost)
            ):
                # Confirm the lease first. An ack would succeed even if another consumer had
                # processed the message in the meantime.
                await self.begin()
            while not self.lost:
                receipt, reply = self.receipt, None
                if self._batch is not None and op == "ack":
                    reply = await self._batch.ack(self.id)
                if reply is None:
                    item = {"op": op, "message_id": self.id, "receipt": receipt, **fields}
                    send = partial(self.session.request, self.partition)
                    reply = await (send_fitting_delay(send, item) if is_backoff else send(item))
                if reply.status < 400:
                    break
                if reply.status == 400 and op == "nack":
                    # The message counts as settled, so it would stay hidden until its lease ends.
                    self.session.settle_in_background(op, self, **fields | {"delay_ms": 0})
                if reply.status not in (404, 409):
                    raise refusal(reply.status, reply.body, definite=not reply.again)
                if op != "ack":  # Only an ack succeeds for a message that was removed.
                    self.on_receipt_rejected(reply)
                    break
                # Retry if the message was redelivered to this client meanwhile (see `renew`).
                self.lost = receipt == self.receipt
        except asyncio.CancelledError:
            # The outcome of the processing is known, so settle the message anyway.
            self.session.settle_in_background(op, self, **fields)
            raise
        finally:
            self.session.mark_finished(self)
        if self.lost:
            raise LeaseLost(self.id)


def check(reply: Reply) -> dict[str, Any]:
    """Return the body of a successful response, or raise `Refused`."""
    if reply.status >= 400:
        # A request that is too large was too large in every attempt.
        raise refusal(reply.status, reply.body, definite=not reply.again or reply.status == 413)
    return reply.body
