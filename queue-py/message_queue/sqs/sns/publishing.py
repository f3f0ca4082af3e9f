"""`Publish` and `PublishBatch`, which respond once a majority has stored the messages.

Each message is prepared in two forms. A subscription with raw delivery receives the message and its
attributes as if it had been sent to the queue. Any other subscription receives SNS's JSON envelope.
The core therefore builds no envelope.
"""

import json
import re
from collections.abc import Sequence
from hashlib import sha256
from time import time
from typing import Any, Final
from uuid import uuid4

import msgspec
from msgspec.structs import replace

from message_queue.core.operations import Publication, Publish, ShowTopic
from message_queue.node.rendering import format_timestamp
from message_queue.sqs.action_group import ActionGroup
from message_queue.sqs.batches import BatchResult, check_entries, check_total_size, error_entry
from message_queue.sqs.errors import SqsError
from message_queue.sqs.messages import (
    MAX_MESSAGE_BYTES,
    QueueOptions,
    attributes_size,
    prepare_message,
)
from message_queue.sqs.schemas import AttributeValue, SendMessage
from message_queue.sqs.sns.attributes import MIN_MESSAGE_LIMIT_BYTES
from message_queue.sqs.sns.protocol import SnsRequest, invalid, sns_code
from message_queue.sqs.sns.schemas import Notification, PublishBatch, PublishParams
from message_queue.sqs.sns.topics import execute

MAX_SUBJECT_CHARS: Final = 100
_CONTROL_OR_LINE_BREAK: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]")
MAX_ATTRIBUTES: Final = 100
"""SNS drops a raw copy that has more than SQS's ten attributes. Here, the copy keeps them all."""
_PLACEHOLDERS: Final = {
    "SignatureVersion": "0",
    "Signature": "UNSIGNED",
    "SigningCertURL": "https://sns.invalid/messages-are-not-signed",
    "UnsubscribeURL": "https://sns.invalid/use-the-unsubscribe-action",
}
"""The fields of the envelope that parsers require, although messages are not signed.

No verifier accepts them: SNS has no signature version 0, and the domain `invalid` never resolves
(RFC 6761, section 6.4).
"""


class PublishActions(ActionGroup):
    """Handlers for the actions that publishers use."""

    async def publish(self, request: SnsRequest, params: PublishParams) -> None:
        """Handle `Publish`."""
        if params.PhoneNumber:
            raise invalid("PhoneNumber", "SMS is not supported. Publish to a topic.")
        topic = request.topic_name(params.TopicArn or params.TargetArn)
        message_id = str(uuid4())
        options = await self._load_options(topic, [params])
        publication = _prepare(params, options, request.topic_arn(topic), message_id)
        final_ids = await self._store(topic, [publication])
        request.respond({"MessageId": final_ids.get(message_id, message_id)})

    async def publish_batch(self, request: SnsRequest, params: PublishBatch) -> None:
        """Handle `PublishBatch`. The valid entries are stored atomically."""
        topic, entries = request.topic_name(params.TopicArn), params.PublishBatchRequestEntries
        check_entries([entry.Id for entry in entries], "Publish")
        options, topic_arn = await self._load_options(topic, entries), request.topic_arn(topic)
        check_total_size(map(_size_bytes, entries), options.max_bytes)
        if options.is_fifo and not all(entry.MessageGroupId for entry in entries):
            text = "Invalid parameter: The MessageGroupId parameter is required for FIFO topics"
            raise SqsError("InvalidParameter", text)  # This fails the whole batch.
        publications, message_ids, failures = [], {}, []
        for entry in entries:
            message_id = str(uuid4())
            try:
                publications.append(_prepare(entry, options, topic_arn, message_id))
            except SqsError as error:
                failures.append(replace(error_entry(entry.Id, error), Code=sns_code(error)))
            else:
                message_ids[entry.Id] = message_id
        final_ids = await self._store(topic, publications) if publications else {}
        successes = [
            {"Id": entry_id, "MessageId": final_ids.get(message_id, message_id)}
            for entry_id, message_id in message_ids.items()
        ]
        request.respond(BatchResult(successes, failures))

    async def _store(self, topic: str, publications: Sequence[Publication]) -> dict[str, str]:
        """Publish messages. For a FIFO topic, return a map from provisional IDs to final IDs."""
        result = await execute(self._service, Publish(topic, tuple(publications)))
        final_ids: dict[str, str] = result.get("ids", {})
        return final_ids

    async def _load_options(self, topic: str, messages: Sequence[Notification]) -> QueueOptions:
        """Return a topic's rules for sizes, groups and deduplication."""
        is_fifo = topic.endswith(".fifo")
        attributes = {}
        # No attribute affects a small request to a standard topic, which saves a round trip.
        if is_fifo or sum(map(_size_bytes, messages)) > MIN_MESSAGE_LIMIT_BYTES:
            attributes = (await execute(self._service, ShowTopic(topic)))["attributes"]
        return QueueOptions(
            is_fifo,
            max_bytes=int(attributes.get("MaximumMessageSize", MAX_MESSAGE_BYTES)),
            dedupe_by_content=attributes.get("ContentBasedDeduplication") == "true",
            dedupe_per_group=attributes.get("FifoThroughputScope") == "MessageGroup",
            allows_any_text=True,
            max_attributes=MAX_ATTRIBUTES,
        )


