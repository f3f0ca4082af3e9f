"""The results of the calls that administer queues and topics."""

from dataclasses import dataclass, field, replace
from typing import Any, Literal, Self

import msgspec

from message_queue.client.bodies import decode_untyped
from message_queue.vendor.nodekit.formats.json_codec import decode, decode_raw_fields


@dataclass(frozen=True, slots=True)
class QueueSettings:
    """The settings of a queue. `QueueClient.create_queue` describes them.

    Attributes:
        visibility_s: How long a delivered message is hidden from other consumers, in seconds.
        max_deliveries: The number of attempts after which a message becomes a dead letter, or None.
        dead_letter: The queue that receives the dead letters, or None.
        retention_s: The age in seconds at which messages are removed, or None.
        max_length: The number of messages at which the queue rejects new ones, or None.
        raw: All settings as the HTTP API reports them, including the SQS attributes.
    """

    visibility_s: float
    max_deliveries: int | None
    dead_letter: str | None
    retention_s: float | None
    max_length: int | None
    raw: dict[str, Any] = field(repr=False)

    @classmethod
    def _parse(cls, raw: dict[str, Any]) -> Self:
        return cls(
            raw["visibility_ms"] / 1000,
            raw["max_deliveries"],
            raw["dead_letter"],
            _to_seconds(raw["retention_ms"]),
            raw["max_length"],
            raw,
        )


@dataclass(frozen=True, slots=True)
class QueueInfo:
    """The statistics and settings of a queue.

    Attributes:
        name: The name of the queue.
        ready: The number of messages that wait for a consumer.
        in_flight: The number of messages that consumers hold.
        delayed: The number of messages that wait for the end of a delay, or for their retry.
        dead: The number of messages in the queue's dead-letter queue.
        consumers: The number of consumers that wait for a message or hold one.
        oldest_age_s: The age of the oldest message in seconds, or None if the queue is empty.
        cause: One sentence with the evident cause of a backlog, or None. The wording can change.
        settings: The queue's settings.
        raw: All fields of `GET /queues/{queue}`, such as `owner` and `acked`.
    """

    name: str
    ready: int
    in_flight: int
    delayed: int
    dead: int
    consumers: int
    oldest_age_s: float | None
    cause: str | None
    settings: QueueSettings
    raw: dict[str, Any] = field(repr=False)

    @property
    def messages(self) -> int:
        """The number of ready, in-flight and delayed messages together."""
        return self.ready + self.in_flight + self.delayed

    @classmethod
    def _parse(cls, raw: dict[str, Any]) -> Self:
        return cls(
            raw["queue"],
            raw["ready"],
            raw["in_flight"],
            raw["delayed"],
            raw["dead"],
            raw.get("consumers", 0),
            _to_seconds(raw["oldest_age_ms"]),
            raw.get("cause"),
            QueueSettings._parse(raw["settings"]),
            raw,
        )


@dataclass(frozen=True, slots=True)
class TopicInfo:
    """A topic and its subscriptions.

    Attributes:
        name: The name of the topic.
        subscriptions: The filter of each subscribed queue, or None if it has none.
        pending: For each subscribed queue, the number of messages that have not reached it yet, for
            example because it is full.
        raw: All fields of `GET /topics/{topic}`, including the SNS attributes.
    """

    name: str
    subscriptions: dict[str, dict[str, Any] | None]
    pending: dict[str, int]
    raw: dict[str, Any] = field(repr=False)

    @classmethod
    def _parse(cls, raw: dict[str, Any]) -> Self:
        filters = {item["queue"]: item["filter"] for item in raw["subscriptions"]}
        pending = {item["queue"]: item["pending"] for item in raw["subscriptions"]}
        return cls(raw["topic"], filters, pending, raw)


@dataclass(frozen=True, slots=True)
class PeekedMessage:
    """A message that is still in its queue.

    Attributes:
        id: The ID of the message, which `purge` and `redrive` accept.
        attempt: The number of deliveries so far that count toward `max_deliveries`.
        enqueued_at: The time at which the message was stored, in ISO 8601 format.
        headers: The headers that the producer set.
        group_id: The message's group, or None.
        nack_reason: The last reason with which the message was nacked, or None.
        source: For a dead letter, the queue that it came from. Otherwise None.
        consumer: For a message in flight, its holder, if that is known. Otherwise None.
        json: The JSON text of all fields that the HTTP API reports, such as `held_ms`.
    """

    id: str
    attempt: int
    enqueued_at: str
    headers: dict[str, Any] = field(repr=False)
    group_id: str | None = None
    nack_reason: str | None = None
    source: str | None = None
    consumer: str | None = None
    json: str = field(default="", repr=False)

    @property
    def text(self) -> str:
        """The body as JSON text, exactly as it was produced."""
        return bytes(decode_raw_fields(self.json)["body"]).decode()

    @property
    def body(self) -> Any:
        """The decoded JSON body. If a number is too large for a float, `Decimal` is used instead.

        Raises:
            ValueError: A number is too large for Python. The body is still available as `text`.
        """
        return decode_untyped(msgspec.Raw(self.text))


class Peeked(list[PeekedMessage]):
    """The messages that `peek` has found: a list with an additional `omitted` attribute."""

    omitted: int = 0
    """The number of further messages in the same state, which exceed `max` or 4 MiB."""

    @classmethod
    def _parse(cls, body: bytes) -> Self:
        # The bodies stay JSON text, because one that Python cannot decode must not hide the others.
        page = decode_raw_fields(body)
        messages = cls(
            replace(msgspec.json.decode(raw, type=PeekedMessage), json=bytes(raw).decode())
            for raw in msgspec.json.decode(page["messages"], type=list[msgspec.Raw])
        )
        messages.omitted = decode(page.get("omitted", b"0"))
        return messages


@dataclass(frozen=True, slots=True)
class Redriven:
    """The result of a redrive.

    Attributes:
        moved: The number of messages that were moved back.
        remaining: The number of messages that are still in the dead-letter queue. This includes
            those that the redrive was not meant to move, such as other queues' dead letters.
        dead_letter: The name of the dead-letter queue.
        status: `redriven`, except in an `IncompleteRedrive`. There, `redriving` means that the
            redrive continues in the cluster, and `incomplete` that it has ended early.
    """

    moved: int
    remaining: int
    dead_letter: str
    status: Literal["redriven", "redriving", "incomplete"]


def _to_seconds(duration_ms: int | None) -> float | None:
    return None if duration_ms is None else duration_ms / 1000
