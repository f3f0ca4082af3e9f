"""A stateful property test that compares `PartitionQueues` with a simple list-based model."""

from __future__ import annotations

import os
from array import array
from dataclasses import dataclass, field

from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from message_queue.core.delivery.backlog import IndexEntry
from message_queue.core.delivery.in_flight import ReceiptSpans, flatten_entries, receipts_of
from message_queue.core.delivery.invariants import check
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
class Naive:
    """A message in the model. `state` is "ready", "delayed", "leased" or "settling"."""

    lsn: int
    queue: str
    priority: int
    group: str | None
    ready_at: int
    expires: int
    where: str = "ready"
    due: int = 0
    """When the lease or delay ends, or when the last lease ended. 0 means that the consumer
    returned the message and cannot resume the lease.
    """
    acked: bool = False
    attempt: int = 0
    number: int = 0
    """The number of deliveries, including released ones."""


@dataclass
class Model:
    messages: list[Naive] = field(default_factory=list)
    max_deliveries: dict[str, int | None] = field(default_factory=lambda: dict.fromkeys(QUEUES, 5))
    ended: list[tuple[int, RemovalReason]] = field(default_factory=list)

    def blocked(self, m: Naive) -> bool:
        return m.group is not None and any(
            o.lsn < m.lsn and o.queue == m.queue and o.group == m.group for o in self.messages
        )

    def tick(self, now: int) -> None:
        for m in self.messages:
            if m.where == "leased" and m.due <= now:
                self.give_back(m, now)
            elif m.where == "delayed" and m.due <= now:
                m.where, m.due = "ready", 0
            if m.where in ("ready", "delayed") and m.expires and m.expires <= now:
                m.where = "settling"
                self.ended.append((m.lsn, RemovalReason.EXPIRED))

    def give_back(self, m: Naive, now: int, delay: int = 0) -> None:
        most = self.max_deliveries[m.queue]
        if most is not None and m.attempt >= most:
            m.where = "settling"
            self.ended.append((m.lsn, RemovalReason.EXHAUSTED))
        else:
            m.where, m.due = ("delayed", now + delay) if delay else ("ready", m.due)
            self.expire(m, now)

    def expire(self, m: Naive, now: int) -> None:
        """Expire a ready message immediately, without waiting for the next tick."""
        if m.where == "ready" and m.expires and m.expires <= now:
            m.where = "settling"
            self.ended.append((m.lsn, RemovalReason.EXPIRED))

    def order(self, queue: str) -> list[Naive]:
        ready = [
            m
            for m in self.messages
            if m.queue == queue and m.where == "ready" and not self.blocked(m)
        ]
        return sorted(ready, key=lambda m: (-m.priority, m.lsn))


SIZES = st.sampled_from([1, 1, 3, 20])
"""The number of messages in a run."""


