"""The SQS actions that receive and delete messages and change their visibility.

A receipt handle consists of the message ID, the native receipt, and a checksum of the queue name.
It therefore identifies exactly one delivery, and is valid only at its own queue's URL.
"""

import asyncio
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple
from zlib import crc32

from message_queue.api.schemas import consumer_name
from message_queue.core.ids import parse_id
from message_queue.core.operations import (
    MAX_VISIBILITY_MS,
    Consume,
    Delivered,
    Extend,
    Response,
    Settle,
    Ticket,
    ack_statuses_decoder,
)
from message_queue.core.placement.ring import partition_of
from message_queue.node.responses import NODE_STOPPING, ONE_ACKED
from message_queue.node.service import poll
from message_queue.sqs.action_group import ActionGroup
from message_queue.sqs.batches import (
    BatchResult,
    ErrorEntry,
    check_entries,
    error_entry,
)
from message_queue.sqs.errors import (
    SqsError,
    bad_receipt,
    check_range,
    invalid_value,
    require_ok,
    to_sqs_error,
)
from message_queue.sqs.messages import (
    AttributeSelection,
    DeliveredMessage,
    QueueOptions,
    ReceivedMessage,
    decode_deliveries,
    to_sqs_message,
)
from message_queue.sqs.request import PendingAction, SqsRequest
from message_queue.sqs.schemas import (
    ChangeMessageVisibility,
    ChangeMessageVisibilityBatch,
    DeleteEntry,
    DeleteMessage,
    DeleteMessageBatch,
    ReceiveMessage,
)

MAX_MESSAGES: Final = 10
MAX_WAIT_S: Final = 20
MAX_VISIBILITY_S: Final = MAX_VISIBILITY_MS // 1000
_RANGE_REASON: Final = "Must be between {low} and {high}, if provided."


class ReceiptHandle(NamedTuple):
    """The decoded contents of a receipt handle. `lsn` is the message's log sequence number."""

    partition: int
    lsn: int
    receipt: str


def encode_handle(message: DeliveredMessage) -> str:
    """Return the receipt handle for a delivered message."""
    return f"{message.id}/{message.receipt}/{crc32(message.queue.encode()):x}"


def parse_handle(text: str, queue: str) -> ReceiptHandle:
    """Parse a receipt handle. Raise `SqsError` if `queue` cannot have issued it."""
    text, _, checksum = text.rpartition("/")
    if checksum != f"{crc32(queue.encode()):x}":
        raise bad_receipt()
    message_id, _, receipt = text.partition("/")
    parsed_id = parse_id(message_id)
    if (
        parsed_id is None
        or parsed_id.partition != partition_of(queue)
        or not 0 < len(receipt) <= 64
    ):
        raise bad_receipt()
    return ReceiptHandle(parsed_id.partition, parsed_id.lsn, receipt)


