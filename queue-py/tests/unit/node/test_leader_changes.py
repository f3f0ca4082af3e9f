"""Tests of leadership that changes faster than the node can build a delivery machine.

The tests drive a fake replication core by hand. The disk is real.
"""

from __future__ import annotations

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
    Accepted,
    Committed,
    Draft,
    Effects,
    LeadershipAcquired,
    LeadershipLost,
    PartitionState,
    RunDraft,
)
from message_queue.node import node as node_module
from message_queue.node.node import QueueNode
from message_queue.node.partition_leader import PartitionLeader
from queue_support.isolated_node import lone_node
from queue_support.solo_partition import perform

QUEUE = "jobs"
P = partition_of(QUEUE)
EARLIER, FIRST, SECOND = 1025, 2048, 3072
"""An epoch of another node, and two epochs of this node, which has position 0."""


class Terms:
    """A replication core whose elections the test controls."""

    def __init__(self, node: QueueNode) -> None:
        self.node = node
        self.epochs: dict[int, int] = {}
        self.proposed: list[int] = []
        """The last sequence number of each proposed batch."""

    def keep(self, *records: LogRecord) -> None:
        state = self.state(P)
        for record in records:
            state.apply(record)
        self.node.store.persist(0, list(records))

    def seal(self, epoch: int) -> None:
        summary = msgspec.structs.replace(self.state(P).summary(), sealed=epoch)
        self.keep(EpochRecord(P, epoch, 1), SealRecord(P, epoch, 1, summary))

    def elect(self, epoch: int) -> Effects:
        self.seal(epoch)
        self.epochs[P] = epoch
        return Effects(acquired=[LeadershipAcquired(P, epoch, b"")])

    def oust(self) -> Effects:
        return Effects(lost=[LeadershipLost(P, self.epochs.pop(P), clean=False)])

    # --- The Replicator interface -----------------------------------------------------------------

    def state(self, partition: int) -> PartitionState:
        return self.node.store.states.setdefault(partition, PartitionState(partition))

    def leader(self, partition: int) -> int | None:
        return 0 if partition in self.epochs else None

    def may_serve(self, partition: int, _: int) -> bool:
        return partition in self.epochs

    def cluster_ms(self, now_ms: int) -> int:
        return now_ms

    def propose(self, partition: int, drafts: tuple[Draft, ...], _: int) -> Accepted:
        epoch = self.epochs[partition]
        first = self.state(partition).records.context.last(epoch) + 1
        (draft,) = drafts
        assert isinstance(draft, RunDraft)
        run = put_entry(first, draft.meta, draft.bodies)
        self.keep(AppendRecord(partition, epoch, (run,)))
        self.proposed.append(last_seq(run))
        return Accepted(epoch, first, Effects())


class NoPeers:
    """A peer transport that sends nothing."""

    together = staticmethod(nullcontext)


@pytest_asyncio.fixture
async def node(tmp_path: Path) -> AsyncIterator[QueueNode]:
    async with lone_node(tmp_path) as node:
        node.store.start()
        node.replicator = Terms(node)  # type: ignore[assignment]  # partial fake
        node.links = NoPeers()  # type: ignore[assignment]
        yield node
        for leader in node.leaders.values():
            leader.end(clean=False)
    assert not node.halted.done()


