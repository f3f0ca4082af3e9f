"""Tests of `PartitionLeader` with a real disk and without replication.

They cover messages that are only on disk, dead-letter moves, redrives (moving dead letters back to
their source), and rejections when disk or memory is full. Setting `keep_bodies` to False simulates
a lack of memory, so that new messages are stored only on disk.
"""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
import pytest_asyncio

from message_queue.core.delivery.queue_table import QUEUE_BYTES
from message_queue.core.ids import parse_id
from message_queue.core.messages import DiskState
from message_queue.core.operations import (
    Configure,
    Consume,
    NewMessage,
    Operation,
    Produce,
    Purge,
    Redrive,
    Response,
    ResponseCallback,
    Settle,
)
from message_queue.core.placement.ring import partition_of
from message_queue.node.partition.memory_budget import MemoryBudget
from message_queue.node.partition.partition_leader import PartitionLeader
from message_queue.node.responses import error_response
from queue_support.solo_partition import (
    SoloNode,
    consume,
    exhaust,
    perform,
    produce_numbered,
    queue_length,
    until,
)


@pytest_asyncio.fixture
async def node(tmp_path: Path) -> AsyncIterator[SoloNode]:
    async with SoloNode.opened(tmp_path) as node:
        yield node


async def test_disk_only_messages_are_delivered_in_order_with_headers(
    node: SoloNode,
) -> None:
    (await node.lead("q")).machine.keep_bodies = node.memory.keep_bodies = False
    ids = await produce_numbered(node, "q", 700)
    queues = (await node.lead("q")).machine.queues
    assert queues.table.length("q") == 700
    assert queues.table.memory_bytes == QUEUE_BYTES
    node.memory.keep_bodies = True
    ids += await produce_numbered(node, "q", 300)
    for first in range(0, 1000, 90):
        messages = await consume(node, "q", 90)
        assert [message["id"] for message in messages] == ids[first : first + 90]
        assert all(message["headers"] == {"n": message["body"]} for message in messages)


async def test_consume_now_serves_only_messages_in_memory(
    node: SoloNode,
) -> None:
    leader = await node.lead("q")
    assert leader.consume_now(Consume("q", 5, True)) is None, "the queue is empty"
    ids = await produce_numbered(node, "q", 7)
    delivered = leader.consume_now(Consume("q", 5, True))
    assert delivered is not None
    assert [
        message["id"] for message in msgspec.json.decode(delivered.response.body)["messages"]
    ] == ids[:5]
    delivered.undo()
    redelivered = leader.consume_now(Consume("q", 7))
    assert redelivered is not None
    assert msgspec.json.decode(redelivered.response.body)["attempt"] == 1, (
        "an undone delivery does not count as an attempt"
    )
    redelivered.undo()
    leader.machine.keep_bodies = node.memory.keep_bodies = False
    ids = await produce_numbered(node, "p", 3)
    other_leader = await node.lead("p")
    other_leader.machine.keep_bodies = False
    ids += await produce_numbered(node, "p", 3)
    for _ in range(3):
        assert other_leader.consume_now(Consume("p", 6, True)) is None
    messages = await consume(node, "p", 6)
    assert [message["id"] for message in messages] == ids
    assert {message["attempt"] for message in messages} == {1}


async def test_cancel_after_delivery_releases_message(
    node: SoloNode,
) -> None:
    leader = await node.lead("q")
    responses: list[Response | None] = []
    cancel = leader.begin(Consume("q", 1, False, 10_000), responses.append)
    assert cancel is not None
    await produce_numbered(node, "q", 1)
    assert [response and response.status for response in responses] == [200]
    cancel()
    (message,) = await consume(node, "q", 1)
    assert message["attempt"] == 1
    timed_out = await perform(leader, Consume("q", 1, False, 1))
    assert timed_out is not None
    assert timed_out.status == 204
    assert not leader.machine.queues.dispatcher._queue_by_token


