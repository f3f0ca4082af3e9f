"""Conversion between SQS messages and the queue's messages.

An SQS body is a string, while a native body is any JSON value. A string is passed through
unchanged. Any other value, which only a native client can produce, is delivered as JSON text.

Message attributes are stored as headers. If an attribute is not a plain string or integer, a second
header records its type. The names of such internal headers begin with `AWS.`, a prefix that SQS
reserves, so they cannot collide with an application's attributes.
"""

from __future__ import annotations

import re
from base64 import b64decode
from collections.abc import Iterable, Mapping
from datetime import datetime
from decimal import Decimal
from hashlib import md5, sha256
from struct import pack
from time import time
from typing import Any, Final

import msgspec
from msgspec import UNSET, Struct, UnsetType

from message_queue.core.delivery.message import DEFAULT_VISIBILITY_MS, Settings
from message_queue.core.ids import parse_id
from message_queue.core.operations import NewMessage
from message_queue.sqs.errors import SqsError, invalid, invalid_value, missing
from message_queue.sqs.schemas import SendMessage, Value, Values

ACCOUNT: Final = "000000000000"
MAX_MESSAGE_BYTES: Final = 1 << 20
MAX_DELAY_S: Final = 900
MAX_ATTRIBUTES: Final = 10
_OWN: Final = "AWS."
_TYPE: Final = "AWS.DataType."
_DEDUPE: Final = "AWS.MessageDeduplicationId"
_GROUP: Final = "AWS.MessageGroupId"
_TRACE: Final = "AWS.TraceHeader"
# The characters that XML 1.0 (section 2.2) forbids are also forbidden in messages.
_CONTROL: Final = bytes(set(range(32)) - set(b"\t\n\r"))
_WITHOUT_CONTROLS: Final = bytes.maketrans(_CONTROL, b" " * len(_CONTROL))
_NO_CHARACTERS: Final = (b"\xef\xbf\xbe", b"\xef\xbf\xbf")
_NAME: Final = re.compile(r"[A-Za-z0-9_-]+(?:\.[A-Za-z0-9_-]+)*", re.ASCII)
_TOKEN: Final = re.compile(r"[!-~]{1,128}", re.ASCII)
_NUMBER: Final = re.compile(r"[+-]?(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][+-]?\d+)?", re.ASCII)
_FIFO_NEEDS_ID: Final = (
    "The queue should either have ContentBasedDeduplication enabled or MessageDeduplicationId "
    "provided explicitly"
)
_WRONG_KIND: Final = "The request include parameter that is not valid for this queue type."
_encode: Final = msgspec.json.Encoder().encode
_decode: Final = msgspec.json.Decoder().decode
Scalar = str | int | float | bool | None


class Traits(Struct, frozen=True):
    """The SQS attributes of a queue that affect sending and receiving, in parsed form."""

    is_fifo: bool = False
    delay_ms: int = 0
    wait_ms: int = 0
    max_bytes: int = MAX_MESSAGE_BYTES
    by_content: bool = False
    by_group: bool = False
    visibility_ms: int = DEFAULT_VISIBILITY_MS


def traits_of(queue: str, settings: Settings) -> Traits:
    """Extract a queue's SQS options from its settings."""
    kept = settings.sqs or {}
    return Traits(
        queue.endswith(".fifo"),
        int(kept.get("DelaySeconds", 0)) * 1000,
        int(kept.get("ReceiveMessageWaitTimeSeconds", 0)) * 1000,
        int(kept.get("MaximumMessageSize", MAX_MESSAGE_BYTES)),
        kept.get("ContentBasedDeduplication") == "true",
        kept.get("DeduplicationScope") == "messageGroup",
        settings.visibility_ms,
    )


# --- Sending --------------------------------------------------------------------------------------


class Outgoing(Struct, gc=False):
    """A message that is ready to store, with the digests that the sender's SDK verifies."""

    message: NewMessage
    body_md5: str
    attributes_md5: str | UnsetType
    system_md5: str | UnsetType


