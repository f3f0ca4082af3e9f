"""Tests of leadership that changes faster than the node can restore a partition.

After an election, the node restores the partition's messages from its log and builds a
`PartitionLeader`. An epoch is the period in which one node leads the partition. The tests drive a
fake replication core by hand. The disk is real.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import msgspec
import pytest
import pytest_asyncio

from message_queue.core.delivery.message import MessageMeta, encode_meta
from message_queue.core.messages import (
    Ack,
    AppendRecord,
    EpochRecord,
    LogRecord,
    SealRecord,
    last_seq,
    put_entry,
)
from message_queue.core.operations import Consume, NewMessage, Produce, Response
from message_queue.core.placement.ring import partition_of
from message_queue.core.replication import (
    Committed,
    Draft,
    Effects,
    LeadershipAcquired,
    LeadershipLost,
    PartitionState,
)
from message_queue.node import node as node_module
from message_queue.node.node import QueueNode
from message_queue.node.partition.partition_leader import PartitionLeader
from queue_support.isolated_node import isolated_node
from queue_support.lsn_sets import highest_seq
from queue_support.solo_partition import perform, to_log_entries

QUEUE = "jobs"
PARTITION = partition_of(QUEUE)
EARLIER_EPOCH, FIRST_EPOCH, SECOND_EPOCH = 1025, 2048, 3072
"""An epoch of another node, and two epochs of this node, which has position 0."""


class FakeReplicator:
    """A replication core whose elections the test controls."""

    def __init__(self, node: QueueNode) -> None:
        self.node = node
        self.epochs: dict[int, int] = {}
        self.proposed: list[int] = []
        """The last sequence number of each proposed batch."""

    def append(self, *records: LogRecord) -> None:
        state = self.state(PARTITION)
        for record in records:
            state.apply(record)
        self.node.store.persist(0, list(records))

    def seal(self, epoch: int) -> None:
        """Append the records with which the leader of `epoch` closes all earlier epochs."""
        summary = msgspec.structs.replace(self.state(PARTITION).summary(), sealed=epoch)
        self.append(EpochRecord(PARTITION, epoch, 1), SealRecord(PARTITION, epoch, 1, summary))

    def elect(self, epoch: int) -> Effects:
        """Make this node the leader, and return the effects for the node to apply."""
        self.seal(epoch)
        self.epochs[PARTITION] = epoch
        return Effects(acquired=[LeadershipAcquired(PARTITION, epoch, b"")])

    def depose(self) -> Effects:
        """End this node's leadership, and return the effects for the node to apply."""
        return Effects(lost=[LeadershipLost(PARTITION, self.epochs.pop(PARTITION), clean=False)])

    # --- The Replicator interface -----------------------------------------------------------------

    def state(self, partition: int) -> PartitionState:
        return self.node.store.states.setdefault(partition, PartitionState(partition))

    def leader(self, partition: int) -> int | None:
        return 0 if partition in self.epochs else None

    def blocking_disk(self, partition: int) -> None:
        return None

    def may_serve(self, partition: int, _: int) -> bool:
        return partition in self.epochs

    def cluster_ms(self, now_ms: int) -> int:
        return now_ms

    def propose_all(
        self, batches: list[tuple[int, tuple[Draft, ...]]], _: int
    ) -> tuple[list[int], Effects]:
        [(partition, drafts)] = batches
        epoch = self.epochs[partition]
        first = highest_seq(self.state(partition).records.context, epoch) + 1
        entries = to_log_entries(drafts, first)
        self.append(AppendRecord(partition, epoch, entries))
        self.proposed.append(last_seq(entries[-1]))
        return [first], Effects()


class FakeTransport:
    """A peer transport that sends nothing."""

    batching = staticmethod(nullcontext)


@pytest_asyncio.fixture
async def node(tmp_path: Path) -> AsyncIterator[QueueNode]:
    async with isolated_node(tmp_path) as node:
        node.store.start()
        node.replicator = FakeReplicator(node)  # type: ignore[assignment]  # partial fake
        node.links = FakeTransport()  # type: ignore[assignment]
        yield node
        for leader in node.leaders.values():
            leader.end(clean=False)
    assert not node.halted.done()


