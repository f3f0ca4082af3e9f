"""Topics, which deliver each published message to every subscribed queue.

```
Publish ──▶ the topic's log ──Transfer──▶ queue A
            (one copy)      ──Transfer──▶ queue B
```

A topic belongs to the partition of its name. A publish stores each message once, in the topic's
*log*, together with the names of the queues whose filters match it. It is therefore atomic, and as
durable as a produce. The log is an internal queue that clients cannot name.

The leader then sends the log to each subscriber separately (see `node/fanout.py`). The subscriber's
leader stores the messages together with the *position* of the last one, which is its LSN in the
log. It skips everything up to that position, so a transfer can be repeated after any failure. A
message leaves the log when all subscribers have it.

While one subscriber lags, the log keeps messages that the others already have. The topic then
stores its *progress*, the positions of all subscribers, so that the next leader does not start
over. The queue's own position is not enough, because deleting the queue deletes it too.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final

import msgspec
from msgspec import Struct
from msgspec.structs import asdict, replace

from message_queue.core.delivery.machine import PartitionMachine
from message_queue.core.delivery.message import KEPT_KEY, TOPIC_LOG_PREFIX
from message_queue.core.ids import WireLsn, lsn_from_wire, lsn_to_wire
from message_queue.core.operations import (
    MAX_BATCH,
    ConfigureTopic,
    DeleteTopic,
    NewMessage,
    Produce,
    Publication,
    Publish,
    Purge,
    Response,
    Subscribe,
    Subscription,
    Transfer,
    Unsubscribe,
    definite_failure,
    error_response,
)
from message_queue.core.replication import SetDraft
from message_queue.core.topic_filter import Filter, parse_filter

TOPIC_PREFIX: Final = "topic/"
"""The key prefix of a topic's attributes. Its subscriptions add `SEPARATOR` and the queue."""
POSITION_PREFIX: Final = "position/"
"""The key prefix of a queue's position in a topic, followed by queue, `SEPARATOR` and topic."""
PROGRESS_PREFIX: Final = "progress/"
"""The key prefix of a topic's progress."""
SEPARATOR: Final = "\0"
"""A character that no name contains."""
MAX_SUBSCRIPTIONS: Final = 1000
MAX_COPIES: Final = 100_000
"""The limit on one publish's messages times its topic's subscriptions.

Matching filters blocks the event loop, and each entry stores the names of its targets.
"""
_json = msgspec.json.Encoder()
_msgpack = msgspec.msgpack.Encoder()


class LoggedMessage(Struct, frozen=True, array_like=True):
    """The body of an entry in a topic's log."""

    targets: str
    """The queues that receive the message, each enclosed in `SEPARATOR`."""
    published_ms: int
    """The cluster time from which the message's delay and TTL count."""
    message: NewMessage
    envelope: NewMessage | None = None

    def copy_for(self, subscriber: Subscriber, topic: str, now_ms: int) -> NewMessage | None:
        """Return a subscriber's copy, or None if it is not a target or the message has expired."""
        if f"{SEPARATOR}{subscriber.queue}{SEPARATOR}" not in self.targets:
            return None
        message = self.envelope if subscriber.options.envelope and self.envelope else self.message
        age_ms = max(0, now_ms - self.published_ms)
        if 0 < message.ttl_ms <= age_ms:
            return None
        return replace(
            message,
            delay_ms=max(0, message.delay_ms - age_ms),
            ttl_ms=max(0, message.ttl_ms - age_ms),
            dedupe_id=None,
            origin=b'"topic":' + _json.encode(topic),
        )


class _StoredSubscription(Struct, frozen=True):
    options: Subscription
    since: int
    """The last LSN before the subscription existed."""


class Subscriber(Struct, eq=False):
    """The state of one subscription at the topic's leader."""

    queue: str
    options: Subscription
    filter: Filter | None
    since: int
    position: int
    """The queue is known to have all of its messages up to this LSN."""
    is_sending: bool = False
    is_stalled: bool = False
    """Whether the last transfer failed, for example because the queue is full."""

    @property
    def is_kept(self) -> bool:
        """Whether the queue was made permanent, so that only a deletion removes it."""
        return KEPT_KEY in self.options.attributes


class Topic(Struct, eq=False):
    """A topic and its subscribers, by queue."""

    name: str
    attributes: dict[str, str] = {}
    subscribers: dict[str, Subscriber] = {}
    progress: dict[str, int] = {}
    """The positions that were last stored, by queue."""


