"""Batching of client operations, both within a partition and across partitions.

A *wave* consists of the next batch of every partition that has pending operations. It takes one
step of the replication core, one frame to each peer and one sync on each node, however many
partitions it covers. Without waves, a load that is spread over many queues would pay those costs
for almost every message.

A batch costs about the same regardless of its size, and each partition's batch is still appended,
indexed and committed separately on every replica. Many queues therefore cost more per message,
unless there are many more clients than busy partitions. The cost does not depend on the amount of
stored data, and grows linearly with the number of replicas.

Suppose that a client's 32 tasks each produce one message. On a single queue, that takes two syncs
in the whole cluster. On many queues it takes about four, because the messages go to three leaders.
On 256 queues, a message also takes four times as many Python calls, since it is a batch of its own
with its own dedupe mark.
"""

import asyncio
from typing import TYPE_CHECKING, Final

from message_queue.core.delivery.proposals import Proposal
from message_queue.core.replication import Draft
from message_queue.node.partition.partition_leader import PartitionLeader

if TYPE_CHECKING:
    from message_queue.node.node import QueueNode

MAX_BATCH_BYTES: Final = 4 << 20
MAX_BATCHES_IN_FLIGHT: Final = 2
"""Limit per partition. A second batch can be replicated while the first is being synced."""
MAX_BATCH_WAIT_ITERATIONS: Final = 6
LARGE_BATCH_BYTES: Final = 256 * 1024
"""A wave of this size is proposed immediately, so that the disks can start writing it."""
HELD_WAVES: Final = 4
"""After a wave of several partitions, this many waves wait for the commit of their predecessor.

Otherwise each operation would start a wave of its own, because its partition has nothing in flight.
"""
MAX_WAVE_WAIT_S: Final = 0.01
"""How long a wave waits for its predecessor, whose partitions may have slow or failed replicas."""
GATHERED_CLIENTS: Final = range(3, 16)
"""The numbers of clients in a held wave for which its successor waits for their next operations.

Fewer clients do not load the node, and a larger wave already shares its fixed costs well. A stream
counts as one client, because its requests arrive together. Delaying forwarded requests in the same
way would save frames, but no CPU time.
"""
MAX_GATHER_S: Final = 0.003
"""The limit on that wait. It also never exceeds the time that the previous wave took to commit."""


class BatchingPolicy:
    """The rule that delays the next wave while more operations keep arriving.

    After a wave commits, its clients send their next requests within a millisecond. Without a
    delay, the requests that arrived during the commit would form a wave of their own. The clients
    would then split into two alternating groups, which doubles the number of peer messages and
    syncs.

    The delay is counted in event loop iterations, not in time. A wave is proposed after an
    iteration that adds nothing, or after `MAX_BATCH_WAIT_ITERATIONS`. If the previous wave held a
    single operation, there is no delay.
    """

    def __init__(self) -> None:
        self._previous_size = 0
        """Number of operations in the previous wave."""
        self._current_size = 0
        self._iterations = 0

    def should_wait(self, operations: int, batched_bytes: int) -> bool:
        """Return whether the wave should wait for another event loop iteration.

        Call this once per iteration, with the wave's number of operations and the size of their
        bodies.
        """
        if (
            self._previous_size > 1
            and operations > self._current_size
            and self._iterations < MAX_BATCH_WAIT_ITERATIONS
            and batched_bytes < LARGE_BATCH_BYTES
        ):
            self._current_size = operations
            self._iterations += 1
            return True
        self._previous_size, self._current_size, self._iterations = operations, 0, 0
        return False