def outgoing(sent: SendMessage, traits: Traits) -> Outgoing:
    """Validate a `SendMessage` request and convert it. Raise `SqsError` if SQS would reject it."""
    text = sent.MessageBody
    body = text.encode()
    if not text:
        raise missing("MessageBody")
    _check_characters(body)
    size, delay_ms = len(body), traits.delay_ms
    if sent.DelaySeconds is not None:
        delay_ms = _delay_ms(sent.DelaySeconds, traits)
    headers: dict[str, Scalar] = {}
    attributes_md5: str | UnsetType = UNSET
    system_md5: str | UnsetType = UNSET
    if sent.MessageAttributes:
        _put_attributes(sent.MessageAttributes, headers)
        size += size_of(sent.MessageAttributes)
        attributes_md5 = digest(sent.MessageAttributes)
    if sent.MessageSystemAttributes:
        _put_trace(sent.MessageSystemAttributes, headers)
        system_md5 = digest(sent.MessageSystemAttributes)
    if size > traits.max_bytes:
        raise invalid(
            "One or more parameters are invalid. Reason: Message must be shorter than "
            f"{traits.max_bytes} bytes."
        )
    group = dedupe = None
    if traits.is_fifo:
        group, dedupe = _fifo(sent, body, traits, headers)
    elif sent.MessageDeduplicationId is not None:
        raise invalid_value(sent.MessageDeduplicationId, "MessageDeduplicationId", _WRONG_KIND)
    elif sent.MessageGroupId is not None:
        # On a standard queue, the group ID only names a tenant and does not affect order.
        headers[_GROUP] = _token(sent.MessageGroupId, "MessageGroupId")
    message = NewMessage(
        _encode(text), _encode(headers) if headers else None, delay_ms, 0, 0, dedupe, group
    )
    body_md5 = md5(body, usedforsecurity=False).hexdigest()
    return Outgoing(message, body_md5, attributes_md5, system_md5)


def check_fifo(sent: SendMessage, traits: Traits) -> None:
    """Raise `SqsError` if a message for a FIFO queue lacks a group or a deduplication ID."""
    if traits.is_fifo:
        if not sent.MessageGroupId:
            raise missing("MessageGroupId")
        if not sent.MessageDeduplicationId and not traits.by_content:
            raise invalid(_FIFO_NEEDS_ID)


def _fifo(
    sent: SendMessage, body: bytes, traits: Traits, headers: dict[str, Scalar]
) -> tuple[str, str]:
    """Return the group ID and the deduplication ID of a message for a FIFO queue."""
    check_fifo(sent, traits)
    group = _token(sent.MessageGroupId or "", "MessageGroupId")
    if sent.MessageDeduplicationId:
        dedupe = _token(sent.MessageDeduplicationId, "MessageDeduplicationId")
        headers[_DEDUPE] = dedupe
    else:
        dedupe = sha256(body).hexdigest()
    if traits.by_group:
        dedupe = sha256(f"{group}\n{dedupe}".encode()).hexdigest()
    return group, dedupe


def _check_characters(body: bytes) -> None:
    if body.translate(_WITHOUT_CONTROLS) != body or (
        not body.isascii() and any(c in body for c in _NO_CHARACTERS)
    ):
        raise SqsError(
            "InvalidMessageContents",
            "Invalid characters found. Valid unicode characters are #x9 | #xA | #xD | #x20 to "
            "#xD7FF | #xE000 to #xFFFD | #x10000 to #x10FFFF",
        )


def _delay_ms(seconds: int, traits: Traits) -> int:
    if traits.is_fifo and seconds:
        raise invalid_value(seconds, "DelaySeconds", _WRONG_KIND)
    if not 0 <= seconds <= MAX_DELAY_S:
        reason = f"DelaySeconds must be >= 0 and <= {MAX_DELAY_S}."
        raise invalid_value(seconds, "DelaySeconds", reason)
    return traits.delay_ms if traits.is_fifo else seconds * 1000


def _token(text: str, parameter: str) -> str:
    if _TOKEN.fullmatch(text) is None:
        reason = "It can only include alphanumeric and punctuation characters. 1 to 128 in length"
        raise invalid_value(text[:140], parameter, reason)
    return text


def size_of(attributes: Values | None) -> int:
    """Return the size that counts toward the message limit, with binary values decoded."""
    if not attributes:
        return 0
    return sum(
        len(f"{name}{value.DataType}{value.StringValue or ''}".encode())
        + len((value.BinaryValue or "").rstrip("=")) * 3 // 4
        for name, value in attributes.items()
    )


