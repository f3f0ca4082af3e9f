"""Tests of `PartitionLeader` with a real disk and without replication.

They cover messages that are only on disk, dead-letter moves, redrives, and rejections when disk or
memory is full.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
import pytest_asyncio

from message_queue.core.delivery.queue_table import QUEUE_BYTES
from message_queue.core.ids import parse_id
from message_queue.core.operations import (
    Configure,
    Consume,
    NewMessage,
    Operation,
    Produce,
    Purge,
    Redrive,
    Response,
    Settle,
    error_response,
)
from message_queue.core.placement.ring import partition_of
from message_queue.node.memory_budget import MemoryBudget
from message_queue.storage.log import WriteBlockReason
from queue_support.solo_partition import SoloNode, consume, exhaust, fill, length, perform, until


@pytest_asyncio.fixture
async def node(tmp_path: Path) -> AsyncIterator[SoloNode]:
    async with SoloNode.opened(tmp_path) as node:
        yield node


async def test_messages_without_memory_are_delivered_in_order_with_their_headers(
    node: SoloNode,
) -> None:
    (await node.leader("q")).machine.keep_bodies = node.memory.keep_bodies = False
    ids = await fill(node, "q", 700)
    queues = (await node.leader("q")).machine.queues
    assert queues.length("q") == 700
    assert queues.memory_bytes == QUEUE_BYTES
    node.memory.keep_bodies = True
    ids += await fill(node, "q", 300)
    for first in range(0, 1000, 90):
        got = await consume(node, "q", 90)
        assert [m["id"] for m in got] == ids[first : first + 90]
        assert all(m["headers"] == {"n": m["body"]} for m in got)


async def test_what_is_ready_is_leased_at_once_and_what_lies_on_disk_is_left_to_those_who_wait(
    node: SoloNode,
) -> None:
    leader = await node.leader("q")
    assert leader.consume_now(Consume("q", 5, True)) is None, "the queue is empty"
    ids = await fill(node, "q", 7)
    delivered = leader.consume_now(Consume("q", 5, True))
    assert delivered is not None
    assert [m["id"] for m in msgspec.json.decode(delivered.response.body)["messages"]] == ids[:5]
    delivered.undo()
    again = leader.consume_now(Consume("q", 7))
    assert again is not None
    assert msgspec.json.decode(again.response.body)["attempt"] == 1, (
        "an undone delivery does not count as an attempt"
    )
    again.undo()
    leader.machine.keep_bodies = node.memory.keep_bodies = False
    ids = await fill(node, "p", 3)
    other = await node.leader("p")
    other.machine.keep_bodies = False
    ids += await fill(node, "p", 3)
    for _ in range(3):
        assert other.consume_now(Consume("p", 6, True)) is None
    got = await consume(node, "p", 6)
    assert [m["id"] for m in got] == ids
    assert {m["attempt"] for m in got} == {1}


async def test_who_stops_waiting_in_the_moment_of_the_grant_leaves_nothing_leased(
    node: SoloNode,
) -> None:
    leader = await node.leader("q")
    answers: list[Response | None] = []
    cancel = leader.begin(Consume("q", 1, False, 10_000), answers.append)
    assert cancel is not None
    await fill(node, "q", 1)
    assert [answer and answer.status for answer in answers] == [200]
    cancel()
    (message,) = await consume(node, "q", 1)
    assert message["attempt"] == 1
    timed = await perform(leader, Consume("q", 1, False, 1))
    assert timed is not None
    assert timed.status == 204
    assert not leader.machine.queues.waiting()


async def test_a_purge_ends_what_lies_only_on_disk_for_the_next_owner_too(node: SoloNode) -> None:
    await node.leader("q")
    node.leaders[partition_of("q")].machine.keep_bodies = node.memory.keep_bodies = False
    await fill(node, "q", 300)
    await fill(node, "q", 5, group_id="g")
    answer = await node.execute(Purge("q"))
    assert msgspec.json.decode(answer.body)["messages"] == 305
    assert length(node, "q") == 0
    node.crash()
    assert (await node.leader("q")).machine.queues.length("q") == 0
    assert node.store.stats()["stored_records"] == 0


async def test_a_consumer_gets_what_lies_behind_a_purge_under_way(
    node: SoloNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("message_queue.core.delivery.machine.SLICE_SIZE", 2)
    monkeypatch.setattr("message_queue.node.partition_leader.PURGE_WAIT_MS", 60_000)
    await fill(node, "q", 50, group_id="g")
    (await node.leader("q")).begin(Purge("q"), lambda _: None)
    late = await fill(node, "q", 1)
    assert [message["id"] for message in await consume(node, "q", 1)] == late


async def test_a_purge_is_overdue_only_when_its_last_slice_is(
    node: SoloNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("message_queue.core.delivery.machine.SLICE_SIZE", 2)
    await fill(node, "q", 10, group_id="g")
    leader, loop = await node.leader("q"), asyncio.get_running_loop()
    answers: list[Response | None] = []
    with monkeypatch.context() as patch:
        patch.setattr(node, "flush_soon", lambda _: None)
        patch.setattr(loop, "time", lambda: 0.0)
        leader.begin(Purge("q"), answers.append)
        leader.machine.proposed(leader.machine.take_batch(1 << 20)[1], 11, node.now_ms)
        patch.setattr(loop, "time", lambda: 1.0)
        leader.committed(11, node.now_ms)
        leader.tick(2.0, node.now_ms)
        assert answers == []
        leader.tick(3.0, node.now_ms)
    assert [answer and answer.status for answer in answers] == [503]


async def test_an_ack_of_what_is_being_purged_waits_for_the_purge(node: SoloNode) -> None:
    leader = await node.leader("q")
    leader.machine.keep_bodies = node.memory.keep_bodies = False
    name = parse_id((await fill(node, "q", 3))[1])
    assert name is not None
    leader.machine.purge(99, Purge("q", delete=False), node.now_ms)
    assert leader.machine.settle(98, Settle(name.partition, (name.lsn,), (None,))) is None
    node.flush(leader)
    await until(lambda: not leader.machine.in_flight)
    assert length(node, "q") == 0


async def test_a_letter_stays_at_its_source_until_its_target_has_it(node: SoloNode) -> None:
    refused = 0

    def refuse_some(operation: Operation) -> Response | None:
        nonlocal refused
        refused += isinstance(operation, Produce) and operation.queue == "s.dead"
        return error_response(503, "not now") if 0 < refused <= 2 else None

    node.refuse = refuse_some
    ids = await fill(node, "s", 150)
    await exhaust(node, "s", 150)
    await until(lambda: refused == 2)
    assert length(node, "s") == 150
    await until(lambda: length(node, "s") == 0)
    letters = await consume(node, "s.dead", 1000)
    assert [m["source_id"] for m in letters] == ids
    assert all((m["source"], m["reason"]) == ("s", "max_deliveries") for m in letters)
    assert [m["body"] for m in letters] == list(range(150))
    assert all(m["headers"] == {"n": m["body"]} for m in letters)


async def test_a_move_cut_short_by_a_failover_is_taken_up_and_leaves_one_copy(
    node: SoloNode,
) -> None:
    await fill(node, "s", 40)
    stored = asyncio.Event()
    begun = node.execute

    async def cut(operation: Operation) -> Response:
        answer = await begun(operation)
        if isinstance(operation, Produce) and operation.queue == "s.dead" and not stored.is_set():
            stored.set()
            node.crash()  # The target has the messages, but the source has not removed them.
        return answer

    node.execute = cut  # type: ignore[method-assign]
    await exhaust(node, "s", 40)
    await stored.wait()
    # The next owner resumes the move without waiting for another failed delivery.
    leader = await node.leader("s")
    await until(lambda: leader.machine.queues.length("s") == 0)
    letters = await consume(node, "s.dead", 1000)
    assert [m["body"] for m in letters] == list(range(40))


async def test_a_clients_dedupe_id_does_not_swallow_a_letter(node: SoloNode) -> None:
    (source_id,) = await fill(node, "s", 1)
    decoy = NewMessage(b'"decoy"', dedupe_id=f"dead/{source_id}")
    assert (await node.execute(Produce("s.dead", (decoy,)))).status == 201
    await exhaust(node, "s", 1)
    await until(lambda: length(node, "s") == 0)
    assert [m["body"] for m in await consume(node, "s.dead", 9)] == ["decoy", 0]


async def test_one_redrive_at_a_time_all_letters_and_nothing_else(node: SoloNode) -> None:
    await fill(node, "s", 250)
    await exhaust(node, "s", 250)
    await until(lambda: length(node, "s") == 0)
    await node.execute(Produce("s.dead", (NewMessage(b'"stays"'),)))
    first, second = await asyncio.gather(
        node.execute(Redrive("s.dead", "s")), node.execute(Redrive("s.dead", "s"))
    )
    assert second.status == 409
    body = msgspec.json.decode(first.body)
    assert (first.status, body["status"], body["messages"]) == (200, "redriven", 250)
    assert sorted(m["body"] for m in await consume(node, "s", 1000)) == list(range(250))
    assert [m["body"] for m in await consume(node, "s.dead", 9)] == ["stays"]
    some = await node.execute(Redrive("s.dead", "s", 3))
    assert msgspec.json.decode(some.body)["messages"] == 0


async def test_a_redrive_cut_short_by_a_failover_is_finished_by_the_next_owner(
    node: SoloNode,
) -> None:
    await fill(node, "s", 350)
    await exhaust(node, "s", 350)
    await until(lambda: length(node, "s") == 0)
    begun, sent = node.execute, 0

    async def cut(operation: Operation) -> Response:
        nonlocal sent
        answer = await begun(operation)
        if isinstance(operation, Produce) and operation.queue == "s":
            sent += 1
            if sent == 2:
                node.crash()
        return answer

    node.execute = cut  # type: ignore[method-assign]
    await node.execute(Redrive("s.dead", "s"))
    leader = await node.leader("s.dead")
    assert leader.mover.redriving == {"s.dead"}
    await until(lambda: not leader.mover.redriving)
    await node.leader("s")
    assert sorted(m["body"] for m in await consume(node, "s", 1000)) == list(range(350))
    assert leader.machine.queues.length("s.dead") == 0


async def test_letters_whose_note_could_not_be_kept_at_once_are_moved_all_the_same(
    node: SoloNode,
) -> None:
    await fill(node, "s", 2)
    leader = await node.leader("s")
    keeps, failed = leader.store_note, 0

    async def fails_once(key: str, value: bytes) -> bool:
        nonlocal failed
        failed += 1
        return failed > 1 and await keeps(key, value)

    leader.store_note = fails_once  # type: ignore[method-assign]  # no quorum for a moment
    await exhaust(node, "s", 2)
    await until(lambda: (length(node, "s.dead"), length(node, "s")) == (2, 0))


async def test_a_full_dead_letter_queue_keeps_no_other_queue_waiting(node: SoloNode) -> None:
    other = next(name for n in range(999) if partition_of(name := f"o{n}") == partition_of("s"))
    node.refuse = lambda op: (
        error_response(429, "Queue is full", 1)
        if isinstance(op, Produce) and op.queue == "s.dead"
        else None
    )
    await fill(node, "s", 3)
    await fill(node, other, 3)
    await exhaust(node, "s", 3)
    await exhaust(node, other, 3)
    await until(lambda: length(node, f"{other}.dead") == 3)
    assert length(node, "s") == 3
    # Removing the dead-letter queue makes the messages deliverable again.
    await node.execute(Configure("s", b'{"dead_letter":null}'))
    got: list[dict[str, Any]] = []
    async with asyncio.timeout(20):
        while len(got) < 3:
            got += await consume(node, "s", 9)
            await asyncio.sleep(0.01)
    assert [m["body"] for m in got] == [0, 1, 2]
    node.crash()
    await node.leader("s")
    assert length(node, "s") == 3
    assert len(await consume(node, "s", 9)) == 3, "the note has been cleared"


@pytest.mark.parametrize(
    ("trouble", "status"),
    [(WriteBlockReason.FULL, 507), (WriteBlockReason.FAILING, 503), (None, 429)],
)
async def test_without_room_messages_are_refused_and_acks_are_taken(
    node: SoloNode, trouble: WriteBlockReason | None, status: int
) -> None:
    await fill(node, "q", 3)
    once = Produce("q", (NewMessage(b"1", dedupe_id="k"),))
    assert (await node.execute(once)).status == 201
    node.store.log.block_reason = trouble
    node.memory.full = trouble is None
    answer = await node.execute(Produce("q", (NewMessage(b"1"),)))
    assert answer.status == status
    assert answer.retry_after_s
    assert (await node.execute(once)).status == 200, (
        "a duplicate is confirmed even when the node is full"
    )
    got = await consume(node, "q", 9)
    assert len(got) == 4
    leader = await node.leader("q")
    for message in got:
        name = parse_id(message["id"])
        assert name is not None
        acked = await perform(leader, Settle(name.partition, (name.lsn,), (None,)))
        assert acked is not None
    assert length(node, "q") == 0


async def test_retention_ends_messages_that_lie_only_on_disk(node: SoloNode) -> None:
    leader = await node.leader("q")
    leader.machine.keep_bodies = node.memory.keep_bodies = False
    await node.execute(Configure("q", b'{"retention_ms":5000}'))
    await fill(node, "q", 600)
    node.now_ms += 4_000
    await fill(node, "q", 10)
    node.now_ms += 1_500
    while leader.machine.is_due(node.now_ms):
        leader.machine.tick(node.now_ms)
        leader.process_output()
    await until(lambda: length(node, "q") == 10)
    assert len(await consume(node, "q", 100)) == 10


def test_memory_is_full_only_of_what_cannot_leave_it() -> None:
    memory = MemoryBudget(1 << 20)
    memory.update(message_bytes=2 << 20, index_bytes=100 << 20)
    assert not memory.keep_bodies
    assert not memory.full, "a small body limit must not limit the number of messages"
    memory.update(message_bytes=200 << 20, index_bytes=100 << 20)
    assert memory.full
    memory.update(message_bytes=0, index_bytes=100 << 20)
    assert memory.keep_bodies
    assert not memory.full
