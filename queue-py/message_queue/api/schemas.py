"""Request schemas, and the conversion of requests into operations.

Invalid input results in a 400 response that names the offending field.
"""

import re
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Annotated, Any, Literal

import msgspec
from msgspec import UNSET, Meta
from msgspec.structs import replace

from message_queue.core.ids import ParsedId, parse_id
from message_queue.core.operations import (
    MAX_BATCH,
    MAX_DELAY_MS,
    MAX_LIFETIME_MS,
    MAX_REASON_CHARS,
    MAX_VISIBILITY_MS,
    MAX_WAIT_MS,
    Consume,
    Extend,
    Nack,
    Name,
    NewMessage,
    Produce,
    Publication,
    Publish,
    QueuePatterns,
    Response,
    Ticket,
)
from message_queue.node.responses import RECEIPT_REMEDY
from message_queue.vendor.nodekit.http import json_body, request
from message_queue.vendor.nodekit.http.application import run_handler
from message_queue.vendor.nodekit.http.errors import ApiError
from message_queue.vendor.nodekit.http.json_body import field_error
from message_queue.vendor.nodekit.http.request import Request

type Visibility = Annotated[int, Meta(ge=0, le=MAX_VISIBILITY_MS)]
type Delay = Annotated[int, Meta(ge=0, le=MAX_DELAY_MS)]
type Lifetime = Annotated[int, Meta(ge=1, le=MAX_LIFETIME_MS)]
type Priority = Annotated[int, Meta(ge=0, le=9)]
type BatchLimit = Annotated[int, Meta(ge=1, le=MAX_BATCH)]
type ReceiptText = Annotated[str, Meta(max_length=64)]
"""A token that identifies one delivery. An unknown or superseded receipt is rejected with 409."""
type IdText = Annotated[str, Meta(min_length=1, max_length=256)]


type HeaderValue = str | int | float | bool | None
type Headers = dict[
    str, Annotated[msgspec.Raw, Meta(extra_json_schema=msgspec.json.schema(HeaderValue))]
]
"""Values stay undecoded so that numbers keep their digits. `_encode_headers` validates them."""
type Alternatives = Sequence[Mapping[str, object]]
"""JSON schemas of which a body must match exactly one."""


class _MessageOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The optional fields of a new message.

    Attributes:
        headers: Metadata for consumers and for the filters of topics. The values must be JSON
            scalars. Example: {"kind": "image"}
        delay_ms: How long the message stays invisible to consumers. It must be less than `ttl_ms`
            and, in a produce, than the queue's `retention_ms`. Example: 0
        priority: Messages with a higher priority are delivered first. Example: 0
        ttl_ms: How long the message is kept before it expires. Example: 3600000
        dedupe_id: An idempotency key. A message that repeats it within 5 minutes is not stored.
            Example: "order-17"
        group_id: Messages with the same group ID are delivered in order, to one consumer at a time.
            Example: "customer-4"
    """

    headers: Headers | None = None
    delay_ms: Delay = 0
    priority: Priority = 0
    ttl_ms: Lifetime | None = None
    dedupe_id: Name | None = None
    group_id: Name | None = None


class MessageBody(_MessageOptions, frozen=True, forbid_unknown_fields=True):
    """One message of a batch.

    Attributes:
        body: The content, which can be any JSON value. Example: {"resize": "cat.png"}
    """

    body: msgspec.Raw


class MessagesBody(_MessageOptions, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The fields for new messages, with either `body` for one message or `messages` for a batch.

    Attributes:
        body: The content, which can be any JSON value. Example: {"resize": "cat.png"}
        messages: A batch that is stored atomically, in place of all the fields for a single
            message.
    """

    body: msgspec.Raw | msgspec.UnsetType = msgspec.UNSET
    messages: (
        Annotated[list[MessageBody], Meta(min_length=1, max_length=MAX_BATCH)] | msgspec.UnsetType
    ) = msgspec.UNSET


