"""A stateful property test that compares `PartitionQueues` with a simple list-based model."""

import os
from array import array
from dataclasses import dataclass, field

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from message_queue.core.delivery.in_flight import ReceiptSpans, receipts_of
from message_queue.core.delivery.index import IndexEntry
from message_queue.core.delivery.message import (
    MessageMeta,
    Receipt,
    RemovalReason,
    Settings,
    State,
    Verdict,
)
from message_queue.core.delivery.partition_queues import PartitionQueues
from message_queue.core.delivery.proposals import merge_lsn_spans
from message_queue.core.ids import pack_lsn
from message_queue.core.operations import Consume
from queue_support.delivery_helpers import backlog_lsns, flatten_entries
from queue_support.delivery_invariants import check
from queue_support.lsn_sets import list_lsns

pytestmark = pytest.mark.full

QUEUES = ["a", "b"]


MESSAGES = st.lists(
    st.tuples(
        st.integers(0, 2),  # priority
        st.sampled_from(["g", None, "h"]),  # group
        st.sampled_from([0, 0, 5, 20]),  # delay
        st.sampled_from([0, 0, 30]),  # ttl
    ),
    min_size=1,
    max_size=5,
)


@dataclass
class ModelMessage:
    """A message in the model. `state` is "ready", "delayed", "leased" or "settling"."""

    lsn: int
    queue: str
    priority: int
    group: str | None
    ready_at: int
    expires: int
    state: str = "ready"
    due: int = 0
    """When the current lease or delay ends, or when the last lease ended.

    0 means that the consumer returned the message and cannot resume the lease.
    """
    acked: bool = False
    attempt: int = 0
    deliveries: int = 0
    """The number of deliveries, including released ones."""


@dataclass
class Model:
    """The reference implementation: a plain list of messages, searched on every operation."""

    messages: list[ModelMessage] = field(default_factory=list)
    max_deliveries: dict[str, int | None] = field(default_factory=lambda: dict.fromkeys(QUEUES, 5))
    expected_removals: list[tuple[int, RemovalReason]] = field(default_factory=list)

    def is_blocked(self, message: ModelMessage) -> bool:
        return message.group is not None and any(
            predecessor.lsn < message.lsn
            and predecessor.queue == message.queue
            and predecessor.group == message.group
            for predecessor in self.messages
        )

    def tick(self, now: int) -> None:
        for message in self.messages:
            if message.state == "leased" and message.due <= now:
                self.requeue(message, now)
            elif message.state == "delayed" and message.due <= now:
                message.state, message.due = "ready", 0
            if message.state in ("ready", "delayed") and message.expires and message.expires <= now:
                message.state = "settling"
                self.expected_removals.append((message.lsn, RemovalReason.EXPIRED))

    def is_last(self, message: ModelMessage) -> bool:
        """Return whether a message is leased for its last attempt."""
        limit = self.max_deliveries[message.queue]
        return message.state == "leased" and limit is not None and message.attempt >= limit

    def requeue(self, message: ModelMessage, now: int, delay: int = 0) -> None:
        if self.is_last(message):
            message.state = "settling"
            self.expected_removals.append((message.lsn, RemovalReason.EXHAUSTED))
        else:
            message.state, message.due = (
                ("delayed", now + delay) if delay else ("ready", message.due)
            )
            self.expire(message, now)

    def expire(self, message: ModelMessage, now: int) -> None:
        """Expire a ready message immediately, without waiting for the next tick."""
        if message.state == "ready" and message.expires and message.expires <= now:
            message.state = "settling"
            self.expected_removals.append((message.lsn, RemovalReason.EXPIRED))

    def delivery_order(self, queue: str) -> list[ModelMessage]:
        ready = [
            message
            for message in self.messages
            if message.queue == queue and message.state == "ready" and not self.is_blocked(message)
        ]
        return sorted(ready, key=lambda message: (-message.priority, message.lsn))


SIZES = st.sampled_from([1, 1, 3, 20])
"""The number of messages in a run."""


