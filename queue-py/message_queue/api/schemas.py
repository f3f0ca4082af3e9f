"""Requests: as frozen structs, decoded so that bad input is a 400 naming the field, and as the
operations that they ask for.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Literal, TypeVar

import msgspec
from msgspec import UNSET, Meta
from msgspec.structs import replace

from message_queue.core.ids import MessageName, parse_id
from message_queue.core.operations import (
    MAX_BATCH,
    MAX_DELAY_MS,
    MAX_LIFETIME_MS,
    MAX_VISIBILITY_MS,
    MAX_WAIT_MS,
    Answer,
    Consume,
    Extend,
    Nack,
    Name,
    NewMessage,
    Produce,
)
from message_queue.vendor.nodekit.formats import encoding as text
from message_queue.vendor.nodekit.http import json_body, request
from message_queue.vendor.nodekit.http.errors import ApiError
from message_queue.vendor.nodekit.http.json_body import field_error
from message_queue.vendor.nodekit.http.request import Request

MAX_JSON_DEPTH = json_body.MAX_DEPTH

T = TypeVar("T")
may_be_deep = json_body.is_too_deep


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
"""As texts, so that numbers keep their digits; `_headers` checks them."""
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
    value = json_body.decode(body, decoder)
    batch = getattr(value, "messages", None)
    if may_be_deep(body, len(batch) - 1 if type(batch) is list else 0):
        raise ApiError(400, "JSON nested too deeply")
    return value


def read_query(target: str, struct: type[T]) -> T:
    """What stands behind the `?` as `struct` (numbers are read from text); raises ApiError 400."""
    try:
        return msgspec.convert(request.parse_query(target), struct, strict=False)
    except msgspec.ValidationError as e:
        raise json_body.field_error(e, struct) from None


def check_name(value: str, field: str) -> str:
    """Names are at most 256 *bytes* (msgspec counts characters) and hold no NUL."""
    if len(value) > 64 and len(value.encode()) > 256:
        raise ApiError(400, "Invalid field", field=field, detail="Expected at most 256 bytes")
    if "\x00" in value:
        raise ApiError(400, "Invalid field", field=field, detail="Expected no NUL")
    return value


# --- between HTTP and the operations --------------------------------------------------------------


_json = msgspec.json.Encoder()
_produce = msgspec.json.Decoder(ProduceBody)
_ack = msgspec.json.Decoder(AckBody)
_nack = msgspec.json.Decoder(NackBody)
_extend = msgspec.json.Decoder(ExtendBody)
_header_values = msgspec.json.Decoder(dict[str, HeaderValue])
_TRACEPARENT = re.compile(
    r"(?!ff)[0-9a-f]{2}-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}"
)
_TRACESTATE = re.compile(r"[ -~]{1,512}")


def error_of(answer: Answer) -> ApiError:
    """The error that an answer of the leader (400 and above) means."""
    details: dict[str, Any] = msgspec.json.decode(answer.body, type=dict[str, Any])
    error = details.pop("error", "Internal error")
    headers = {"Retry-After": str(answer.retry_after_s)} if answer.retry_after_s else None
    return ApiError(answer.status, error, headers=headers, **details)


def respond(answer: Answer, call: Request) -> None:
    """Answer as the leader did. Raises its refusal as ApiError."""
    if answer.status >= 400:
        raise error_of(answer)
    call.respond(answer.body, answer.status)


def read_forward(call: Request) -> bool:
    """`?forward=`, true unless said otherwise."""
    return "?" not in call.target or read_query(call.target, RouteQuery).forward


def queue_name(call: Request) -> str:
    """The queue in the path."""
    name = call.path_params["queue"]
    if len(name) > 256:
        raise ApiError(400, "Invalid field", field="queue", detail="Expected at most 256 bytes")
    return check_name(name, "queue")


def produce_of(call: Request) -> Produce:
    """What a POST /produce asks for. Raises ApiError 400."""
    asked = decode_json(call.body, _produce)
    queue = check_name(asked.queue, "queue")
    messages, batch = new_messages(asked)
    if trace := _trace_context(call.headers):
        messages = tuple([_traced(message, trace) for message in messages])
    return Produce(queue, messages, batch)


def _trace_context(headers: Mapping[str, str]) -> dict[str, str]:
    """W3C Trace Context. What is malformed is passed over: tracing fails no request."""
    parent = headers.get("traceparent")
    if parent is None or not _TRACEPARENT.fullmatch(parent := parent.strip()):
        return {}
    state = headers.get("tracestate", "").strip()
    return {"traceparent": parent} | ({"tracestate": state} if _TRACESTATE.fullmatch(state) else {})


def _traced(message: NewMessage, trace: dict[str, str]) -> NewMessage:
    """A context that the message has by itself stays."""
    own = msgspec.json.decode(message.headers or b"{}", type=dict[str, msgspec.Raw])
    if any(name.lower() == "traceparent" for name in own):
        return message
    return replace(message, headers=_json.encode(trace | own))


def consume_of(query: ConsumeQuery | NextBody) -> Consume:
    """What GET /consume, or the `next` of an ack, asks for. Raises ApiError 400."""
    return Consume(
        check_name(query.queue, "queue"),
        query.max or 1,
        query.max is not None,
        query.wait_ms,
        query.visibility_ms,
    )


def ack_of(body: bytes) -> tuple[AckBody, list[str]]:
    """The body of POST /ack, and the ids in it. Raises ApiError 400."""
    asked = decode_json(body, _ack)
    return asked, ids_of(asked)


def nack_of(body: bytes) -> Nack:
    """What the body of POST /nack asks for. Raises ApiError 400 or 404."""
    asked = decode_json(body, _nack)
    return Nack(*known_id(asked.message_id), asked.receipt, asked.delay_ms)


def extend_of(body: bytes) -> Extend:
    """What the body of POST /extend asks for. Raises ApiError 400 or 404."""
    asked = decode_json(body, _extend)
    return Extend(*known_id(asked.message_id), asked.receipt, asked.visibility_ms)


def new_messages(body: ProduceBody) -> tuple[tuple[NewMessage, ...], bool]:
    """The messages of a request, and whether it was a batch."""
    if body.messages is UNSET:
        if body.body is UNSET:
            raise ApiError(400, "Missing field", field="body")
        return (_message(body, body.body),), False
    if body.body is not UNSET:
        raise ApiError(400, "Invalid field", field="body", detail="Not together with messages")
    for field in ("headers", "delay_ms", "priority", "ttl_ms", "dedupe_id", "group_id"):
        if getattr(body, field):
            raise ApiError(400, "Invalid field", field=field, detail="Belongs into each message")
    return tuple([_message(its, its.body, at) for at, its in enumerate(body.messages)]), True


def _message(fields: ProduceBody | MessageBody, body: msgspec.Raw, place: int = -1) -> NewMessage:
    return NewMessage(
        bytes(body),
        _headers(fields.headers, place) if fields.headers else None,
        fields.delay_ms,
        fields.priority,
        fields.ttl_ms or 0,
        fields.dedupe_id and check_name(fields.dedupe_id, "dedupe_id"),
        fields.group_id and check_name(fields.group_id, "group_id"),
    )


def _headers(headers: Headers, place: int) -> bytes:
    """As they came. `place`: of their message in a batch. Raises ApiError 400."""
    text = _json.encode(headers)
    try:
        _header_values.decode(text)
    except msgspec.MsgspecError as e:
        path = "`$.headers" if place < 0 else f"`$.messages[{place}].headers"
        raise field_error(msgspec.ValidationError(str(e).replace("`$", path))) from None
    return text


def known_id(text: str) -> MessageName:
    """What an id names. One that no node can have issued is 404 at once."""
    name = parse_id(text)
    if name is None:
        raise ApiError(404, "Message not found", id=text)
    return name


def ids_of(body: AckBody) -> list[str]:
    """The ids of an ack, exactly one of its two forms. What it wants next is judged as well, for a
    request that is refused changes nothing. Raises ApiError 400."""
    if body.next is not None:
        check_name(body.next.queue, "next.queue")
    if body.message_id is not None:
        if body.message_ids is not None:
            raise ApiError(
                400, "Invalid field", field="message_ids", detail="Not together with message_id"
            )
        return [body.message_id]
    if body.message_ids is None:
        raise ApiError(400, "Missing field", field="message_id")
    if body.receipt is not None:
        raise ApiError(400, "Invalid field", field="receipt", detail="Needs a single message_id")
    return body.message_ids
