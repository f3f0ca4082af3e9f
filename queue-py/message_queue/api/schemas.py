"""Requests as frozen structs, and the decoding that turns bad input into a 400 naming the field."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated, Literal, TypeVar

import msgspec
from msgspec import Meta

from message_queue.core.operations import (
    MAX_BATCH,
    MAX_DELAY_MS,
    MAX_LIFETIME_MS,
    MAX_VISIBILITY_MS,
    MAX_WAIT_MS,
    Name,
)
from message_queue.nodekit import bodies, calls, text
from message_queue.nodekit.errors import ApiError

MAX_JSON_DEPTH = 64

T = TypeVar("T")
_NO_MARKS = bytes(set(range(256)) - set(b'[]{}"'))
_ONE_KIND = bytes.maketrans(b"{}", b"[]")


Visibility = Annotated[int, Meta(ge=0, le=MAX_VISIBILITY_MS)]
Delay = Annotated[int, Meta(ge=0, le=MAX_DELAY_MS)]
Lifetime = Annotated[int, Meta(ge=1, le=MAX_LIFETIME_MS)]
Priority = Annotated[int, Meta(ge=0, le=9)]
Most = Annotated[int, Meta(ge=1, le=MAX_BATCH)]
ReceiptText = Annotated[str, Meta(max_length=64)]
"""Opaque to clients: one that was never given is refused like one that is overtaken (409)."""
IdText = Annotated[str, Meta(min_length=1, max_length=256)]


HeaderValue = str | int | float | bool | None
Headers = dict[
    str, Annotated[msgspec.Raw, Meta(extra_json_schema=msgspec.json.schema(HeaderValue))]
]
"""As texts, so that numbers keep their digits; `requests` checks them."""
Forms = Sequence[Mapping[str, object]]
"""JSON schemas, exactly one of which a body has to fit."""


class MessageBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One message in `messages`."""

    body: msgspec.Raw
    headers: Headers | None = None
    delay_ms: Delay = 0
    priority: Priority = 0
    ttl_ms: Lifetime | None = None
    dedupe_id: Name | None = None
    group_id: Name | None = None


class ProduceBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """POST /produce: `body` (one message) or `messages` (a batch)."""

    queue: Name
    body: msgspec.Raw | msgspec.UnsetType = msgspec.UNSET
    headers: Headers | None = None
    delay_ms: Delay = 0
    priority: Priority = 0
    ttl_ms: Lifetime | None = None
    dedupe_id: Name | None = None
    group_id: Name | None = None
    messages: (
        Annotated[list[MessageBody], Meta(min_length=1, max_length=MAX_BATCH)] | msgspec.UnsetType
    ) = msgspec.UNSET


ONE_OR_MANY: Forms = [
    {"required": ["body"], "not": {"required": ["messages"]}},
    {
        "required": ["messages"],
        "not": {"required": ["body"]},
        "properties": {  # they belong into each message
            "headers": {"enum": [None, {}]},
            "delay_ms": {"const": 0},
            "priority": {"const": 0},
            "ttl_ms": {"type": "null"},
            "dedupe_id": {"type": "null"},
            "group_id": {"type": "null"},
        },
    },
]
"""Of ProduceBody, as a JSON schema says it."""


class ConsumeQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """GET /consume."""

    queue: Name
    max: Most | None = None
    wait_ms: Annotated[int, Meta(ge=0, le=MAX_WAIT_MS)] = 0
    visibility_ms: Visibility | None = None
    forward: bool = True


class NextBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What to fetch after an ack."""

    queue: Name
    max: Most | None = None
    wait_ms: Annotated[int, Meta(ge=0, le=MAX_WAIT_MS)] = 0
    visibility_ms: Visibility | None = None


class AckBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """POST /ack: `message_id` or `message_ids`."""

    message_id: IdText | None = None
    message_ids: Annotated[list[IdText], Meta(min_length=1, max_length=MAX_BATCH)] | None = None
    receipt: ReceiptText | None = None
    next: NextBody | None = None


ONE_ID_OR_MANY: Forms = [
    {
        "required": ["message_id"],
        "properties": {"message_id": {"type": "string"}, "message_ids": {"type": "null"}},
    },
    {
        "required": ["message_ids"],
        "properties": {
            "message_ids": {"type": "array"},
            "message_id": {"type": "null"},
            "receipt": {"type": "null"},
        },
    },
]
"""Of AckBody, as a JSON schema says it."""


class NackBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """POST /nack."""

    message_id: IdText
    receipt: ReceiptText | None = None
    delay_ms: Delay = 0


class ExtendBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """POST /extend."""

    message_id: IdText
    visibility_ms: Visibility
    receipt: ReceiptText | None = None


class SettingsBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """PUT /queues/{q}: what is left out stays as it is."""

    visibility_ms: Visibility | msgspec.UnsetType = msgspec.UNSET
    max_deliveries: Annotated[int, Meta(ge=1, le=1000000)] | msgspec.UnsetType | None = (
        msgspec.UNSET
    )
    dead_letter: Name | msgspec.UnsetType | None = msgspec.UNSET
    retention_ms: Lifetime | msgspec.UnsetType | None = msgspec.UNSET
    max_length: Annotated[int, Meta(ge=1, le=1000000000)] | msgspec.UnsetType | None = msgspec.UNSET


class RouteQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Whether another node may be asked."""

    forward: bool = True


class QueuesQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """GET /queues: all of them, or a page. `after`: the `next` of the page before."""

    most: Most | None = None
    after: Annotated[str, Meta(max_length=256)] = ""


class PeekQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """GET /queues/{q}/peek."""

    max: Most = 1
    state: Literal["ready", "in_flight", "delayed"] = "ready"
    forward: bool = True


class RedriveBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The same in the body, which may be left out."""

    max: Annotated[int, msgspec.Meta(ge=1, le=2**53)] | None = None


class RedriveQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """POST /queues/{q}/redrive: `q` is the source, or the dead letter queue itself. Without `max`:
    all that are there."""

    max: Annotated[int, msgspec.Meta(ge=1, le=2**53)] | None = None
    forward: bool = True


class RingQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """GET /ring."""

    queue: Name | None = None


class RingBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """POST /admin/join and /admin/leave: a node's `host:port`, as its `--addr` names it."""

    addr: Annotated[str, msgspec.Meta(min_length=3, max_length=300)]


class NoQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """No parameter is known here."""


def decode_json(body: bytes, decoder: msgspec.json.Decoder[T]) -> T:
    """A JSON text as the decoder's type, whatever program wrote it. Raises ApiError 400."""
    if not body.isascii():  # msgspec.Raw takes its bytes as they are
        try:
            body.decode()
        except UnicodeDecodeError:
            try:
                body = text.decode(body).encode()
            except text.TextError as e:
                raise ApiError(400, "Invalid JSON", detail=f"The body is {e}") from None
    value = bodies.decode(body, decoder)
    batch = getattr(value, "messages", None)
    if may_be_deep(body, len(batch) - 1 if type(batch) is list else 0):
        raise ApiError(400, "JSON nested too deeply")
    return value


def read_query(target: str, struct: type[T]) -> T:
    """What stands behind the `?` as `struct` (numbers are read from text); raises ApiError 400."""
    try:
        return msgspec.convert(calls.read_query(target), struct, strict=False)
    except msgspec.ValidationError as e:
        raise bodies.bad_field(e) from None


def may_be_deep(given: bytes, siblings: int = 0) -> bool:
    """Whether values lie in more than MAX_JSON_DEPTH others (in one more at least). `given`: valid
    JSON. A batch of a thousand small objects has more brackets than that and is not deep: they are
    left alone and taken away from within, a level by each of a few calls. `siblings`: so many of
    its objects are known to lie beside another."""
    # `replace` looks by memchr, ten times as fast as `count`.
    opened = len(given) - len(given.replace(b"{", b"").replace(b"[", b""))
    if opened - siblings <= MAX_JSON_DEPTH:
        return False
    if b"\\" in given:
        given = given.replace(b"\\\\", b"").replace(b'\\"', b"")
    marks = given.translate(_ONE_KIND, _NO_MARKS)
    # Without escaped quotes, every other piece between quotes is a string's content.
    brackets = b"".join(marks.replace(b'""', b"").split(b'"')[::2])
    for _ in range(MAX_JSON_DEPTH):
        if not brackets:
            return False
        brackets = brackets.replace(b"[]", b"")
    return bool(brackets)


def check_name(value: str, field: str) -> str:
    """Names are at most 256 *bytes* (msgspec counts characters) and hold no NUL."""
    if len(value) > 64 and len(value.encode()) > 256:
        raise ApiError(400, "Invalid field", field=field, detail="Expected at most 256 bytes")
    if "\x00" in value:
        raise ApiError(400, "Invalid field", field=field, detail="Expected no NUL")
    return value
