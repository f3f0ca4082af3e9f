"""`SendMessage` and `SendMessageBatch`, which respond once a majority has stored the messages."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

import msgspec
from msgspec import UNSET, Struct, UnsetType

from message_queue.api.service import Service
from message_queue.core.operations import Produce, Response
from message_queue.sqs.batches import Failed, Fates, check_entries, failed
from message_queue.sqs.errors import SqsError
from message_queue.sqs.messages import (
    MAX_MESSAGE_BYTES,
    Outgoing,
    check_fifo,
    outgoing,
    sequence_number,
    size_of,
)
from message_queue.sqs.queue_cache import Known
from message_queue.sqs.request import Asked, Later
from message_queue.sqs.schemas import SendMessage, SendMessageBatch

_ID_AT: Final = len(b'{"id":"')


class Sent(Struct, gc=False):
    """The response to `SendMessage`, or one successful entry of a batch."""

    MessageId: str
    MD5OfMessageBody: str
    MD5OfMessageAttributes: str | UnsetType = UNSET
    MD5OfMessageSystemAttributes: str | UnsetType = UNSET
    SequenceNumber: str | UnsetType = UNSET
    Id: str | UnsetType = UNSET


class _Ids(Struct):
    ids: list[str]


_ids: Final = msgspec.json.Decoder(_Ids).decode


class Sending:
    """Handlers for the actions that producers use."""

    def __init__(self, service: Service, known: Known) -> None:
        self._service = service
        self._known = known

    def one(self, asked: Asked, sent: SendMessage) -> Later | None:
        """Handle `SendMessage`. Return a coroutine if the queue's options are not cached."""
        queue = asked.queue(sent.QueueUrl)
        traits = self._known.traits(queue)
        if traits is None:
            return self._one_later(asked, queue, sent)
        out = outgoing(sent, traits)
        done = partial(asked.tell, partial(_stored, out, traits.is_fifo))
        self._service.begin(Produce(queue, (out.message,)), done)
        return None

    async def _one_later(self, asked: Asked, queue: str, sent: SendMessage) -> None:
        traits = await self._known.ask(queue)
        out = outgoing(sent, traits)
        answer = await self._service.execute(Produce(queue, (out.message,)))
        asked.tell(partial(_stored, out, traits.is_fifo), answer)

    async def batch(self, asked: Asked, sent: SendMessageBatch) -> None:
        """Handle `SendMessageBatch`. The valid entries are stored atomically."""
        queue = asked.queue(sent.QueueUrl)
        traits = self._known.traits(queue) or await self._known.ask(queue)
        check_entries(sent.Entries, "SendMessage")
        size = sum(
            len(entry.MessageBody.encode()) + size_of(entry.MessageAttributes)
            for entry in sent.Entries
        )
        if size > MAX_MESSAGE_BYTES:
            raise SqsError(
                "BatchRequestTooLong",
                f"Batch requests cannot be longer than {MAX_MESSAGE_BYTES} bytes. You have sent "
                f"{size} bytes.",
            )
        good: list[tuple[str, Outgoing]] = []
        bad: list[Failed] = []
        for entry in sent.Entries:
            check_fifo(entry, traits)
        for entry in sent.Entries:
            try:
                good.append((entry.Id, outgoing(entry, traits)))
            except SqsError as e:
                bad.append(failed(entry.Id, e))
        if not good:
            asked.give(Fates([], bad))
            return
        messages = tuple(out.message for _, out in good)
        answer = await self._service.execute(Produce(queue, messages, batch=True))
        asked.tell(partial(_all_stored, good, bad, traits.is_fifo), answer)


def _stored(out: Outgoing, is_fifo: bool, answer: Response) -> Sent:
    # The owner's response always starts with {"id":"…", so it need not be parsed.
    body = answer.body
    return _sent(out, body[_ID_AT : body.index(b'"', _ID_AT)].decode(), is_fifo)


def _all_stored(
    good: Sequence[tuple[str, Outgoing]], bad: Sequence[Failed], is_fifo: bool, answer: Response
) -> Fates:
    done = []
    for (entry_id, out), message_id in zip(good, _ids(answer.body).ids, strict=True):
        sent = _sent(out, message_id, is_fifo)
        sent.Id = entry_id
        done.append(sent)
    return Fates(done, bad)


def _sent(out: Outgoing, message_id: str, is_fifo: bool) -> Sent:
    number = sequence_number(message_id) if is_fifo else UNSET
    return Sent(message_id, out.body_md5, out.attributes_md5, out.system_md5, number)
