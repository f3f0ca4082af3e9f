"""The status and the body of the response to each result of the delivery machine.

The partition's leader renders a response, and other nodes forward it unchanged. Nodes also read
some of these statuses and bodies, so they are part of the peer protocol as well as the HTTP API.
`rendering.py` renders the messages of a delivery.
"""

from collections.abc import Sequence
from functools import lru_cache
from typing import Final, assert_never

import msgspec
from msgspec.structs import asdict

from message_queue.core.delivery.message import KEPT_KEY, Verdict
from message_queue.core.delivery.results import (
    AckVerdicts,
    AllAcked,
    Configured,
    DelayTooLong,
    InvalidField,
    LeaseVerdict,
    MissingReceipt,
    NoSuchQueue,
    NoSuchTopic,
    Outcome,
    Produced,
    Purged,
    QueueFull,
    Rejection,
    Result,
    Subscribed,
    TooManySubscriptions,
    TopicDescription,
    Transferred,
    Unsubscribed,
)
from message_queue.core.ids import lsn_to_wire, message_id
from message_queue.core.operations import AckStatuses, Extend, Nack, Response, SettledRuns

# Errors

RECEIPT_REMEDY: Final = (
    "A nack, an extension and the ack of a grouped message need the `receipt` that came with the "
    "delivery. Send it with `message_id`, or send a list of `receipts` with `message_ids`"
)


def error_response(status: int, error: str, retry_after_s: int = 0, **details: object) -> Response:
    """Build an error response whose JSON body contains `error` and `details`."""
    return Response(status, msgspec.json.encode({"error": error, **details}), retry_after_s)


def unknown_outcome(error: str) -> Response:
    """Build a 503 for an operation that may have taken effect, so a retry could apply it twice."""
    return error_response(503, error, retry_after_s=1, definite=False)


def has_unknown_outcome(response: Response) -> bool:
    """Return whether an operation failed but may have taken effect."""
    return response.status >= 500 and b'"definite":true' not in response.body


def definite_failure(error: str, detail: str = "") -> Response:
    """Build a 503 for an operation that certainly had no effect."""
    return error_response(503, error, 1, definite=True, **({"detail": detail} if detail else {}))


NODE_STOPPING: Final = definite_failure("Node is stopping")
NODE_LEFT: Final = definite_failure("Node has left the cluster")

# Results


ONE_ACKED: Final = Response(200, msgspec.msgpack.encode(AckStatuses((200,))))
"""The prebuilt response for the common case of one successful ack."""
_RETURNED: Final = Response(200, b'{"status":"returned"}')
_EXTENDED: Final = Response(200, b'{"status":"extended"}')
_OUTCOMES: Final = {
    Outcome.DONE: Response(200),
    Outcome.UNKNOWN: unknown_outcome("Owner changed before the answer"),
    Outcome.TRANSFER_PENDING: definite_failure("An earlier transfer has not committed yet"),
}
_ACK_STATUSES: Final = dict.fromkeys(Verdict, 409) | {Verdict.DONE: 200, Verdict.UNKNOWN: 404}
_CREATED: Final = b'{"id":"%b","queue":%b,"status":"created"%b}'
_CREATED_BATCH: Final = b'{"ids":["%b"],"queue":%b,"status":"created"%b}'


def render(result: Result) -> Response:
    """Build the response for a result."""
    # The results of the hot path are tested first, because a class pattern is slower.
    if type(result) is Produced:
        if result.batch or result.duplicates:
            return _render_produced(result)
        body = _CREATED % (result.ids[0], msgspec.json.encode(result.queue), b"")
        return Response(201, body, 0, len(result.ids))
    if type(result) is AllAcked:
        return ONE_ACKED if result.count == 1 else _render_all_acked(result.count)
    match result:
        case SettledRuns():
            return Response(200, msgspec.msgpack.encode(result))
        case AckVerdicts(verdicts):
            return _render_ack_verdicts(verdicts)
        case LeaseVerdict(op, verdict):
            return _render_lease_verdict(op, verdict)
        case Transferred(position, messages):
            body = msgspec.msgpack.encode(lsn_to_wire(position))
            return Response(201 if messages else 200, body, messages=messages)
        case Outcome():
            return _OUTCOMES[result]
        case Configured(queue, settings):
            return _render_ok(queue=queue, settings=settings)
        case Purged(queue, messages, is_deleted):
            status = "deleted" if is_deleted else "purged"
            return _render_ok(status=status, queue=queue, messages=messages)
        case TopicDescription():
            return _render_ok(**format_topic(result))
        case Subscribed(topic, queue):
            return _render_ok(status="subscribed", topic=topic, queue=queue)
        case Unsubscribed(topic, queue, messages):
            if queue is None:
                return _render_ok(status="deleted", topic=topic, messages=messages)
            return _render_ok(status="unsubscribed", topic=topic, queue=queue, messages=messages)
        case _:
            return _render_rejection(result)


