"""Tests for messages that are stored, kept in the backlog and delivered in batches.

The property tests cover the same paths randomly. These cases are deterministic.
"""

from __future__ import annotations

from array import array

import msgspec

from message_queue.core.delivery.backlog import IndexEntry
from message_queue.core.delivery.in_flight import InFlightBatch, flatten_entries
from message_queue.core.delivery.invariants import check
from message_queue.core.delivery.machine import PartitionMachine
from message_queue.core.delivery.message import MessageMeta, decode_meta
from message_queue.core.delivery.partition_queues import PartitionQueues
from message_queue.core.delivery.proposals import META_SHARING_MS
from message_queue.core.delivery.queue_table import QUEUE_BYTES
from message_queue.core.ids import message_id, pack_lsn
from message_queue.core.operations import ONE_ACKED, NewMessage, Produce, Settle
from message_queue.core.replication import AckDraft, RunDraft

RUN = 20


def body(lsn: int) -> bytes:
    return b"body %d" % lsn


def store(
    sut: PartitionQueues, first: int, count: int = RUN, ready_at_ms: int = 0, keep: bool = True
) -> None:
    meta = MessageMeta("q", 0, 7, ready_at_ms=ready_at_ms)
    sut.put_run(first, meta, [body(lsn) for lsn in range(first, first + count)], keep, 0)
    check(sut)


def take(sut: PartitionQueues, limit: int, now: int = 0) -> list[int]:
    taken = flatten_entries(sut.take("q", limit, 100, now))
    check(sut)
    assert [entry.body for entry in taken] == [body(entry.lsn) for entry in taken]
    return [entry.lsn for entry in taken]


def test_a_large_take_keeps_the_order_of_what_waits_and_of_what_its_delay_brings_among_it() -> None:
    sut = PartitionQueues(3)
    store(sut, 1)
    store(sut, 21, count=1, ready_at_ms=5)
    store(sut, 22)
    sut.tick(5)
    assert take(sut, 30, now=5) == list(range(1, 31))
    assert take(sut, 30, now=5) == list(range(31, 42))


def test_a_large_take_across_runs_gives_each_message_its_own_body() -> None:
    sut = PartitionQueues(3)
    store(sut, 1)
    store(sut, 21)
    store(sut, 50)
    assert take(sut, 3 * RUN) == [*range(1, 41), *range(50, 70)]


def test_a_waiting_batch_is_taken_in_parts_and_each_message_keeps_its_own_body() -> None:
    sut = PartitionQueues(3)
    store(sut, 1, count=3 * RUN)
    assert take(sut, 17) == list(range(1, 18))
    assert take(sut, 25) == list(range(18, 43))
    assert take(sut, 2 * RUN) == list(range(43, 61))


def test_what_comes_back_among_the_waiting_keeps_its_place_also_for_who_takes_one() -> None:
    """Small requests activate backlog messages as entries instead of leasing batches."""
    sut = PartitionQueues(3)
    store(sut, 1)
    store(sut, 21, count=1, ready_at_ms=5)
    store(sut, 22, count=100)
    sut.tick(5)
    assert [take(sut, 1, now=5) for _ in range(24)] == [[n] for n in range(1, 25)]


def test_a_purge_of_waiting_messages_gives_their_memory_back() -> None:
    sut = PartitionQueues(3)
    store(sut, 1)
    assert sut.memory_bytes >= sum(len(body(lsn)) for lsn in range(1, RUN + 1))
    lsns, waiting, _ = sut.purge("q", RUN, 1000)
    assert waiting is not None
    assert not lsns
    sut.commit_purged(waiting)
    check(sut)
    assert sut.memory_bytes == QUEUE_BYTES


class LaggingShelf:
    """An index that contains only the messages with an LSN below `upto`."""

    def __init__(self) -> None:
        self.upto = 0

    def index_entry(self, lsn: int) -> IndexEntry | None:
        return IndexEntry("q", 0, len(body(lsn)), 0) if lsn < self.upto else None

    def sizes(self, first: int, count: int) -> array[int]:
        return array("I", [len(body(lsn)) for lsn in range(first, first + count)])


def test_a_full_memory_keeps_what_only_the_other_disks_have_until_this_one_has_it_too() -> None:
    """Creating an entry for each such message would take more memory and five times the work."""
    index_view = LaggingShelf()
    sut = PartitionQueues(3, index_view)
    for first in (1, 1 + RUN):
        store(sut, first, keep=False)
    assert len(sut.entries) == 0
    assert sorted(sut.waiting_batches.lsns()) == list(range(1, 1 + 2 * RUN))
    index_view.upto = 1 + RUN
    store(sut, 1 + 2 * RUN, keep=False)
    assert sorted(sut.waiting_batches.lsns()) == list(range(1 + RUN, 1 + 3 * RUN))
    first, *others = sut.take("q", 2 * RUN, 100, 0)
    assert isinstance(first, InFlightBatch)
    assert (first.first, first.count, first.bodies) == (1, RUN, None), (
        "the bodies are read from disk"
    )
    assert [entry.body for entry in flatten_entries(others)] == [body(lsn) for lsn in range(21, 41)]
    index_view.upto = 10 * RUN
    store(sut, 1 + 3 * RUN, keep=False)
    assert list(sut.waiting_batches.lsns()) == []
    assert sut.waiting_batches.bytes == 0


