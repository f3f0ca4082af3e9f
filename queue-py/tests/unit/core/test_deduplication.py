"""Tests for deduplication: a repeated produce stores nothing and returns the original ID.

Each operation has an integer token, under which the harness returns its response.
"""

import pytest

from message_queue.core.delivery.dedupe import is_all_duplicates
from message_queue.core.delivery.machine import PartitionMachine
from message_queue.core.delivery.message import DEDUPE_WINDOW_MS
from message_queue.core.ids import pack_lsn
from message_queue.core.operations import Configure, NewMessage, Produce, Purge, Response
from message_queue.core.replication import AckDraft, RunDraft
from message_queue.node.responses import render_optional

EPOCH = 130
NOW_MS = 1_000
WALL_MS = 1_700_000_000_000


class Harness:
    """A delivery machine whose batches commit only when the test calls `store`."""

    def __init__(self) -> None:
        self.last_seq = 0
        self.machine = PartitionMachine(5, EPOCH, lambda lsn: lsn <= pack_lsn(EPOCH, self.last_seq))
        self.acked_puts = 0

    def produce(self, token: int, *dedupe_ids: str | None, batch: bool = False) -> Response | None:
        messages = tuple(NewMessage(b"1", dedupe_id=dedupe_id) for dedupe_id in dedupe_ids)
        op = Produce("q", messages, batch or len(dedupe_ids) > 1)
        return render_optional(self.machine.produce(token, op, NOW_MS, WALL_MS))

    def propose(self) -> None:
        drafts, batched = self.machine.take_batch(1 << 20)
        first = self.last_seq + 1 if drafts else 0
        for draft in drafts:
            self.last_seq += len(draft.bodies) if isinstance(draft, RunDraft) else 1
            if isinstance(draft, AckDraft):
                self.acked_puts += sum(last - low + 1 for _, low, last in draft.targets)
        self.machine.on_proposed(batched, first, NOW_MS)

    def store(self) -> dict[int, Response | None]:
        """Propose and commit one batch, and return the responses by token."""
        self.propose()
        self.machine.on_committed(self.last_seq, NOW_MS)
        finished, self.machine.finished = self.machine.finished, []
        return {token: render_optional(result) for token, result in finished}


def status(response: Response | None) -> int:
    assert response is not None
    return response.status


def set_max_length(harness: Harness, limit: int) -> None:
    harness.machine.configure(90, Configure("q", b'{"max_length":%d}' % limit))
    harness.store()


def test_full_queue_returns_original_id_for_duplicate() -> None:
    harness = Harness()
    set_max_length(harness, 1)
    harness.produce(1, "k")
    first = harness.store()[1]
    assert status(harness.produce(2, None)) == 429
    assert status(harness.produce(3, "other")) == 429
    assert harness.produce(4, "k") is None
    retry = harness.store()[4]
    assert (status(first), status(retry)) == (201, 200)
    assert first is not None
    assert retry is not None
    assert first.body[:-1] in retry.body
    # This also holds while the original is still being stored.
    harness = Harness()
    set_max_length(harness, 1)
    assert harness.produce(1, "k") is harness.produce(2, "k") is None
    responses = harness.store()
    assert (status(responses[1]), status(responses[2])) == (201, 200)


def test_duplicates_do_not_count_toward_max_length() -> None:
    harness = Harness()
    set_max_length(harness, 2)
    harness.produce(1, "a")
    harness.store()
    assert status(harness.produce(2, "a", "b", "c")) == 429
    assert harness.produce(3, "a", "b", "b") is None
    assert status(harness.store()[3]) == 201
    assert status(harness.produce(4, "a", "b", None)) == 429


def test_is_all_duplicates() -> None:
    harness = Harness()
    op = Produce("q", (NewMessage(b"1", dedupe_id="k"),))
    assert not is_all_duplicates(op, harness.machine.dedupe_window, NOW_MS)
    harness.produce(1, "k")
    assert is_all_duplicates(op, harness.machine.dedupe_window, NOW_MS)
    assert not is_all_duplicates(
        Produce("q", (*op.messages, NewMessage(b"2"))), harness.machine.dedupe_window, NOW_MS
    )
    assert not is_all_duplicates(
        Produce("other", op.messages), harness.machine.dedupe_window, NOW_MS
    )


@pytest.mark.parametrize("delete", [False, True])
def test_purge_keeps_generated_dedupe_ids(delete: bool) -> None:
    harness = Harness()
    for token, dedupe_id in enumerate(("~~generated", "chosen")):
        harness.produce(token, dedupe_id)
        harness.store()
    harness.machine.purge(2, Purge("q", delete=delete), NOW_MS)
    harness.store()
    harness.produce(3, "~~generated")
    harness.produce(4, "chosen")
    responses = harness.store()
    assert [status(responses[token]) for token in (3, 4)] == [200, 201]


def test_purge_keeps_dedupe_ids_of_uncommitted_messages() -> None:
    harness = Harness()
    harness.produce(1, "early")
    harness.store()
    harness.produce(2, "proposed")
    harness.propose()
    harness.produce(3, "batched")
    harness.machine.purge(4, Purge("q", delete=False), NOW_MS)
    responses = harness.store()
    assert [status(responses[token]) for token in (2, 3, 4)] == [201, 201, 200]
    assert harness.acked_puts == 2, "only the first message and its dedupe mark are removed"
    assert harness.machine.queues.table.length("q") == 2
    for token, dedupe_id in ((5, "proposed"), (6, "batched"), (7, "early")):
        harness.produce(token, dedupe_id)
    responses = harness.store()
    assert [status(responses[token]) for token in (5, 6, 7)] == [200, 200, 201]


def test_time_jump_does_not_shorten_dedupe_window() -> None:
    harness = Harness()
    harness.produce(1, "k")
    harness.store()
    jump_ms = 10 * DEDUPE_WINDOW_MS
    harness.machine.postpone(jump_ms)
    retry = Produce("q", (NewMessage(b"1", dedupe_id="k"),))
    assert is_all_duplicates(
        retry, harness.machine.dedupe_window, NOW_MS + jump_ms + DEDUPE_WINDOW_MS - 1
    )
    assert not is_all_duplicates(
        retry, harness.machine.dedupe_window, NOW_MS + jump_ms + DEDUPE_WINDOW_MS
    )
