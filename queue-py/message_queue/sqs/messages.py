"""Conversion between SQS messages and the queue's messages.

An SQS body is a string, while a native body is any JSON value. A string is passed through
unchanged. Any other value, which only a native client can produce, is delivered as JSON text.

Message attributes are stored as headers. If an attribute is not a plain string or integer, a second
header records its type. The names of such internal headers begin with `AWS.`, a prefix that SQS
reserves, so they cannot collide with an application's attributes.
"""

import re
from base64 import b64decode
from collections.abc import Iterable, Mapping
from datetime import datetime
from hashlib import md5, sha256
from struct import pack
from time import time
from typing import Final

import msgspec
from msgspec import UNSET, Struct, UnsetType

from message_queue.api.schemas import HeaderValue
from message_queue.core.delivery.copies import GROUP_HEADER
from message_queue.core.delivery.message import DEFAULT_VISIBILITY_MS, Settings
from message_queue.core.ids import message_uuid, parse_id, untag_lsn
from message_queue.core.operations import NewMessage
from message_queue.sqs.errors import (
    SqsError,
    check_range,
    invalid_parameter,
    invalid_value,
    message_too_long,
    missing_parameter,
)
from message_queue.sqs.schemas import AttributeValue, AttributeValues, SendMessage
from message_queue.vendor.nodekit.formats.json_codec import unquote_json

ACCOUNT: Final = "000000000000"
MAX_MESSAGE_BYTES: Final = 1 << 20
MAX_DELAY_S: Final = 900
MAX_ATTRIBUTES: Final = 10
_NULL: Final = msgspec.Raw(b"null")
_RESERVED_PREFIX: Final = "AWS."
_TYPE_PREFIX: Final = "AWS.DataType."
_DEDUPE_HEADER: Final = "AWS.MessageDeduplicationId"
_TRACE_HEADER: Final = "AWS.TraceHeader"
# The characters that XML 1.0 (section 2.2) forbids are also forbidden in messages.
_CONTROL: Final = bytes(set(range(32)) - set(b"\t\n\r"))
_WITHOUT_CONTROLS: Final = bytes.maketrans(_CONTROL, b" " * len(_CONTROL))
_NONCHARACTERS: Final = (b"\xef\xbf\xbe", b"\xef\xbf\xbf")  # U+FFFE and U+FFFF in UTF-8.
_NAME: Final = re.compile(r"[A-Za-z0-9_-]+(?:\.[A-Za-z0-9_-]+)*", re.ASCII)
_TOKEN: Final = re.compile(r"[!-~]{1,128}", re.ASCII)
_NUMBER: Final = re.compile(r"[+-]?(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][+-]?\d+)?", re.ASCII)
_FIFO_NEEDS_ID: Final = (
    "The queue should either have ContentBasedDeduplication enabled or MessageDeduplicationId "
    "provided explicitly"
)
_WRONG_QUEUE_TYPE: Final = "The request include parameter that is not valid for this queue type."


class QueueOptions(Struct, frozen=True):
    """The SQS attributes of a queue that affect sending and receiving, in parsed form."""

    is_fifo: bool = False
    delay_ms: int = 0
    wait_ms: int = 0
    max_bytes: int = MAX_MESSAGE_BYTES
    dedupe_by_content: bool = False
    dedupe_per_group: bool = False
    visibility_ms: int = DEFAULT_VISIBILITY_MS
    allows_any_text: bool = False
    """Whether a body may be empty or contain control characters, as in SNS."""
    max_attributes: int = MAX_ATTRIBUTES


def queue_options(queue: str, settings: Settings) -> QueueOptions:
    """Extract a queue's SQS options from its settings."""
    sqs_settings = settings.sqs or {}
    return QueueOptions(
        queue.endswith(".fifo"),
        settings.delay_ms,
        int(sqs_settings.get("ReceiveMessageWaitTimeSeconds", 0)) * 1000,
        int(sqs_settings.get("MaximumMessageSize", MAX_MESSAGE_BYTES)),
        sqs_settings.get("ContentBasedDeduplication") == "true",
        sqs_settings.get("DeduplicationScope") == "messageGroup",
        settings.visibility_ms,
    )


# --- Sending --------------------------------------------------------------------------------------


class PreparedMessage(Struct, gc=False):
    """A message that is ready to store, with the digests that the sender's SDK verifies."""

    message: NewMessage
    body_md5: str
    attributes_md5: str | UnsetType
    system_md5: str | UnsetType


