"""The SQS actions that receive and delete messages and change their visibility.

A receipt handle consists of the message ID, the native receipt, and a checksum of the queue name.
It therefore identifies exactly one delivery, and is valid only at its own queue's URL.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from functools import partial
from typing import Final, NamedTuple
from zlib import crc32

from message_queue.api.service import Delivered, Service
from message_queue.core.ids import parse_id
from message_queue.core.operations import (
    MAX_VISIBILITY_MS,
    Consume,
    Extend,
    Response,
    Settle,
    ack_statuses_decoder,
)
from message_queue.core.placement.ring import PARTITIONS
from message_queue.sqs.batches import Done, Failed, Fates, check_entries, failed
from message_queue.sqs.errors import SqsError, bad_receipt, invalid_value, refused
from message_queue.sqs.messages import Stored, Traits, Wanted, deliveries, received
from message_queue.sqs.queue_cache import Known
from message_queue.sqs.request import Asked, Later
from message_queue.sqs.schemas import (
    ChangeMessageVisibility,
    ChangeMessageVisibilityBatch,
    DeleteMessage,
    DeleteMessageBatch,
    ReceiveMessage,
)

MAX_MESSAGES: Final = 10
MAX_WAIT_S: Final = 20
MAX_VISIBILITY_S: Final = MAX_VISIBILITY_MS // 1000


class ReceiptHandle(NamedTuple):
    """The decoded contents of a receipt handle."""

    partition: int
    lsn: int
    receipt: str


def handle_of(stored: Stored) -> str:
    """Return the receipt handle for a delivered message."""
    return f"{stored.id}/{stored.receipt}/{crc32(stored.queue.encode()):x}"


def read_handle(text: str, queue: str) -> ReceiptHandle:
    """Parse a receipt handle. Raise `SqsError` if `queue` cannot have issued it."""
    text, _, checksum = text.rpartition("/")
    if checksum != f"{crc32(queue.encode()):x}":
        raise bad_receipt()
    message_id, _, receipt = text.partition("/")
    name = parse_id(message_id)
    if name is None or name.partition >= PARTITIONS or not receipt or len(receipt) > 64:
        raise bad_receipt()
    return ReceiptHandle(name.partition, name.lsn, receipt)


class Receiving:
    """Handlers for the actions that consumers use."""

    def __init__(self, service: Service, known: Known) -> None:
        self._service = service
        self._known = known

    # --- Receiving --------------------------------------------------------------------------------

    def receive(self, asked: Asked, wanted: ReceiveMessage) -> Later | None:
        """Handle `ReceiveMessage`.

        Return a coroutine if no message can be delivered immediately.
        """
        queue = asked.queue(wanted.QueueUrl)
        traits = self._known.traits(queue)
        if traits is None:
            return self._receive_later(asked, queue, wanted)
        operation = _consume(queue, wanted, traits)
        if not asked.call.is_open:
            return None
        delivered = None if _only_looks(operation, traits) else self._service.consume_now(operation)
        if delivered is None:
            return self._wait(asked, operation, wanted, traits)
        _deliver(asked, delivered, wanted, traits)
        return None

    async def _receive_later(self, asked: Asked, queue: str, wanted: ReceiveMessage) -> None:
        traits = await self._known.ask(queue)
        await self._wait(asked, _consume(queue, wanted, traits), wanted, traits)

    async def _wait(
        self, asked: Asked, operation: Consume, wanted: ReceiveMessage, traits: Traits
    ) -> None:
        delivered = await self._service.consume(operation)
        if _only_looks(operation, traits) and delivered.response.status == 200:
            # With a visibility timeout of 0, the messages must be visible again immediately, so end
            # the leases now instead of at the next timer tick.
            found = deliveries(delivered.response.body).messages
            # Errors can be ignored, because the leases expire a moment later anyway.
            ends = (Extend(*read_handle(handle_of(stored), stored.queue), 0) for stored in found)
            await asyncio.gather(*map(self._service.execute, ends))
        _deliver(asked, delivered, wanted, traits)

    # --- Deleting ---------------------------------------------------------------------------------

    def delete(self, asked: Asked, wanted: DeleteMessage) -> Later | None:
        """Handle `DeleteMessage`."""
        queue = asked.queue(wanted.QueueUrl)
        if self._known.traits(queue) is None:
            return self._delete_later(asked, queue, wanted)
        self._service.begin(_settle(queue, wanted), partial(asked.tell, _deleted))
        return None

    async def _delete_later(self, asked: Asked, queue: str, wanted: DeleteMessage) -> None:
        await self._known.ask(queue)
        asked.tell(_deleted, await self._service.execute(_settle(queue, wanted)))

    async def delete_batch(self, asked: Asked, wanted: DeleteMessageBatch) -> None:
        """Handle `DeleteMessageBatch`."""
        queue = await self._existing(asked.queue(wanted.QueueUrl))
        check_entries(wanted.Entries, "DeleteMessage")
        done: dict[str, Failed | None] = {}
        by_partition: dict[int, list[tuple[str, ReceiptHandle]]] = {}
        for entry in wanted.Entries:
            done[entry.Id] = None
            try:
                handle = read_handle(entry.ReceiptHandle, queue)
            except SqsError:
                done[entry.Id] = _bad_handle(entry.Id, entry.ReceiptHandle)
            else:
                by_partition.setdefault(handle.partition, []).append((entry.Id, handle))
        asks = [
            self._service.execute(
                Settle(
                    partition,
                    tuple([handle.lsn for _, handle in its]),
                    tuple([handle.receipt for _, handle in its]),
                )
            )
            for partition, its in by_partition.items()
        ]
        for its, answer in zip(by_partition.values(), await asyncio.gather(*asks), strict=True):
            if answer.status != 200:
                done |= {entry_id: failed(entry_id, refused(answer)) for entry_id, _ in its}
                continue
            statuses = ack_statuses_decoder.decode(answer.body).statuses
            for (entry_id, _), status in zip(its, statuses, strict=True):
                if status == 404:
                    done[entry_id] = failed(entry_id, bad_receipt())
        asked.give(_fates(done))

    # --- Changing visibility ----------------------------------------------------------------------

    async def change(self, asked: Asked, wanted: ChangeMessageVisibility) -> None:
        """Handle `ChangeMessageVisibility`."""
        queue = await self._existing(asked.queue(wanted.QueueUrl))
        await self._change(queue, wanted.ReceiptHandle, wanted.VisibilityTimeout)
        asked.give({})

    async def change_batch(self, asked: Asked, wanted: ChangeMessageVisibilityBatch) -> None:
        """Handle `ChangeMessageVisibilityBatch`."""
        queue = await self._existing(asked.queue(wanted.QueueUrl))
        check_entries(wanted.Entries, "ChangeMessageVisibility")
        errors = await asyncio.gather(
            *(self._change(queue, e.ReceiptHandle, e.VisibilityTimeout) for e in wanted.Entries),
            return_exceptions=True,
        )
        done: dict[str, Failed | None] = {}
        for entry, error in zip(wanted.Entries, errors, strict=True):
            if error is not None and not isinstance(error, SqsError):
                raise error
            done[entry.Id] = failed(entry.Id, error) if error is not None else None
        asked.give(_fates(done))

    async def _change(self, queue: str, handle: str, seconds: int) -> None:
        """Set the remaining lease time of one delivery, or raise `SqsError`."""
        if not 0 <= seconds <= MAX_VISIBILITY_S:
            reason = f"VisibilityTimeout must be an integer between 0 and {MAX_VISIBILITY_S}."
            raise invalid_value(seconds, "VisibilityTimeout", reason)
        partition, lsn, receipt = read_handle(handle, queue)
        answer = await self._service.execute(Extend(partition, lsn, receipt, seconds * 1000))
        if answer.status == 409 and b"not leased" in answer.body:
            raise SqsError("MessageNotInflight", "The message referred to isn't in flight.")
        if answer.status in (404, 409):
            reason = "Message does not exist or is not available for visibility timeout change."
            raise invalid_value(handle, "ReceiptHandle", reason)
        if answer.status == 400:
            reason = (
                "Total VisibilityTimeout for the message is beyond the limit "
                f"[{MAX_VISIBILITY_S} seconds]"
            )
            raise invalid_value(seconds, "VisibilityTimeout", reason)
        if answer.status != 200:
            raise refused(answer)

    async def _existing(self, queue: str) -> str:
        """Return `queue`, or raise `SqsError` if it does not exist."""
        if self._known.traits(queue) is None:
            await self._known.ask(queue)
        return queue


def _consume(queue: str, wanted: ReceiveMessage, traits: Traits) -> Consume:
    if not 1 <= wanted.MaxNumberOfMessages <= MAX_MESSAGES:
        reason = f"Must be between 1 and {MAX_MESSAGES}, if provided."
        raise invalid_value(wanted.MaxNumberOfMessages, "MaxNumberOfMessages", reason)
    wait_ms, visibility_ms = traits.wait_ms, None
    if wanted.WaitTimeSeconds is not None:
        if not 0 <= wanted.WaitTimeSeconds <= MAX_WAIT_S:
            reason = f"Must be >= 0 and <= {MAX_WAIT_S}, if provided."
            raise invalid_value(wanted.WaitTimeSeconds, "WaitTimeSeconds", reason)
        wait_ms = wanted.WaitTimeSeconds * 1000
    if wanted.VisibilityTimeout is not None:
        if not 0 <= wanted.VisibilityTimeout <= MAX_VISIBILITY_S:
            reason = f"Must be between 0 and {MAX_VISIBILITY_S}, if provided."
            raise invalid_value(wanted.VisibilityTimeout, "VisibilityTimeout", reason)
        visibility_ms = wanted.VisibilityTimeout * 1000
    return Consume(queue, wanted.MaxNumberOfMessages, True, wait_ms, visibility_ms)


def _only_looks(operation: Consume, traits: Traits) -> bool:
    """Return whether the effective visibility timeout of a receive is 0."""
    own_ms = operation.visibility_ms
    return (traits.visibility_ms if own_ms is None else own_ms) == 0


def _deliver(asked: Asked, delivered: Delivered, wanted: ReceiveMessage, traits: Traits) -> None:
    """Send a delivery, and undo its leases if the client has already disconnected."""
    asked.call.on_disconnect = delivered.undo
    asked.tell(partial(_messages, asked, wanted, traits), delivered.response)


def _messages(
    asked: Asked, wanted: ReceiveMessage, traits: Traits, answer: Response
) -> Mapping[str, object]:
    if answer.status != 200:
        return {}
    names = Wanted(
        (*wanted.AttributeNames, *wanted.MessageSystemAttributeNames), wanted.MessageAttributeNames
    )
    region = asked.region if names.system else ""
    found = deliveries(answer.body).messages
    return {
        "Messages": [received(stored, handle_of(stored), traits, names, region) for stored in found]
    }


def _settle(queue: str, wanted: DeleteMessage) -> Settle:
    partition, lsn, receipt = read_handle(wanted.ReceiptHandle, queue)
    return Settle(partition, (lsn,), (receipt,))


def _deleted(answer: Response) -> Mapping[str, object]:
    """Return the result of `DeleteMessage`.

    As in SQS, a superseded receipt handle succeeds but does not delete the message.
    """
    if ack_statuses_decoder.decode(answer.body).statuses[0] == 404:
        raise bad_receipt()
    return {}


def _bad_handle(entry_id: str, handle: str) -> Failed:
    message = f'The input receipt handle "{handle}" is not a valid receipt handle.'
    return Failed(entry_id, bad_receipt().code, message)


def _fates(done: Mapping[str, Failed | None]) -> Fates:
    return Fates(
        [Done(entry_id) for entry_id, error in done.items() if error is None],
        [error for error in done.values() if error is not None],
    )
