"""Tests for deduplication: a repeated produce stores nothing and returns the original ID."""

from __future__ import annotations

from message_queue.core.delivery.dedupe import is_all_duplicates
from message_queue.core.delivery.machine import PartitionMachine
from message_queue.core.delivery.message import DEDUPE_WINDOW_MS
from message_queue.core.ids import pack_lsn
from message_queue.core.operations import Configure, NewMessage, Produce, Purge, Response
from message_queue.core.replication import AckDraft, RunDraft

EPOCH = 130
NOW = 1_000
WALL = 1_700_000_000_000


class Bench:
    """A delivery machine whose batches commit only when the test calls `store`."""

    def __init__(self) -> None:
        self.issued = 0
        self.machine = PartitionMachine(5, EPOCH, lambda lsn: lsn <= pack_lsn(EPOCH, self.issued))
        self.acked = 0

    def produce(self, token: int, *ids: str | None, batch: bool = False) -> Response | None:
        messages = tuple(NewMessage(b"1", dedupe_id=name) for name in ids)
        op = Produce("q", messages, batch or len(ids) > 1)
        return self.machine.produce(token, op, NOW, WALL)

    def propose(self) -> None:
        drafts, batched = self.machine.take_batch(1 << 20)
        first = self.issued + 1 if drafts else 0
        for draft in drafts:
            self.issued += len(draft.bodies) if isinstance(draft, RunDraft) else 1
            if isinstance(draft, AckDraft):
                self.acked += sum(last - low + 1 for _, low, last in draft.targets)
        self.machine.proposed(batched, first, NOW)

    def store(self) -> dict[int, Response | None]:
        self.propose()
        self.machine.committed(self.issued, NOW)
        finished, self.machine.finished = self.machine.finished, []
        return dict(finished)


def status(answer: Response | None) -> int:
    assert answer is not None
    return answer.status


def full(bench: Bench, most: int) -> None:
    bench.machine.configure(90, Configure("q", b'{"max_length":%d}' % most))
    bench.store()


def test_a_full_queue_answers_a_repetition_with_the_first_id() -> None:
    bench = Bench()
    full(bench, 1)
    bench.produce(1, "k")
    first = bench.store()[1]
    assert status(bench.produce(2, None)) == 429
    assert status(bench.produce(3, "other")) == 429
    assert bench.produce(4, "k") is None
    again = bench.store()[4]
    assert (status(first), status(again)) == (201, 200)
    assert first is not None
    assert again is not None
    assert first.body[:-1] in again.body
    # This also holds while the original is still being stored.
    bench = Bench()
    full(bench, 1)
    assert bench.produce(1, "k") is bench.produce(2, "k") is None
    answers = bench.store()
    assert (status(answers[1]), status(answers[2])) == (201, 200)


def test_only_what_is_new_in_a_batch_needs_room() -> None:
    bench = Bench()
    full(bench, 2)
    bench.produce(1, "a")
    bench.store()
    assert status(bench.produce(2, "a", "b", "c")) == 429
    assert bench.produce(3, "a", "b", "b") is None
    assert status(bench.store()[3]) == 201
    assert status(bench.produce(4, "a", "b", None)) == 429


def test_what_repeats_is_known_without_storing() -> None:
    bench = Bench()
    op = Produce("q", (NewMessage(b"1", dedupe_id="k"),))
    assert not is_all_duplicates(op, bench.machine.window, NOW)
    bench.produce(1, "k")
    assert is_all_duplicates(op, bench.machine.window, NOW)
    assert not is_all_duplicates(
        Produce("q", (*op.messages, NewMessage(b"2"))), bench.machine.window, NOW
    )
    assert not is_all_duplicates(Produce("other", op.messages), bench.machine.window, NOW)


def test_a_purge_leaves_the_dedupe_id_of_a_message_that_it_did_not_reach() -> None:
    bench = Bench()
    bench.produce(1, "early")
    bench.store()
    bench.produce(2, "proposed")
    bench.propose()
    bench.produce(3, "batched")
    bench.machine.purge(4, Purge("q", delete=False), NOW)
    answers = bench.store()
    assert [status(answers[token]) for token in (2, 3, 4)] == [201, 201, 200]
    assert bench.acked == 2, "the first message and its mark"
    assert bench.machine.queues.length("q") == 2
    for token, name in ((5, "proposed"), (6, "batched"), (7, "early")):
        bench.produce(token, name)
    answers = bench.store()
    assert [status(answers[token]) for token in (5, 6, 7)] == [200, 200, 201]


def test_a_jump_of_cluster_time_takes_nothing_from_the_window() -> None:
    bench = Bench()
    bench.produce(1, "k")
    bench.store()
    jump_ms = 10 * DEDUPE_WINDOW_MS
    bench.machine.postpone(jump_ms)
    again = Produce("q", (NewMessage(b"1", dedupe_id="k"),))
    assert is_all_duplicates(again, bench.machine.window, NOW + jump_ms + DEDUPE_WINDOW_MS - 1)
    assert not is_all_duplicates(again, bench.machine.window, NOW + jump_ms + DEDUPE_WINDOW_MS)