logged_message_decoder: Final = msgspec.msgpack.Decoder(LoggedMessage)
position_decoder: Final[msgspec.msgpack.Decoder[WireLsn]] = msgspec.msgpack.Decoder(WireLsn)
_stored_position_decoder = msgspec.msgpack.Decoder(tuple[int, WireLsn])
_progress_decoder = msgspec.json.Decoder(dict[str, int])
_subscription_decoder = msgspec.json.Decoder(_StoredSubscription)
_attributes_decoder = msgspec.json.Decoder(dict[str, str])
_headers_decoder = msgspec.json.Decoder(dict[str, Any])


class PartitionTopics:
    """The topics of one partition. Changes take effect when they commit.

    As in `PartitionMachine`, an operation returns its response, or None if the response will appear
    in `finished` under the operation's token.
    """

    def __init__(self, machine: PartitionMachine) -> None:
        self.by_name: dict[str, Topic] = {}
        self._machine = machine

    def restore(self, settings: Mapping[str, bytes]) -> list[str]:
        """Restore the topics from a partition's settings, and describe any that are unreadable."""
        unreadable: list[str] = []
        for key, value in settings.items():
            if key.startswith(TOPIC_PREFIX) and value:
                try:
                    self._apply(key, value)
                except (msgspec.MsgspecError, ValueError) as error:
                    unreadable.append(f"the setting {key!r}: {error}")
        for topic in self.by_name.values():
            key = PROGRESS_PREFIX + topic.name
            try:
                topic.progress = _progress_decoder.decode(settings.get(key) or b"{}")
            except msgspec.MsgspecError as error:
                unreadable.append(f"the setting {key!r}: {error}")
            for queue, subscriber in topic.subscribers.items():
                subscriber.position = max(subscriber.since, topic.progress.get(queue, 0))
        return unreadable

    def _apply(self, key: str, value: bytes) -> None:
        """Apply a committed setting. A subscription implies that its topic exists."""
        name, _, queue = key.removeprefix(TOPIC_PREFIX).partition(SEPARATOR)
        topic = self.by_name.setdefault(name, Topic(name))
        if not queue:
            topic.attributes = _attributes_decoder.decode(value)
            return
        stored = _subscription_decoder.decode(value)
        options = stored.options
        message_filter = None if options.filter is None else parse_filter(options.filter)
        subscriber = topic.subscribers.setdefault(
            queue, Subscriber(queue, options, message_filter, stored.since, stored.since)
        )
        subscriber.options, subscriber.filter = options, message_filter

    # Changes

    def configure(self, token: int, op: ConfigureTopic) -> None:
        """Create a topic if necessary, and merge its attributes."""
        topic = self.by_name.get(op.topic) or Topic(op.topic)
        merged = {**topic.attributes, **op.attributes}
        attributes = {name: text for name, text in merged.items() if text is not None}
        body = _json.encode(self.describe(replace(topic, attributes=attributes)))
        self._store(token, Response(200, body), _key(op.topic), _json.encode(attributes))

    def subscriber(self, topic: str, queue: str) -> Subscriber | None:
        """Return a queue's committed subscription to a topic, if any."""
        return self.by_name[topic].subscribers.get(queue) if topic in self.by_name else None

    def is_changing(self, topic: str, queue: str) -> bool:
        """Return whether a subscription has an uncommitted change."""
        return self._machine.pending_change(_key(topic, queue)) is not None

    def check_subscribe(self, op: Subscribe) -> Response | None:
        """Return an error response if a subscription cannot be stored."""
        try:
            if op.subscription.filter is not None:
                parse_filter(op.subscription.filter)
        except ValueError as error:
            return error_response(400, "Invalid field", field="filter", detail=str(error))
        topic = self.by_name.get(op.topic)
        if topic is None:
            return None if op.create_topic else no_such_topic(op.topic)
        if op.queue not in topic.subscribers and len(topic.subscribers) >= MAX_SUBSCRIPTIONS:
            return error_response(409, "Too many subscriptions", limit=MAX_SUBSCRIPTIONS)
        return None

    def subscribe(self, token: int, op: Subscribe) -> Response | None:
        """Add or replace a subscription."""
        if (rejection := self.check_subscribe(op)) is not None:
            return rejection
        if op.topic not in self.by_name:
            self._store(0, Response(200), _key(op.topic), b"{}")
        existing = self.subscriber(op.topic, op.queue)
        since = self._machine.last_lsn if existing is None else existing.since
        value = _json.encode(_StoredSubscription(op.subscription, since))
        response = _status_response("subscribed", topic=op.topic, queue=op.queue)
        self._store(token, response, _key(op.topic, op.queue), value)
        return None

    def _store(self, token: int, response: Response, key: str, value: bytes) -> None:
        self._machine.change_setting(
            token, response, SetDraft(key, value), on_commit=partial(self._apply, key, value)
        )

    def unsubscribe(self, token: int, op: Unsubscribe) -> None:
        """Remove a subscription, if it exists."""

        def remove() -> None:
            if op.topic in self.by_name:
                self.by_name[op.topic].subscribers.pop(op.queue, None)
                self._machine.changed_topics.add(op.topic)

        response = _status_response("unsubscribed", topic=op.topic, queue=op.queue)
        draft = SetDraft(_key(op.topic, op.queue), b"")
        self._machine.change_setting(token, response, draft, on_commit=remove)

    def delete(self, token: int, op: DeleteTopic) -> None:
        """Remove a topic with its subscriptions, its log and its dedupe IDs."""
        machine = self._machine
        topic = self.by_name.get(op.topic) or Topic(op.topic)
        for queue in topic.subscribers:
            self.unsubscribe(0, Unsubscribe(op.topic, queue))

        def remove() -> None:
            # A concurrent request may have added a subscription, which keeps the topic alive.
            if op.topic in self.by_name and self.by_name[op.topic].subscribers:
                self.by_name[op.topic].attributes = {}
                return
            if self.by_name.pop(op.topic, topic).progress:
                machine.store_note(0, PROGRESS_PREFIX + op.topic, b"")
            machine.purge(0, Purge(TOPIC_LOG_PREFIX + op.topic, delete=True), 0)

        response = _status_response("deleted", topic=op.topic)
        machine.change_setting(token, response, SetDraft(_key(op.topic), b""), on_commit=remove)

    def store_progress(self, topic: Topic) -> None:
        """Store the subscribers' positions if they have changed and a subscriber lags."""
        subscribers = topic.subscribers.values()
        progress = {subscriber.queue: subscriber.position for subscriber in subscribers}
        if len(set(progress.values())) < 2 or progress == topic.progress:
            return
        if (
            any(subscriber.is_stalled for subscriber in subscribers)
            or self._machine.queues.backlog_count_after(
                TOPIC_LOG_PREFIX + topic.name, min(progress.values())
            )
            > MAX_BATCH
        ):
            topic.progress = progress
            self._machine.store_note(0, PROGRESS_PREFIX + topic.name, _json.encode(progress))

    # Messages

    def check_publish(self, op: Publish) -> Response | None:
        """Return an error response if a batch is too large for its topic."""
        topic = self.by_name.get(op.topic)
        if topic is None or len(op.messages) * len(topic.subscribers) <= MAX_COPIES:
            return None
        count = len(topic.subscribers)
        detail = (
            f"A batch for {count} subscriptions can have at most {MAX_COPIES // count} messages"
        )
        return error_response(400, "Invalid field", field="messages", detail=detail)

    def log_entries(self, op: Publish, now_ms: int) -> list[tuple[NewMessage, int]] | None:
        """Return the log entry and the number of copies for each message that has a subscriber.

        Return None if the topic does not exist.
        """
        topic = self.by_name.get(op.topic)
        if topic is None:
            return None
        entries: list[tuple[NewMessage, int]] = []
        for publication in op.messages:
            if queues := _matching_queues(topic, publication):
                targets = SEPARATOR.join(["", *queues, ""])
                logged = LoggedMessage(targets, now_ms, publication.message, publication.envelope)
                entry = NewMessage(_msgpack.encode(logged), dedupe_id=publication.message.dedupe_id)
                entries.append((entry, len(queues)))
        return entries

    def show(self, name: str) -> Response:
        """Return the response to a `ShowTopic`."""
        topic = self.by_name.get(name)
        return Response(200, _json.encode(self.describe(topic))) if topic else no_such_topic(name)

    def describe(self, topic: Topic) -> dict[str, object]:
        """Return a topic in the format of `GET /topics/{topic}`."""
        queues, log_name = self._machine.queues, TOPIC_LOG_PREFIX + topic.name
        subscriptions = [
            {
                "queue": queue,
                **asdict(subscriber.options),
                "attributes": {
                    name: text
                    for name, text in subscriber.options.attributes.items()
                    if name != KEPT_KEY
                },
                "pending": queues.backlog_count_after(log_name, subscriber.position),
            }
            for queue, subscriber in sorted(topic.subscribers.items())
        ]
        return {"topic": topic.name, "attributes": topic.attributes, "subscriptions": subscriptions}


