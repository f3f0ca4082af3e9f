"""Routing of operations from any node to the leader of their partition.

`Router._start` runs an operation locally or forwards it to the leader. If there is no leader, or
the leader has briefly lost its lease, the operation has had no effect and enters the partition's
retry queue. Retries run oldest first, and fail with 503 when their time is up. The router is
callback-based, and its coroutines wrap the callback in a future.

A client receives a response within two seconds, plus the `wait_ms` that it requested. Only a purge
may take longer.

A producer that pipelines its requests still has its messages stored in order (guarantee 5). While
an *ordered* operation waits for a retry, later ordered operations queue behind it. Order also holds
across forwarding. Once the receiving node has rejected an ordered operation, it rejects the
following ones until one arrives with a marker that restarts the sequence. The sender sets that
marker only after it has received responses to all earlier operations.

An operation is forwarded at most once. The receiving node either runs it or responds that it is not
the leader. Peer connections can lose messages, so a forwarded operation has an unknown outcome if
the connection breaks or the response times out. An operation that was never sent has definitely had
no effect.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
from collections import deque
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Protocol

from msgspec import Struct
from msgspec.structs import replace

from message_queue.core.operations import (
    ANEW,
    IN_ORDER,
    Answer,
    Cancel,
    ChangeRing,
    Consume,
    Delivered,
    Direct,
    Forward,
    Forwarded,
    ForwardEnded,
    NodeMessage,
    OnReply,
    Operation,
    Produce,
    Purge,
    certain_refusal,
    refusal,
    target_of,
    unknown_outcome,
)
from message_queue.core.placement.ring import PARTITIONS, partition_of
from message_queue.metrics import Metrics

log = logging.getLogger(__name__)

NO_LEADER_S = 1.7
"""How long an operation waits for a leader before it fails with 503."""
ANSWER_S = 1.85
"""Total time allowed for a response, in addition to the client's `wait_ms`."""
IN_CLASS_S = 8.0
"""Added to the timeout in classroom mode, where a forward and a commit alone take 1.6 seconds."""
PURGE_S = 60.0
"""How long to wait for a purge while its leader is unchanged.

The leader itself reports a stalled purge.
"""
RETRY_S = 0.05
ORDERED_RETRY_S = 0.01
"""Ordered operations are retried more often, because they block later ones and the leader can
regain its lease without any notification.
"""
MAX_WAITING = 20_000
"""Maximum number of operations in all retry queues of a node.

Further ones are rejected immediately.
"""
MAX_BYTES = 64 << 20
"""Maximum total size of the message bodies in those queues."""
MAX_TOLD = 1024

_TOO_LATE = unknown_outcome("No answer in time")
MAX_FORWARDS = 20_000
"""Maximum number of forwarded operations in flight."""


UNDO_WITHIN_S = 5.0
"""How long the forwarding node can still undo the leases of a delivery."""


NO_ANSWER = unknown_outcome("No answer from the owner")

Send = Callable[[int, NodeMessage], bool]
"""Queues a message for a peer. Returns False if the connection is down or its buffer is full."""