class Proposer:
    """The scheduler that collects the pending operations of a node's leaders into waves."""

    def __init__(self, node: QueueNode) -> None:
        self._node = node
        self._loop = asyncio.get_running_loop()
        self._policy = BatchingPolicy()
        self._leaders: list[PartitionLeader] = []
        """The leaders that take part in the next wave."""
        self._hold: asyncio.TimerHandle | None = None
        """Set while a wave is in flight that holds back the next one."""
        self._holds_left = 0
        self._clients: set[object] = set()
        """The senders of the next wave. An operation that came on no stream counts as a client."""
        self._wave_clients = 0
        self._wave_started_s = 0.0
        self._awaited_clients = 0
        """The number of clients that the next wave is still gathering (see `on_commit`)."""
        self._is_scheduled = False

    def add(self, leader: PartitionLeader) -> None:
        """Include a leader in the next wave, unless it has too many batches in flight.

        Call this for every new operation.
        """
        sender = self._node.scheduler.sender or object()
        if sender not in self._clients:
            self._clients.add(sender)
            if self._awaited_clients:
                self._awaited_clients -= 1
                if not self._awaited_clients:
                    self._release()
        if len(leader.batches) < MAX_BATCHES_IN_FLIGHT and not leader.flushing:
            leader.flushing = True
            self._leaders.append(leader)
            if not self._is_scheduled and self._hold is None:
                self._schedule()

    def on_commit(self) -> None:
        """Let the next wave start, once the clients of the committed one have had time to return.

        With many partitions, the clients' next operations arrive one by one, and mostly through
        other nodes. They would miss a wave that started now, so the waves would stay small.
        """
        if self._hold is None or self._awaited_clients:
            return
        awaited = min(self._wave_clients, GATHERED_CLIENTS.stop - len(self._clients))
        if self._wave_clients not in GATHERED_CLIENTS or awaited <= 0:
            self._release()
            return
        self._awaited_clients = awaited
        self._hold.cancel()
        wait_s = min(MAX_GATHER_S, self._loop.time() - self._wave_started_s)
        self._hold = self._loop.call_later(wait_s, self._release)

    def _release(self) -> None:
        """Stop holding back the next wave."""
        self._awaited_clients = 0
        if self._hold is not None:
            self._hold.cancel()
            self._hold = None
            if self._leaders and not self._is_scheduled:
                self._schedule()

    def _schedule(self) -> None:
        self._is_scheduled = True
        self._loop.call_soon(self._run)

    def _run(self) -> None:
        # Submit the acks that streams have collected, so that they join this wave.
        self._node.scheduler.end()
        operations = size = 0
        for leader in self._leaders:
            operations += leader.machine.batched
            size += leader.machine.batched_bytes
        if self._policy.should_wait(operations, size):
            self._schedule()
            return
        self._is_scheduled = False
        leaders, self._leaders = self._leaders, []
        self._holds_left = HELD_WAVES if len(leaders) > 1 else max(0, self._holds_left - 1)
        if self._holds_left and size < LARGE_BATCH_BYTES:
            self._hold = self._loop.call_later(MAX_WAVE_WAIT_S, self._release)
            self._wave_clients, self._wave_started_s = len(self._clients), self._loop.time()
        self._clients.clear()
        self._propose(leaders)

    def _propose(self, leaders: list[PartitionLeader]) -> None:
        """Take the next batch from each leader, and replicate all of them in one step."""
        now_ms = self._node.cluster_ms()
        batches: list[tuple[int, tuple[Draft, ...]]] = []
        proposing: list[tuple[PartitionLeader, list[Proposal]]] = []
        with_output: list[PartitionLeader] = []
        for leader in leaders:
            leader.flushing = False
            if leader.ended or not leader.machine.batched:
                continue
            drafts, proposals = leader.machine.take_batch(MAX_BATCH_BYTES)
            if drafts:
                batches.append((leader.partition, drafts))
                proposing.append((leader, proposals))
            else:  # There are no records to replicate, as in a batch of duplicates.
                leader.machine.on_proposed(proposals, 0, now_ms)
                with_output.append(leader)
        if batches:
            firsts, effects = self._node.propose_all(batches)
            for (leader, proposals), first in zip(proposing, firsts, strict=True):
                if first:
                    leader.machine.on_proposed(proposals, first, now_ms)
                    leader.batches.append(leader.machine.last_seq)
                else:
                    leader.machine.on_rejected(proposals, now_ms)
                    with_output.append(leader)
            self._node.apply(effects)
        for leader in with_output:
            leader.process_output()