class FakeIndex:
    """An in-memory stand-in for the storage index."""

    def __init__(self) -> None:
        self.entries: dict[int, IndexEntry] = {}

    def index_entry(self, lsn: int) -> IndexEntry | None:
        return self.entries.get(lsn)

    def sizes(self, first: int, count: int) -> array[int]:
        entries = (self.entries.get(lsn) for lsn in range(first, first + count))
        return array(
            "I",
            [index_entry.body_bytes if index_entry is not None else 0 for index_entry in entries],
        )


class DeliveryMachine(RuleBasedStateMachine):
    """Random operations, applied to both the real queues and the model."""

    def __init__(self) -> None:
        super().__init__()
        self.now = 1_000
        self.index_view = FakeIndex()
        self.queues = PartitionQueues(3, self.index_view)
        self.model = Model()
        self.next_lsn = 1
        self.receipts: list[tuple[int, Receipt]] = []
        self.deliveries: list[ReceiptSpans] = []
        self.lagging: dict[int, IndexEntry] = {}
        """Plain messages that are committed but not yet on the leader's own disk."""

    def check_removals(self) -> None:
        grants, removals = self.queues.drain()
        assert not grants
        actual = [(removal.entry.lsn, removal.reason) for removal in removals]
        assert sorted(actual) == sorted(self.model.expected_removals)
        self.model.expected_removals.clear()

    def pick(self, data: st.DataObject) -> ModelMessage:
        return data.draw(st.sampled_from(self.model.messages))

    @rule()
    def local_disk_catches_up(self) -> None:
        held = {message.lsn for message in self.model.messages}
        self.index_view.entries |= {
            lsn: index_entry for lsn, index_entry in self.lagging.items() if lsn in held
        }
        self.lagging.clear()

    @rule(
        queue=st.sampled_from(QUEUES),
        messages=MESSAGES,
        memory_full=st.booleans(),
        on_disk=st.booleans(),
        sizes=st.lists(SIZES, min_size=5, max_size=5),
    )
    def put(
        self,
        queue: str,
        messages: list[tuple[int, str | None, int, int]],
        memory_full: bool,
        on_disk: bool,
        sizes: list[int],
    ) -> None:
        for (priority, group, delay, ttl), size in zip(messages, sizes, strict=False):
            first, self.next_lsn = self.next_lsn, self.next_lsn + size
            meta = MessageMeta(
                queue,
                self.now,
                7,
                group=group,
                priority=priority,
                ready_at_ms=self.now + delay if delay else 0,
                expires_ms=self.now + ttl if ttl else 0,
            )
            if group is None and not delay and not ttl:
                entries = self.index_view.entries if on_disk else self.lagging
                for lsn in range(first, self.next_lsn):
                    entries[lsn] = IndexEntry(queue, priority, 1, self.now)
            bodies = [b"%d" % (lsn % 10) for lsn in range(first, self.next_lsn)]
            self.queues.put_run(first, meta, bodies, not memory_full, self.now)
            state = "delayed" if delay else "ready"
            for lsn in range(first, self.next_lsn):
                due = meta.ready_at_ms
                self.model.messages.append(
                    ModelMessage(lsn, queue, priority, group, due, meta.expires_ms, state, due)
                )

    @rule(
        queue=st.sampled_from(QUEUES),
        limit=st.sampled_from([1, 2, 3, 17, 30]),
        visibility=st.sampled_from([5, 20]),
    )
    def take(self, queue: str, limit: int, visibility: int) -> None:
        expected = []
        while len(expected) < limit and (expected_order := self.model.delivery_order(queue)):
            message = expected_order[0]
            message.state, message.due = "leased", self.now + visibility
            message.attempt, message.deliveries = message.attempt + 1, message.deliveries + 1
            expected.append(message.lsn)
        batches = self.queues.dispatcher.take(
            Consume(queue, limit, visibility_ms=visibility), self.now
        )
        entries = flatten_entries(batches)
        assert [entry.lsn for entry in entries] == expected
        attempts = {message.lsn: message.attempt for message in self.model.messages}
        assert all(entry.counted_attempts == attempts[entry.lsn] for entry in entries)
        assert all(entry.body in (None, b"%d" % (entry.lsn % 10)) for entry in entries)
        self.receipts += [(entry.lsn, Receipt(entry.epoch, entry.attempt)) for entry in entries]
        self.deliveries.append(receipts_of(batches))

    @rule(queue=st.sampled_from(QUEUES), limit=st.integers(1, 4))
    def browse(self, queue: str, limit: int) -> None:
        expected = [message.lsn for message in self.model.delivery_order(queue)][:limit]
        assert [entry.lsn for entry in self.queues.table.browse(queue, limit)] == expected

    @rule(
        queue=st.sampled_from(QUEUES), limit=st.sampled_from([3, 40]), delivered_first=st.booleans()
    )
    def read_ahead(self, queue: str, limit: int, delivered_first: bool) -> None:
        """Cache bodies from disk, possibly after their messages were already delivered."""
        head = self.queues.table.backlog_head(queue)
        if head is None:
            return
        priority, lsn, _ = head
        expected_order = [
            message.lsn
            for message in self.model.delivery_order(queue)
            if message.priority == priority and message.lsn >= lsn
        ]
        listed_lsns: list[int] = []
        for first, last in self.queues.table.backlog_spans_after(queue, priority, lsn - 1, limit):
            listed_lsns += range(first, last + 1)
            if self.queues.table.waiting_batches.find(first) is not None:
                continue
            meta = MessageMeta(
                queue, self.index_view.entries[first].enqueued_ms, 7, priority=priority
            )
            if delivered_first:
                self.take(queue, 17, 5)
            all_known = all(
                self.queues.table.waiting_batches.entry(n) is not None
                for n in range(first, last + 1)
            )
            cached = self.queues.table.cache_bodies(
                queue, first, meta, [b"%d" % (n % 10) for n in range(first, last + 1)]
            )
            assert all_known
            assert cached or delivered_first
            if delivered_first:
                return
        assert listed_lsns == [n for n in expected_order if n in set(listed_lsns)][:limit]

    @rule(step=st.integers(1, 12))
    def pass_time(self, step: int) -> None:
        # Advance one millisecond at a time, because the model does not order events within a tick.
        for _ in range(step):
            self.now += 1
            self.model.tick(self.now)
            self.queues.tick(self.now)
        self.check_removals()

    @precondition(lambda self: self.receipts)
    @rule(data=st.data(), delay=st.sampled_from([0, 7]))
    def nack(self, data: st.DataObject, delay: int) -> None:
        lsn, receipt = data.draw(st.sampled_from(self.receipts))
        verdict = self.queues.leases.nack(lsn, receipt, delay, self.now)
        message = next((message for message in self.model.messages if message.lsn == lsn), None)
        if message is None:
            assert verdict is Verdict.UNKNOWN
        elif message.state == "settling":
            assert verdict is Verdict.SETTLING
        elif receipt.attempt < message.deliveries:
            assert verdict is Verdict.OVERTAKEN
        elif delay and 0 < message.expires <= self.now + delay and not self.model.is_last(message):
            is_repeated = message.state == "delayed" or not message.due
            assert verdict is (Verdict.DONE if is_repeated else Verdict.TOO_LONG)
        else:
            assert verdict is Verdict.DONE
            if message.state == "leased":
                self.model.requeue(message, self.now, delay)
            elif message.state == "ready" and delay:
                message.state, message.due = "delayed", self.now + delay
            if message.state == "ready":
                message.due = 0
        self.check_removals()

    @precondition(lambda self: self.receipts)
    @rule(data=st.data(), extension_ms=st.sampled_from([3, 15]))
    def extend(self, data: st.DataObject, extension_ms: int) -> None:
        lsn, receipt = data.draw(st.sampled_from(self.receipts))
        verdict = self.queues.leases.extend(lsn, receipt, extension_ms, self.now)
        message = next((message for message in self.model.messages if message.lsn == lsn), None)
        if message is None:
            assert verdict is Verdict.UNKNOWN
        elif message.state == "settling":
            assert verdict is Verdict.SETTLING
        elif receipt.attempt < message.deliveries:
            assert verdict is Verdict.OVERTAKEN
        elif message.state == "delayed" or not message.due:
            assert verdict is Verdict.NOT_LEASED
        else:
            assert verdict is Verdict.DONE
            message.state, message.due = "leased", self.now + extension_ms

    @precondition(lambda self: self.model.messages)
    @rule(data=st.data())
    def settle_without_receipt(self, data: st.DataObject) -> None:
        message = self.pick(data)
        verdict = self.queues.leases.settle(message.lsn, None)
        assert verdict is (Verdict.SETTLING if message.state == "settling" else Verdict.DONE)
        message.acked = message.acked or message.state != "settling"
        message.state = "settling"

    def find(self, lsn: int) -> ModelMessage | None:
        return next((message for message in self.model.messages if message.lsn == lsn), None)

    @precondition(lambda self: self.receipts)
    @rule(data=st.data(), with_receipt=st.booleans(), width=st.sampled_from([0, 1, 5, 19, 40]))
    def settle_span(self, data: st.DataObject, with_receipt: bool, width: int) -> None:
        """Ack a range of LSNs, which may include unknown messages and messages in any state."""
        first, receipt = data.draw(st.sampled_from(self.receipts))
        self.check_settle(first, first + width, receipt if with_receipt else None)

    @precondition(lambda self: self.deliveries)
    @rule(data=st.data())
    def settle_delivery(self, data: st.DataObject) -> None:
        """Ack a whole earlier delivery, whatever has happened to its messages since."""
        for first, last, receipt in data.draw(st.sampled_from(self.deliveries)):
            self.check_settle(first, last, receipt)

    def check_settle(self, first: int, last: int, receipt: Receipt | None) -> None:
        next_lsn = first
        text = f"{receipt.epoch}.{receipt.attempt}" if receipt is not None else None
        for low, high, verdict in self.queues.leases.settle_span(first, last, text):
            assert low == next_lsn <= high
            next_lsn = high + 1
            for lsn in range(low, high + 1):
                message = self.find(lsn)
                if message is None:
                    assert verdict is Verdict.UNKNOWN
                elif message.state == "settling":
                    assert verdict is Verdict.SETTLING
                elif receipt is not None and receipt.attempt != message.deliveries:
                    assert verdict is Verdict.OVERTAKEN
                else:
                    assert verdict is Verdict.DONE
                    message.state, message.acked = "settling", True
        assert next_lsn == last + 1

    @precondition(lambda self: self.deliveries)
    @rule(data=st.data())
    def release_delivery(self, data: st.DataObject) -> None:
        """Release an earlier delivery, some of whose messages may have been acked since."""
        spans = data.draw(st.sampled_from(self.deliveries))
        self.queues.leases.release_all(spans, self.now)
        for first, last, receipt in spans:
            for lsn in range(first, last + 1):
                message = self.find(lsn)
                if (
                    message is not None
                    and message.state == "leased"
                    and message.deliveries == receipt.attempt
                ):
                    message.state, message.due, message.attempt = "ready", 0, message.attempt - 1
                    self.model.expire(message, self.now)
        self.check_removals()

    @precondition(lambda self: any(message.acked for message in self.model.messages))
    @rule(data=st.data(), width=st.sampled_from([0, 3, 25]))
    def reject_acks(self, data: st.DataObject, width: int) -> None:
        """Reject uncommitted acks, which restores their messages."""
        acked = {
            message.lsn: message
            for message in self.model.messages
            if message.acked and not (message.group or message.expires)
        }
        if not acked:
            return
        first = last = data.draw(st.sampled_from(sorted(acked)))
        while last + 1 in acked and last < first + width:
            last += 1
        self.queues.leases.unsettle_all([(first, last)], self.now)
        for lsn in range(first, last + 1):
            message = acked[lsn]
            message.acked = False
            message.state = "leased" if message.deliveries and message.due > self.now else "ready"
        self.check_removals()

    @rule(jump_ms=st.sampled_from([1, 30]))
    def cluster_time_jumps(self, jump_ms: int) -> None:
        self.queues.leases.postpone(jump_ms)
        for message in self.model.messages:
            if message.state in ("leased", "settling") and message.deliveries:
                message.due += jump_ms

    @precondition(lambda self: any(message.state == "settling" for message in self.model.messages))
    @rule()
    def commit_all_removals(self) -> None:
        settling_lsns = [
            message.lsn for message in self.model.messages if message.state == "settling"
        ]
        self.queues.remove_all(
            merge_lsn_spans((lsn, lsn) for lsn in (*settling_lsns, self.next_lsn)), self.now
        )
        self.model.messages = [
            message for message in self.model.messages if message.state != "settling"
        ]
        self.check_removals()

    @precondition(lambda self: any(message.state == "settling" for message in self.model.messages))
    @rule(data=st.data())
    def commit_one_removal(self, data: st.DataObject) -> None:
        message = data.draw(
            st.sampled_from(
                [message for message in self.model.messages if message.state == "settling"]
            )
        )
        self.model.messages.remove(message)
        self.queues.remove_all([(message.lsn, message.lsn)], self.now)
        # The next message of the group may have expired while it was blocked.
        self.check_removals()

    @precondition(lambda self: any(message.state == "leased" for message in self.model.messages))
    @rule(data=st.data())
    def release(self, data: st.DataObject) -> None:
        message = data.draw(
            st.sampled_from(
                [message for message in self.model.messages if message.state == "leased"]
            )
        )
        assert (
            self.queues.leases.release(message.lsn, Receipt(3, message.deliveries), self.now)
            is Verdict.DONE
        )
        message.state, message.due, message.attempt = "ready", 0, message.attempt - 1
        if message.expires and message.expires <= self.now:
            message.state = "settling"
            self.model.expected_removals.append((message.lsn, RemovalReason.EXPIRED))
        self.check_removals()

    @rule(queue=st.sampled_from(QUEUES), limit=st.sampled_from([None, 1, 2, 5]))
    def configure(self, queue: str, limit: int | None) -> None:
        self.queues.configure(queue, Settings(max_deliveries=limit, dead_letter="d"), self.now)
        self.model.max_deliveries[queue] = limit

    @rule(queue=st.sampled_from(QUEUES), rejected=st.booleans())
    def purge(self, queue: str, rejected: bool) -> None:
        expected = [
            message
            for message in self.model.messages
            if message.queue == queue and message.state != "settling"
        ]
        spans, purged_backlog, _ = self.queues.purges.take_slice(queue, self.next_lsn, 1 << 30)
        lsns = [lsn for first, last in spans for lsn in range(first, last + 1)]
        backlog = (
            [pack_lsn(*lsn) for lsn in list_lsns(purged_backlog.all())]
            if purged_backlog is not None
            else []
        )
        assert sorted(lsns + backlog) == sorted(message.lsn for message in expected)
        assert self.queues.table.counts(queue).ready == 0
        for message in expected:
            if message.lsn not in backlog:
                message.state = "settling"
        if purged_backlog is None:
            return
        assert all(self.queues.leases.settle(lsn, None) is Verdict.SETTLING for lsn in backlog)
        if rejected:
            self.queues.purges.on_rejected(purged_backlog, self.now)
        else:
            self.queues.purges.on_committed(purged_backlog)
            self.model.messages = [
                message for message in self.model.messages if message.lsn not in backlog
            ]

    @invariant()
    def counts_agree(self) -> None:
        check(self.queues)
        for queue in QUEUES:
            counts = self.queues.table.counts(queue)
            queue_messages = [message for message in self.model.messages if message.queue == queue]
            assert counts.bytes == len(queue_messages)
            assert self.queues.table.length(queue) == len(queue_messages)
            assert counts.in_flight == sum(
                message.state in ("leased", "settling") for message in queue_messages
            )
            assert counts.oldest_ms is None or queue_messages
        held = {
            entry.lsn
            for entry in self.queues.table.entries.values()
            if entry.state is not State.GONE
        }
        held |= {
            lsn
            for batch in self.queues.table.in_flight
            for lsn in range(batch.first, batch.last + 1)
        }
        held |= {
            lsn
            for queue in self.queues.table.by_name.values()
            for lsn in backlog_lsns(queue.backlog)
        }
        assert self.queues.table.held == len(held)
        assert held == {message.lsn for message in self.model.messages}


TestDelivery = DeliveryMachine.TestCase
TestDelivery.settings = settings(
    max_examples=int(os.environ.get("HYPOTHESIS_EXAMPLES", "80")),
    stateful_step_count=40,
    deadline=None,
    # Shrinking takes minutes, and mutation runs do not need a minimal example.
    phases=[p for p in Phase if p is not Phase.shrink or "NO_SHRINK" not in os.environ],
    suppress_health_check=list(HealthCheck),
)