def produced(machine: PartitionMachine, now_ms: int, body: bytes, **fields: int) -> None:
    message = NewMessage(body, **fields)  # type: ignore[arg-type]
    assert machine.produce(0, Produce("q", (message,)), now_ms, 5_000 + now_ms) is None


def runs_of(machine: PartitionMachine) -> list[int]:
    """Return the length of each run in the next batch."""
    drafts, _ = machine.take_batch(1 << 20)
    return [len(draft.bodies) for draft in drafts if isinstance(draft, RunDraft)]


def test_what_many_clients_send_one_by_one_within_milliseconds_becomes_one_run() -> None:
    machine = PartitionMachine(1, 1, lambda _: False)
    for ms in range(META_SHARING_MS + 1):
        produced(machine, 100 + ms, b"%d" % ms)
    produced(machine, 101 + META_SHARING_MS, b"the next one")
    assert runs_of(machine) == [META_SHARING_MS + 1, 1]


def test_a_delay_and_a_lifetime_are_counted_from_the_moment_of_their_own_request() -> None:
    machine = PartitionMachine(1, 1, lambda _: False)
    for ms in (100, 103):
        produced(machine, ms, b"1", delay_ms=50)
    for ms in (104, 107):
        produced(machine, ms, b"2", ttl_ms=50)
    drafts, _ = machine.take_batch(1 << 20)
    metas = [decode_meta(draft.meta) for draft in drafts if isinstance(draft, RunDraft)]
    assert [m.ready_at_ms or m.expires_ms for m in metas if isinstance(m, MessageMeta)] == [
        150,
        153,
        154,
        157,
    ]


def test_messages_that_differ_in_more_than_their_bodies_share_no_meta() -> None:
    machine = PartitionMachine(1, 1, lambda _: False)
    produced(machine, 100, b"1")
    produced(machine, 100, b"2", priority=3)
    produced(machine, 100, b"3", priority=3)
    assert machine.produce(0, Produce("r", (NewMessage(b"4", priority=3),)), 100, 5_100) is None
    assert runs_of(machine) == [1, 2, 1]


def test_produces_that_are_stored_together_are_each_answered_with_their_own_ids() -> None:
    machine = PartitionMachine(1, 1, lambda _: False)
    for token, names in enumerate(("ab", "cad", "d", "bee"), 1):
        messages = tuple(NewMessage(b"1", dedupe_id=name) for name in names)
        assert machine.produce(token, Produce("q", messages, batch=True), 0, 0) is None
    drafts, batched = machine.take_batch(1 << 20)
    assert len(drafts) == 1 + 5, "one run, and its marks"
    machine.proposed(batched, 1, 0)
    machine.committed(9, 0)
    assert not machine.finished, "the last mark is not stored"
    machine.committed(10, 0)
    a, b, c, d, e = (message_id(1, pack_lsn(1, seq)) for seq in range(1, 6))
    told = {token: msgspec.json.decode(answer.body) for token, answer in machine.finished if answer}
    assert {token: (its["ids"], its.get("duplicates")) for token, its in told.items()} == {
        1: ([a, b], None),
        2: ([c, a, d], [1]),
        3: ([d], [0]),
        4: ([b, e, e], [0, 2]),
    }


def test_acks_of_many_clients_are_one_record_and_each_is_answered_when_it_is_stored() -> None:
    machine = PartitionMachine(1, 1, lambda _: False)
    for _ in range(5):
        produced(machine, 0, b"1")
    machine.proposed(machine.take_batch(1 << 20)[1], 1, 0)
    machine.committed(5, 0)
    for seq in (2, 5, 1):
        assert machine.settle(seq, Settle(1, (pack_lsn(1, seq),), (None,))) is None
    drafts, batched = machine.take_batch(1 << 20)
    assert drafts == (AckDraft(((1, 1, 2), (1, 5, 5))),)
    machine.proposed(batched, 6, 0)
    assert not machine.finished
    machine.committed(6, 0)
    assert machine.finished == [(2, ONE_ACKED), (5, ONE_ACKED), (1, ONE_ACKED)]
    assert machine.queues.length("q") == 2


def test_messages_that_are_alike_but_for_their_queue_each_get_into_their_own() -> None:
    machine = PartitionMachine(1, 1, lambda _: False)
    for queue in "qrq":
        assert machine.produce(0, Produce(queue, (NewMessage(b"1"),)), 100, 5_100) is None
    machine.proposed(machine.take_batch(1 << 20)[1], 1, 100)
    machine.committed(3, 100)
    assert (machine.queues.length("q"), machine.queues.length("r")) == (2, 1)