class FakeShelf:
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
    def __init__(self) -> None:
        super().__init__()
        self.now = 1_000
        self.index_view = FakeShelf()
        self.sut = PartitionQueues(3, self.index_view)
        self.model = Model()
        self.next_lsn = 1
        self.receipts: list[tuple[int, Receipt]] = []
        self.deliveries: list[ReceiptSpans] = []
        self.lagging: dict[int, IndexEntry] = {}
        """Plain messages that are committed but not yet on the leader's own disk."""

    def settle_endings(self) -> None:
        grants, endings = self.sut.drain()
        assert not grants
        found = [(e.entry.lsn, e.reason) for e in endings]
        assert sorted(found) == sorted(self.model.ended)
        self.model.ended.clear()

    def pick(self, draw: st.DataObject) -> Naive:
        return draw.draw(st.sampled_from(self.model.messages))

    @rule()
    def the_own_disk_catches_up(self) -> None:
        held = {m.lsn for m in self.model.messages}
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
            self.sut.put_run(first, meta, bodies, not memory_full, self.now)
            where = "delayed" if delay else "ready"
            for lsn in range(first, self.next_lsn):
                due = meta.ready_at_ms
                self.model.messages.append(
                    Naive(lsn, queue, priority, group, due, meta.expires_ms, where, due)
                )

    @rule(
        queue=st.sampled_from(QUEUES),
        most=st.sampled_from([1, 2, 3, 17, 30]),
        visibility=st.sampled_from([5, 20]),
    )
    def take(self, queue: str, most: int, visibility: int) -> None:
        expected = []
        while len(expected) < most and (line := self.model.order(queue)):
            m = line[0]
            m.where, m.due = "leased", self.now + visibility
            m.attempt, m.number = m.attempt + 1, m.number + 1
            expected.append(m.lsn)
        batches = self.sut.take(queue, most, visibility, self.now)
        taken = flatten_entries(batches)
        assert [e.lsn for e in taken] == expected
        told = {m.lsn: m.attempt for m in self.model.messages}
        assert all(e.counted_attempts == told[e.lsn] for e in taken)
        assert all(e.body in (None, b"%d" % (e.lsn % 10)) for e in taken)
        self.receipts += [(e.lsn, Receipt(e.epoch, e.attempt)) for e in taken]
        self.deliveries.append(receipts_of(batches))

    @rule(queue=st.sampled_from(QUEUES), most=st.integers(1, 4))
    def browse(self, queue: str, most: int) -> None:
        expected = [m.lsn for m in self.model.order(queue)][:most]
        assert [e.lsn for e in self.sut.browse(queue, most)] == expected

    @rule(queue=st.sampled_from(QUEUES), most=st.sampled_from([3, 40]), late=st.booleans())
    def read_ahead(self, queue: str, most: int, late: bool) -> None:
        """Cache bodies from disk, possibly after their messages were already delivered."""
        head = self.sut.backlog_head(queue)
        if head is None:
            return
        priority, lsn, _ = head
        line = [m.lsn for m in self.model.order(queue) if m.priority == priority and m.lsn >= lsn]
        found: list[int] = []
        for first, last in self.sut.backlog_spans_after(queue, priority, lsn - 1, most):
            found += range(first, last + 1)
            if self.sut.waiting_batches.find(first) is not None:
                continue
            meta = MessageMeta(
                queue, self.index_view.entries[first].enqueued_ms, 7, priority=priority
            )
            if late:
                self.take(queue, 17, 5)
            waits = all(
                self.sut.waiting_batches.entry(n) is not None for n in range(first, last + 1)
            )
            filled = self.sut.cache_bodies(
                queue, first, meta, [b"%d" % (n % 10) for n in range(first, last + 1)]
            )
            assert waits
            assert filled or late
            if late:
                return
        assert found == [n for n in line if n in set(found)][:most]

    @rule(step=st.integers(1, 12))
    def pass_time(self, step: int) -> None:
        # Advance one millisecond at a time, because the model does not order events within a tick.
        for _ in range(step):
            self.now += 1
            self.model.tick(self.now)
            self.sut.tick(self.now)
        self.settle_endings()

    @precondition(lambda self: self.receipts)
    @rule(data=st.data(), delay=st.sampled_from([0, 7]))
    def nack(self, data: st.DataObject, delay: int) -> None:
        lsn, receipt = data.draw(st.sampled_from(self.receipts))
        verdict = self.sut.nack(lsn, receipt, delay, self.now)
        m = next((m for m in self.model.messages if m.lsn == lsn), None)
        if m is None:
            assert verdict is Verdict.UNKNOWN
        elif m.where == "settling":
            assert verdict is Verdict.SETTLING
        elif receipt.attempt < m.number:
            assert verdict is Verdict.OVERTAKEN
        else:
            assert verdict is Verdict.DONE
            if m.where == "leased":
                self.model.give_back(m, self.now, delay)
            elif m.where == "ready" and delay:
                m.where, m.due = "delayed", self.now + delay
            if m.where == "ready":
                m.due = 0
        self.settle_endings()

    @precondition(lambda self: self.receipts)
    @rule(data=st.data(), more=st.sampled_from([3, 15]))
    def extend(self, data: st.DataObject, more: int) -> None:
        lsn, receipt = data.draw(st.sampled_from(self.receipts))
        verdict = self.sut.extend(lsn, receipt, more, self.now)
        m = next((m for m in self.model.messages if m.lsn == lsn), None)
        if m is None:
            assert verdict is Verdict.UNKNOWN
        elif m.where == "settling":
            assert verdict is Verdict.SETTLING
        elif receipt.attempt < m.number:
            assert verdict is Verdict.OVERTAKEN
        elif m.where == "delayed" or not m.due:
            assert verdict is Verdict.NOT_LEASED
        else:
            assert verdict is Verdict.DONE
            m.where, m.due = "leased", self.now + more

    @precondition(lambda self: self.model.messages)
    @rule(data=st.data())
    def settle_without_receipt(self, data: st.DataObject) -> None:
        m = self.pick(data)
        verdict = self.sut.settle(m.lsn, None)
        assert verdict is (Verdict.SETTLING if m.where == "settling" else Verdict.DONE)
        m.acked = m.acked or m.where != "settling"
        m.where = "settling"

    def held(self, lsn: int) -> Naive | None:
        return next((m for m in self.model.messages if m.lsn == lsn), None)

    @precondition(lambda self: self.receipts)
    @rule(data=st.data(), strict=st.booleans(), width=st.sampled_from([0, 1, 5, 19, 40]))
    def settle_span(self, data: st.DataObject, strict: bool, width: int) -> None:
        """Ack a range of LSNs, which may include unknown messages and messages in any state."""
        first, receipt = data.draw(st.sampled_from(self.receipts))
        self.settled(first, first + width, receipt if strict else None)

    @precondition(lambda self: self.deliveries)
    @rule(data=st.data())
    def settle_delivery(self, data: st.DataObject) -> None:
        """Ack a whole earlier delivery, whatever has happened to its messages since."""
        for first, last, receipt in data.draw(st.sampled_from(self.deliveries)):
            self.settled(first, last, receipt)

    def settled(self, first: int, last: int, receipt: Receipt | None) -> None:
        at = first
        text = str(receipt) if receipt is not None else None
        for low, high, verdict in self.sut.settle_span(first, last, text):
            assert low == at <= high
            at = high + 1
            for lsn in range(low, high + 1):
                m = self.held(lsn)
                if m is None:
                    assert verdict is Verdict.UNKNOWN
                elif m.where == "settling":
                    assert verdict is Verdict.SETTLING
                elif receipt is not None and receipt.attempt != m.number:
                    assert verdict is Verdict.OVERTAKEN
                else:
                    assert verdict is Verdict.DONE
                    m.where, m.acked = "settling", True
        assert at == last + 1

    @precondition(lambda self: self.deliveries)
    @rule(data=st.data())
    def release_delivery(self, data: st.DataObject) -> None:
        """Release an earlier delivery, some of whose messages may have been acked since."""
        spans = data.draw(st.sampled_from(self.deliveries))
        self.sut.release_all(spans, self.now)
        for first, last, receipt in spans:
            for lsn in range(first, last + 1):
                m = self.held(lsn)
                if m is not None and m.where == "leased" and m.number == receipt.attempt:
                    m.where, m.due, m.attempt = "ready", 0, m.attempt - 1
                    self.model.expire(m, self.now)
        self.settle_endings()

    @precondition(lambda self: any(m.acked for m in self.model.messages))
    @rule(data=st.data(), width=st.sampled_from([0, 3, 25]))
    def end_is_refused(self, data: st.DataObject, width: int) -> None:
        """Reject uncommitted acks, which restores their messages."""
        acked = {m.lsn: m for m in self.model.messages if m.acked and not (m.group or m.expires)}
        if not acked:
            return
        first = last = data.draw(st.sampled_from(sorted(acked)))
        while last + 1 in acked and last < first + width:
            last += 1
        self.sut.unsettle_all([(first, last)], self.now)
        for lsn in range(first, last + 1):
            m = acked[lsn]
            m.acked = False
            m.where = "leased" if m.number and m.due > self.now else "ready"
        self.settle_endings()

    @rule(by=st.sampled_from([1, 30]))
    def cluster_time_jumps(self, by: int) -> None:
        self.sut.postpone(by)
        for m in self.model.messages:
            if m.where in ("leased", "settling") and m.number:
                m.due += by

    @precondition(lambda self: any(m.where == "settling" for m in self.model.messages))
    @rule()
    def all_ends_are_stored(self) -> None:
        ended = [m.lsn for m in self.model.messages if m.where == "settling"]
        self.sut.remove_all(
            merge_lsn_spans((lsn, lsn) for lsn in (*ended, self.next_lsn)), self.now
        )
        self.model.messages = [m for m in self.model.messages if m.where != "settling"]
        self.settle_endings()

    @precondition(lambda self: any(m.where == "settling" for m in self.model.messages))
    @rule(data=st.data())
    def end_is_stored(self, data: st.DataObject) -> None:
        m = data.draw(st.sampled_from([m for m in self.model.messages if m.where == "settling"]))
        self.model.messages.remove(m)
        self.sut.remove_all([(m.lsn, m.lsn)], self.now)
        # The next message of the group may have expired while it was blocked.
        self.settle_endings()

    @precondition(lambda self: any(m.where == "leased" for m in self.model.messages))
    @rule(data=st.data())
    def release(self, data: st.DataObject) -> None:
        m = data.draw(st.sampled_from([m for m in self.model.messages if m.where == "leased"]))
        assert self.sut.release(m.lsn, Receipt(3, m.number), self.now) is Verdict.DONE
        m.where, m.due, m.attempt = "ready", 0, m.attempt - 1
        if m.expires and m.expires <= self.now:
            m.where = "settling"
            self.model.ended.append((m.lsn, RemovalReason.EXPIRED))
        self.settle_endings()

    @rule(queue=st.sampled_from(QUEUES), most=st.sampled_from([None, 1, 2, 5]))
    def configure(self, queue: str, most: int | None) -> None:
        self.sut.configure(queue, Settings(max_deliveries=most, dead_letter="d"), self.now)
        self.model.max_deliveries[queue] = most

    @rule(queue=st.sampled_from(QUEUES), refused=st.booleans())
    def purge(self, queue: str, refused: bool) -> None:
        expected = [m for m in self.model.messages if m.queue == queue and m.where != "settling"]
        spans, waiting, _ = self.sut.purge(queue, self.next_lsn, 1 << 30)
        lsns = [lsn for first, last in spans for lsn in range(first, last + 1)]
        backlog = [pack_lsn(*lsn) for lsn in waiting.all().lsns()] if waiting is not None else []
        assert sorted(lsns + backlog) == sorted(m.lsn for m in expected)
        assert self.sut.counts(queue).ready == 0
        for m in expected:
            if m.lsn not in backlog:
                m.where = "settling"
        if waiting is None:
            return
        assert all(self.sut.settle(lsn, None) is Verdict.SETTLING for lsn in backlog)
        if refused:
            self.sut.restore_purged(waiting, self.now)
        else:
            self.sut.commit_purged(waiting)
            self.model.messages = [m for m in self.model.messages if m.lsn not in backlog]

    @invariant()
    def counts_agree(self) -> None:
        check(self.sut)
        for queue in QUEUES:
            counts = self.sut.counts(queue)
            mine = [m for m in self.model.messages if m.queue == queue]
            assert counts.bytes == len(mine)
            assert self.sut.length(queue) == len(mine)
            assert counts.in_flight == sum(m.where in ("leased", "settling") for m in mine)
            assert counts.oldest_ms is None or mine
        held = {e.lsn for e in self.sut.entries.values() if e.state is not State.GONE}
        held |= {lsn for batch in self.sut.in_flight for lsn in range(batch.first, batch.last + 1)}
        held |= {lsn for queue in self.sut.by_name.values() for _, lsn in queue.backlog.lsns()}
        assert self.sut.held == len(held)
        assert held == {m.lsn for m in self.model.messages}


TestDelivery = DeliveryMachine.TestCase
TestDelivery.settings = settings(
    max_examples=int(os.environ.get("HYPOTHESIS_EXAMPLES", "80")),
    stateful_step_count=40,
    deadline=None,
    # Shrinking takes minutes, and mutation runs do not need a minimal example.
    phases=[p for p in Phase if p is not Phase.shrink or "NO_SHRINK" not in os.environ],
    suppress_health_check=list(HealthCheck),
)
