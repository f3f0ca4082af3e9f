"""Tests for messages that are stored, kept in the backlog and delivered in batches.

A run consists of messages that have consecutive log sequence numbers (LSNs) and share a meta, which
holds all stored fields except the body.

The property tests cover the same paths randomly. These cases are deterministic.
"""

from array import array

import msgspec

from message_queue.core.delivery.in_flight import InFlightBatch
from message_queue.core.delivery.index import IndexEntry
from message_queue.core.delivery.machine import PartitionMachine
from message_queue.core.delivery.message import MessageMeta, decode_meta
from message_queue.core.delivery.partition_queues import PartitionQueues
from message_queue.core.delivery.proposals import META_SHARING_MS
from message_queue.core.delivery.queue_table import QUEUE_BYTES
from message_queue.core.ids import message_id, pack_lsn
from message_queue.core.operations import Consume, NewMessage, Produce, Settle
from message_queue.core.replication import AckDraft, RunDraft
from message_queue.node.responses import ONE_ACKED, render, render_optional
from queue_support.delivery_helpers import cached_lsns, flatten_entries
from queue_support.delivery_invariants import check

RUN_LENGTH = 20


def body(lsn: int) -> bytes:
    return b"body %d" % lsn


def store(
    queues: PartitionQueues,
    first: int,
    count: int = RUN_LENGTH,
    ready_at_ms: int = 0,
    keep_bodies: bool = True,
) -> None:
    """Store a run of messages with consecutive LSNs from `first`."""
    meta = MessageMeta("q", 0, 7, ready_at_ms=ready_at_ms)
    queues.put_run(first, meta, [body(lsn) for lsn in range(first, first + count)], keep_bodies, 0)
    check(queues)


def take(queues: PartitionQueues, limit: int, now: int = 0) -> list[int]:
    """Lease up to `limit` messages, check their bodies and return their LSNs."""
    taken = flatten_entries(queues.dispatcher.take(Consume("q", limit, visibility_ms=100), now))
    check(queues)
    assert [entry.body for entry in taken] == [body(entry.lsn) for entry in taken]
    return [entry.lsn for entry in taken]


def test_large_take_orders_backlog_and_delayed_messages() -> None:
    queues = PartitionQueues(3)
    store(queues, 1)
    store(queues, 21, count=1, ready_at_ms=5)
    store(queues, 22)
    queues.tick(5)
    assert take(queues, 30, now=5) == list(range(1, 31))
    assert take(queues, 30, now=5) == list(range(31, 42))


def test_large_take_across_runs_returns_correct_bodies() -> None:
    queues = PartitionQueues(3)
    store(queues, 1)
    store(queues, 21)
    store(queues, 50)
    assert take(queues, 3 * RUN_LENGTH) == [*range(1, 41), *range(50, 70)]


def test_partial_takes_of_a_run_return_correct_bodies() -> None:
    queues = PartitionQueues(3)
    store(queues, 1, count=3 * RUN_LENGTH)
    assert take(queues, 17) == list(range(1, 18))
    assert take(queues, 25) == list(range(18, 43))
    assert take(queues, 2 * RUN_LENGTH) == list(range(43, 61))


def test_single_takes_order_backlog_and_delayed_messages() -> None:
    """Small requests activate backlog messages as entries instead of leasing batches."""
    queues = PartitionQueues(3)
    store(queues, 1)
    store(queues, 21, count=1, ready_at_ms=5)
    store(queues, 22, count=100)
    queues.tick(5)
    assert [take(queues, 1, now=5) for _ in range(24)] == [[lsn] for lsn in range(1, 25)]


def test_purge_frees_backlog_memory() -> None:
    queues = PartitionQueues(3)
    store(queues, 1)
    assert queues.table.memory_bytes >= sum(len(body(lsn)) for lsn in range(1, RUN_LENGTH + 1))
    active_spans, purged_backlog, _ = queues.purges.take_slice("q", RUN_LENGTH, 1000)
    assert purged_backlog is not None
    assert not active_spans
    queues.purges.on_committed(purged_backlog)
    check(queues)
    assert queues.table.memory_bytes == QUEUE_BYTES


class LaggingIndex:
    """An index that contains only the messages with an LSN below `upto`."""

    def __init__(self) -> None:
        self.upto = 0

    def index_entry(self, lsn: int) -> IndexEntry | None:
        return IndexEntry("q", 0, len(body(lsn)), 0) if lsn < self.upto else None

    def sizes(self, first: int, count: int) -> array[int]:
        return array("I", [len(body(lsn)) for lsn in range(first, first + count)])


def test_bodies_stay_cached_until_local_disk_has_them() -> None:
    """Messages that are not yet on the local disk stay in batches.

    A separate entry for each message would take more memory and five times the work.
    """
    index_view = LaggingIndex()
    queues = PartitionQueues(3, index_view)
    for first in (1, 1 + RUN_LENGTH):
        store(queues, first, keep_bodies=False)
    assert len(queues.table.entries) == 0
    assert sorted(cached_lsns(queues.table.waiting_batches)) == list(range(1, 1 + 2 * RUN_LENGTH))
    index_view.upto = 1 + RUN_LENGTH
    store(queues, 1 + 2 * RUN_LENGTH, keep_bodies=False)
    assert sorted(cached_lsns(queues.table.waiting_batches)) == list(
        range(1 + RUN_LENGTH, 1 + 3 * RUN_LENGTH)
    )
    first, *others = queues.dispatcher.take(Consume("q", 2 * RUN_LENGTH, visibility_ms=100), 0)
    assert isinstance(first, InFlightBatch)
    assert (first.first, first.count, first.bodies) == (1, RUN_LENGTH, None), (
        "the bodies are read from disk"
    )
    assert [entry.body for entry in flatten_entries(others)] == [body(lsn) for lsn in range(21, 41)]
    index_view.upto = 10 * RUN_LENGTH
    store(queues, 1 + 3 * RUN_LENGTH, keep_bodies=False)
    assert cached_lsns(queues.table.waiting_batches) == []
    assert queues.table.waiting_batches.bytes == 0