def _put_attributes(attributes: Values, headers: dict[str, Scalar]) -> None:
    if len(attributes) > MAX_ATTRIBUTES:
        raise invalid(
            f"Number of message attributes [{len(attributes)}] exceeds the allowed maximum "
            f"[{MAX_ATTRIBUTES}]."
        )
    for name, value in attributes.items():
        _check_name(name)
        text = _check_value(name, value)
        if value.DataType == "String":
            headers[name] = text
            continue
        number = _number(text) if value.DataType == "Number" else None
        headers[name] = text if number is None else number
        if number is None:
            headers[_TYPE + name] = value.DataType


def _check_name(name: str) -> None:
    if _NAME.fullmatch(name) is None or len(name) > 256:
        raise invalid(
            f"The message attribute name '{name[:256]}' is invalid. Attribute name can contain "
            "A-Z, a-z, 0-9, underscore (_), hyphen (-), and period (.) characters."
        )
    if name.lower().startswith(("aws.", "amazon.")):
        raise invalid(
            f"The message attribute name '{name}' is invalid. It can't start with the reserved "
            "prefixes AWS. and Amazon."
        )


def _check_value(name: str, value: Value) -> str:
    """Validate an attribute's type and value, and return the value as a string."""
    kind = value.DataType.partition(".")[0]
    if not kind:
        raise invalid(
            f"The message attribute '{name}' must contain non-empty message attribute value."
        )
    if kind not in ("String", "Number", "Binary"):
        raise invalid(
            f"The message attribute '{name}' has an invalid message attribute type, the set of "
            "supported type prefixes is Binary, Number, and String."
        )
    text = value.BinaryValue if kind == "Binary" else value.StringValue
    if not text:
        raise invalid(
            f"The message attribute '{name}' must contain non-empty message attribute value for "
            f"message attribute type '{value.DataType}'."
        )
    if value.BinaryValue and value.StringValue:
        raise invalid(f"The message attribute '{name}' has both a string and a binary value.")
    if kind == "Binary" and not _is_base64(text):
        raise invalid(f"The value of the message attribute '{name}' is not valid base64.")
    if kind == "Number" and _NUMBER.fullmatch(text) is None:
        raise invalid(f"Can't cast the value of message (user) attribute '{name}' to a number.")
    _check_characters((value.DataType + text).encode())
    return text


def _number(text: str) -> int | None:
    """Return `text` as an integer if it survives a round trip through any JSON parser unchanged."""
    if len(text) > 15 or not text.lstrip("-").isdecimal() or str(int(text)) != text:
        return None
    return int(text)


def _put_trace(attributes: Values, headers: dict[str, Scalar]) -> None:
    for name, value in attributes.items():
        if name != "AWSTraceHeader" or value.DataType != "String" or not value.StringValue:
            raise invalid(f"Message system attribute name '{name}' is invalid.")
        headers[_TRACE] = value.StringValue


def _is_base64(text: str) -> bool:
    try:
        b64decode(text, validate=True)
    except ValueError:
        return False
    return True


def digest(attributes: Mapping[str, Value]) -> str:
    """Return the MD5 digest of message attributes, as defined in the SQS developer guide."""
    parts: list[bytes] = []
    for name in sorted(attributes):
        value = attributes[name]
        if value.DataType.startswith("Binary"):
            mark, data = b"\x02", b64decode(value.BinaryValue or "")
        else:
            mark, data = b"\x01", (value.StringValue or "").encode()
        for text in (name.encode(), value.DataType.encode()):
            parts += (pack(">I", len(text)), text)
        parts += (mark, pack(">I", len(data)), data)
    return md5(b"".join(parts), usedforsecurity=False).hexdigest()


# --- Receiving ------------------------------------------------------------------------------------


class Stored(Struct, gc=False):
    """A message in the format that the native API delivers."""

    id: str
    queue: str
    body: msgspec.Raw
    headers: dict[str, Any]
    """The values are untyped, so that a fraction is decoded as a `Decimal` and keeps its digits."""
    attempt: int
    receipt: str
    enqueued_at: datetime
    source_id: str = ""
    source: str = ""
    deliveries: int = 0
    group_id: str = ""


class StoredMessages(Struct, gc=False):
    """The body of a native consume response."""

    messages: list[Stored]