class ReceiveActions(ActionGroup):
    """Handlers for the actions that consumers use."""

    # --- Receiving --------------------------------------------------------------------------------

    def receive(self, request: SqsRequest, params: ReceiveMessage) -> PendingAction | None:
        """Handle `ReceiveMessage`. Return a coroutine if the request has to wait."""
        queue = request.queue_name(params.QueueUrl)
        options = self._cache.get(queue)
        if options is None:
            return self._receive_uncached(request, queue, params)
        operation = _build_consume(request, queue, params, options)
        if not request.http_request.is_open:
            return None
        delivered = (
            None
            if _has_zero_visibility(operation, options)
            else self._service.consume_now(operation)
        )
        if delivered is None:
            return self._wait_and_deliver(request, operation, params, options)
        _deliver(request, delivered, params, options)
        return None

    async def _receive_uncached(
        self, request: SqsRequest, queue: str, params: ReceiveMessage
    ) -> None:
        try:
            options = await self._cache.fetch(queue)
        except SqsError as error:
            if error.message != to_sqs_error(NODE_STOPPING).message:
                raise
            request.respond({})  # For the same reason as in `poll`.
            return
        await self._wait_and_deliver(
            request, _build_consume(request, queue, params, options), params, options
        )

    async def _wait_and_deliver(
        self, request: SqsRequest, operation: Consume, params: ReceiveMessage, options: QueueOptions
    ) -> None:
        delivered = await poll(self._service, operation)
        if _has_zero_visibility(operation, options) and delivered.response.status == 200:
            # With a visibility timeout of 0, the messages must be visible again immediately, so end
            # the leases now instead of at the next timer tick.
            messages = decode_deliveries(delivered.response.body).messages
            # Errors can be ignored, because the leases expire a moment later anyway.
            releases = (
                Extend(*parse_handle(encode_handle(message), message.queue), 0)
                for message in messages
            )
            await asyncio.gather(*map(self._service.execute, releases))
        _deliver(request, delivered, params, options)

    # --- Deleting ---------------------------------------------------------------------------------

    def delete(self, request: SqsRequest, params: DeleteMessage) -> PendingAction | None:
        """Handle `DeleteMessage`."""
        queue = request.queue_name(params.QueueUrl)
        if self._cache.get(queue) is None:
            return self._delete_uncached(request, queue, params)
        operation = _build_ack(queue, [parse_handle(params.ReceiptHandle, queue)])
        make_result = partial(_delete_result, operation, params.ReceiptHandle)
        self._service.begin(operation, partial(request.complete, make_result))
        return None

    async def _delete_uncached(
        self, request: SqsRequest, queue: str, params: DeleteMessage
    ) -> None:
        await self._cache.fetch(queue)
        operation = _build_ack(queue, [parse_handle(params.ReceiptHandle, queue)])
        make_result = partial(_delete_result, operation, params.ReceiptHandle)
        request.complete(make_result, await self._service.execute(operation))

    async def delete_batch(self, request: SqsRequest, params: DeleteMessageBatch) -> None:
        """Handle `DeleteMessageBatch`."""
        queue = await self._require_queue(request.queue_name(params.QueueUrl))
        check_entries([entry.Id for entry in params.Entries], "DeleteMessage")
        outcomes: dict[str, ErrorEntry | None] = {}
        valid_entries: list[tuple[DeleteEntry, ReceiptHandle]] = []
        for entry in params.Entries:
            outcomes[entry.Id] = None
            try:
                valid_entries.append((entry, parse_handle(entry.ReceiptHandle, queue)))
            except SqsError:
                outcomes[entry.Id] = _bad_handle_entry(entry.Id, entry.ReceiptHandle)
        if valid_entries:
            operation = _build_ack(queue, [handle for _, handle in valid_entries])
            response = await self._service.execute(operation)
            for index, (entry, _) in enumerate(valid_entries):
                error = _delete_error(operation, entry.ReceiptHandle, response, index)
                if error is not None:
                    outcomes[entry.Id] = error_entry(entry.Id, error)
        request.respond(_batch_result(outcomes))

    # --- Changing visibility ----------------------------------------------------------------------

    async def change_visibility(self, request: SqsRequest, params: ChangeMessageVisibility) -> None:
        """Handle `ChangeMessageVisibility`."""
        queue = await self._require_queue(request.queue_name(params.QueueUrl))
        await self._extend(queue, params.ReceiptHandle, params.VisibilityTimeout)
        request.respond({})

    async def change_visibility_batch(
        self, request: SqsRequest, params: ChangeMessageVisibilityBatch
    ) -> None:
        """Handle `ChangeMessageVisibilityBatch`."""
        queue = await self._require_queue(request.queue_name(params.QueueUrl))
        check_entries([entry.Id for entry in params.Entries], "ChangeMessageVisibility")
        errors = await asyncio.gather(
            *(
                self._extend(queue, entry.ReceiptHandle, entry.VisibilityTimeout)
                for entry in params.Entries
            ),
            return_exceptions=True,
        )
        outcomes: dict[str, ErrorEntry | None] = {}
        for entry, error in zip(params.Entries, errors, strict=True):
            if error is not None and not isinstance(error, SqsError):
                raise error
            outcomes[entry.Id] = error_entry(entry.Id, error) if error is not None else None
        request.respond(_batch_result(outcomes))

    async def _extend(self, queue: str, handle: str, seconds: int) -> None:
        """Set the remaining lease time of one delivery, or raise `SqsError`."""
        reason = "VisibilityTimeout must be an integer between {low} and {high}."
        check_range(seconds, "VisibilityTimeout", 0, MAX_VISIBILITY_S, reason)
        partition, lsn, receipt = parse_handle(handle, queue)
        operation = Extend(partition, lsn, receipt, seconds * 1000, queues=(queue,))
        response = await self._service.execute(operation)
        if response.status == 409 and b"not leased" in response.body:
            raise SqsError("MessageNotInflight", "The message referred to isn't in flight.")
        if response.status in (404, 409):
            reason = "Message does not exist or is not available for visibility timeout change."
            raise invalid_value(handle, "ReceiptHandle", reason)
        if response.status == 400:
            reason = (
                "Total VisibilityTimeout for the message is beyond the limit "
                f"[{MAX_VISIBILITY_S} seconds]"
            )
            raise invalid_value(seconds, "VisibilityTimeout", reason)
        require_ok(response)

    async def _require_queue(self, queue: str) -> str:
        """Return `queue`, or raise `SqsError` if it does not exist."""
        if self._cache.get(queue) is None:
            await self._cache.fetch(queue)
        return queue


