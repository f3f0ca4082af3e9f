"""Tests for `PartitionMachine`, which must not respond to a write before it has committed.

Each operation has an integer token, which identifies its response. Messages are identified by their
log sequence number (LSN). A draft is a log entry that has no sequence number yet.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Any

import msgspec
import pytest

from message_queue.core.delivery import proposals
from message_queue.core.delivery.machine import (
    MAX_PRODUCE_BATCH_BYTES,
    SETTINGS_PREFIX,
    PartitionMachine,
)
from message_queue.core.delivery.message import MessageEntry, dead_letter_queue
from message_queue.core.delivery.queue_table import SLICE_SIZE
from message_queue.core.delivery.shared_leases import SharedLeases
from message_queue.core.ids import message_id, pack_lsn, parse_id
from message_queue.core.operations import (
    Configure,
    Consume,
    Extend,
    Nack,
    NewMessage,
    Produce,
    Purge,
    Response,
    Settle,
    ack_statuses_decoder,
)
from message_queue.core.replication import AckDraft, Draft, RunDraft, SetDraft
from message_queue.node.responses import render, render_optional
from queue_support.delivery_helpers import flatten_entries, restore
from queue_support.delivery_invariants import check

PARTITION = 5
EPOCH = 130


def expand_runs(drafts: Iterable[Draft]) -> Iterator[Draft]:
    """Yield the drafts, with each run expanded into runs of one put."""
    for draft in drafts:
        if isinstance(draft, RunDraft):
            yield from (RunDraft(draft.meta, (body,)) for body in draft.bodies)
        else:
            yield draft


class Harness:
    """A delivery machine with replication replaced by a counter and a dict."""

    def __init__(self, machine: PartitionMachine | None = None) -> None:
        self.held: dict[int, tuple[bytes, bytes]] = {}
        self.settings: dict[str, bytes] = {}
        self.last_seq = 0
        self.now = 1_000
        self.token = 0
        self.responses: dict[int, Response | None] = {}
        self.machine = machine or PartitionMachine(PARTITION, EPOCH, self.covers)
        self.proposed: list[tuple[Draft, ...]] = []

    def covers(self, lsn: int) -> bool:
        return 0 < lsn <= pack_lsn(EPOCH, self.last_seq)

    def propose(self) -> None:
        """Apply the next batch to the fake replicated state, without committing it."""
        drafts, batched = self.machine.take_batch(1 << 20)
        first = self.last_seq + 1 if drafts else 0
        for draft in expand_runs(drafts):
            self.last_seq += 1
            match draft:
                case RunDraft(meta, (body,)):
                    self.held[pack_lsn(EPOCH, self.last_seq)] = (meta, body)
                case AckDraft(targets):
                    for epoch, low, high in targets:
                        for seq in range(low, high + 1):
                            self.held.pop(pack_lsn(epoch, seq), None)
                case SetDraft(key, value):
                    self.settings[key] = value
        self.machine.on_proposed(batched, first, self.now)
        self.drain()

    def commit(self) -> None:
        self.machine.on_committed(self.last_seq, self.now)
        self.drain()

    def store(self) -> None:
        """Propose and commit batches until none is pending."""
        while self.machine.batched:
            self.propose()
            self.commit()

    def drain(self) -> None:
        self.machine.collect()
        for token, result in self.machine.finished:
            assert token not in self.responses, "the operation got two responses"
            self.responses[token] = render_optional(result)
        self.machine.finished.clear()

    def produce(self, queue: str, *messages: NewMessage, batch: bool = False) -> int:
        """Start a produce and return its token."""
        self.token += 1
        op = Produce(queue, messages, batch)
        response = render_optional(
            self.machine.produce(self.token, op, self.now, 1_700_000_000_000)
        )
        if response is not None:
            self.responses[self.token] = response
        return self.token

    def settle(self, *lsns: int, receipt: str | None = None) -> int:
        """Start an ack and return its token."""
        self.token += 1
        op = Settle(PARTITION, lsns, tuple(receipt for _ in lsns))
        response = render_optional(self.machine.settle(self.token, op))
        if response is not None:
            self.responses[self.token] = response
        return self.token

    def statuses(self, token: int) -> tuple[int, ...]:
        response = self.responses[token]
        assert response is not None
        return ack_statuses_decoder.decode(response.body).statuses

    def body(self, token: int) -> dict[str, Any]:
        """Return a response's JSON body, with the HTTP status added under "http"."""
        response = self.responses[token]
        assert response is not None
        return {"http": response.status, **msgspec.json.decode(response.body)}

    def lsn(self, token: int) -> int:
        """Return the LSN of the message that a produce stored."""
        parsed = parse_id(self.body(token)["id"])
        assert parsed is not None
        assert parsed.partition == PARTITION
        return parsed.lsn

    def take(self, queue: str, limit: int = 1, visibility_ms: int = 100) -> list[MessageEntry]:
        taken = flatten_entries(
            self.machine.queues.dispatcher.take(
                Consume(queue, limit, visibility_ms=visibility_ms), self.now
            )
        )
        self.drain()
        return taken

    def advance_ms(self, ms: int) -> None:
        self.now += ms
        self.machine.tick(self.now)
        self.drain()

    def fail_over(self, leases: bytes = b"") -> Harness:
        """Return a harness for a new leader that restores the stored state."""
        harness = Harness(PartitionMachine(PARTITION, EPOCH + 1, lambda _: True))
        harness.now = self.now
        held = [(lsn, meta, len(body)) for lsn, (meta, body) in sorted(self.held.items())]
        assert restore(harness.machine, held, self.settings, leases, self.now) == []
        harness.drain()
        return harness