@pytest.fixture
def built_epochs(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The epoch of each `PartitionLeader` that the node creates."""
    epochs: list[int] = []

    class RecordingLeader(PartitionLeader):
        def __init__(self, machine: Any, *args: Any) -> None:
            epochs.append(machine.epoch)
            super().__init__(machine, *args)

    monkeypatch.setattr(node_module, "PartitionLeader", RecordingLeader)
    return epochs


def get_replicator(node: QueueNode) -> FakeReplicator:
    assert isinstance(node.replicator, FakeReplicator)
    return node.replicator


async def wait_for_tasks(node: QueueNode) -> None:
    """Wait until all background tasks of the node have finished."""
    async with asyncio.timeout(20):
        while node.tasks.running:
            await asyncio.gather(*node.tasks.running)


def add_earlier_messages(node: QueueNode, chunks: int) -> AppendRecord:
    """Add messages from an earlier epoch, enough for `chunks` restore steps.

    Return their record, which is not on disk yet.
    """
    meta = encode_meta(MessageMeta(QUEUE, 0, 7))
    run = put_entry(1, meta, [b"0"] * (1024 * chunks - 1))
    get_replicator(node).seal(EARLIER_EPOCH)
    record = AppendRecord(PARTITION, EARLIER_EPOCH, (run,))
    get_replicator(node).state(PARTITION).apply(record)
    return record


@pytest.mark.parametrize("chunks", [0, 3])
@pytest.mark.parametrize("iterations", [0, 1, 2])
async def test_leadership_lost_during_restore_builds_no_leader(
    node: QueueNode, built_epochs: list[int], chunks: int, iterations: int
) -> None:
    if chunks:
        node.store.persist(0, [add_earlier_messages(node, chunks)])
        await node.store.flush()
    elif iterations:
        return  # An empty partition is restored in a single iteration.
    node.apply(get_replicator(node).elect(FIRST_EPOCH))
    for _ in range(iterations):
        await asyncio.sleep(0)
    node.apply(get_replicator(node).depose())
    await wait_for_tasks(node)
    assert (built_epochs, node.leaders) == ([], {})


@pytest.mark.parametrize("chunks", [0, 3])
async def test_reelection_during_restore_builds_only_new_leader(
    node: QueueNode, built_epochs: list[int], chunks: int
) -> None:
    if chunks:
        node.store.persist(0, [add_earlier_messages(node, chunks)])
        await node.store.flush()
    node.apply(get_replicator(node).elect(FIRST_EPOCH))
    if chunks:
        await asyncio.sleep(0)
    node.apply(get_replicator(node).depose())
    node.apply(get_replicator(node).elect(SECOND_EPOCH))
    await wait_for_tasks(node)
    assert built_epochs == [SECOND_EPOCH]
    assert node.leaders[PARTITION].machine.epoch == SECOND_EPOCH


async def test_slow_restore_does_not_replace_its_successor(
    node: QueueNode, built_epochs: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first restore waits a long time for records that are not on the local disk yet."""
    unwritten = add_earlier_messages(node, 2)
    disk_ready = asyncio.Event()
    flush_started = asyncio.Event()
    real_flush = node.store.flush

    async def slow_flush() -> None:
        flush_started.set()
        await disk_ready.wait()
        await real_flush()

    monkeypatch.setattr(node.store, "flush", slow_flush)
    node.apply(get_replicator(node).elect(FIRST_EPOCH))
    async with asyncio.timeout(20):
        await flush_started.wait()
    monkeypatch.setattr(node.store, "flush", real_flush)
    node.store.persist(0, [unwritten])
    await real_flush()
    node.apply(get_replicator(node).depose())
    node.apply(get_replicator(node).elect(SECOND_EPOCH))
    async with asyncio.timeout(20):
        while PARTITION not in node.leaders:  # noqa: ASYNC110 - no event to wait for
            await asyncio.sleep(0)
    assert node.leaders[PARTITION].machine.queues.table.held == 2047
    # All messages are acked meanwhile. The first restore must not report them as damaged.
    acked = AppendRecord(PARTITION, SECOND_EPOCH, (Ack(1, ((EARLIER_EPOCH, 1, 2047),)),))
    node.store.forget(PARTITION, get_replicator(node).state(PARTITION).apply(acked))
    disk_ready.set()
    await wait_for_tasks(node)
    assert built_epochs == [SECOND_EPOCH]
    assert not node.halted.done()


async def test_loss_and_reelection_in_one_step_replace_leader(
    node: QueueNode, built_epochs: list[int]
) -> None:
    node.apply(get_replicator(node).elect(FIRST_EPOCH))
    await wait_for_tasks(node)
    old_leader = node.leaders[PARTITION]
    poll = asyncio.create_task(perform(old_leader, Consume(QUEUE, 1, wait_ms=20_000)))
    first_produce = asyncio.create_task(perform(old_leader, Produce(QUEUE, (NewMessage(b"1"),))))
    while not get_replicator(node).proposed:  # noqa: ASYNC110 - no event to wait for
        await asyncio.sleep(0)
    lost, acquired = get_replicator(node).depose(), get_replicator(node).elect(SECOND_EPOCH)
    node.apply(Effects(lost=lost.lost, acquired=acquired.acquired))
    response = await first_produce
    assert isinstance(response, Response)
    assert response.status == 503
    assert await poll is None, "the long poll must be retried"
    await wait_for_tasks(node)
    assert built_epochs == [FIRST_EPOCH, SECOND_EPOCH]
    assert old_leader.ended
    assert node.leaders[PARTITION].machine.epoch == SECOND_EPOCH
    # Late effects for the first epoch must not affect the second.
    second_produce = asyncio.create_task(
        perform(node.leaders[PARTITION], Produce(QUEUE, (NewMessage(b"2"),)))
    )
    while len(get_replicator(node).proposed) < 2:  # noqa: ASYNC110 - no event to wait for
        await asyncio.sleep(0)
    node.apply(
        Effects(
            committed=[Committed(PARTITION, FIRST_EPOCH, 99)],
            lost=[LeadershipLost(PARTITION, FIRST_EPOCH, clean=False)],
        )
    )
    await asyncio.sleep(0)
    assert not second_produce.done()
    assert node.leaders[PARTITION].machine.epoch == SECOND_EPOCH
    node.apply(
        Effects(committed=[Committed(PARTITION, SECOND_EPOCH, get_replicator(node).proposed[-1])])
    )
    second_response = await second_produce
    assert isinstance(second_response, Response)
    assert second_response.status == 201