def prepare_message(params: SendMessage, options: QueueOptions) -> PreparedMessage:
    """Validate a `SendMessage` request and convert it. Raise `SqsError` if SQS would reject it."""
    text = params.MessageBody
    body = text.encode()
    if not options.allows_any_text:
        if not text:
            raise missing_parameter("MessageBody")
        _check_characters(body)
    size, delay_ms = len(body), options.delay_ms
    if params.DelaySeconds is not None:
        delay_ms = _resolve_delay_ms(params.DelaySeconds, options)
    headers: dict[str, HeaderValue] = {}
    attributes_md5: str | UnsetType = UNSET
    system_md5: str | UnsetType = UNSET
    if params.MessageAttributes:
        _add_attribute_headers(params.MessageAttributes, options.max_attributes, headers)
        size += attributes_size(params.MessageAttributes)
        attributes_md5 = attributes_digest(params.MessageAttributes)
    if params.MessageSystemAttributes:
        _add_trace_header(params.MessageSystemAttributes, headers)
        system_md5 = attributes_digest(params.MessageSystemAttributes)
    if size > options.max_bytes:
        raise message_too_long(options.max_bytes)
    group_id = dedupe_id = None
    if options.is_fifo:
        group_id, dedupe_id = _fifo_ids(params, body, options, headers)
    elif params.MessageDeduplicationId is not None:
        raise invalid_value(
            params.MessageDeduplicationId, "MessageDeduplicationId", _WRONG_QUEUE_TYPE
        )
    elif params.MessageGroupId is not None:
        # On a standard queue, the group ID only names a tenant and does not affect order.
        headers[GROUP_HEADER] = _check_token(params.MessageGroupId, "MessageGroupId")
    message = NewMessage(
        msgspec.json.encode(text),
        msgspec.json.encode(headers) if headers else None,
        delay_ms,
        0,
        0,
        dedupe_id,
        group_id,
    )
    body_md5 = md5(body, usedforsecurity=False).hexdigest()
    return PreparedMessage(message, body_md5, attributes_md5, system_md5)


def check_fifo(params: SendMessage, options: QueueOptions) -> None:
    """Raise `SqsError` if a message for a FIFO queue lacks a group or a deduplication ID."""
    if options.is_fifo:
        if not params.MessageGroupId:
            raise missing_parameter("MessageGroupId")
        if not params.MessageDeduplicationId and not options.dedupe_by_content:
            raise invalid_parameter(_FIFO_NEEDS_ID)


def _fifo_ids(
    params: SendMessage, body: bytes, options: QueueOptions, headers: dict[str, HeaderValue]
) -> tuple[str, str]:
    """Return the group ID and the deduplication ID of a message for a FIFO queue.

    An explicit deduplication ID is also added to `headers`, so that consumers receive it.
    """
    check_fifo(params, options)
    group_id = _check_token(params.MessageGroupId or "", "MessageGroupId")
    if params.MessageDeduplicationId:
        dedupe_id = _check_token(params.MessageDeduplicationId, "MessageDeduplicationId")
        headers[_DEDUPE_HEADER] = dedupe_id
    else:
        dedupe_id = sha256(body).hexdigest()
    if options.dedupe_per_group:
        dedupe_id = sha256(f"{group_id}\n{dedupe_id}".encode()).hexdigest()
    return group_id, dedupe_id


def _check_characters(body: bytes) -> None:
    if body.translate(_WITHOUT_CONTROLS) != body or (
        not body.isascii() and any(noncharacter in body for noncharacter in _NONCHARACTERS)
    ):
        raise SqsError(
            "InvalidMessageContents",
            "Invalid characters found. Valid unicode characters are #x9 | #xA | #xD | #x20 to "
            "#xD7FF | #xE000 to #xFFFD | #x10000 to #x10FFFF",
        )


def _resolve_delay_ms(seconds: int, options: QueueOptions) -> int:
    """Validate a message's `DelaySeconds`, and return the effective delay in milliseconds."""
    if options.is_fifo and seconds:
        raise invalid_value(seconds, "DelaySeconds", _WRONG_QUEUE_TYPE)
    reason = "DelaySeconds must be >= {low} and <= {high}."
    check_range(seconds, "DelaySeconds", 0, MAX_DELAY_S, reason)
    return options.delay_ms if options.is_fifo else seconds * 1000


def _check_token(text: str, parameter: str) -> str:
    if _TOKEN.fullmatch(text) is None:
        reason = "It can only include alphanumeric and punctuation characters. 1 to 128 in length"
        raise invalid_value(text[:140], parameter, reason)
    return text


def attributes_size(attributes: AttributeValues | None) -> int:
    """Return the size that counts toward the message limit, with binary values decoded."""
    if not attributes:
        return 0
    return sum(
        len(f"{name}{value.DataType}{value.StringValue or ''}".encode())
        + len((value.BinaryValue or "").rstrip("=")) * 3 // 4
        for name, value in attributes.items()
    )