deliveries: Final = msgspec.json.Decoder(StoredMessages, float_hook=Decimal).decode


class ReceivedMessage(Struct, gc=False, omit_defaults=True):
    """A message in the format of a `ReceiveMessage` response."""

    MessageId: str
    ReceiptHandle: str
    MD5OfBody: str
    Body: str
    Attributes: dict[str, str] | UnsetType = UNSET
    MD5OfMessageAttributes: str | UnsetType = UNSET
    MessageAttributes: dict[str, dict[str, str]] | UnsetType = UNSET


class Wanted:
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

    def has(self, name: str) -> bool:
        """Return whether the message attribute `name` was requested."""
        return (
            self.all
            or name in self._names
            or bool(self._prefixes and name.startswith(self._prefixes))
        )


def received(
    stored: Stored, handle: str, traits: Traits, wanted: Wanted, region: str
) -> ReceivedMessage:
    """Convert a delivered message to the SQS format, with `handle` as its receipt handle."""
    raw = bytes(stored.body)
    text = _decode(raw) if raw.startswith(b'"') else raw.decode()
    body = text.encode()
    message = ReceivedMessage(
        # A dead letter keeps the ID that its sender received.
        stored.source_id or stored.id,
        handle,
        md5(body, usedforsecurity=False).hexdigest(),
        text,
    )
    if wanted.system and (found := _system(stored, body, traits, wanted.system, region)):
        message.Attributes = found
    if wanted and stored.headers and (values := _attributes(stored.headers, wanted)):
        message.MD5OfMessageAttributes = digest(values)
        message.MessageAttributes = {name: _shown(value) for name, value in values.items()}
    return message


def _shown(value: Value) -> dict[str, str]:
    if value.BinaryValue is not None:
        return {"BinaryValue": value.BinaryValue, "DataType": value.DataType}
    return {"StringValue": value.StringValue or "", "DataType": value.DataType}


def _attributes(headers: Mapping[str, Scalar], wanted: Wanted) -> Values:
    found: Values = {}
    for name, value in headers.items():
        if value is None or name.startswith(_OWN) or not wanted.has(name):
            continue
        kind = headers.get(_TYPE + name)
        if isinstance(value, bool):
            value = "true" if value else "false"
        elif not isinstance(value, str):
            kind, value = kind or "Number", str(value)
        kind = str(kind or "String")
        if not kind.startswith("Binary"):
            found[name] = Value(kind, StringValue=value)
        elif _is_base64(value):
            found[name] = Value(kind, BinaryValue=value)
        else:  # Native clients can set any header, and an invalid one must not block the delivery.
            found[name] = Value("String", StringValue=value)
    return found


def _system(
    stored: Stored, body: bytes, traits: Traits, names: frozenset[str], region: str
) -> dict[str, str]:
    headers = stored.headers
    sent = str(round(stored.enqueued_at.timestamp() * 1000))
    found = {
        "SenderId": ACCOUNT,
        "SentTimestamp": sent,
        "ApproximateReceiveCount": str(stored.attempt + stored.deliveries),
        # The time of the first delivery is not stored, so redeliveries report the send time.
        "ApproximateFirstReceiveTimestamp": (
            str(int(time() * 1000)) if stored.attempt == 1 else sent
        ),
    }
    if stored.group_id or _GROUP in headers:
        found["MessageGroupId"] = stored.group_id or str(headers[_GROUP])
    if traits.is_fifo:
        found["SequenceNumber"] = sequence_number(stored.id)
        if _DEDUPE in headers:
            found["MessageDeduplicationId"] = str(headers[_DEDUPE])
        elif traits.by_content:
            found["MessageDeduplicationId"] = sha256(body).hexdigest()
    if _TRACE in headers:
        found["AWSTraceHeader"] = str(headers[_TRACE])
    if stored.source:
        found["DeadLetterQueueSourceArn"] = arn(stored.source, region)
    return found if "All" in names else {k: v for k, v in found.items() if k in names}


def sequence_number(message_id: str) -> str:
    """Return a number that increases in the order in which a queue's messages were stored."""
    name = parse_id(message_id)
    return f"{name.lsn if name is not None else 0:020d}"


def arn(queue: str, region: str) -> str:
    """Return the ARN of a queue."""
    return f"arn:aws:sqs:{region}:{ACCOUNT}:{queue}"