@pytest.fixture
def made(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The epoch of each `PartitionLeader` that the node creates."""
    epochs: list[int] = []

    class Told(PartitionLeader):
        def __init__(self, machine: Any, *others: Any) -> None:
            epochs.append(machine.epoch)
            super().__init__(machine, *others)

    monkeypatch.setattr(node_module, "PartitionLeader", Told)
    return epochs


def terms(node: QueueNode) -> Terms:
    assert isinstance(node.replicator, Terms)
    return node.replicator


async def at_rest(node: QueueNode) -> None:
    """Wait until all background tasks of the node have finished."""
    async with asyncio.timeout(20):
        while node._tasks:
            await asyncio.gather(*node._tasks)


def fill(node: QueueNode, chunks: int) -> AppendRecord:
    """Add messages from an earlier epoch, enough for `chunks` restore steps.

    Return their record, which is not on disk yet.
    """
    meta = encode_meta(MessageMeta(QUEUE, 0, 7))
    run = put_entry(1, meta, [b"0"] * (1024 * chunks - 1))
    terms(node).seal(EARLIER)
    record = AppendRecord(P, EARLIER, (run,))
    terms(node).state(P).apply(record)
    return record


@pytest.mark.parametrize("chunks", [0, 3])
@pytest.mark.parametrize("turns", [0, 1, 2])
async def test_a_term_that_ends_while_its_machine_is_built_gets_none(
    node: QueueNode, made: list[int], chunks: int, turns: int
) -> None:
    if chunks:
        node.store.persist(0, [fill(node, chunks)])
        await node.store.flush()
    elif turns:
        return  # An empty partition is restored in a single iteration.
    node.apply(terms(node).elect(FIRST))
    for _ in range(turns):
        await asyncio.sleep(0)
    node.apply(terms(node).oust())
    await at_rest(node)
    assert (made, node.leaders) == ([], {})


@pytest.mark.parametrize("chunks", [0, 3])
async def test_who_is_elected_again_meanwhile_has_one_machine_and_it_is_the_new_terms(
    node: QueueNode, made: list[int], chunks: int
) -> None:
    if chunks:
        node.store.persist(0, [fill(node, chunks)])
        await node.store.flush()
    node.apply(terms(node).elect(FIRST))
    if chunks:
        await asyncio.sleep(0)
    node.apply(terms(node).oust())
    node.apply(terms(node).elect(SECOND))
    await at_rest(node)
    assert made == [SECOND]
    assert node.leaders[P].machine.epoch == SECOND


async def test_a_machine_that_waited_for_the_disk_does_not_replace_its_successor(
    node: QueueNode, made: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first restore waits a long time for records that are not on the local disk yet."""
    late = fill(node, 2)
    disk = asyncio.Event()
    waiting = asyncio.Event()
    flushed = node.store.flush

    async def slow() -> None:
        waiting.set()
        await disk.wait()
        await flushed()

    monkeypatch.setattr(node.store, "flush", slow)
    node.apply(terms(node).elect(FIRST))
    async with asyncio.timeout(20):
        await waiting.wait()
    monkeypatch.setattr(node.store, "flush", flushed)
    node.store.persist(0, [late])
    await flushed()
    node.apply(terms(node).oust())
    node.apply(terms(node).elect(SECOND))
    async with asyncio.timeout(20):
        while P not in node.leaders:  # noqa: ASYNC110 - no event to wait for
            await asyncio.sleep(0)
    assert node.leaders[P].machine.queues.held == 2047
    # All messages are acked meanwhile. The first restore must not report them as damaged.
    acked = AppendRecord(P, SECOND, (Ack(1, ((EARLIER, 1, 2047),)),))
    node.store.forget(P, terms(node).state(P).apply(acked))
    disk.set()
    await at_rest(node)
    assert made == [SECOND]
    assert not node.halted.done()


async def test_lost_and_gained_in_one_step_the_old_machine_ends_and_the_new_one_begins(
    node: QueueNode, made: list[int]
) -> None:
    node.apply(terms(node).elect(FIRST))
    await at_rest(node)
    old = node.leaders[P]
    poll = asyncio.create_task(perform(old, Consume(QUEUE, 1, wait_ms=20_000)))
    produced = asyncio.create_task(perform(old, Produce(QUEUE, (NewMessage(b"1"),))))
    while not terms(node).proposed:  # noqa: ASYNC110 - no event to wait for
        await asyncio.sleep(0)
    over, begun = terms(node).oust(), terms(node).elect(SECOND)
    node.apply(Effects(lost=over.lost, acquired=begun.acquired))
    answer = await produced
    assert isinstance(answer, Response)
    assert answer.status == 503
    assert await poll is None, "the long poll must be retried"
    await at_rest(node)
    assert made == [FIRST, SECOND]
    assert old.ended
    assert node.leaders[P].machine.epoch == SECOND
    # Late effects for the first epoch must not affect the second.
    waits = asyncio.create_task(perform(node.leaders[P], Produce(QUEUE, (NewMessage(b"2"),))))
    while len(terms(node).proposed) < 2:  # noqa: ASYNC110 - no event to wait for
        await asyncio.sleep(0)
    node.apply(
        Effects(committed=[Committed(P, FIRST, 99)], lost=[LeadershipLost(P, FIRST, clean=False)])
    )
    await asyncio.sleep(0)
    assert not waits.done()
    assert node.leaders[P].machine.epoch == SECOND
    node.apply(Effects(committed=[Committed(P, SECOND, terms(node).proposed[-1])]))
    stored = await waits
    assert isinstance(stored, Response)
    assert stored.status == 201
