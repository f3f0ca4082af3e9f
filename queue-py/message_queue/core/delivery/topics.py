"""Topics, which deliver each published message to every subscribed queue.

```
Publish ──▶ the topic's log ──Transfer──▶ queue A
            (one copy)      ──Transfer──▶ queue B
```

A topic belongs to the partition of its name. A publish stores each message once, in the topic's
*log*, together with the names of the queues whose filters match it. It is therefore atomic, and as
durable as a produce. The log is an internal queue that clients cannot name.

The leader then sends the log to each subscriber separately (see `node/topics/fanout.py`). The
subscriber's leader stores the messages together with the *position* of the last one, which is its
LSN in the log (`inbox.py`). It skips everything up to that position, so a transfer can be repeated
after any failure. A message leaves the log when all subscribers have it. `copies.py` has the rules
for each subscriber's copy.

When an entry commits, the leader *assigns* it to the subscribers that it names. Those *lag* until
they have received it. Every other subscriber is at the end of the log by definition, so an entry
costs nothing for a subscriber that skips it. A new leader does not know which queues the entries
name, and assigns each subscriber the whole log after its last known position.

While one subscriber lags, the log keeps messages that the others already have. The topic then
stores its *progress*, the positions of all subscribers, so that the next leader does not start
over. The queue's own position is not enough, because a deleted queue stores none for the copies
that it rejects.

Unlike a dedupe mark, a position never expires and takes constant space. Writing to all subscribers
within the request would need a transaction across partitions, and one full queue would fail it. A
log for each subscriber would multiply the writes. The cost of the shared log is that a stalled
subscriber keeps all later entries on disk, even those that it skips. Only the disk, the node's
memory limit and the queue's retention bound the messages that are pending for a full subscriber.
"""

from collections.abc import Collection, Mapping, Sequence
from functools import partial
from itertools import groupby
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from message_queue.core.delivery.copies import SEPARATOR, LoggedMessage, logged_message_decoder
from message_queue.core.delivery.drops import Drop, DropReason
from message_queue.core.delivery.machine import PartitionMachine
from message_queue.core.delivery.message import KEPT_KEY, TOPIC_LOG_PREFIX
from message_queue.core.delivery.results import (
    InvalidField,
    NoSuchTopic,
    Outcome,
    Rejection,
    Result,
    Subscribed,
    TooManySubscriptions,
    TopicDescription,
    Unsubscribed,
)
from message_queue.core.filter_index import FilterIndex
from message_queue.core.ids import lsn_from_wire
from message_queue.core.operations import (
    MAX_BATCH,
    ConfigureTopic,
    DeleteTopic,
    NewMessage,
    Publish,
    Purge,
    ShowTopic,
    Subscribe,
    Subscription,
    Unsubscribe,
)
from message_queue.core.replication import SetDraft
from message_queue.core.topic_filter import CHARS_PER_STEP, Candidate, Filter, Steps, parse_filter

TOPIC_PREFIX: Final = "topic/"
"""The key prefix of a topic's attributes. Its subscriptions add `SEPARATOR` and the queue."""
PROGRESS_PREFIX: Final = "progress/"
"""The key prefix of a topic's progress."""
MAX_SUBSCRIPTIONS: Final = 1000
MAX_COPIES: Final = 100_000
"""The limit on one publish's messages times its topic's subscriptions.

Each entry stores the names of its targets.
"""
MAX_SPANS: Final = 100
"""The limit on `Subscriber.spans`. Once it is reached, the last span grows instead."""
type Matches = list[list[Filter]]
"""For each message of a publish, the filters that match it."""


class LogEntry(Struct, frozen=True):
    """A published message that is about to be stored in its topic's log."""

    message: NewMessage
    queues: list[str]
    provisional_id: str
    position: int
    """The message's position in its batch."""


class _StoredSubscription(Struct, frozen=True):
    options: Subscription
    since: int
    """The last LSN before the subscription existed."""


