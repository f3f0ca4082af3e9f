"""Between HTTP and the operations: what a request asks for, and how it is answered."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from message_queue.api.schemas import (
    AckBody,
    ConsumeQuery,
    ExtendBody,
    Headers,
    HeaderValue,
    MessageBody,
    NackBody,
    NextBody,
    ProduceBody,
    RouteQuery,
    check_name,
    decode_json,
    read_query,
)
from message_queue.core.ids import MessageName, parse_id
from message_queue.core.operations import (
    Answer,
    Consume,
    Extend,
    Nack,
    NewMessage,
    Produce,
)
from message_queue.nodekit.bodies import bad_field
from message_queue.nodekit.calls import Call
from message_queue.nodekit.errors import ApiError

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


def respond(answer: Answer, call: Call) -> None:
    """Answer as the leader did. Raises its refusal as ApiError."""
    if answer.status >= 400:
        raise error_of(answer)
    call.answer(answer.body, answer.status)


def read_forward(call: Call) -> bool:
    """`?forward=`, true unless said otherwise."""
    return "?" not in call.target or read_query(call.target, RouteQuery).forward


def queue_name(call: Call) -> str:
    """The queue in the path."""
    name = call.names["queue"]
    if len(name) > 256:
        raise ApiError(400, "Invalid field", field="queue", detail="Expected at most 256 bytes")
    return check_name(name, "queue")


def produce_of(call: Call) -> Produce:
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
        raise bad_field(msgspec.ValidationError(str(e).replace("`$", path))) from None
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
