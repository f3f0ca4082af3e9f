"""Tests of how long a leader waits for more operations before it replicates a batch.

The leader calls `should_wait` once per event loop iteration, with the batch's number of operations
and its size in bytes.
"""

import asyncio
from collections import deque
from types import SimpleNamespace
from typing import Any

import pytest

from message_queue.core.replication import Effects
from message_queue.node.partition.batching import (
    LARGE_BATCH_BYTES,
    MAX_BATCH_WAIT_ITERATIONS,
    BatchingPolicy,
    Proposer,
)
from message_queue.transport.step_scheduler import StepScheduler
from queue_support.solo_partition import until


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


class FakeNode:
    """A node whose core accepts every proposal and has no effects."""

    def __init__(self) -> None:
        self.scheduler = StepScheduler()
        self.proposer = Proposer(self)
        self.waves: list[dict[int, int]] = []
        """The number of operations of each partition in each wave."""
        self.leaders: list[Any] = [
            SimpleNamespace(
                partition=n, machine=FakeMachine(), batches=deque(), flushing=False, ended=False
            )
            for n in range(3)
        ]

    def cluster_ms(self) -> int:
        return 0

    def propose_all(self, batches: list[tuple[int, Any]]) -> tuple[list[int], Effects]:
        self.waves.append({partition: len(drafts) for partition, drafts in batches})
        return [self.leaders[partition].machine.last_seq + 1 for partition, _ in batches], Effects()

    def apply(self, effects: Effects) -> None:
        assert effects == Effects()

    async def submit(self, *partitions: int) -> None:
        """Add an operation to each of the partitions, and let the proposer run."""
        for partition in partitions:
            self.leaders[partition].machine.batched += 1
            self.proposer.add(self.leaders[partition])
        for _ in range(MAX_BATCH_WAIT_ITERATIONS + 2):
            await asyncio.sleep(0)


async def test_operations_accumulate_while_two_batches_are_in_flight() -> None:
    node = FakeNode()
    for _ in range(5):
        await node.submit(0)
    assert node.waves == [{0: 1}, {0: 1}]
    node.leaders[0].batches.popleft()  # Simulate the commit of the first batch.
    await node.submit(0)
    assert node.waves[2:] == [{0: 4}], "the waiting operations form one batch"


async def test_partitions_share_the_wave_after_a_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("message_queue.node.partition.batching.MAX_WAVE_WAIT_S", 3600)
    node = FakeNode()
    await node.submit(0, 1)
    for partition in (2, 0, 2):
        await node.submit(partition)
    assert node.waves == [{0: 1, 1: 1}]
    node.proposer.on_commit()
    await node.submit()
    assert node.waves[1:] == [{2: 2, 0: 1}]


async def test_wave_gathers_the_clients_of_its_predecessor(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("message_queue.node.partition.batching.MAX_WAVE_WAIT_S", 3600)
    monkeypatch.setattr("message_queue.node.partition.batching.MAX_GATHER_S", 3600)
    node = FakeNode()
    await node.submit(0, 1, 1)
    await node.submit(2)
    node.proposer._wave_started_s -= 3600  # A slow commit allows an equally long wait.
    node.proposer.on_commit()
    for partition in (0, 1):
        await node.submit(partition)
    assert len(node.waves) == 1
    await node.submit(2)
    assert node.waves[1:] == [{2: 2, 0: 1, 1: 1}]


async def test_operations_of_one_stream_count_as_one_client(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("message_queue.node.partition.batching.MAX_WAVE_WAIT_S", 3600)
    monkeypatch.setattr("message_queue.node.partition.batching.MAX_GATHER_S", 3600)
    node = FakeNode()
    node.scheduler.sender = object()
    await node.submit(0, 1, 1)
    node.proposer._wave_started_s -= 3600
    node.proposer.on_commit()
    await node.submit(2)
    assert node.waves[1:] == [{2: 1}]


async def test_wave_starts_if_the_clients_do_not_return(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("message_queue.node.partition.batching.MAX_WAVE_WAIT_S", 3600)
    node = FakeNode()
    await node.submit(0, 1, 1)
    await node.submit(2)
    node.proposer.on_commit()
    await until(lambda: node.waves[1:] == [{2: 1}])


async def test_partitions_without_a_quorum_do_not_block_others() -> None:
    node = FakeNode()
    await node.submit(0, 1)
    await node.submit(2)
    await until(lambda: node.waves[1:] == [{2: 1}])


def test_large_batch_does_not_wait() -> None:
    batching = BatchingPolicy()
    assert not batching.should_wait(8, 0)
    assert batching.should_wait(2, LARGE_BATCH_BYTES - 1)
    assert not batching.should_wait(3, LARGE_BATCH_BYTES)