class Subscriber(Struct, eq=False):
    """The state of one subscription at the topic's leader."""

    queue: str
    options: Subscription
    filter: Filter | None
    """The compiled filter, or None if the queue receives every message or has unsubscribed."""
    since: int
    """The partition's last LSN when the subscription was created. Only later messages match."""
    spans: list[tuple[int, int]] = []
    """The (first, last) LSNs of the parts of the log that the subscriber must still read, in order.

    They contain every committed entry that the queue lacks, and possibly others.
    """
    is_stalled: bool = False
    """Whether the last transfer failed, for example because the queue is full."""
    match_steps: int = 0
    """The total cost of the current filter's matches, by which the log names a costly one."""

    @property
    def is_kept(self) -> bool:
        """Whether the queue was made permanent, so that only a deletion removes it."""
        return KEPT_KEY in self.options.attributes

    def lacks(self, lsn: int) -> bool:
        """Return whether the queue may lack one of its messages up to an LSN."""
        return bool(self.spans) and self.spans[0][0] <= lsn

    def advance(self, position: int) -> None:
        """Record that the queue has all of its messages up to an LSN."""
        self.spans = [
            (max(first, position + 1), last) for first, last in self.spans if last > position
        ]

    def match(self, message_filter: Filter, message: Candidate) -> Steps[bool]:
        """Match a message. Give up and return False once the subscriber has another filter."""
        match, steps = message_filter.start(message), message_filter.base_steps
        try:
            while self.filter is message_filter:
                self.match_steps += steps
                yield steps
                steps = next(match)
        except StopIteration as end:
            return bool(end.value)
        return False


class Topic(Struct, eq=False):
    """A topic and its subscribers, by queue."""

    name: str
    attributes: dict[str, str] = {}
    subscribers: dict[str, Subscriber] = {}
    progress: dict[str, int] = {}
    """The positions that were last stored, by queue."""
    filters: FilterIndex[Subscriber] = msgspec.field(default_factory=FilterIndex)
    """The subscribers that have a filter."""
    unfiltered: dict[str, None] = {}
    """The queues of the other subscribers."""
    end: int = 0
    """The LSN up to which the log has been assigned. No committed entry follows it."""
    lagging: set[Subscriber] = set()
    """The subscribers that have a task, or are `woken`. Only these can have `spans`.

    A subscriber has at most one task, which preserves the order of its messages.
    """
    woken: list[Subscriber] = []
    """The lagging subscribers that have no task yet. The node clears this list."""

    def position(self, subscriber: Subscriber) -> int:
        """Return the LSN up to which a queue is known to have all of its messages."""
        return subscriber.spans[0][0] - 1 if subscriber.spans else self.end

    def assign(self, subscriber: Subscriber, first: int, last: int) -> None:
        """Make a subscriber read a part of the log that follows all of its spans."""
        spans = subscriber.spans
        if spans and (spans[-1][1] == self.end or len(spans) == MAX_SPANS):
            first, _ = spans.pop()
        spans.append((first, last))
        if subscriber not in self.lagging:
            self.lagging.add(subscriber)
            self.woken.append(subscriber)

    def stop_matching(self, subscriber: Subscriber) -> None:
        """Exclude a subscriber from later publishes, and end its running match."""
        self.unfiltered.pop(subscriber.queue, None)
        if subscriber.filter is not None:
            self.filters.remove(subscriber.filter)
        subscriber.filter = None


_progress_decoder = msgspec.json.Decoder(dict[str, int])
_subscription_decoder = msgspec.json.Decoder(_StoredSubscription)
_attributes_decoder = msgspec.json.Decoder(dict[str, str])


