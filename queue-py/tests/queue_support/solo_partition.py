"""Partition leaders with a real disk but without replication."""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest

from message_queue.core.delivery.machine import PartitionMachine
from message_queue.core.ids import parse_id, unpack_lsn
from message_queue.core.messages import (
    Ack,
    AppendRecord,
    DiskState,
    EpochRecord,
    LogEntry,
    SealRecord,
    Set,
    last_seq,
    put_entry,
)
from message_queue.core.operations import (
    Configure,
    Consume,
    ListTopics,
    Nack,
    NewMessage,
    Operation,
    Produce,
    Purge,
    Redrive,
    Response,
)
from message_queue.core.placement.ring import partition_of
from message_queue.core.replication import (
    AckDraft,
    Draft,
    PartitionState,
    RunDraft,
    SetDraft,
)
from message_queue.core.sequence_sets import Spans
from message_queue.metrics import Metrics
from message_queue.node.partition.memory_budget import MemoryBudget
from message_queue.node.partition.partition_leader import PartitionLeader
from message_queue.node.responses import error_response
from message_queue.node.topics.publishing import MatchScheduler
from message_queue.storage.log import Fsync
from message_queue.storage.recovery import read_log
from message_queue.storage.store import Store
from queue_support.lsn_sets import highest_seq
from testkit.cluster import waiting


class SoloNode:
    """A node without peers, on which a record commits as soon as it is on disk."""

    def __init__(self) -> None:
        self.store: Store
        self.leaders: dict[int, PartitionLeader] = {}
        self.match_scheduler = MatchScheduler()
        self.memory = MemoryBudget(1 << 27)
        self.disk = DiskState.HEALTHY
        self.now_ms = 1_000
        self.epoch = 65  # Arbitrary. It only has to increase with each leadership.
        self.reject: Callable[[Operation], Response | None] = lambda _: None
        """A hook with which a test can return an error instead of running an operation."""
        self.tasks: set[asyncio.Task[None]] = set()
        self.last_batch = 0
        self.uncommitted: dict[int, tuple[PartitionLeader, int]] = {}
        """The leader and the last sequence number of each batch that is being written."""

    @classmethod
    @asynccontextmanager
    async def opened(cls, directory: Path) -> AsyncIterator[SoloNode]:
        """Yield an open node. On exit, stop it and check that no background task has failed."""
        node = cls()
        await node.open(directory)
        yield node
        node.crash()
        for task in node.tasks:
            task.cancel()
        failures = await asyncio.gather(*node.tasks, return_exceptions=True)
        await node.store.close()
        assert not [f for f in failures if isinstance(f, Exception)]

    async def open(self, directory: Path) -> None:
        self.store = Store(
            directory,
            read_log(directory),
            segment_bytes=1 << 20,
            fsync=Fsync.NEVER,
            on_durable=self.on_durable,
            on_halt=pytest.fail,
            on_space_changed=lambda: None,
        )
        await self.store.open()

    async def lead(self, queue: str) -> PartitionLeader:
        """Return the leader of a queue's partition, building it the way `QueueNode` does."""
        partition = partition_of(queue)
        if partition in self.leaders:
            return self.leaders[partition]
        state = self.store.states.setdefault(partition, PartitionState(partition))
        summary = state.summary()
        epoch = self.epoch
        seal = SealRecord(partition, epoch, 1, msgspec.structs.replace(summary, sealed=epoch))
        for record in (EpochRecord(partition, epoch, 1), seal):
            state.apply(record)
            self.store.persist(0, [record])
        await self.store.flush()
        index_view = self.store.index_view(partition)
        context = state.records.context
        machine = PartitionMachine(
            partition, epoch, lambda lsn: context.has(*unpack_lsn(lsn)), index_view
        )
        settings = {k: s.value for k, s in state.records.settings.items() if s.value}
        assert not machine.restore_settings(settings, self.now_ms)
        for chunk in state.held.iter_chunks():
            part = index_view.describe_chunk(*chunk)
            assert not part.missing
            assert not machine.restore_chunk(part, self.now_ms)
        machine.restore_leases(b"", self.now_ms)
        leader = self.leaders[partition] = PartitionLeader(
            machine, self.store, self, Metrics.zero()
        )
        leader.resume(settings)
        return leader

    def crash(self) -> None:
        """End every leadership without a handover."""
        for leader in self.leaders.values():
            leader.end(clean=False)
        self.leaders.clear()
        self.uncommitted.clear()
        self.epoch += 64

    # --- The part of QueueNode that a leader uses -------------------------------------------------

    def leader(self, partition: int) -> int | None:
        return 0

    def is_cut_off(self) -> bool:
        return False

    def cluster_ms(self) -> int:
        return self.now_ms

    def blocking_disk(self, partition: int) -> DiskState | None:
        return self.disk if self.disk.is_impaired else None

    def is_busy_storing(self, partition_bytes: int) -> bool:
        return False

    def wall_ms(self) -> int:
        return 7

    def may_serve(self, partition: int) -> bool:
        return partition in self.leaders

    def schedule_ticks(self, leader: PartitionLeader, *, is_urgent: bool = True) -> None:
        pass

    def report_damage(self, partition: int, lost: Spans) -> None:
        pytest.fail(f"partition {partition} lacks {lost}")

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(coroutine)
        self.tasks.add(task)
        return task

    async def execute(self, operation: Operation) -> Response:
        rejection = self.reject(operation)
        if rejection is not None:
            return rejection
        if isinstance(operation, ListTopics):
            return Response(
                200, msgspec.json.encode({"partitions": [operation.partition], "items": []})
            )
        assert isinstance(operation, Produce | Redrive | Configure | Purge | Consume)
        response = await perform(await self.lead(operation.queue), operation)
        return response if response is not None else error_response(503, "moved")

    def flush_soon(self, leader: PartitionLeader) -> None:
        if not leader.flushing:
            leader.flushing = True
            asyncio.get_running_loop().call_soon(self.flush, leader)

    def flush(self, leader: PartitionLeader) -> None:
        """Write the leader's next batch to disk."""
        leader.flushing = False
        drafts, batched = leader.machine.take_batch(1 << 22)
        if leader.ended:
            return
        state = self.store.states[leader.partition]
        first = highest_seq(state.records.context, leader.machine.epoch) + 1
        entries = to_log_entries(drafts, first)
        if entries:
            record = AppendRecord(leader.partition, leader.machine.epoch, entries)
            removed = state.apply(record)
            self.last_batch += 1
            self.uncommitted[self.last_batch] = leader, last_seq(entries[-1])
            self.store.persist(self.last_batch, [record])
            self.store.forget(leader.partition, removed)
        leader.machine.on_proposed(batched, first if entries else 0, self.now_ms)
        leader.process_output()

    def on_durable(self, batch: int) -> None:
        """Commit the batches up to `batch`, which are now on disk."""
        for number in sorted(n for n in self.uncommitted if n <= batch):
            leader, upto = self.uncommitted.pop(number)
            if not leader.ended:
                leader.committed(upto, self.now_ms)


