"""`SendMessage` and `SendMessageBatch`, which respond once a majority has stored the messages."""

from collections.abc import Sequence
from functools import partial
from typing import Final

import msgspec
from msgspec import UNSET, Struct, UnsetType

from message_queue.core.ids import message_uuid
from message_queue.core.operations import Produce, Response
from message_queue.sqs.action_group import ActionGroup
from message_queue.sqs.batches import (
    BatchResult,
    ErrorEntry,
    check_entries,
    check_total_size,
    error_entry,
)
from message_queue.sqs.errors import SqsError
from message_queue.sqs.messages import (
    PreparedMessage,
    attributes_size,
    check_fifo,
    prepare_message,
    sequence_number,
)
from message_queue.sqs.request import PendingAction, SqsRequest
from message_queue.sqs.schemas import SendMessage, SendMessageBatch

_ID_OFFSET: Final = len(b'{"id":"')


class SendResult(Struct, gc=False):
    """The response to `SendMessage`, or one successful entry of a batch."""

    MessageId: str
    MD5OfMessageBody: str
    MD5OfMessageAttributes: str | UnsetType = UNSET
    MD5OfMessageSystemAttributes: str | UnsetType = UNSET
    SequenceNumber: str | UnsetType = UNSET
    Id: str | UnsetType = UNSET


class SendActions(ActionGroup):
    """Handlers for the actions that producers use."""

    def send(self, request: SqsRequest, params: SendMessage) -> PendingAction | None:
        """Handle `SendMessage`. Return a coroutine if the queue's options are not cached."""
        queue = request.queue_name(params.QueueUrl)
        options = self._cache.get(queue)
        if options is None:
            return self._send_uncached(request, queue, params)
        prepared = prepare_message(params, options)
        done = partial(request.complete, partial(_single_result, prepared, options.is_fifo))
        self._service.begin(Produce(queue, (prepared.message,), must_exist=True), done)
        return None

    async def _send_uncached(self, request: SqsRequest, queue: str, params: SendMessage) -> None:
        options = await self._cache.fetch(queue)
        prepared = prepare_message(params, options)
        response = await self._service.execute(Produce(queue, (prepared.message,), must_exist=True))
        request.complete(partial(_single_result, prepared, options.is_fifo), response)

    async def send_batch(self, request: SqsRequest, params: SendMessageBatch) -> None:
        """Handle `SendMessageBatch`. The valid entries are stored atomically."""
        queue = request.queue_name(params.QueueUrl)
        options = self._cache.get(queue) or await self._cache.fetch(queue)
        check_entries([entry.Id for entry in params.Entries], "SendMessage")
        check_total_size(
            len(entry.MessageBody.encode()) + attributes_size(entry.MessageAttributes)
            for entry in params.Entries
        )
        valid_entries: list[tuple[str, PreparedMessage]] = []
        errors: list[ErrorEntry] = []
        for entry in params.Entries:
            check_fifo(entry, options)  # A missing FIFO parameter fails the whole batch.
        for entry in params.Entries:
            try:
                valid_entries.append((entry.Id, prepare_message(entry, options)))
            except SqsError as error:
                errors.append(error_entry(entry.Id, error))
        if not valid_entries:
            request.respond(BatchResult([], errors))
            return
        messages = tuple(prepared.message for _, prepared in valid_entries)
        response = await self._service.execute(
            Produce(queue, messages, batch=True, must_exist=True)
        )
        request.complete(partial(_batch_result, valid_entries, errors, options.is_fifo), response)


def _single_result(prepared: PreparedMessage, is_fifo: bool, response: Response) -> SendResult:
    # The leader's response always starts with {"id":"…", so the ID can be sliced out without
    # parsing the JSON.
    body = response.body
    return _send_result(prepared, body[_ID_OFFSET : body.index(b'"', _ID_OFFSET)].decode(), is_fifo)


def _batch_result(
    valid_entries: Sequence[tuple[str, PreparedMessage]],
    errors: Sequence[ErrorEntry],
    is_fifo: bool,
    response: Response,
) -> BatchResult:
    results = []
    for (entry_id, prepared), message_id in zip(
        valid_entries, msgspec.json.decode(response.body)["ids"], strict=True
    ):
        result = _send_result(prepared, message_id, is_fifo)
        result.Id = entry_id
        results.append(result)
    return BatchResult(results, errors)


def _send_result(prepared: PreparedMessage, message_id: str, is_fifo: bool) -> SendResult:
    number = sequence_number(message_id) if is_fifo else UNSET
    return SendResult(
        message_uuid(message_id),
        prepared.body_md5,
        prepared.attributes_md5,
        prepared.system_md5,
        number,
    )