def _size_bytes(message: Notification) -> int:
    return len(message.Message.encode()) + attributes_size(message.MessageAttributes)


def _encode_envelope(envelope: dict[str, object]) -> bytes:
    """Return the stored body of a message whose SQS text is the envelope in JSON.

    A stored body is a JSON value, and that of an SQS message is a string. The envelope is therefore
    encoded twice: first into the text, and then as a JSON string.
    """
    return msgspec.json.encode(msgspec.json.encode(envelope).decode())


def _prepare(
    params: Notification, options: QueueOptions, topic_arn: str, message_id: str
) -> Publication:
    """Validate a message and build both its forms, or raise `SqsError`."""
    text = _select_text(params)
    if not params.Message:  # With `MessageStructure`, the text itself may be empty.
        raise invalid("Message", "Empty message")
    if params.Subject is not None and not (
        0 < len(params.Subject) <= MAX_SUBJECT_CHARS
        and _CONTROL_OR_LINE_BREAK.search(params.Subject) is None
    ):
        reason = f"It must be one line of 1 to {MAX_SUBJECT_CHARS} characters."
        raise invalid("Subject", f"{reason} Control characters are not allowed.")
    _check_fifo_parameters(params, options)
    dedupe_id = params.MessageDeduplicationId
    if options.dedupe_by_content and not dedupe_id:
        # Pass the ID explicitly, because a subscriber cannot derive it from the envelope.
        dedupe_id = sha256(text.encode()).hexdigest()
    send = SendMessage(
        MessageBody=text,
        MessageAttributes=params.MessageAttributes,
        MessageDeduplicationId=dedupe_id,
        MessageGroupId=params.MessageGroupId,
    )
    raw = prepare_message(send, options).message
    envelope: dict[str, object] = {
        "Type": "Notification",
        "MessageId": message_id,
        "TopicArn": topic_arn,
        **({} if params.Subject is None else {"Subject": params.Subject}),
        "Message": text,
        "Timestamp": format_timestamp(int(time() * 1000)).decode(),
        **_PLACEHOLDERS,
    }
    provisional_id = message_id if options.is_fifo else ""
    if not params.MessageAttributes:
        wrapped = replace(raw, body=_encode_envelope(envelope))
        return Publication(raw, wrapped, b"{}", provisional_id)
    envelope["MessageAttributes"] = {
        name: {"Type": value.DataType, "Value": value.StringValue or value.BinaryValue}
        for name, value in params.MessageAttributes.items()
    }
    # The attributes are inside the envelope, so its headers hold only the FIFO properties.
    bare = prepare_message(replace(send, MessageAttributes=None), options).message
    filter_values = {
        name: _filter_value(value)
        for name, value in params.MessageAttributes.items()
        if value.StringValue is not None  # Filters ignore binary attributes.
    }
    wrapped = replace(bare, body=_encode_envelope(envelope))
    return Publication(raw, wrapped, msgspec.json.encode(filter_values), provisional_id)


def _check_fifo_parameters(params: Notification, options: QueueOptions) -> None:
    """Reject what `prepare_message` would reject with an error that refers to a queue."""
    if not options.is_fifo:
        if params.MessageDeduplicationId is not None:
            reason = (
                "The request includes MessageDeduplicationId parameter that is not valid for this "
                "topic type"
            )
            raise invalid("MessageDeduplicationId", reason)
    elif params.MessageGroupId and not (params.MessageDeduplicationId or options.dedupe_by_content):
        raise SqsError(
            "InvalidParameter",
            "Invalid parameter: The topic should either have ContentBasedDeduplication enabled or "
            "MessageDeduplicationId provided explicitly",
        )


def _select_text(params: Notification) -> str:
    """Return the text for SQS queues. With `MessageStructure`, each protocol has its own."""
    if not params.MessageStructure:
        return params.Message
    if params.MessageStructure != "json":
        raise invalid("MessageStructure", "The value must be json.")
    try:
        texts = msgspec.json.decode(params.Message, type=dict[str, Any])
        # msgspec is the stricter parser, but it hides duplicate keys.
        pairs = json.loads(params.Message, object_pairs_hook=list)
    except msgspec.MsgspecError, ValueError, RecursionError:
        raise invalid("Message Structure", "JSON message body failed to parse") from None
    if len(pairs) > len(texts):
        raise invalid("Message Structure", "Duplicate keys in JSON message body")
    if not isinstance(texts.get("default"), str):
        raise invalid("Message Structure", "No default entry in JSON message body")
    text: str = texts["sqs"] if isinstance(texts.get("sqs"), str) else texts["default"]
    return text


def _filter_value(value: AttributeValue) -> object:
    """Return the value of a valid, non-binary attribute as filters see it."""
    text = value.StringValue or ""
    if value.DataType.startswith("Number"):
        return int(text) if text.lstrip("-").isdecimal() and len(text) < 40 else float(text)
    if value.DataType != "String.Array":
        return text
    try:
        items = msgspec.json.decode(text)
    except msgspec.MsgspecError, RecursionError:
        return []  # SNS accepts invalid JSON, which matches no value.
    return [] if items is None else items