async def perform(leader: PartitionLeader, operation: Operation) -> Response | None:
    """Run an operation on `leader` and return its response."""
    future: asyncio.Future[Response | None] = asyncio.get_running_loop().create_future()
    leader.begin(operation, lambda response: None if future.done() else future.set_result(response))
    return await future


def to_log_entries(drafts: Sequence[Draft], seq: int) -> tuple[LogEntry, ...]:
    """Convert drafts into log entries, numbered from `seq`."""
    entries: list[LogEntry] = []
    for draft in drafts:
        match draft:
            case RunDraft(meta, bodies):
                entries.append(put_entry(seq, meta, bodies))
            case AckDraft(targets):
                entries.append(Ack(seq, targets))
            case SetDraft(key, value):
                entries.append(Set(seq, key, value))
        seq += len(draft.bodies) if isinstance(draft, RunDraft) else 1
    return tuple(entries)


until = partial(waiting.until, poll_s=0.005)


async def produce_numbered(node: SoloNode, queue: str, count: int, **fields: Any) -> list[str]:
    """Produce one batch of messages with the bodies 0 to `count - 1`, and return their IDs."""
    messages = tuple(NewMessage(b"%d" % n, b'{"n":%d}' % n, **fields) for n in range(count))
    response = await node.execute(Produce(queue, messages, batch=True))
    assert response.status == 201, response
    ids: list[str] = msgspec.json.decode(response.body)["ids"]
    return ids


async def consume(node: SoloNode, queue: str, limit: int) -> list[dict[str, Any]]:
    """Lease up to `limit` messages without waiting."""
    response = await node.execute(Consume(queue, limit, batch=True))
    messages: list[dict[str, Any]] = (
        msgspec.json.decode(response.body)["messages"] if response.body else []
    )
    return messages


async def exhaust(node: SoloNode, queue: str, count: int) -> None:
    """Turn messages into dead letters by allowing one delivery and nacking it."""
    await node.execute(Configure(queue, b'{"max_deliveries":1}'))
    leader = await node.lead(queue)
    for message in await consume(node, queue, count):
        parsed_id = parse_id(message["id"])
        assert parsed_id is not None
        response = await perform(
            leader, Nack(parsed_id.partition, parsed_id.lsn, message["receipt"])
        )
        assert response is not None
        assert response.status == 200


def queue_length(node: SoloNode, queue: str) -> int:
    leader = node.leaders.get(partition_of(queue))
    return leader.machine.queues.table.length(queue) if leader is not None else 0