def render_optional(result: Result | None) -> Response | None:
    """Build the response for a result, or return None if there is no result."""
    return None if result is None else render(result)


def format_topic(description: TopicDescription) -> dict[str, object]:
    """Return a topic in the format of `GET /topics/{topic}`."""
    subscriptions = [
        {
            "queue": queue,
            **asdict(options),
            "attributes": {
                name: text for name, text in options.attributes.items() if name != KEPT_KEY
            },
            "pending": pending,
        }
        for queue, options, pending in description.subscriptions
    ]
    fields: dict[str, object] = {
        "topic": description.topic,
        "attributes": description.attributes,
        "subscriptions": subscriptions,
    }
    if description.end is not None:
        fields["end"] = description.end
    return fields


def _render_ok(**fields: object) -> Response:
    return Response(200, msgspec.json.encode(fields))


def _render_produced(result: Produced) -> Response:
    queue, extra_fields = msgspec.json.encode(result.queue), b""
    new_count = len(result.ids) - len(result.duplicates)
    if result.duplicates:
        if result.batch:
            extra_fields = b',"duplicates":' + msgspec.json.encode(list(result.duplicates))
        extra_fields += b',"duplicate":false' if new_count else b',"duplicate":true'
    if result.batch:
        body = _CREATED_BATCH % (b'","'.join(result.ids), queue, extra_fields)
    else:
        body = _CREATED % (result.ids[0], queue, extra_fields)
    return Response(201 if new_count else 200, body, 0, new_count)


@lru_cache(maxsize=64)
def _render_all_acked(count: int) -> Response:
    return Response(200, msgspec.msgpack.encode(AckStatuses((200,) * count)))


def _render_ack_verdicts(verdicts: Sequence[tuple[Verdict, int]]) -> Response:
    statuses: list[int] = []
    moved: list[int] = []
    for verdict, count in verdicts:
        if verdict is Verdict.MOVED:
            moved += range(len(statuses), len(statuses) + count)
        statuses += [_ACK_STATUSES[verdict]] * count
    return Response(200, msgspec.msgpack.encode(AckStatuses(tuple(statuses), tuple(moved))))


def _render_lease_verdict(op: Nack | Extend, verdict: Verdict) -> Response:
    match verdict:
        case Verdict.DONE:
            return _RETURNED if isinstance(op, Nack) else _EXTENDED
        case Verdict.OVERTAKEN:
            return error_response(409, "Receipt overtaken by another delivery")
        case Verdict.NOT_LEASED:
            return error_response(409, "Message is not leased")
        case Verdict.TOO_LONG:
            return error_response(
                400,
                "Invalid field",
                field="visibility_ms",
                detail="a lease cannot exceed 12 h in total",
            )
        case Verdict.SETTLING:
            return error_response(409, "Message is being settled")
        case Verdict.MOVED:
            return error_response(
                409, "Message is being settled", detail="It is moving to another queue"
            )
        case Verdict.UNKNOWN:
            return error_response(404, "Message not found", id=message_id(op.partition, op.lsn))
        case _:
            assert_never(verdict)


def _render_rejection(rejection: Rejection) -> Response:
    match rejection:
        case InvalidField():
            details = {name: text for name, text in asdict(rejection).items() if text is not None}
            return error_response(400, "Invalid field", **details)
        case DelayTooLong(delay_ms, lifetime_ms, lifetime):
            detail = (
                f"The message would expire before it is due, because a delay of {delay_ms} ms is "
                f"not shorter than {lifetime.value}, which is {lifetime_ms} ms. Use a shorter "
                "delay, or keep messages longer"
            )
            max_delay_ms = max(0, lifetime_ms - 1)
            return error_response(
                400, "Invalid field", field="delay_ms", detail=detail, max_delay_ms=max_delay_ms
            )
        case MissingReceipt(partition, lsn):
            id_text = message_id(partition, lsn)
            return error_response(
                400, "Missing field", field="receipt", id=id_text, detail=RECEIPT_REMEDY
            )
        case NoSuchQueue(queue):
            return error_response(404, "No such queue", queue=queue)
        case QueueFull(queue, max_length, arrived):
            return error_response(
                429, "Queue is full", 1, queue=queue, max_length=max_length, arrived=arrived
            )
        case NoSuchTopic(topic):
            return error_response(404, "No such topic", topic=topic)
        case TooManySubscriptions(limit):
            return error_response(409, "Too many subscriptions", limit=limit)
        case _:
            assert_never(rejection)