class RoutingNode(Protocol):
    """The part of `QueueNode` that `Router` uses."""

    position: int
    addresses: dict[int, str]
    metrics: Metrics

    def leader(self, partition: int) -> int | None:
        """Return the position of the partition's leader, if one is known."""

    def begin(self, partition: int, op: Operation, done: OnReply) -> Cancel | None:
        """Start an operation locally."""

    def send(self, position: int, message: NodeMessage) -> bool:
        """Queue a message for a peer."""

    def refuses_all(self) -> str | None:
        """Return the reason why the node rejects all operations, if it does."""

    def missing(self) -> list[str]:
        """Return the addresses of the disconnected members."""

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the background."""

    async def changes(self, timeout_s: float) -> None:
        """Wait until a leader or the ring changes, or until the timeout expires."""


class PendingOperation(Struct, eq=False):
    """An operation that is being routed. All times are event loop times."""

    router: Router
    number: int
    op: Operation
    partition: int
    done: Callable[[Answer], None] | None
    """The response callback, or None after the response was sent or the client disconnected."""
    forward: bool
    ordered: bool
    began_s: float
    wait_s: float = 0.0
    """The duration of a long poll."""
    tried_s: float = 0.0
    give_up_s: float = 0.0
    """When to stop waiting for a leader. Zero until the first retry."""
    leader: int | None = None
    """The leader at the time of the last attempt."""
    away: int | None = None
    """For an ordered operation in flight, the node to which it was forwarded."""
    undo: Cancel | None = None
    timer: asyncio.TimerHandle | None = None

    def reply(self, answer: Answer | None) -> None:
        """Handle the result of an attempt. None means that it had no effect and must be retried."""
        if self.away is not None:
            self.router.came_back(self, self.away, refused=answer is None)
        done = self.done
        if done is None:
            return
        if answer is None:
            self.router.retry(self)
            return
        self.done = None
        if self.timer is not None:
            self.timer.cancel()
        done(answer)

    def cancel(self) -> None:
        """Cancel the operation and undo its leases, because the client will not see the response."""
        undo, self.undo, self.done = self.undo, None, None
        if self.timer is not None:
            self.timer.cancel()
        if undo is not None:
            undo()

    def __lt__(self, other: PendingOperation) -> bool:
        return (self.give_up_s, self.number) < (other.give_up_s, other.number)


class Router:
    """The component that takes each operation to its leader, with retries and timeouts.

    `begin`, `execute` and `consume` implement the methods of `api.service.Service`.
    """

    def __init__(self, node: RoutingNode, *, slow_motion: bool = False) -> None:
        self._node = node
        self._loop = asyncio.get_running_loop()
        self._slack_s = IN_CLASS_S if slow_motion else 0.0
        self.forwards = Forwards(node.send)
        self.retries: dict[tuple[int, bool], list[PendingOperation]] = {}
        """For each (partition, ordered), a heap of the operations that wait for a leader."""
        self._asked = self._waiting = self._bytes = 0
        self._away: dict[int, list[int]] = {}
        """For each partition, the target node and the number of ordered operations in flight to it.
        """
        self._anew: set[tuple[int, int]] = set()
        """Each (node, partition) that has rejected an ordered operation.

        The next one restarts the sequence.
        """
        self._told: dict[str, int] = {}
        """For each queue, the leader that was last logged."""

    def begin(
        self, operation: Direct, done: Callable[[Answer], None], forward: bool = True
    ) -> None:
        """Start an operation, and call `done` with its response. Operations keep their order."""
        self._submit(operation, done, forward, forward)

    async def ask(self, operation: Operation, forward: bool = True) -> Answer:
        """Run an operation and return its response."""
        return (await self.consume(operation, forward)).answer

    async def consume(self, operation: Operation, forward: bool = True) -> Delivered:
        """Run an operation, and return its response with a function that undoes its leases."""
        answered: asyncio.Future[Answer] = self._loop.create_future()
        pending = self._submit(operation, partial(_resolve, answered), forward, False)
        try:
            return Delivered(await answered, pending.cancel)
        except asyncio.CancelledError:
            pending.cancel()
            raise

    async def ask_node(self, position: int, operation: Operation) -> Answer:
        """Run an operation on a specific peer, regardless of leadership and without retries."""
        answered: asyncio.Future[Answer] = self._loop.create_future()
        cancel = self.forwards.begin(position, operation, partial(_resolve, answered))
        try:
            return await asyncio.wait_for(answered, ANSWER_S + self._slack_s)
        except TimeoutError:
            return NO_ANSWER
        finally:
            if cancel is not None:
                cancel()

    def _submit(
        self, op: Operation, done: Callable[[Answer], None], forward: bool, ordered: bool
    ) -> PendingOperation:
        partition = target_of(op)
        self._asked += 1
        pending = PendingOperation(
            self, self._asked, op, partition, done, forward, ordered, self._loop.time()
        )
        if type(op) is Consume:
            pending.wait_s = op.wait_ms / 1000
        if partition >= PARTITIONS and not isinstance(op, ChangeRing):
            pending.reply(refusal(404, "Message not found"))
        elif self.retries and ordered and (partition, True) in self.retries:
            self.retry(pending)
        else:
            self._start(pending)
        return pending

    def _start(self, pending: PendingOperation) -> None:
        """Make one attempt at the currently known leader."""
        node, op, partition = self._node, pending.op, pending.partition
        position = pending.leader = node.leader(partition)
        away = self._away.get(partition) if pending.ordered else None
        if position is None or (away is not None and away[0] != position):
            # Sending now could overtake operations in flight to the previous leader.
            self.retry(pending)
            return
        if type(op) is Produce and self._told.get(op.queue) != position:
            self._tell(op.queue, partition, position)
        if position == node.position:
            pending.undo = node.begin(partition, op, pending.reply)
        elif pending.forward:
            self._forward(pending, position)
        elif position in node.addresses:
            pending.reply(refusal(421, "Wrong node", owner=node.addresses[position]))
        else:
            self.retry(pending)

    def _forward(self, pending: PendingOperation, position: int) -> None:
        order = 0
        if pending.ordered:
            pending.away = position
            self._away.setdefault(pending.partition, [position, 0])[1] += 1
            target = position, pending.partition
            order = ANEW if target in self._anew else IN_ORDER
            self._anew.discard(target)
        self._node.metrics.forwarded += 1
        self._set_deadline(pending)
        pending.undo = self.forwards.begin(position, pending.op, pending.reply, order)

    def _set_deadline(self, pending: PendingOperation) -> None:
        """Start the response timeout.

        A first local attempt does not need one, because the leader enforces its own timeout.
        """
        deadline_s = pending.began_s + pending.wait_s + ANSWER_S + self._slack_s
        pending.timer = pending.timer or self._loop.call_at(deadline_s, self._expire, pending)

    def _expire(self, pending: PendingOperation) -> None:
        if (
            type(pending.op) is Purge
            and self._node.leader(pending.partition) == pending.leader
            and self._loop.time() < pending.began_s + PURGE_S
        ):
            pending.timer = self._loop.call_later(RETRY_S, self._expire, pending)
            return
        pending.reply(_TOO_LATE if pending.give_up_s else NO_ANSWER)
        pending.cancel()

    def came_back(self, pending: PendingOperation, position: int, refused: bool) -> None:
        """Record that an ordered operation is no longer in flight to the node at `position`."""
        pending.away = None
        if refused:
            self._anew.add((position, pending.partition))
        away = self._away[pending.partition]
        away[1] -= 1
        if not away[1]:
            del self._away[pending.partition]

    # --- Retry queues -----------------------------------------------------------------------------

    def retry(self, pending: PendingOperation) -> None:
        """Queue an operation that has had no effect so far.

        If it is rejected, the error is definite.
        """
        if pending.timer is not None:
            pending.timer.cancel()
            pending.timer = None
        size, why = _body_bytes(pending.op), self._node.refuses_all()
        if why or self._waiting >= MAX_WAITING or self._bytes + size > MAX_BYTES:
            pending.reply(certain_refusal(why or "No quorum"))
            return
        now_s = self._loop.time()
        if pending.wait_s and now_s - (pending.tried_s or pending.began_s) > NO_LEADER_S / 2:
            # The long poll had a leader until now, so it gets a new deadline.
            pending.give_up_s = now_s + NO_LEADER_S
        elif not pending.give_up_s:
            pending.give_up_s = pending.began_s + NO_LEADER_S
        self._waiting += 1
        self._bytes += size
        key = pending.partition, pending.ordered
        if key not in self.retries:
            self.retries[key] = []
            self._node.spawn(self._drain(*key))
        heapq.heappush(self.retries[key], pending)

    def refuse_waiting(self) -> None:
        """Reject all queued operations, because the node is stopping."""
        for waiting in list(self.retries.values()):
            self._give_up(waiting)

    async def _drain(self, partition: int, ordered: bool) -> None:
        waiting = self.retries[partition, ordered]
        while waiting:
            await self._node.changes(ORDERED_RETRY_S if ordered else RETRY_S)
            self._give_up(waiting)
            if not (ordered and partition in self._away):
                self._try_again(waiting)
        del self.retries[partition, ordered]

    def _give_up(self, waiting: list[PendingOperation]) -> None:
        why, now_s = self._node.refuses_all(), self._loop.time()
        while waiting and (why or waiting[0].give_up_s <= now_s):
            pending = self._take(waiting)
            no_leader = "No quorum" if pending.forward else "No owner elected"
            missing = [] if why else self._node.missing()
            detail = f"No link to {', '.join(missing)}" if missing else ""
            pending.reply(certain_refusal(why or no_leader, detail))

    def _try_again(self, waiting: list[PendingOperation]) -> None:
        """Retry the queued operations in order, and stop as soon as one is queued again."""
        left = len(waiting)
        while waiting and len(waiting) <= left:
            pending = self._take(waiting)
            left = len(waiting)
            if pending.done is None:
                continue
            pending.tried_s = self._loop.time()
            if pending.wait_s:  # A long poll continues with its remaining time.
                left_s = max(0.0, pending.began_s + pending.wait_s - pending.tried_s)
                pending.op = replace(pending.op, wait_ms=int(left_s * 1000))
            self._set_deadline(pending)
            self._start(pending)

    def _take(self, waiting: list[PendingOperation]) -> PendingOperation:
        pending = heapq.heappop(waiting)
        self._waiting -= 1
        self._bytes -= _body_bytes(pending.op)
        return pending

    # --- Logging ----------------------------------------------------------------------------------

    def _tell(self, queue: str, partition: int, position: int) -> None:
        """Log a queue's leader.

        This is called on the first produce and after each leader change.
        """
        if len(self._told) >= MAX_TOLD:
            self._told.clear()
        self._told[queue] = position
        address = self._node.addresses.get(position)
        how = "this node" if position == self._node.position else "forwarding"
        log.info("queue %s: partition %d, owner %s (%s)", queue, partition, address, how)

    def passed(self, partition: int) -> list[str]:
        """Return the partition's queues for which this node has recently routed a produce."""
        return [queue for queue in self._told if partition_of(queue) == partition]