class ProduceBody(MessagesBody, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /produce`, with either `body` for one message or `messages` for a batch.

    Attributes:
        queue: The name of the queue. It is created if it does not exist. Example: "jobs"
    """

    queue: Name


class PublishBody(MessagesBody, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /publish`, with either `body` for one message or `messages` for a batch.

    Attributes:
        topic: The name of the topic, which must exist. Example: "events"
    """

    topic: Name


ONE_OR_MANY: Alternatives = [
    {"required": ["body"], "not": {"required": ["messages"]}},
    {
        "required": ["messages"],
        "not": {"required": ["body"]},
        "properties": {  # In a batch, these options are set on each message instead.
            "headers": {"enum": [None, {}]},
            "delay_ms": {"const": 0},
            "priority": {"const": 0},
            "ttl_ms": {"type": "null"},
            "dedupe_id": {"type": "null"},
            "group_id": {"type": "null"},
        },
    },
]
"""The two forms of `MessagesBody`."""


class NextBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A consume to perform after a successful ack.

    Attributes:
        queue: The name of the queue. Example: "jobs"
        max: The maximum number of messages. With this field, the response is a list. Example: 10
        wait_ms: How long to wait if no message is ready. Example: 1000
        visibility_ms: How long the messages are leased. The default is the queue's setting.
            Example: 30000
        whole_groups: Whether the response may hold several messages of one group, which are then in
            order.
    """

    queue: Name
    max: BatchLimit | None = None
    wait_ms: Annotated[int, Meta(ge=0, le=MAX_WAIT_MS)] = 0
    visibility_ms: Visibility | None = None
    whole_groups: bool = False


class ConsumeQuery(NextBody, frozen=True, forbid_unknown_fields=True):
    """Query parameters of `GET /consume`.

    Attributes:
        forward: Whether a node that is not the owner forwards the request. Otherwise it responds
            with 421.
    """

    forward: bool = True


class AckFields(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The messages of an ack, with either `message_id` or `message_ids`.

    Attributes:
        message_id: The ID of the message. Example: "b-1a2b3c4d000400-1-1604"
        message_ids: The IDs of several messages, from any queues. Example:
            ["b-1a2b3c4d000400-1-1604"]
        receipt: The receipt of the delivery, which a message with a group requires. With it, the
            request cannot affect a later delivery to another consumer. Example: "1024.1"
        receipts: The `receipt` for each of `message_ids`. Example: ["1024.1"]
    """

    message_id: IdText | None = None
    message_ids: Annotated[list[IdText], Meta(min_length=1, max_length=MAX_BATCH)] | None = None
    receipt: ReceiptText | None = None
    receipts: Annotated[list[ReceiptText | None], Meta(max_length=MAX_BATCH)] | None = None


class AckBody(AckFields, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /ack`, with either `message_id` or `message_ids`.

    Attributes:
        next: A consume to perform if the ack succeeds. The response is then that of the consume.
    """

    next: NextBody | None = None


ONE_ID_OR_MANY: Alternatives = [
    {
        "required": ["message_id"],
        "properties": {
            "message_id": {"type": "string"},
            "message_ids": {"type": "null"},
            "receipts": {"type": "null"},
        },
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
"""The two forms of `AckBody`."""
WITH_RECEIPT: Alternatives = [
    {"required": ["receipt"], "properties": {"receipt": {"type": "string"}}}
]
"""The only form of `NackBody` and `ExtendBody`. `require_lease` enforces it, and names a remedy."""


class NackBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /nack`.

    Attributes:
        message_id: The ID of the message. Example: "b-1a2b3c4d000400-1-1604"
        receipt: The receipt of the delivery. It is required, so that the request cannot affect a
            later delivery to another consumer. Example: "1024.1"
        delay_ms: How long to wait before the message is delivered again. Example: 5000
        reason: Why the attempt failed. The first 200 characters of the last reason become
            the dead letter's `nack_reason`. Example: "unknown customer"
    """

    message_id: IdText
    receipt: ReceiptText | None = None
    delay_ms: Delay = 0
    reason: str | None = None


class ExtendBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /extend`.

    Attributes:
        message_id: The ID of the message. Example: "b-1a2b3c4d000400-1-1604"
        receipt: The receipt of the delivery. It is required, so that the request cannot affect a
            later delivery to another consumer. Example: "1024.1"
        visibility_ms: The new duration of the lease, counted from now. 0 ends it. Example: 60000
    """

    message_id: IdText
    visibility_ms: Visibility
    receipt: ReceiptText | None = None


class SettingsBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `PUT /queues/{queue}`. Omitted settings stay unchanged.

    Attributes:
        visibility_ms: How long a delivered message is hidden from other consumers. Example: 30000
        max_deliveries: The number of deliveries after which a message becomes a dead letter, or
            null for no limit. Until this is set, the limit is 5, and a message with a group has
            none. Setting it lets a group skip a message that keeps failing. Example: 5
        dead_letter: The queue that receives the dead letters, or null to keep delivering them.
            Example: "jobs.dead"
        retention_ms: The age at which messages are removed, or null for no limit. Example: 86400000
        max_length: The number of messages at which the queue rejects new ones, or null for no
            limit. Example: 100000
    """

    visibility_ms: Visibility | msgspec.UnsetType = msgspec.UNSET
    max_deliveries: Annotated[int, Meta(ge=1, le=1000000)] | msgspec.UnsetType | None = (
        msgspec.UNSET
    )
    dead_letter: Name | msgspec.UnsetType | None = msgspec.UNSET
    retention_ms: Lifetime | msgspec.UnsetType | None = msgspec.UNSET
    max_length: Annotated[int, Meta(ge=1, le=1000000000)] | msgspec.UnsetType | None = msgspec.UNSET


class SubscriptionBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The options of a queue's subscription to a topic.

    Attributes:
        filter: The headers or body fields that a message must have, in the syntax of an SNS filter
            policy, or null to accept every message.
            Example: {"kind": ["image", {"prefix": "video."}]}
        envelope: Whether a message that was published through the SNS API arrives in SNS's JSON
            envelope.
    """

    filter: dict[str, Any] | None = None
    envelope: bool = False


class RouteQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query parameter that controls whether a request may be forwarded to the owner.

    Attributes:
        forward: Whether a node that is not the owner forwards the request. Otherwise it responds
            with 421.
    """

    forward: bool = True


class QueuesQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Query parameters of a listing.

    Attributes:
        most: The maximum number of entries. By default, all are returned. Example: 100
        after: The `next` value of the previous page. Example: ""
    """

    most: BatchLimit | None = None
    after: Annotated[str, Meta(max_length=256)] = ""


class PeekQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Query parameters of `GET /queues/{queue}/peek`.

    Attributes:
        max: The maximum number of messages. Example: 10
        state: Which messages to return.
        forward: Whether a node that is not the owner forwards the request. Otherwise it responds
            with 421.
    """

    max: BatchLimit = 1
    state: Literal["ready", "in_flight", "delayed"] = "ready"
    forward: bool = True


class RedriveBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The optional body of a redrive request, an alternative to the query parameters.

    Attributes:
        max: The maximum number of dead letters to move. By default, all current ones are moved.
            Example: 100
        id: The only dead letter to move, by its ID in the dead-letter queue. Example:
            "b-1a2b3c4d000400-1-1604"
    """

    max: Annotated[int, msgspec.Meta(ge=1, le=2**53)] | None = None
    id: IdText | msgspec.UnsetType = UNSET


class RedriveQuery(RedriveBody, frozen=True, forbid_unknown_fields=True):
    """Query parameters of `POST /queues/{queue}/redrive`.

    Attributes:
        forward: Whether a node that is not the owner forwards the request. Otherwise it responds
            with 421.
    """

    forward: bool = True


class RingQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Query parameters of `GET /ring`.

    Attributes:
        queue: Describe only the partition of this queue. Example: "jobs"
    """

    queue: Name | None = None


class RingBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /admin/join` and `POST /admin/leave`.

    Attributes:
        addr: The address of the node, as `host:port`. Example: "127.0.0.1:8003"
    """

    addr: Annotated[str, msgspec.Meta(min_length=3, max_length=300)]


class NoQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query of a route that accepts no parameters."""


def decode_json[T](body: bytes, decoder: msgspec.json.Decoder[T]) -> T:
    """Decode a request body, converting it to UTF-8 first if necessary.

    Raises:
        ApiError: 400 if the body is invalid or nested too deeply.
    """
    body = json_body.normalize(body)
    value = json_body.decode_utf8(body, decoder)
    batch = getattr(value, "messages", None)
    # The messages of a batch are siblings, so their opening braces do not add to the depth.
    if json_body.is_too_deep(body, len(batch) - 1 if type(batch) is list else 0):
        raise ApiError(400, "JSON nested too deeply")
    return value


def read_query[T](target: str, struct: type[T]) -> T:
    """Parse the query string of `target` into `struct`. Raise `ApiError` (400) if it is invalid."""
    return json_body.convert_query(request.parse_query(target), struct)


def check_name(value: str, field: str) -> str:
    """Return `value` if it has at most 256 bytes and no NUL, or else raise `ApiError` (400).

    The schema cannot enforce the limit, because msgspec counts characters instead of bytes.
    """
    # A character takes at most four bytes, so a short name need not be encoded.
    if len(value) > 64 and len(value.encode()) > 256:
        raise ApiError(400, "Invalid field", field=field, detail="Expected at most 256 bytes")
    if "\x00" in value:
        raise ApiError(400, "Invalid field", field=field, detail="Must not contain a NUL character")
    return value


# --- Conversion between HTTP and operations -------------------------------------------------------


MAX_CONSUMER_CHARS = 80
_produce_decoder = msgspec.json.Decoder(ProduceBody)
_publish_decoder = msgspec.json.Decoder(PublishBody)
_ack_decoder = msgspec.json.Decoder(AckBody)
_extend_decoder = msgspec.json.Decoder(ExtendBody)
_header_values_decoder = msgspec.json.Decoder(dict[str, HeaderValue])
_TRACEPARENT = re.compile(
    r"(?!ff)[0-9a-f]{2}-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}"
)
_TRACESTATE = re.compile(r"[ -~]{1,512}")


def to_api_error(response: Response) -> ApiError:
    """Convert a leader's error response (status 400 or above) into an `ApiError`."""
    details: dict[str, Any] = msgspec.json.decode(response.body, type=dict[str, Any])
    error = details.pop("error", "Internal error")
    headers = {"Retry-After": str(response.retry_after_s)} if response.retry_after_s else None
    return ApiError(response.status, error, headers=headers, **details)


def respond(response: Response, http_request: Request) -> None:
    """Send a leader's response to the client, or raise it as an `ApiError` if it is an error."""
    if response.status >= 400:
        raise to_api_error(response)
    http_request.respond(response.body, response.status)


def respond_safely(http_request: Request, response: Response) -> None:
    """Send a leader's response without raising, because the leader is in the middle of a batch."""
    run_handler(partial(respond, response), http_request)


def select_page(rows: list[dict[str, Any]], key: str, query: QueuesQuery) -> dict[str, Any]:
    """Return one page of `rows`, which are sorted by the field `key`, such as `queue`.

    The page is in the field named by the plural of `key`.
    """
    remaining = [row for row in rows if row[key] > query.after]
    page = remaining[: query.most]
    return {f"{key}s": page} | ({"next": page[-1][key]} if len(page) < len(remaining) else {})


def read_forward(http_request: Request) -> bool:
    """Return the `forward` query parameter, which defaults to true."""
    return "?" not in http_request.target or read_query(http_request.target, RouteQuery).forward


def path_name(http_request: Request, parameter: str) -> str:
    """Return the validated name of a queue or topic from the request's path."""
    return check_name(http_request.path_params[parameter], parameter)


def parse_produce(http_request: Request) -> Produce:
    """Convert a `POST /produce` request into an operation, or raise `ApiError` (400)."""
    fields = decode_json(http_request.body, _produce_decoder)
    return Produce(check_name(fields.queue, "queue"), *_traced_messages(fields, http_request))


def parse_publish(http_request: Request) -> Publish:
    """Convert a `POST /publish` request into an operation, or raise `ApiError` (400)."""
    fields = decode_json(http_request.body, _publish_decoder)
    topic = check_name(fields.topic, "topic")
    messages, _ = _traced_messages(fields, http_request)
    return Publish(topic, tuple(map(Publication, messages)))


def _traced_messages(
    fields: MessagesBody, http_request: Request
) -> tuple[tuple[NewMessage, ...], bool]:
    """Return the result of `new_messages`, with the request's trace context in the headers."""
    messages, is_batch = new_messages(fields)
    if trace := _trace_context(http_request.headers):
        messages = tuple([_with_trace_context(message, trace) for message in messages])
    return messages, is_batch


def _trace_context(headers: Mapping[str, str]) -> dict[str, str]:
    """Extract the W3C Trace Context. Ignore malformed values, so that tracing fails no request."""
    parent = headers.get("traceparent")
    if parent is None or not _TRACEPARENT.fullmatch(parent := parent.strip()):
        return {}
    state = headers.get("tracestate", "").strip()
    return {"traceparent": parent} | ({"tracestate": state} if _TRACESTATE.fullmatch(state) else {})


def _with_trace_context(message: NewMessage, trace: dict[str, str]) -> NewMessage:
    """Add the trace context to a message's headers, unless the message has its own."""
    headers = msgspec.json.decode(message.headers or b"{}", type=dict[str, msgspec.Raw])
    if any(name.lower() == "traceparent" for name in headers):
        return message
    return replace(message, headers=msgspec.json.encode(trace | headers))


def consumer_name(headers: Mapping[str, str], address: str | None) -> str:
    """Return the name that a client has given itself, or else its address.

    The name is only displayed, so the headers need not come from a trusted proxy.
    """
    name = headers.get("X-Consumer") or headers.get("X-Forwarded-For") or address or ""
    # Invalid UTF-8 in a header becomes surrogates, which could not be sent to the other nodes.
    return name[:MAX_CONSUMER_CHARS].encode(errors="replace").decode()


def parse_consume(query: NextBody, consumer: str) -> Consume:
    """Convert a consume query or an ack's `next` into an operation, or raise `ApiError` (400)."""
    return Consume(
        check_name(query.queue, "queue"),
        query.max or 1,
        query.max is not None,
        query.wait_ms,
        query.visibility_ms,
        ticket=Ticket(name=consumer),
        whole_groups=query.whole_groups,
    )


def parse_ack(body: bytes) -> AckBody:
    """Decode the body of `POST /ack`, or raise `ApiError` (400).

    The `next` field is validated here too, because a rejected request must not change anything.
    """
    fields = decode_json(body, _ack_decoder)
    if fields.next is not None:
        check_name(fields.next.queue, "next.queue")
    return fields


def parse_nack(fields: NackBody, queues: QueuePatterns) -> Nack:
    """Convert the fields of a nack into an operation, or raise `ApiError` (400 or 404)."""
    reason = (fields.reason or "")[:MAX_REASON_CHARS]
    return Nack(*require_lease(fields), fields.delay_ms, queues=queues, reason=reason)


def parse_extend(body: bytes, queues: QueuePatterns) -> Extend:
    """Convert the body of `POST /extend` into an operation, or raise `ApiError` (400 or 404)."""
    fields = decode_json(body, _extend_decoder)
    return Extend(*require_lease(fields), fields.visibility_ms, queues=queues)


def new_messages(body: MessagesBody) -> tuple[tuple[NewMessage, ...], bool]:
    """Return the messages of a produce request, and whether the request is a batch."""
    if body.messages is UNSET:
        if body.body is UNSET:
            raise ApiError(400, "Missing field", field="body")
        return (_build_message(body, body.body),), False
    if body.body is not UNSET:
        raise ApiError(
            400, "Invalid field", field="body", detail="Cannot be combined with messages"
        )
    for field in _MessageOptions.__struct_fields__:
        if getattr(body, field):
            raise ApiError(
                400, "Invalid field", field=field, detail="Must be set on each message of a batch"
            )
    messages = [
        _build_message(message, message.body, index) for index, message in enumerate(body.messages)
    ]
    return tuple(messages), True


def _build_message(
    fields: MessagesBody | MessageBody, body: msgspec.Raw, index: int = -1
) -> NewMessage:
    """Build a `NewMessage`. `index` is its position in the batch, or -1 for a single message."""
    return NewMessage(
        bytes(body),
        _encode_headers(fields.headers, index) if fields.headers else None,
        fields.delay_ms,
        fields.priority,
        fields.ttl_ms or 0,
        fields.dedupe_id and check_name(fields.dedupe_id, "dedupe_id"),
        fields.group_id and check_name(fields.group_id, "group_id"),
    )


def _encode_headers(headers: Headers, index: int) -> bytes:
    """Validate headers and encode them with their values unchanged, or raise `ApiError` (400).

    `index` is the position of the message in its batch, or -1 for a single message.
    """
    text = msgspec.json.encode(headers)
    try:
        _header_values_decoder.decode(text)
    except msgspec.MsgspecError as error:
        path = "`$.headers" if index < 0 else f"`$.messages[{index}].headers"
        raise field_error(msgspec.ValidationError(str(error).replace("`$", path))) from None
    return text


def require_message_id(text: str) -> ParsedId:
    """Parse a message ID. Raise `ApiError` (404) if no node can have issued it."""
    parsed_id = parse_id(text)
    if parsed_id is None:
        raise ApiError(404, "Message not found", id=text)
    return parsed_id


def require_lease(fields: NackBody | ExtendBody) -> tuple[int, int, str]:
    """Return the partition, the LSN and the receipt of a lease. Raise `ApiError` (400 or 404)."""
    partition, lsn = require_message_id(fields.message_id)
    if fields.receipt is None:
        raise ApiError(
            400, "Missing field", field="receipt", id=fields.message_id, detail=RECEIPT_REMEDY
        )
    return partition, lsn, fields.receipt