async def test_purge_of_disk_only_messages_survives_failover(node: SoloNode) -> None:
    await node.lead("q")
    node.leaders[partition_of("q")].machine.keep_bodies = node.memory.keep_bodies = False
    await produce_numbered(node, "q", 300)
    await produce_numbered(node, "q", 5, group_id="g")
    response = await node.execute(Purge("q"))
    assert msgspec.json.decode(response.body)["messages"] == 305
    assert queue_length(node, "q") == 0
    node.crash()
    assert (await node.lead("q")).machine.queues.table.length("q") == 0
    assert node.store.stats()["stored_records"] == 0


async def start_purge(leader: PartitionLeader, done: ResponseCallback) -> None:
    """Begin a purge, and return when it has listed the topics and taken its first slice."""
    leader.begin(Purge("q"), done)
    while not leader.machine.is_purging:  # noqa: ASYNC110 - the clock may be frozen
        await asyncio.sleep(0)


async def test_consumer_receives_message_produced_during_purge(
    node: SoloNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("message_queue.core.delivery.machine.SLICE_SIZE", 2)
    monkeypatch.setattr("message_queue.node.partition.partition_leader.PURGE_WAIT_MS", 60_000)
    await produce_numbered(node, "q", 50, group_id="g")
    await start_purge(await node.lead("q"), lambda _: None)
    late_ids = await produce_numbered(node, "q", 1)
    assert [message["id"] for message in await consume(node, "q", 1)] == late_ids


async def test_purge_timeout_restarts_with_each_slice(
    node: SoloNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A large purge runs in slices of `SLICE_SIZE` messages. Each commit restarts the timeout."""
    monkeypatch.setattr("message_queue.core.delivery.machine.SLICE_SIZE", 2)
    await produce_numbered(node, "q", 10, group_id="g")
    leader, loop = await node.lead("q"), asyncio.get_running_loop()
    responses: list[Response | None] = []
    with monkeypatch.context() as patch:
        patch.setattr(node, "flush_soon", lambda _: None)
        patch.setattr(loop, "time", lambda: 0.0)
        await start_purge(leader, responses.append)
        # The ten messages used the sequence numbers 1 to 10, so the first slice gets 11.
        leader.machine.on_proposed(leader.machine.take_batch(1 << 20)[1], 11, node.now_ms)
        patch.setattr(loop, "time", lambda: 1.0)
        leader.committed(11, node.now_ms)
        assert leader.tick(2.0, node.now_ms) == pytest.approx(0.6)  # The purge's remaining time.
        leader.tick(3.0, node.now_ms)
    await until(lambda: bool(responses))
    assert [response and response.status for response in responses] == [503]


async def test_ack_of_message_being_purged_waits_for_purge(node: SoloNode) -> None:
    leader = await node.lead("q")
    leader.machine.keep_bodies = node.memory.keep_bodies = False
    parsed_id = parse_id((await produce_numbered(node, "q", 3))[1])
    assert parsed_id is not None
    # 99 and 98 are arbitrary request tokens. `settle` returns None if the ack has to wait.
    leader.machine.purge(99, Purge("q", delete=False), node.now_ms)
    assert leader.machine.settle(98, Settle(parsed_id.partition, (parsed_id.lsn,), (None,))) is None
    node.flush(leader)
    await until(lambda: not leader.machine._proposed)
    assert queue_length(node, "q") == 0


async def test_dead_letter_stays_at_source_until_target_stores_it(node: SoloNode) -> None:
    attempts = 0

    def reject_twice(operation: Operation) -> Response | None:
        nonlocal attempts
        attempts += isinstance(operation, Produce) and operation.queue == "s.dead"
        return error_response(503, "not now") if 0 < attempts <= 2 else None

    node.reject = reject_twice
    ids = await produce_numbered(node, "s", 150)
    await exhaust(node, "s", 150)
    await until(lambda: attempts == 2)
    assert queue_length(node, "s") == 150
    await until(lambda: queue_length(node, "s") == 0)
    dead_letters = await consume(node, "s.dead", 1000)
    assert [message["source_id"] for message in dead_letters] == ids
    assert all(
        (message["source"], message["reason"]) == ("s", "max_deliveries")
        for message in dead_letters
    )
    assert [message["body"] for message in dead_letters] == list(range(150))
    assert all(message["headers"] == {"n": message["body"]} for message in dead_letters)


async def test_interrupted_dead_letter_move_resumes_without_duplicates(
    node: SoloNode,
) -> None:
    await produce_numbered(node, "s", 40)
    stored = asyncio.Event()
    real_execute = node.execute

    async def crash_after_store(operation: Operation) -> Response:
        response = await real_execute(operation)
        if isinstance(operation, Produce) and operation.queue == "s.dead" and not stored.is_set():
            stored.set()
            node.crash()  # The target has the messages, but the source has not removed them.
        return response

    node.execute = crash_after_store  # type: ignore[method-assign]
    await exhaust(node, "s", 40)
    await stored.wait()
    # The next owner resumes the move without waiting for another failed delivery.
    leader = await node.lead("s")
    await until(lambda: leader.machine.queues.table.length("s") == 0)
    dead_letters = await consume(node, "s.dead", 1000)
    assert [message["body"] for message in dead_letters] == list(range(40))


async def test_client_dedupe_id_cannot_suppress_dead_letter(node: SoloNode) -> None:
    (source_id,) = await produce_numbered(node, "s", 1)
    decoy = NewMessage(b'"decoy"', dedupe_id=f"dead/{source_id}")
    assert (await node.execute(Produce("s.dead", (decoy,)))).status == 201
    await exhaust(node, "s", 1)
    await until(lambda: queue_length(node, "s") == 0)
    assert [message["body"] for message in await consume(node, "s.dead", 9)] == ["decoy", 0]


async def test_redrive_is_exclusive_and_moves_only_dead_letters(node: SoloNode) -> None:
    await produce_numbered(node, "s", 250)
    await exhaust(node, "s", 250)
    await until(lambda: queue_length(node, "s") == 0)
    await node.execute(Produce("s.dead", (NewMessage(b'"stays"'),)))
    first, second = await asyncio.gather(
        node.execute(Redrive("s.dead", "s")), node.execute(Redrive("s.dead", "s"))
    )
    assert second.status == 409
    body = msgspec.json.decode(first.body)
    assert (first.status, body["status"], body["messages"]) == (200, "redriven", 250)
    assert sorted(message["body"] for message in await consume(node, "s", 1000)) == list(range(250))
    assert [message["body"] for message in await consume(node, "s.dead", 9)] == ["stays"]
    limited = await node.execute(Redrive("s.dead", "s", 3))
    assert msgspec.json.decode(limited.body)["messages"] == 0


async def test_interrupted_redrive_is_finished_by_next_owner(
    node: SoloNode,
) -> None:
    await produce_numbered(node, "s", 350)
    await exhaust(node, "s", 350)
    await until(lambda: queue_length(node, "s") == 0)
    real_execute, batches_sent = node.execute, 0

    async def crash_on_second_batch(operation: Operation) -> Response:
        nonlocal batches_sent
        response = await real_execute(operation)
        if isinstance(operation, Produce) and operation.queue == "s":
            batches_sent += 1
            if batches_sent == 2:
                node.crash()
        return response

    node.execute = crash_on_second_batch  # type: ignore[method-assign]
    await node.execute(Redrive("s.dead", "s"))
    leader = await node.lead("s.dead")
    assert leader.mover.redriving == {"s.dead"}
    await until(lambda: not leader.mover.redriving)
    await node.lead("s")
    assert sorted(message["body"] for message in await consume(node, "s", 1000)) == list(range(350))
    assert leader.machine.queues.table.length("s.dead") == 0


async def test_dead_letter_move_retries_failed_progress_write(
    node: SoloNode,
) -> None:
    """A note is a durable record that lets the next leader resume a dead-letter move."""
    await produce_numbered(node, "s", 2)
    leader = await node.lead("s")
    real_store_note, calls = leader.store_note, 0

    async def fail_once(key: str, value: bytes) -> bool:
        nonlocal calls
        calls += 1
        return calls > 1 and await real_store_note(key, value)

    leader.store_note = fail_once  # type: ignore[method-assign]  # no quorum for a moment
    await exhaust(node, "s", 2)
    await until(lambda: (queue_length(node, "s.dead"), queue_length(node, "s")) == (2, 0))


async def test_full_dead_letter_queue_does_not_block_other_queues(node: SoloNode) -> None:
    other_queue = next(
        name for n in range(999) if partition_of(name := f"o{n}") == partition_of("s")
    )
    node.reject = lambda op: (
        error_response(429, "Queue is full", 1)
        if isinstance(op, Produce) and op.queue == "s.dead"
        else None
    )
    await produce_numbered(node, "s", 3)
    await produce_numbered(node, other_queue, 3)
    await exhaust(node, "s", 3)
    await exhaust(node, other_queue, 3)
    await until(lambda: queue_length(node, f"{other_queue}.dead") == 3)
    assert queue_length(node, "s") == 3
    # Unsetting the `dead_letter` setting makes the messages deliverable again.
    await node.execute(Configure("s", b'{"dead_letter":null}'))
    messages: list[dict[str, Any]] = []
    async with asyncio.timeout(20):
        while len(messages) < 3:
            messages += await consume(node, "s", 9)
            await asyncio.sleep(0.01)
    assert [message["body"] for message in messages] == [0, 1, 2]
    node.crash()
    await node.lead("s")
    assert queue_length(node, "s") == 3
    assert len(await consume(node, "s", 9)) == 3, "the note has been cleared"


@pytest.mark.parametrize(
    ("disk", "status"),
    [(DiskState.FULL, 507), (DiskState.FAILING, 503), (DiskState.HEALTHY, 429)],
)
async def test_full_node_rejects_produces_but_accepts_acks(
    node: SoloNode, disk: DiskState, status: int
) -> None:
    """With a healthy disk, the memory is full instead."""
    await produce_numbered(node, "q", 3)
    idempotent = Produce("q", (NewMessage(b"1", dedupe_id="k"),))
    assert (await node.execute(idempotent)).status == 201
    node.disk = disk
    node.memory.used = 2 * node.memory.limit if disk is DiskState.HEALTHY else 0
    response = await node.execute(Produce("q", (NewMessage(b"1"),)))
    assert response.status == status
    assert response.retry_after_s
    assert (await node.execute(idempotent)).status == 200, (
        "a duplicate is confirmed even when the node is full"
    )
    messages = await consume(node, "q", 9)
    assert len(messages) == 4
    leader = await node.lead("q")
    for message in messages:
        parsed_id = parse_id(message["id"])
        assert parsed_id is not None
        acked = await perform(leader, Settle(parsed_id.partition, (parsed_id.lsn,), (None,)))
        assert acked is not None
    assert queue_length(node, "q") == 0


async def test_retention_expires_disk_only_messages(node: SoloNode) -> None:
    leader = await node.lead("q")
    leader.machine.keep_bodies = node.memory.keep_bodies = False
    await node.execute(Configure("q", b'{"retention_ms":5000}'))
    await produce_numbered(node, "q", 600)
    node.now_ms += 4_000
    await produce_numbered(node, "q", 10)
    node.now_ms += 1_500
    while leader.machine.is_due(node.now_ms):
        leader.machine.tick(node.now_ms)
        leader.process_output()
    await until(lambda: queue_length(node, "q") == 10)
    assert len(await consume(node, "q", 100)) == 10


def test_only_unevictable_state_counts_toward_memory_limit() -> None:
    memory = MemoryBudget(1 << 20)
    memory.update(message_bytes=2 << 20, index_bytes=100 << 20)
    assert not memory.keep_bodies
    assert memory.used < memory.limit, "a small body limit must not limit the number of messages"
    memory.update(message_bytes=200 << 20, index_bytes=100 << 20)
    assert memory.used > memory.limit
    memory.update(message_bytes=0, index_bytes=100 << 20)
    assert memory.keep_bodies
    assert memory.used < memory.limit
