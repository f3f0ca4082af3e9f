"""Tests of how long a leader waits for more operations before it replicates a batch.

The leader calls `should_wait` once per event loop iteration, with the batch's number of operations
and its size in bytes.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from types import SimpleNamespace

from message_queue.core.replication import Accepted, Effects
from message_queue.node.partition_leader import (
    LARGE_BATCH_BYTES,
    MAX_BATCH_WAIT_ITERATIONS,
    BatchingPolicy,
)
from queue_support.isolated_node import isolated_node


def test_single_client_is_not_delayed() -> None:
    batching = BatchingPolicy()
    assert not batching.should_wait(1, 0)
    assert not batching.should_wait(1, 0)


def test_batch_waits_only_while_it_grows() -> None:
    batching = BatchingPolicy()
    assert not batching.should_wait(8, 0), "the first batch does not wait"
    assert batching.should_wait(2, 0)
    assert batching.should_wait(5, 0)
    assert not batching.should_wait(5, 0), "this iteration added nothing"
    decisions = [batching.should_wait(n, 0) for n in range(1, MAX_BATCH_WAIT_ITERATIONS + 2)]
    assert decisions == [True] * MAX_BATCH_WAIT_ITERATIONS + [False]


class FakeMachine:
    """A fake delivery state machine that only counts its pending operations."""

    epoch, last_seq, batched, batched_bytes = 64, 0, 0, 0

    def take_batch(self, _: int) -> tuple[tuple[object, ...], list[object]]:
        count, self.batched = self.batched, 0
        return (object(),) * count, [object()] * count

    def on_proposed(self, batched: list[object], first: int, _: int) -> None:
        self.last_seq = first + len(batched) - 1


class FakeCore:
    """A replication core that accepts every proposal and has no effects."""

    def __init__(self) -> None:
        self.batches: list[int] = []
        self.last = 0

    def cluster_ms(self, _: int) -> int:
        return 0

    def propose(self, _: int, drafts: tuple[object, ...], __: int) -> Accepted:
        first, self.last = self.last + 1, self.last + len(drafts)
        self.batches.append(len(drafts))
        return Accepted(64, first, Effects())

    def batching(self) -> AbstractContextManager[None]:
        return nullcontext()


async def test_operations_accumulate_while_two_batches_are_in_flight(
    tmp_path: Path,
) -> None:
    core, machine = FakeCore(), FakeMachine()
    leader = SimpleNamespace(
        partition=3,
        machine=machine,
        batches=deque(),
        flushing=False,
        ended=False,
        batching=BatchingPolicy(),
    )

    async def submit() -> None:
        machine.batched += 1
        node.flush_soon(leader)  # type: ignore[arg-type]  # partial fake
        for _ in range(MAX_BATCH_WAIT_ITERATIONS + 2):
            await asyncio.sleep(0)

    async with isolated_node(tmp_path) as node:
        node.replicator = node.links = core  # type: ignore[assignment]  # partial fake
        for _ in range(5):
            await submit()
        assert core.batches == [1, 1]
        assert list(leader.batches) == [1, 2]  # The last sequence number of each batch in flight.
        leader.batches.popleft()  # Simulate the commit of the first batch.
        await submit()
        assert core.batches == [1, 1, 4], "the waiting operations form one batch"


def test_large_batch_does_not_wait() -> None:
    batching = BatchingPolicy()
    assert not batching.should_wait(8, 0)
    assert batching.should_wait(2, LARGE_BATCH_BYTES - 1)
    assert not batching.should_wait(3, LARGE_BATCH_BYTES)