def message(value: str, **fields: Any) -> NewMessage:
    return NewMessage(msgspec.json.encode(value), **fields)


def test_produce_is_confirmed_and_delivered_only_after_commit() -> None:
    harness = Harness()
    token = harness.produce("q", message("a"))
    assert harness.responses == {}
    harness.propose()
    assert harness.responses == {}
    assert harness.take("q") == []
    harness.commit()
    assert harness.body(token) == {
        "http": 201,
        "id": message_id(PARTITION, pack_lsn(EPOCH, 1)),
        "queue": "q",
        "status": "created",
    }
    [entry] = harness.take("q")
    assert entry.body == b'"a"'


def test_batch_size_is_limited() -> None:
    harness = Harness()
    tokens = [
        harness.produce("q", NewMessage(b'"' + b"x" * MAX_PRODUCE_BATCH_BYTES + b'"'))
        for _ in range(5)
    ]
    drafts, batched = harness.machine.take_batch(5 * MAX_PRODUCE_BATCH_BYTES // 2)
    assert (len(drafts), len(batched)) == (2, 2)
    harness.machine.on_proposed(batched, 1, harness.now)
    harness.last_seq = 2
    harness.store()
    assert [harness.lsn(token) & 0xFF for token in tokens] == [1, 2, 3, 4, 5]


def test_oversized_message_gets_its_own_batch() -> None:
    harness = Harness()
    token = harness.produce("q", NewMessage(b'"' + b"x" * 5_000 + b'"'))
    drafts, batched = harness.machine.take_batch(100)
    assert len(drafts) == 1
    harness.machine.on_proposed(batched, 1, harness.now)
    harness.last_seq = 1
    harness.commit()
    assert harness.body(token)["http"] == 201


def test_ack_waits_for_commit_and_is_idempotent() -> None:
    harness = Harness()
    produce_token = harness.produce("q", message("a"))
    harness.store()
    [entry] = harness.take("q")
    first = harness.settle(entry.lsn, receipt=f"{EPOCH}.1")
    second = harness.settle(entry.lsn, receipt=f"{EPOCH}.1")
    assert first not in harness.responses
    assert second not in harness.responses
    harness.store()
    assert harness.statuses(first) == harness.statuses(second) == (200,)
    third = harness.settle(harness.lsn(produce_token), receipt=f"{EPOCH}.1")
    assert harness.statuses(third) == (200,)
    assert harness.held == {}


def test_unknown_and_stale_acks_remove_nothing() -> None:
    harness = Harness()
    harness.produce("q", message("a"))
    harness.store()
    [entry] = harness.take("q", visibility_ms=10)
    harness.advance_ms(11)
    assert len(harness.take("q")) == 1
    token = harness.settle(entry.lsn, pack_lsn(EPOCH, 99), receipt=f"{EPOCH}.1")
    assert harness.statuses(token) == (409, 404)
    assert not harness.machine.batched
    assert len(harness.held) == 1


def test_message_is_not_redelivered_while_ack_is_uncommitted() -> None:
    harness = Harness()
    harness.produce("q", message("a"))
    harness.store()
    [entry] = harness.take("q", visibility_ms=10)
    harness.settle(entry.lsn)
    harness.propose()
    harness.advance_ms(1_000)
    assert harness.take("q") == []


def test_concurrent_duplicates_store_one_message() -> None:
    harness = Harness()
    first = harness.produce("q", message("a", dedupe_id="d"))
    second = harness.produce("q", message("a", dedupe_id="d"))
    harness.propose()
    third = harness.produce("q", message("a", dedupe_id="d"))
    assert second not in harness.responses
    harness.propose()
    assert third not in harness.responses, "a duplicate must wait for the original's commit"
    harness.commit()
    assert harness.body(first)["http"] == 201
    for token in (second, third):
        assert harness.body(token)["http"] == 200
        assert harness.body(token)["duplicate"] is True
        assert harness.lsn(token) == harness.lsn(first)
    assert len(harness.take("q", 10)) == 1


def test_dedupe_window_survives_ack_and_failover_then_expires() -> None:
    harness = Harness()
    first = harness.produce("q", message("a", dedupe_id="d"))
    harness.store()
    harness.settle(harness.lsn(first))
    harness.store()
    successor = harness.fail_over()
    successor.advance_ms(299_000)
    duplicate = successor.produce("q", message("a", dedupe_id="d"))
    successor.propose()
    assert successor.body(duplicate)["duplicate"] is True
    assert successor.lsn(duplicate) == harness.lsn(first)
    successor.advance_ms(2_000)
    successor.store()
    after_window = successor.produce("q", message("a", dedupe_id="d"))
    successor.store()
    assert successor.body(after_window)["http"] == 201


def test_batch_reports_duplicates_and_stores_the_rest() -> None:
    harness = Harness()
    first = harness.produce("q", message("a", dedupe_id="d"))
    token = harness.produce(
        "q",
        message("b"),
        message("a", dedupe_id="d"),
        message("c", dedupe_id="e"),
        message("c", dedupe_id="e"),
        batch=True,
    )
    harness.store()
    body = harness.body(token)
    assert body["http"] == 201
    assert body["duplicates"] == [1, 3]
    assert body["ids"][1] == harness.body(first)["id"]
    assert body["ids"][2] == body["ids"][3]
    assert [entry.body for entry in harness.take("q", 10)] == [b'"a"', b'"b"', b'"c"']


def test_dedupe_marks_keep_their_ids_after_failover() -> None:
    harness = Harness()
    first = harness.produce(
        "q", *(message(n, dedupe_id=n) for n in "abc"), message("d"), batch=True
    )
    harness.store()
    successor = harness.fail_over()
    for n, name in enumerate("abc"):
        duplicate = successor.produce("q", message(name, dedupe_id=name))
        successor.store()
        assert successor.body(duplicate)["duplicate"] is True
        assert successor.body(duplicate)["id"] == harness.body(first)["ids"][n]


def test_mixed_batch_keeps_order_bodies_and_ids() -> None:
    harness = Harness()
    options: list[dict[str, Any]] = [{}, {}, {"priority": 3}, {"headers": b'{"a":1}'}, {}, {}]
    token = harness.produce(
        "q", *(message(str(n), **fields) for n, fields in enumerate(options)), batch=True
    )
    harness.store()
    ids = [parse_id(text) for text in harness.body(token)["ids"]]
    taken = harness.take("q", 50)
    assert [entry.body for entry in taken] == [b'"2"', b'"0"', b'"1"', b'"3"', b'"4"', b'"5"']
    assert [entry.pass_through.headers for entry in taken] == [
        None,
        None,
        None,
        b'{"a":1}',
        None,
        None,
    ]
    lsn_by_body = {entry.body: entry.lsn for entry in taken}
    assert ids == [(PARTITION, lsn_by_body[b'"%d"' % n]) for n in range(6)]


def test_rejected_batch_can_be_retried_and_frees_dedupe_ids() -> None:
    harness = Harness()
    token = harness.produce("q", message("a", dedupe_id="d"))
    _, batched = harness.machine.take_batch(1 << 20)
    harness.machine.on_rejected(batched, harness.now)
    harness.drain()
    assert harness.responses == {token: None}
    retry = harness.produce("q", message("a", dedupe_id="d"))
    harness.store()
    assert harness.body(retry)["http"] == 201


def test_leadership_loss_reports_only_proposed_writes_as_unknown() -> None:
    harness = Harness()
    proposed = harness.produce("q", message("a"))
    harness.propose()
    batched = harness.produce("q", message("b"))
    harness.machine.on_leadership_lost(clean=False)
    harness.drain()
    assert harness.responses[batched] is None
    assert harness.body(proposed)["http"] == 503
    assert harness.body(proposed)["definite"] is False


def test_max_length_counts_uncommitted_messages() -> None:
    harness = Harness()
    harness.machine.configure(100, Configure("q", b'{"max_length":2}'))
    harness.store()
    assert harness.body(100)["settings"]["max_length"] == 2
    harness.produce("q", message("a"))
    harness.propose()
    harness.produce("q", message("b"))
    third = harness.produce("q", message("c"))
    assert harness.body(third)["http"] == 429
    harness.store()
    [entry] = harness.take("q")
    harness.settle(entry.lsn)
    harness.store()
    fourth = harness.produce("q", message("d"))
    harness.store()
    assert harness.body(fourth)["http"] == 201


def test_settings_survive_failover_until_deleted() -> None:
    harness = Harness()
    harness.machine.configure(100, Configure("q", b'{"visibility_ms":77}'))
    harness.produce("q", message("a"))
    harness.store()
    successor = harness.fail_over()
    assert successor.machine.queues.table.settings("q").visibility_ms == 77
    assert successor.machine.queues.table.settings("q").max_deliveries == 5
    successor.settings = dict(harness.settings)
    successor.machine.purge(7, Purge("q", delete=True), successor.now)
    successor.store()
    assert successor.body(7) == {"http": 200, "status": "deleted", "queue": "q", "messages": 1}
    assert successor.settings[SETTINGS_PREFIX + "q"] == b""
    assert not successor.machine.queues.table.exists("q")


def test_purge_removes_messages_and_dedupe_ids() -> None:
    harness = Harness()
    harness.produce(
        "q", message("a", dedupe_id="d"), message("b", delay_ms=50), message("c"), batch=True
    )
    harness.produce("other", message("x"))
    harness.store()
    harness.take("q")
    harness.machine.purge(7, Purge("q", delete=False), harness.now)
    harness.store()
    assert harness.body(7)["messages"] == 3
    assert len(harness.held) == 1
    harness.advance_ms(1_000)
    assert harness.take("q") == []
    retry = harness.produce("q", message("a", dedupe_id="d"))
    harness.store()
    assert harness.body(retry)["http"] == 201


LARGE_COUNT = 5 * SLICE_SIZE
MESSAGE_KINDS: dict[str, Callable[[int], dict[str, Any]]] = {
    "expiring": lambda _: {"ttl_ms": 10**6},
    "delayed": lambda _: {"delay_ms": 10**6},
    "grouped": lambda n: {"group_id": f"g{n % 7}"},
    "backlog": lambda n: {"priority": n // 2 % 3},
    "deduplicated": lambda n: {"dedupe_id": f"d{n}", "priority": n // 2 % 2},
}


def filled_harness(kind: str) -> Harness:
    """Return a harness whose queue holds several slices of messages of the given kind."""
    harness = Harness()
    harness.produce(
        "q", *[message("old", **MESSAGE_KINDS[kind](n)) for n in range(LARGE_COUNT)], batch=True
    )
    harness.store()
    return harness


def test_large_purge_counts_as_running_before_its_first_commit() -> None:
    harness = filled_harness("delayed")
    harness.machine.purge(77, Purge("q", False), harness.now)
    while harness.machine.batched:
        assert harness.machine.is_purging
        harness.propose()
        assert harness.machine.is_purging
        harness.commit()
    assert not harness.machine.is_purging
    assert harness.body(77)["messages"] == LARGE_COUNT


@pytest.mark.parametrize("kind", MESSAGE_KINDS)
def test_large_purge_runs_in_slices_and_keeps_new_messages(kind: str) -> None:
    harness = filled_harness(kind)
    harness.take("q", 40)
    harness.machine.purge(77, Purge("q"), harness.now)
    late_token = harness.produce("q", message("new"))
    assert harness.take("q") == []
    harness.machine.queues.dispatcher.wait(78, Consume("q", 10))
    while 77 not in harness.responses:
        held_before = len(harness.held)
        harness.propose()
        harness.commit()
        assert 0 <= held_before - len(harness.held) < LARGE_COUNT
        check(harness.machine.queues)
    assert harness.body(77)["messages"] == LARGE_COUNT
    [grant] = harness.machine.grants
    assert (
        [entry.lsn for entry in flatten_entries(grant.entries)]
        == list(harness.held)
        == [harness.lsn(late_token)]
    )
    assert harness.machine.queues.table.counts("q").bytes == len(message("new").body)


@pytest.mark.parametrize("kind", ["expiring", "backlog"])
@pytest.mark.parametrize("committed_slices", [0, 1])
def test_purge_rejected_midway_has_unknown_outcome(kind: str, committed_slices: int) -> None:
    harness = filled_harness(kind)
    harness.machine.purge(77, Purge("q"), harness.now)
    for _ in range(committed_slices):
        harness.propose()
        harness.commit()
    harness.machine.on_rejected(harness.machine.take_batch(1 << 20)[1], harness.now)
    harness.drain()
    assert (
        harness.body(77)["definite"] is False if committed_slices else harness.responses[77] is None
    )
    check(harness.machine.queues)
    assert sorted(entry.lsn for entry in harness.take("q", LARGE_COUNT)) == list(harness.held) != []


@pytest.mark.parametrize("kind", ["expiring", "delayed", "grouped", "backlog"])
def test_new_retention_expires_in_slices_without_delivering(kind: str) -> None:
    harness = filled_harness(kind)
    queues = harness.machine.queues
    harness.now += MESSAGE_KINDS[kind](0).get("delay_ms", 0) + 100  # Only due messages expire.
    harness.machine.configure(77, Configure("q", b'{"retention_ms":50}'))
    late_token = harness.produce("q", message("new"))
    harness.store()
    taken = harness.take("q")
    queues.dispatcher.wait(78, Consume("q", 10))
    while harness.machine.is_due(harness.now):
        assert queues.table.counts("q").in_flight < 2 * SLICE_SIZE
        harness.propose()
        harness.commit()
        for _ in range(3):  # Simulate disks that are slower than the ticks.
            harness.machine.tick(harness.now)
    harness.store()
    taken += [entry for grant in harness.machine.grants for entry in flatten_entries(grant.entries)]
    assert [entry.lsn for entry in taken] == list(harness.held) == [harness.lsn(late_token)]
    check(queues)


def test_successor_honors_shared_leases() -> None:
    harness = Harness()
    harness.produce("q", message("a"), message("b"), batch=True)
    harness.store()
    [entry] = harness.take("q", visibility_ms=500)
    leases = harness.machine.leases()
    assert leases is not None
    assert harness.machine.leases() is None, "the leases have not changed"
    successor = harness.fail_over(leases)
    assert [entry.body for entry in successor.take("q", 10)] == [None]
    assert successor.settle(entry.lsn, receipt=f"{EPOCH}.1")
    successor.store()
    assert successor.statuses(successor.token) == (200,)
    # A successor that missed the lease delivers again, which makes the old receipt stale.
    successor_without_leases = harness.fail_over()
    assert len(successor_without_leases.take("q", 10)) == 2
    token = successor_without_leases.settle(entry.lsn, receipt=f"{EPOCH}.1")
    assert successor_without_leases.statuses(token) == (409,)


def test_invalid_lease_data_is_ignored() -> None:
    harness = Harness()
    harness.produce("q", message("a"))
    harness.store()
    for leases in (b"\xff\x00", SharedLeases().encode([]), b"\x91\x91\x01"):
        assert len(harness.fail_over(leases).take("q")) == 1


def test_expired_messages_are_removed_durably() -> None:
    harness = Harness()
    harness.produce("q", message("a", ttl_ms=50))
    harness.store()
    assert harness.machine.is_due(harness.now) is False
    harness.advance_ms(60)
    harness.store()
    assert harness.held == {}
    assert harness.take("q") == []


def test_exhausted_message_is_kept_until_dead_lettered() -> None:
    harness = Harness()
    harness.machine.configure(100, Configure("q", b'{"max_deliveries":1}'))
    harness.produce("q", message("a"))
    harness.store()
    [entry] = harness.take("q", visibility_ms=10)
    harness.advance_ms(20)
    assert harness.machine.dead_letters == [entry]
    harness.store()
    assert len(harness.held) == 1, "the message must stay until the dead letter queue has it"
    harness.machine.remove([entry.lsn])
    harness.store()
    assert harness.held == {}


def test_nack_and_extend_statuses() -> None:
    harness = Harness()
    token = harness.produce("q", message("a"))
    harness.store()
    lsn = harness.lsn(token)
    unknown = pack_lsn(EPOCH, 77)
    now = harness.now
    assert render(harness.machine.nack(Nack(PARTITION, unknown, f"{EPOCH}.1"), now)).status == 404
    assert (
        render(harness.machine.extend(Extend(PARTITION, lsn, f"{EPOCH}.1", 10), now)).status == 409
    )
    harness.take("q")
    # A node of 0.8.0 forwards these operations without a receipt.
    assert render(harness.machine.nack(Nack(PARTITION, lsn, None), now)).status == 400
    assert render(harness.machine.extend(Extend(PARTITION, lsn, None, 10), now)).status == 400
    assert (
        render(
            harness.machine.extend(Extend(PARTITION, lsn, f"{EPOCH}.1", 13 * 3600_000), now)
        ).status
        == 400
    )
    assert (
        render(harness.machine.extend(Extend(PARTITION, lsn, f"{EPOCH}.1", 60_000), now)).status
        == 200
    )
    harness.advance_ms(30_000)
    assert harness.take("q") == []
    assert (
        render(harness.machine.nack(Nack(PARTITION, lsn, f"{EPOCH}.1", 0), harness.now)).status
        == 200
    )
    assert len(harness.take("q")) == 1


def test_restore_reports_unreadable_records_and_keeps_the_rest() -> None:
    harness = Harness()
    harness.produce("q", message("a"))
    harness.store()
    lsn, (meta, body) = next(iter(harness.held.items()))
    machine = PartitionMachine(PARTITION, EPOCH + 1, lambda _: True)
    held = [(lsn, meta, len(body)), (lsn + 1, b"\xc1", 0)]
    problems = restore(machine, held, {SETTINGS_PREFIX + "q": b"{"}, b"", 0)
    assert len(problems) == 2
    assert machine.queues.table.length("q") == 1


def test_spans_are_sorted_and_merged() -> None:
    lsns = [pack_lsn(2, 5), pack_lsn(1, 2), pack_lsn(1, 1), pack_lsn(2, 6), pack_lsn(1, 9)]
    assert proposals.unpack_spans(proposals.merge_lsn_spans((lsn, lsn) for lsn in lsns)) == (
        (1, 1, 2),
        (1, 9, 9),
        (2, 5, 6),
    )
    assert proposals.unpack_spans(proposals.merge_lsn_spans([])) == ()


def test_successor_counts_shared_attempts() -> None:
    harness = Harness()
    harness.machine.configure(100, Configure("q", b'{"max_deliveries":2}'))
    harness.produce("q", message("a"), message("b"), batch=True)
    harness.store()
    first, second = harness.take("q", 2, visibility_ms=10)
    harness.advance_ms(20)
    assert [entry.attempt for entry in harness.take("q", 1, visibility_ms=10)] == [2]
    leases = harness.machine.leases()
    assert leases is not None
    successor = harness.fail_over(leases)
    assert successor.machine.dead_letters == []
    successor.advance_ms(20)
    # The first message has used its last delivery, and the second has one left.
    assert [entry.lsn for entry in successor.machine.dead_letters] == [first.lsn]
    assert [(entry.lsn, entry.attempt) for entry in successor.take("q", 2)] == [(second.lsn, 2)]
    # The leader fails before it moves the exhausted message, so the successor moves it.
    harness.advance_ms(20)
    leases = harness.machine.leases()
    assert leases is not None
    assert [entry.lsn for entry in harness.fail_over(leases).machine.dead_letters] == [first.lsn]


def test_dead_letter_queue_name_is_always_valid() -> None:
    assert dead_letter_queue("jobs") == "jobs.dead"
    for queue in ("q" * 256, "é" * 128, "q" * 255 + "é"):
        name = dead_letter_queue(queue)
        assert len(name.encode()) <= 256
        assert name.endswith(".dead")
        assert name != dead_letter_queue("x" + queue[1:])