def _add_attribute_headers(
    attributes: AttributeValues, limit: int, headers: dict[str, HeaderValue]
) -> None:
    if len(attributes) > limit:
        raise invalid_parameter(
            f"Number of message attributes [{len(attributes)}] exceeds the allowed maximum "
            f"[{limit}]."
        )
    for name, value in attributes.items():
        _check_name(name)
        text = _check_value(name, value)
        if value.DataType == "String":
            headers[name] = text
            continue
        number = _exact_int(text) if value.DataType == "Number" else None
        headers[name] = text if number is None else number
        if number is None:
            headers[_TYPE_PREFIX + name] = value.DataType


def _check_name(name: str) -> None:
    if _NAME.fullmatch(name) is None or len(name) > 256:
        raise invalid_parameter(
            f"The message attribute name '{name[:256]}' is invalid. Attribute name can contain "
            "A-Z, a-z, 0-9, underscore (_), hyphen (-), and period (.) characters."
        )
    if name.lower().startswith(("aws.", "amazon.")):
        raise invalid_parameter(
            f"The message attribute name '{name}' is invalid. It can't start with the reserved "
            "prefixes AWS. and Amazon."
        )


def _check_value(name: str, value: AttributeValue) -> str:
    """Validate an attribute's type and value, and return the value as a string."""
    kind = value.DataType.partition(".")[0]
    if not kind:
        raise invalid_parameter(
            f"The message attribute '{name}' must contain non-empty message attribute value."
        )
    if kind not in ("String", "Number", "Binary"):
        raise invalid_parameter(
            f"The message attribute '{name}' has an invalid message attribute type, the set of "
            "supported type prefixes is Binary, Number, and String."
        )
    text = value.BinaryValue if kind == "Binary" else value.StringValue
    if not text:
        raise invalid_parameter(
            f"The message attribute '{name}' must contain non-empty message attribute value for "
            f"message attribute type '{value.DataType}'."
        )
    if value.BinaryValue and value.StringValue:
        raise invalid_parameter(
            f"The message attribute '{name}' has both a string and a binary value."
        )
    if kind == "Binary" and not _is_base64(text):
        raise invalid_parameter(f"The value of the message attribute '{name}' is not valid base64.")
    if kind == "Number" and _NUMBER.fullmatch(text) is None:
        raise invalid_parameter(
            f"Can't cast the value of message (user) attribute '{name}' to a number."
        )
    _check_characters((value.DataType + text).encode())
    return text


def _exact_int(text: str) -> int | None:
    """Return `text` as an integer if any JSON parser would preserve it, or else None.

    A parser that uses floats preserves 15 digits.
    """
    if len(text) > 15 or not text.lstrip("-").isdecimal() or str(int(text)) != text:
        return None
    return int(text)


def _add_trace_header(attributes: AttributeValues, headers: dict[str, HeaderValue]) -> None:
    for name, value in attributes.items():
        if name != "AWSTraceHeader" or value.DataType != "String" or not value.StringValue:
            raise invalid_parameter(f"Message system attribute name '{name}' is invalid.")
        headers[_TRACE_HEADER] = value.StringValue


def _is_base64(text: str) -> bool:
    try:
        b64decode(text, validate=True)
    except ValueError:
        return False
    return True


def attributes_digest(attributes: Mapping[str, AttributeValue]) -> str:
    """Return the MD5 digest of message attributes, as defined in the SQS developer guide."""
    parts: list[bytes] = []
    for name in sorted(attributes):
        value = attributes[name]
        if value.DataType.startswith("Binary"):
            transport_type, data = b"\x02", b64decode(value.BinaryValue or "")
        else:
            transport_type, data = b"\x01", (value.StringValue or "").encode()
        for text in (name.encode(), value.DataType.encode()):
            parts += (pack(">I", len(text)), text)
        parts += (transport_type, pack(">I", len(data)), data)
    return md5(b"".join(parts), usedforsecurity=False).hexdigest()


# --- Receiving ------------------------------------------------------------------------------------


class DeliveredMessage(Struct, gc=False):
    """A message in the format that the native API delivers."""

    id: str
    queue: str
    body: msgspec.Raw
    headers: dict[str, msgspec.Raw]
    attempt: int
    receipt: str
    enqueued_at: datetime
    source_id: str = ""
    source: str = ""
    deliveries: int = 0
    group_id: str = ""


class DeliveredMessages(Struct, gc=False):
    """The body of a native consume response."""

    messages: list[DeliveredMessage]


decode_deliveries: Final = msgspec.json.Decoder(DeliveredMessages).decode


class ReceivedMessage(Struct, gc=False, omit_defaults=True):
    """A message in the format of a `ReceiveMessage` response."""

    MessageId: str
    ReceiptHandle: str
    MD5OfBody: str
    Body: str
    Attributes: dict[str, str] | UnsetType = UNSET
    MD5OfMessageAttributes: str | UnsetType = UNSET
    MessageAttributes: AttributeValues | UnsetType = UNSET