class PartitionTopics:
    """The topics of one partition. Changes take effect when they commit.

    As in `PartitionMachine`, an operation returns its result, or None if the result will appear
    in `finished` under the operation's token.
    """

    def __init__(self, machine: PartitionMachine) -> None:
        self.by_name: dict[str, Topic] = {}
        self._machine = machine
        machine.on_published = self._assign_entries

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
                subscriber.advance(topic.progress.get(queue, 0))
        return unreadable

    def _apply(self, key: str, value: bytes) -> None:
        """Apply a committed setting. A subscription implies that its topic exists."""
        name, _, queue = key.removeprefix(TOPIC_PREFIX).partition(SEPARATOR)
        topic = self.by_name.setdefault(name, Topic(name, end=self._machine.committed_lsn))
        if not queue:
            topic.attributes = _attributes_decoder.decode(value)
            return
        stored = _subscription_decoder.decode(value)
        options = stored.options
        message_filter = None if options.filter is None else parse_filter(options.filter)
        if (subscriber := topic.subscribers.get(queue)) is None:
            subscriber = topic.subscribers[queue] = Subscriber(queue, options, None, stored.since)
            table = self._machine.queues.table
            if table.backlog_spans_after(TOPIC_LOG_PREFIX + name, 0, stored.since, 1):
                topic.assign(subscriber, stored.since + 1, topic.end)
                self._machine.changed_topics.add(name)
        topic.stop_matching(subscriber)
        subscriber.options, subscriber.filter, subscriber.match_steps = options, message_filter, 0
        if message_filter is None:
            topic.unfiltered[queue] = None
        else:
            topic.filters.add(message_filter, subscriber)

    def _assign_entries(self, name: str, lsn: int, entries: list[bytes]) -> None:
        """Assign committed entries, starting at `lsn`, to the subscribers that they name."""
        if (topic := self.by_name.get(name)) is None:
            return
        for targets, run in groupby(logged_message_decoder.decode(raw).targets for raw in entries):
            last = lsn + len(list(run)) - 1
            for queue in targets.split(SEPARATOR):
                if (subscriber := topic.subscribers.get(queue)) is not None:
                    topic.assign(subscriber, lsn, last)
            topic.end, lsn = last, last + 1

    # Changes

    def configure(self, token: int, op: ConfigureTopic) -> None:
        """Create a topic if necessary, and merge its attributes."""
        topic = self.by_name.get(op.topic) or Topic(op.topic)
        merged = {**topic.attributes, **op.attributes}
        attributes = {name: text for name, text in merged.items() if text is not None}
        result = self.describe(replace(topic, attributes=attributes))
        self._store(token, result, _key(op.topic), msgspec.json.encode(attributes))

    def subscriber(self, topic: str, queue: str) -> Subscriber | None:
        """Return a queue's committed subscription to a topic, if any."""
        return self.by_name[topic].subscribers.get(queue) if topic in self.by_name else None

    def subscribers(self, topic: str) -> Collection[Subscriber]:
        """Return the committed subscriptions of a topic, which need not exist."""
        return self.by_name[topic].subscribers.values() if topic in self.by_name else ()

    def is_changing(self, topic: str, queue: str) -> bool:
        """Return whether a subscription has an uncommitted change."""
        return self._machine.pending_change(_key(topic, queue)) is not None

    def check_subscribe(self, op: Subscribe) -> Rejection | None:
        """Return a rejection if a subscription cannot be stored."""
        try:
            if op.subscription.filter is not None:
                parse_filter(op.subscription.filter)
        except ValueError as error:
            return InvalidField(field="filter", detail=str(error))
        topic = self.by_name.get(op.topic)
        if topic is None:
            return None if op.create_topic else NoSuchTopic(op.topic)
        if op.queue not in topic.subscribers and len(topic.subscribers) >= MAX_SUBSCRIPTIONS:
            return TooManySubscriptions(MAX_SUBSCRIPTIONS)
        return None

    def subscribe(self, token: int, op: Subscribe) -> Rejection | None:
        """Add or replace a subscription."""
        if (rejection := self.check_subscribe(op)) is not None:
            return rejection
        if op.topic not in self.by_name:
            self._store(0, Outcome.DONE, _key(op.topic), b"{}")
        existing = self.subscriber(op.topic, op.queue)
        since = self._machine.last_lsn if existing is None else existing.since
        value = msgspec.json.encode(_StoredSubscription(op.subscription, since))
        self._store(token, Subscribed(op.topic, op.queue), _key(op.topic, op.queue), value)
        return None

    def _store(self, token: int, result: Result, key: str, value: bytes) -> None:
        self._machine.change_setting(
            token, result, SetDraft(key, value), on_commit=partial(self._apply, key, value)
        )

    def unsubscribe(self, token: int, op: Unsubscribe) -> None:
        """Remove a subscription, if it exists."""
        self._remove_subscription(token, op.queue, Unsubscribed(op.topic, op.queue))

    def _remove_subscription(self, token: int, queue: str, result: Unsubscribed) -> None:
        """Remove a subscription to `result.topic`, and add its pending copies to `result`."""

        def remove() -> None:
            topic = self.by_name.get(result.topic)
            if topic is not None and (subscriber := topic.subscribers.pop(queue, None)):
                topic.stop_matching(subscriber)
                pending = self.pending(topic, subscriber)
                subscriber.advance(topic.end)
                result.messages += pending
                self._machine.record_drop(Drop(DropReason.UNSUBSCRIBED, queue, pending, topic.name))
                self._machine.changed_topics.add(topic.name)

        draft = SetDraft(_key(result.topic, queue), b"")
        self._machine.change_setting(token, result, draft, on_commit=remove)

    def delete(self, token: int, op: DeleteTopic) -> None:
        """Remove a topic with its subscriptions, its log and its dedupe IDs."""
        machine = self._machine
        topic = self.by_name.get(op.topic) or Topic(op.topic)
        result = Unsubscribed(op.topic, None)
        for queue in topic.subscribers:
            self._remove_subscription(0, queue, result)

        def remove() -> None:
            # A concurrent request may have added a subscription, which keeps the topic alive.
            if op.topic in self.by_name and self.by_name[op.topic].subscribers:
                self.by_name[op.topic].attributes = {}
                return
            if self.by_name.pop(op.topic, topic).progress:
                machine.store_note(0, PROGRESS_PREFIX + op.topic, b"")
            machine.purge(0, Purge(TOPIC_LOG_PREFIX + op.topic, delete=True), 0)

        machine.change_setting(token, result, SetDraft(_key(op.topic), b""), on_commit=remove)

    def store_progress(self, topic: Topic) -> None:
        """Store the subscribers' positions if they have changed and a subscriber lags."""
        if not any(subscriber.is_stalled for subscriber in topic.lagging):
            last = min(topic.lagging, key=topic.position, default=None)
            if last is None or self._count_after(topic, topic.position(last)) <= MAX_BATCH:
                return
        progress = {queue: topic.position(item) for queue, item in topic.subscribers.items()}
        if len(set(progress.values())) > 1 and progress != topic.progress:
            topic.progress = progress
            self._machine.store_note(0, PROGRESS_PREFIX + topic.name, msgspec.json.encode(progress))

    # Messages

    def check_publish(self, op: Publish) -> Rejection | None:
        """Return a rejection if a batch is too large for its topic."""
        topic = self.by_name.get(op.topic)
        if topic is None or len(op.messages) * len(topic.subscribers) <= MAX_COPIES:
            return None
        count = len(topic.subscribers)
        detail = (
            f"A batch for {count} subscriptions can have at most {MAX_COPIES // count} messages"
        )
        return InvalidField(field="messages", detail=detail)

    def match(self, op: Publish) -> Steps[Matches]:
        """Match a publish against its topic's filters.

        Subscriptions can change while the match is paused, so further rounds cover the new filters.
        The result covers every filter that the topic has when the match returns.
        """
        matches: Matches = [[] for _ in op.messages]
        decided: set[Filter] = set()
        while (topic := self.by_name.get(op.topic)) and (
            undecided := set(topic.filters.owners) - decided
        ):
            decided |= undecided
            for publication, matching in zip(op.messages, matches, strict=True):
                message = publication.message
                candidate = Candidate(publication.attributes or message.headers, message.body)
                yield candidate.size_bytes // CHARS_PER_STEP + topic.filters.steps
                for message_filter in topic.filters.find(candidate):
                    # The filter may have been added or removed during a pause.
                    subscriber = topic.filters.owners.get(message_filter)
                    if subscriber is None or message_filter not in undecided:
                        yield 1
                        continue
                    subscriber.match_steps += message_filter.direct_steps
                    yield message_filter.direct_steps
                    if (is_match := message_filter.match_directly(candidate)) is None:
                        is_match = yield from subscriber.match(message_filter, candidate)
                    if is_match:
                        matching.append(message_filter)
        return matches

    def log_entries(self, op: Publish, matches: Matches, now_ms: int) -> list[LogEntry] | None:
        """Return the entry for each message that has a subscriber, or None if there is no topic.

        No subscription may have changed since `match` returned `matches`.
        """
        topic = self.by_name.get(op.topic)
        if topic is None:
            return None
        entries: list[LogEntry] = []
        owners = topic.filters.owners
        for position, publication in enumerate(op.messages):
            matching = [owners[item].queue for item in matches[position] if item in owners]
            if queues := [*topic.unfiltered, *matching]:
                logged = LoggedMessage(
                    SEPARATOR.join(["", *queues, ""]),
                    now_ms,
                    publication.message,
                    publication.envelope,
                    publication.provisional_id,
                )
                entry = NewMessage(
                    msgspec.msgpack.encode(logged), dedupe_id=publication.message.dedupe_id
                )
                entries.append(LogEntry(entry, queues, publication.provisional_id, position))
        return entries

    def show(self, op: ShowTopic) -> Result:
        """Return the result of a `ShowTopic`."""
        topic = self.by_name.get(op.topic)
        if topic is None:
            return NoSuchTopic(op.topic)
        lineage, lsn = op.after
        after = lsn_from_wire(lsn) if lineage == self._machine.lineage else 0
        description = self.describe(topic, after, op.queues)
        if op.with_end:
            return replace(description, end=(self._machine.lineage, self._machine.committed_lsn))
        return description

    def pending(self, topic: Topic, subscriber: Subscriber, after: int = 0) -> int:
        """Return the number of entries after the LSN `after` that a subscriber must still read.

        This includes entries for other queues if `spans` does, as after a change of leader.
        """
        spans = [(max(first, after + 1), last) for first, last in subscriber.spans if last > after]
        if not spans:
            return 0
        if spans[0][1] == topic.end:  # This count need not read the rest of a long log.
            return self._count_after(topic, spans[0][0] - 1)
        return self._machine.queues.table.backlog_count_within(TOPIC_LOG_PREFIX + topic.name, spans)

    def _count_after(self, topic: Topic, lsn: int) -> int:
        return self._machine.queues.table.backlog_count_after(TOPIC_LOG_PREFIX + topic.name, lsn)

    def describe(
        self, topic: Topic, after: int = 0, queues: Sequence[str] | None = None
    ) -> TopicDescription:
        """Return a snapshot of a topic. `ShowTopic` describes `after` and `queues`."""
        subscribers = topic.subscribers
        if queues is not None:
            subscribers = {queue: subscribers[queue] for queue in queues if queue in subscribers}
        subscriptions = [
            (queue, subscriber.options, self.pending(topic, subscriber, after))
            for queue, subscriber in sorted(subscribers.items())
        ]
        return TopicDescription(topic.name, topic.attributes, subscriptions)


def _key(topic: str, queue: str = "") -> str:
    return f"{TOPIC_PREFIX}{topic}{SEPARATOR}{queue}" if queue else TOPIC_PREFIX + topic