class TopicInbox:
    """The receiving side of transfers: the position of each queue in each of its topics."""

    def __init__(self, machine: PartitionMachine) -> None:
        self._machine = machine
        self._positions: dict[str, tuple[int, int]] = {}
        """The committed (origin, position) pairs, by the key of their setting."""
        self._uncommitted: set[str] = set()

    def restore(self, settings: Mapping[str, bytes]) -> list[str]:
        """Restore the positions from a partition's settings, and describe any unreadable ones."""
        unreadable: list[str] = []
        for key, value in settings.items():
            if key.startswith(POSITION_PREFIX) and value:
                try:
                    origin, position = _stored_position_decoder.decode(value)
                    self._positions[key] = origin, lsn_from_wire(position)
                except msgspec.MsgspecError as error:
                    unreadable.append(f"the setting {key!r}: {error}")
        return unreadable

    def accept(self, token: int, op: Transfer, now_ms: int, wall_ms: int) -> Response | None:
        """Store as many of the new messages as fit into the queue, together with their position."""
        machine, key = self._machine, f"{POSITION_PREFIX}{op.queue}{SEPARATOR}{op.topic}"
        if len(op.positions) != len(op.messages):
            return error_response(400, "Invalid field", field="positions")
        if key in self._uncommitted:
            return definite_failure("An earlier transfer has not committed yet")
        origin, position = self._positions.get(key, (op.origin, 0))
        positions = list(map(lsn_from_wire, op.positions))
        start = bisect_right(positions, position) if origin == op.origin else 0
        free_slots = MAX_BATCH if op.ignores_limit else machine.free_slots(op.queue)
        if start == len(op.messages) or (start and not free_slots):
            return Response(200, _msgpack.encode(lsn_to_wire(position)))
        # If the queue is full, offer it one message, so that `produce` builds the error response.
        count = max(1, min(len(op.messages) - start, free_slots))
        produce = Produce(op.queue, op.messages[start : start + count], True, op.must_exist)
        rejection = machine.produce(0, produce, now_ms, wall_ms, op.ignores_limit)
        if rejection is not None:
            return rejection
        position = positions[start + count - 1]
        if op.must_exist:  # A message may have re-created the queue after a deletion.
            machine.keep(op.queue)

        def commit() -> None:
            self._uncommitted.discard(key)
            self._positions[key] = op.origin, position

        self._uncommitted.add(key)
        machine.change_setting(
            token,
            Response(201, _msgpack.encode(lsn_to_wire(position)), messages=count),
            SetDraft(key, _msgpack.encode((op.origin, lsn_to_wire(position)))),
            on_commit=commit,
            on_reject=partial(self._uncommitted.discard, key),
        )
        return None

    def forget(self, queue: str) -> None:
        """Delete the positions of a queue that is being deleted."""
        prefix = f"{POSITION_PREFIX}{queue}{SEPARATOR}"
        for key in [key for key in self._positions if key.startswith(prefix)]:
            forget = partial(self._positions.pop, key, None)
            self._machine.change_setting(0, Response(200), SetDraft(key, b""), on_commit=forget)


def no_such_topic(topic: str) -> Response:
    """Build the response for a topic that does not exist."""
    return error_response(404, "No such topic", topic=topic)


def _key(topic: str, queue: str = "") -> str:
    return f"{TOPIC_PREFIX}{topic}{SEPARATOR}{queue}" if queue else TOPIC_PREFIX + topic


def _status_response(status: str, **fields: str) -> Response:
    return Response(200, _json.encode({"status": status, **fields}))


def _matching_queues(topic: Topic, publication: Publication) -> Sequence[str]:
    subscribers = topic.subscribers.values()
    if all(subscriber.filter is None for subscriber in subscribers):
        return list(topic.subscribers)
    try:
        headers = _headers_decoder.decode(
            publication.attributes or publication.message.headers or b"{}"
        )
    except msgspec.MsgspecError:  # A header holds a number that does not fit in a float.
        headers = {}
    return [
        subscriber.queue
        for subscriber in subscribers
        if subscriber.filter is None or subscriber.filter.matches(headers)
    ]