class AttributeSelection:
    """The system attributes and message attributes that a `ReceiveMessage` requests."""

    __slots__ = ("_names", "_prefixes", "all", "system")

    def __init__(self, system: Iterable[str], attributes: Iterable[str]) -> None:
        self.system = frozenset(system)
        names = frozenset(attributes)
        self.all = not names.isdisjoint(("All", ".*", "*"))
        self._prefixes = tuple(name[:-2] for name in names if name.endswith(".*"))
        self._names = names

    def __bool__(self) -> bool:
        return bool(self._names)

    def includes(self, name: str) -> bool:
        """Return whether the message attribute `name` was requested."""
        return (
            self.all
            or name in self._names
            or bool(self._prefixes and name.startswith(self._prefixes))
        )


def to_sqs_message(
    delivered: DeliveredMessage,
    handle: str,
    options: QueueOptions,
    selection: AttributeSelection,
    region: str,
) -> ReceivedMessage:
    """Convert a delivered message to the SQS format, with `handle` as its receipt handle."""
    text = unquote_json(delivered.body)
    body = text.encode()
    message = ReceivedMessage(
        # A dead letter keeps the ID that its sender received.
        message_uuid(delivered.source_id or delivered.id),
        handle,
        md5(body, usedforsecurity=False).hexdigest(),
        text,
    )
    if selection.system and (
        system_attributes := _system_attributes(delivered, body, options, selection.system, region)
    ):
        message.Attributes = system_attributes
    if (
        selection
        and delivered.headers
        and (values := _message_attributes(delivered.headers, selection))
    ):
        message.MD5OfMessageAttributes = attributes_digest(values)
        message.MessageAttributes = values
    return message


def _message_attributes(
    headers: Mapping[str, msgspec.Raw], selection: AttributeSelection
) -> AttributeValues:
    """Convert the requested headers into SQS message attributes."""
    result: AttributeValues = {}
    for name, raw in headers.items():
        if raw == _NULL or name.startswith(_RESERVED_PREFIX) or not selection.includes(name):
            continue
        value, declared_kind = unquote_json(raw), headers.get(_TYPE_PREFIX + name, _NULL)
        kind = "Number" if _NUMBER.fullmatch(bytes(raw).decode()) else "String"
        if declared_kind != _NULL:
            kind = unquote_json(declared_kind) or kind
        if not kind.startswith("Binary"):
            result[name] = AttributeValue(kind, StringValue=value)
        elif _is_base64(value):
            result[name] = AttributeValue(kind, BinaryValue=value)
        else:  # Native clients can set any header, and an invalid one must not block the delivery.
            result[name] = AttributeValue("String", StringValue=value)
    return result


def _system_attributes(
    delivered: DeliveredMessage,
    body: bytes,
    options: QueueOptions,
    names: frozenset[str],
    region: str,
) -> dict[str, str]:
    """Return the system attributes of a delivery that are listed in `names`."""
    headers = delivered.headers
    sent_ms = str(round(delivered.enqueued_at.timestamp() * 1000))
    result = {
        "SenderId": ACCOUNT,
        "SentTimestamp": sent_ms,
        "ApproximateReceiveCount": str(delivered.attempt + delivered.deliveries),
        # The time of the first delivery is not stored, so redeliveries report the send time.
        "ApproximateFirstReceiveTimestamp": (
            str(int(time() * 1000)) if delivered.attempt == 1 else sent_ms
        ),
    }
    if delivered.group_id or GROUP_HEADER in headers:
        result["MessageGroupId"] = delivered.group_id or unquote_json(headers[GROUP_HEADER])
    if options.is_fifo:
        result["SequenceNumber"] = sequence_number(delivered.id)
        if _DEDUPE_HEADER in headers:
            result["MessageDeduplicationId"] = unquote_json(headers[_DEDUPE_HEADER])
        elif options.dedupe_by_content:
            result["MessageDeduplicationId"] = sha256(body).hexdigest()
    if _TRACE_HEADER in headers:
        result["AWSTraceHeader"] = unquote_json(headers[_TRACE_HEADER])
    if delivered.source:
        result["DeadLetterQueueSourceArn"] = arn(delivered.source, region)
    return (
        result
        if "All" in names
        else {name: value for name, value in result.items() if name in names}
    )


def sequence_number(message_id: str) -> str:
    """Return a number that increases in the order in which a queue's messages were stored."""
    parsed_id = parse_id(message_id)
    return f"{untag_lsn(parsed_id.lsn)[0] if parsed_id is not None else 0:020d}"


def arn(queue: str, region: str) -> str:
    """Return the ARN of a queue."""
    return f"arn:aws:sqs:{region}:{ACCOUNT}:{queue}"