def _resolve(answered: asyncio.Future[Answer], answer: Answer | None) -> None:
    if not answered.done():  # The future is canceled if the client has disconnected.
        answered.set_result(NO_ANSWER if answer is None else answer)


def _body_bytes(op: Operation) -> int:
    return sum([len(new.body) for new in op.messages]) if isinstance(op, Produce) else 0


# --- Forwarding -----------------------------------------------------------------------------------


class Forwards:
    """The sending side of forwarding, which matches responses to the operations in flight."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._number = 0
        self._waiting: dict[tuple[int, int], tuple[OnReply, bool]] = {}
        """For each (node, forward number), the callback and whether the operation is a consume."""

    def begin(
        self, position: int, operation: Operation, done: OnReply, order: int = 0
    ) -> Cancel | None:
        """Forward an operation to the node at `position`. See `Forward` for `order`.

        Returns:
            A function that the caller must call if it stops waiting, or None if the operation could
            not be sent. In that case, `done` has been called with None.
        """
        self._number += 1
        forward = Forward(self._number, operation, order)
        if len(self._waiting) >= MAX_FORWARDS or not self._send(position, forward):
            done(None)
            return None
        consumes = type(operation) is Consume
        self._waiting[position, self._number] = done, consumes
        return partial(self._cancel, position, self._number, consumes)

    def _cancel(self, position: int, number: int, consumes: bool) -> None:
        self._waiting.pop((position, number), None)
        if consumes:
            self._send(position, ForwardEnded(number))

    def answered(self, position: int, number: int, answer: Answer | None) -> None:
        """Handle the response to a forwarded operation. A response without a waiter is dropped."""
        waiting = self._waiting.pop((position, number), None)
        if waiting is not None:
            waiting[0](answer)

    def peer_lost(self, position: int) -> None:
        """Fail the operations in flight to a peer whose connection broke.

        Their outcome is unknown. A consume is retried instead, because its client has received
        nothing.
        """
        lost = [self._waiting.pop(key) for key in list(self._waiting) if key[0] == position]
        for done, consumes in lost:
            done(None if consumes else NO_ANSWER)


class Serving:
    """The receiving side of forwarding, which runs operations for peers with `QueueNode.begin`."""

    def __init__(
        self, send: Send, begin: Callable[[int, Operation, OnReply], Cancel | None]
    ) -> None:
        self._send = send
        self._begin = begin
        self._loop = asyncio.get_running_loop()
        self._refused: set[tuple[int, int]] = set()
        """Each (sender, partition) for which an ordered operation was rejected."""
        self._polling: set[tuple[int, int]] = set()
        """The (sender, forward number) of each consume that has no response yet."""
        self._cancels: dict[tuple[int, int], Cancel | None] = {}
        """Cancel functions of those consumes, and of the completed ones in `_undo_deadlines`."""
        self._until: deque[tuple[float, tuple[int, int]]] = deque()

    def serve(self, position: int, forward: Forward) -> None:
        """Run an operation that a peer has forwarded, and send the response."""
        op, partition = forward.operation, target_of(forward.operation)
        if type(op) is Consume:
            key = position, forward.number
            self._polling.add(key)
            self._cancels[key] = self._begin(partition, op, partial(self._deliver, key))
            return
        target = position, partition
        done = partial(self._answer, target, forward.number, forward.order)
        if forward.order == ANEW:
            self._refused.discard(target)
        if forward.order and target in self._refused:
            done(None)
        else:
            self._begin(partition, op, done)

    def _answer(
        self, target: tuple[int, int], number: int, order: int, answer: Answer | None
    ) -> None:
        if answer is None and order:
            self._refused.add(target)
        self._send(target[0], Forwarded(number, answer))

    def _deliver(self, key: tuple[int, int], answer: Answer | None) -> None:
        self._polling.discard(key)
        self._until.append((self._loop.time() + UNDO_WITHIN_S, key))
        if not self._send(key[0], Forwarded(key[1], answer)):
            # Deferred, because `serve` may not have stored the cancel function yet.
            self._loop.call_soon(self.ended, *key)

    def ended(self, position: int, number: int) -> None:
        """Cancel a forwarded consume whose client has disconnected, and undo its leases."""
        self._polling.discard((position, number))
        cancel = self._cancels.pop((position, number), None)
        if cancel is not None:
            cancel()

    def peer_lost(self, position: int) -> None:
        """Cancel the long polls of a peer whose connection broke."""
        for key in [key for key in self._polling if key[0] == position]:
            self.ended(*key)

    def tick(self, loop_s: float) -> None:
        """Drop the cancel functions of deliveries whose undo window has passed."""
        while self._until and self._until[0][0] <= loop_s:
            key = self._until.popleft()[1]
            if key not in self._polling:  # A restarted peer reuses forward numbers.
                self._cancels.pop(key, None)