def _build_consume(
    request: SqsRequest, queue: str, params: ReceiveMessage, options: QueueOptions
) -> Consume:
    wait_s, visibility_s = params.WaitTimeSeconds, params.VisibilityTimeout
    check_range(params.MaxNumberOfMessages, "MaxNumberOfMessages", 1, MAX_MESSAGES, _RANGE_REASON)
    check_range(
        wait_s, "WaitTimeSeconds", 0, MAX_WAIT_S, "Must be >= {low} and <= {high}, if provided."
    )
    check_range(visibility_s, "VisibilityTimeout", 0, MAX_VISIBILITY_S, _RANGE_REASON)
    wait_ms = options.wait_ms if wait_s is None else wait_s * 1000
    visibility_ms = None if visibility_s is None else visibility_s * 1000
    ticket = Ticket(name=consumer_name(request.http_request.headers, request.http_request.remote))
    return Consume(
        queue,
        params.MaxNumberOfMessages,
        True,
        wait_ms,
        visibility_ms,
        ticket=ticket,
        whole_groups=True,
    )


def _has_zero_visibility(operation: Consume, options: QueueOptions) -> bool:
    """Return whether the effective visibility timeout of a receive is 0."""
    requested_ms = operation.visibility_ms
    return (options.visibility_ms if requested_ms is None else requested_ms) == 0


def _deliver(
    request: SqsRequest, delivered: Delivered, params: ReceiveMessage, options: QueueOptions
) -> None:
    """Send a delivery, and undo its leases if the client has already disconnected."""
    request.http_request.on_disconnect = delivered.undo
    request.complete(partial(_receive_result, request, params, options), delivered.response)


def _receive_result(
    request: SqsRequest, params: ReceiveMessage, options: QueueOptions, response: Response
) -> Mapping[str, object]:
    if response.status != 200:  # The status is 204, because no message was ready.
        return {}
    selection = AttributeSelection(
        (*params.AttributeNames, *params.MessageSystemAttributeNames), params.MessageAttributeNames
    )
    region = request.region if selection.system else ""
    deliveries = decode_deliveries(response.body).messages
    messages: list[ReceivedMessage] = []
    blocked_groups: set[str] = set()
    for delivery in deliveries:
        message = to_sqs_message(delivery, encode_handle(delivery), options, selection, region)
        # An omitted message stays leased, so its attempt fails without failing the other messages.
        if not request.can_represent(message):
            blocked_groups.add(delivery.group_id)
        elif not (delivery.group_id and delivery.group_id in blocked_groups):
            messages.append(message)
    if not messages:
        raise SqsError(
            "InvalidMessageContents",
            f"The message {deliveries[0].id} contains a character that XML cannot represent. "
            "Receive it with an SDK that uses the JSON protocol, or with the native API.",
        )
    return {"Messages": messages}


def _build_ack(queue: str, handles: Sequence[ReceiptHandle]) -> Settle:
    return Settle(
        handles[0].partition,
        tuple([handle.lsn for handle in handles]),
        tuple([handle.receipt for handle in handles]),
        require_lease=queue.endswith(".fifo"),
        queues=(queue,),
    )


def _delete_result(operation: Settle, handle: str, response: Response) -> Mapping[str, object]:
    """Return the result of `DeleteMessage`, or raise `SqsError`."""
    if response is not ONE_ACKED and (error := _delete_error(operation, handle, response, 0)):
        raise error
    return {}


def _delete_error(
    operation: Settle, handle: str, response: Response, index: int
) -> SqsError | None:
    """Return the error for the handle at `index` of a delete, or None if the delete succeeded.

    As in SQS, a standard queue accepts a superseded handle without deleting the message, and a FIFO
    queue rejects every handle whose visibility timeout has ended.
    """
    if response.status != 200:
        return to_sqs_error(response)
    result = ack_statuses_decoder.decode(response.body)
    status = result.statuses[index]
    if status == 404:
        return bad_receipt()
    if status == 409 and (operation.require_lease or index in result.moved):
        return invalid_value(handle, "ReceiptHandle", "The receipt handle has expired.")
    return None


def _bad_handle_entry(entry_id: str, handle: str) -> ErrorEntry:
    message = f'The input receipt handle "{handle}" is not a valid receipt handle.'
    return ErrorEntry(entry_id, bad_receipt().code, message)


def _batch_result(outcomes: Mapping[str, ErrorEntry | None]) -> BatchResult:
    return BatchResult(
        [{"Id": entry_id} for entry_id, error in outcomes.items() if error is None],
        [error for error in outcomes.values() if error is not None],
    )