def produce(machine: PartitionMachine, now_ms: int, body: bytes, **fields: int) -> None:
    message = NewMessage(body, **fields)  # type: ignore[arg-type]
    assert machine.produce(0, Produce("q", (message,)), now_ms, 5_000 + now_ms) is None


def run_lengths(machine: PartitionMachine) -> list[int]:
    """Return the length of each run in the next batch."""
    drafts, _ = machine.take_batch(1 << 20)
    return [len(draft.bodies) for draft in drafts if isinstance(draft, RunDraft)]


def test_single_produces_close_in_time_form_one_run() -> None:
    machine = PartitionMachine(1, 1, lambda _: False)
    for ms in range(META_SHARING_MS + 1):
        produce(machine, 100 + ms, b"%d" % ms)
    produce(machine, 101 + META_SHARING_MS, b"the next one")
    assert run_lengths(machine) == [META_SHARING_MS + 1, 1]


def test_delay_and_ttl_start_at_their_own_request() -> None:
    machine = PartitionMachine(1, 1, lambda _: False)
    for ms in (100, 103):
        produce(machine, ms, b"1", delay_ms=50)
    for ms in (104, 107):
        produce(machine, ms, b"2", ttl_ms=50)
    drafts, _ = machine.take_batch(1 << 20)
    metas = [decode_meta(draft.meta) for draft in drafts if isinstance(draft, RunDraft)]
    assert [
        meta.ready_at_ms or meta.expires_ms for meta in metas if isinstance(meta, MessageMeta)
    ] == [
        150,
        153,
        154,
        157,
    ]


def test_different_messages_do_not_share_a_meta() -> None:
    machine = PartitionMachine(1, 1, lambda _: False)
    produce(machine, 100, b"1")
    produce(machine, 100, b"2", priority=3)
    produce(machine, 100, b"3", priority=3)
    assert machine.produce(0, Produce("r", (NewMessage(b"4", priority=3),)), 100, 5_100) is None
    assert run_lengths(machine) == [1, 2, 1]


def test_combined_produces_each_get_their_own_ids() -> None:
    machine = PartitionMachine(1, 1, lambda _: False)
    for token, dedupe_ids in enumerate(("ab", "cad", "d", "bee"), 1):
        messages = tuple(NewMessage(b"1", dedupe_id=dedupe_id) for dedupe_id in dedupe_ids)
        assert machine.produce(token, Produce("q", messages, batch=True), 0, 0) is None
    drafts, batched = machine.take_batch(1 << 20)
    assert len(drafts) == 2, "expected one run, and one put with all dedupe marks"
    machine.on_proposed(batched, 1, 0)
    machine.on_committed(5, 0)
    assert not machine.finished, "the dedupe marks have not committed yet"
    machine.on_committed(6, 0)
    a, b, c, d, e = (message_id(1, pack_lsn(1, seq)) for seq in range(1, 6))
    bodies = {
        token: msgspec.json.decode(render(result).body)
        for token, result in machine.finished
        if result is not None
    }
    assert {
        token: (response_body["ids"], response_body.get("duplicates"))
        for token, response_body in bodies.items()
    } == {
        1: ([a, b], None),
        2: ([c, a, d], [1]),
        3: ([d], [0]),
        4: ([b, e, e], [0, 2]),
    }


def test_acks_share_one_record_and_wait_for_commit() -> None:
    machine = PartitionMachine(1, 1, lambda _: False)
    for _ in range(5):
        produce(machine, 0, b"1")
    machine.on_proposed(machine.take_batch(1 << 20)[1], 1, 0)
    machine.on_committed(5, 0)
    for seq in (2, 5, 1):
        assert machine.settle(seq, Settle(1, (pack_lsn(1, seq),), (None,))) is None
    drafts, batched = machine.take_batch(1 << 20)
    assert drafts == (AckDraft(((1, 1, 2), (1, 5, 5))),)
    machine.on_proposed(batched, 6, 0)
    assert not machine.finished
    machine.on_committed(6, 0)
    responses = [(token, render_optional(result)) for token, result in machine.finished]
    assert responses == [(2, ONE_ACKED), (5, ONE_ACKED), (1, ONE_ACKED)]
    assert machine.queues.table.length("q") == 2


def test_messages_for_different_queues_do_not_share_a_meta() -> None:
    machine = PartitionMachine(1, 1, lambda _: False)
    for queue in "qrq":
        assert machine.produce(0, Produce(queue, (NewMessage(b"1"),)), 100, 5_100) is None
    machine.on_proposed(machine.take_batch(1 << 20)[1], 1, 100)
    machine.on_committed(3, 100)
    assert (machine.queues.table.length("q"), machine.queues.table.length("r")) == (2, 1)
