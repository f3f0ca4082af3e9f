"""The one way from any node to a partition's leader. `await` is a future around its callback.

```
_start ──▶ here (`Node.begin`), or one hop (`Forwards`, `Serving`) ──▶ answered
  ▲            │ nothing was done: no leader, or it has lost its lease for a moment
  │            ▼
  └────── the partition's retry queue: oldest first; 503 when their time is over
```

A client is answered within two seconds beyond what it asked to wait; only a purge may take longer.

A producer that does not wait for answers still gets its messages stored in its order (guarantee 5):
while one of the *ordered* operations waits for a retry, later ones stand behind it. Nor does
anybody pass at another node. That one, once it has refused one of them, refuses those that are on
the way behind it, until it meets one sent `ANEW`; and that one leaves only when all before it have
come back.

One hop: who is asked does it or says that it is not the leader, and never asks a third. The links
may lose messages: an operation whose link broke, or that is not answered in time, has an unknown
outcome; one that never left has none.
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
"""How long an operation waits for a leader before 503."""
ANSWER_S = 1.85
"""How long its answer may take in all, beyond what the client asked to wait."""
IN_CLASS_S = 8.0
"""And so much longer in slow motion, where a forward and a commit alone take 1.6 s."""
PURGE_S = 60.0
"""So long a purge is waited for while its leader is heard of, who says so if it gets stuck."""
RETRY_S = 0.05
ORDERED_RETRY_S = 0.01
"""A lease may be back at any moment, without anybody's telling, and others stand behind these."""
MAX_WAITING = 20_000
"""In all retry queues of a node; beyond it operations are refused at once."""
MAX_BYTES = 64 << 20
"""Of the bodies among them; likewise."""
MAX_TOLD = 1024

_TOO_LATE = unknown_outcome("No answer in time")
MAX_FORWARDS = 20_000
"""Operations under way to other nodes; beyond it new ones are refused."""


UNDO_WITHIN_S = 5.0
"""How long the leases of an answer can still be given back by the asker."""


NO_ANSWER = unknown_outcome("No answer from the owner")

Send = Callable[[int, NodeMessage], bool]
"""Queues a message for a peer; False: its link is down or full."""


class RoutingNode(Protocol):
    """What the router asks of `Node`."""

    position: int
    addresses: dict[int, str]
    metrics: Metrics

    def leader(self, partition: int) -> int | None: ...
    def begin(self, partition: int, op: Operation, done: OnReply) -> Cancel | None: ...
    def send(self, position: int, message: NodeMessage) -> bool: ...
    def refuses_all(self) -> str | None: ...
    def missing(self) -> list[str]: ...
    def spawn(self, work: Coroutine[Any, Any, None]) -> None: ...
    async def changes(self, timeout_s: float) -> None: ...


class PendingOperation(Struct, eq=False):
    """An operation on its way. Times are the loop's."""

    router: Router
    number: int
    op: Operation
    partition: int
    done: Callable[[Answer], None] | None
    """None: it was answered, or its client is gone."""
    forward: bool
    ordered: bool
    began_s: float
    wait_s: float = 0.0
    """Of a long poll."""
    tried_s: float = 0.0
    give_up_s: float = 0.0
    """Until when it waits for a leader, once it had to."""
    leader: int | None = None
    """Who was asked last."""
    away: int | None = None
    """The node that an ordered one was sent to."""
    undo: Cancel | None = None
    timer: asyncio.TimerHandle | None = None

    def reply(self, answer: Answer | None) -> None:
        """What became of an attempt; None: nothing was done."""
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
        """Its client is gone, or has never seen the answer."""
        undo, self.undo, self.done = self.undo, None, None
        if self.timer is not None:
            self.timer.cancel()
        if undo is not None:
            undo()

    def __lt__(self, other: PendingOperation) -> bool:
        return (self.give_up_s, self.number) < (other.give_up_s, other.number)


class Router:
    """One per node. `begin`, `ask` and `consume` are those of `api.service.Service`."""

    def __init__(self, node: RoutingNode, *, slow_motion: bool = False) -> None:
        self._node = node
        self._loop = asyncio.get_running_loop()
        self._slack_s = IN_CLASS_S if slow_motion else 0.0
        self.forwards = Forwards(node.send)
        self.retries: dict[tuple[int, bool], list[PendingOperation]] = {}
        """(partition, ordered) -> who waits for a leader, as a heap."""
        self._asked = self._waiting = self._bytes = 0
        self._away: dict[int, list[int]] = {}
        """Partition -> [node, how many ordered operations it was sent and has not answered]."""
        self._anew: set[tuple[int, int]] = set()
        """(node, partition) that refused something: the next one there is a new beginning."""
        self._told: dict[str, int] = {}
        """Queue -> the leader that the log named last."""

    def begin(
        self, operation: Direct, done: Callable[[Answer], None], forward: bool = True
    ) -> None:
        self._submit(operation, done, forward, forward)

    async def ask(self, operation: Operation, forward: bool = True) -> Answer:
        return (await self.consume(operation, forward)).answer

    async def consume(self, operation: Operation, forward: bool = True) -> Delivered:
        answered: asyncio.Future[Answer] = self._loop.create_future()
        pending = self._submit(operation, partial(_resolve, answered), forward, False)
        try:
            return Delivered(await answered, pending.cancel)
        except asyncio.CancelledError:
            pending.cancel()
            raise

    async def ask_node(self, position: int, operation: Operation) -> Answer:
        """That very peer, whatever it leads; once."""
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
        """One attempt, at the leader as known now."""
        node, op, partition = self._node, pending.op, pending.partition
        position = pending.leader = node.leader(partition)
        away = self._away.get(partition) if pending.ordered else None
        if position is None or (away is not None and away[0] != position):
            self.retry(pending)  # else it might pass what another node was sent before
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
        """A first attempt here needs none: a leader answers in time by itself."""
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
        """That node answered, or never will."""
        pending.away = None
        if refused:
            self._anew.add((position, pending.partition))
        away = self._away[pending.partition]
        away[1] -= 1
        if not away[1]:
            del self._away[pending.partition]

    # ── retry queues ────────────────────────────────────────────────────────────────────────────

    def retry(self, pending: PendingOperation) -> None:
        """Nothing was done: it waits its turn, and its refusal would be a certain one."""
        if pending.timer is not None:
            pending.timer.cancel()
            pending.timer = None
        size, why = _body_bytes(pending.op), self._node.refuses_all()
        if why or self._waiting >= MAX_WAITING or self._bytes + size > MAX_BYTES:
            pending.reply(certain_refusal(why or "No quorum"))
            return
        now_s = self._loop.time()
        if pending.wait_s and now_s - (pending.tried_s or pending.began_s) > NO_LEADER_S / 2:
            pending.give_up_s = now_s + NO_LEADER_S  # it was served until its leader went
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
        """The node stops."""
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
        """All of them, in order, until one comes back."""
        left = len(waiting)
        while waiting and len(waiting) <= left:
            pending = self._take(waiting)
            left = len(waiting)
            if pending.done is None:
                continue
            pending.tried_s = self._loop.time()
            if pending.wait_s:  # a long poll goes on with what is left of its time
                left_s = max(0.0, pending.began_s + pending.wait_s - pending.tried_s)
                pending.op = replace(pending.op, wait_ms=int(left_s * 1000))
            self._set_deadline(pending)
            self._start(pending)

    def _take(self, waiting: list[PendingOperation]) -> PendingOperation:
        pending = heapq.heappop(waiting)
        self._waiting -= 1
        self._bytes -= _body_bytes(pending.op)
        return pending

    # ── for people ──────────────────────────────────────────────────────────────────────────────

    def _tell(self, queue: str, partition: int, position: int) -> None:
        """Name a queue's leader in the log, once and whenever it changes."""
        if len(self._told) >= MAX_TOLD:
            self._told.clear()
        self._told[queue] = position
        address = self._node.addresses.get(position)
        how = "this node" if position == self._node.position else "forwarding"
        log.info("queue %s: partition %d, owner %s (%s)", queue, partition, address, how)

    def passed(self, partition: int) -> list[str]:
        """Queues of a partition whose messages came by lately."""
        return [queue for queue in self._told if partition_of(queue) == partition]


def _resolve(answered: asyncio.Future[Answer], answer: Answer | None) -> None:
    if not answered.done():  # else its client hung up
        answered.set_result(NO_ANSWER if answer is None else answer)


def _body_bytes(op: Operation) -> int:
    return sum([len(new.body) for new in op.messages]) if isinstance(op, Produce) else 0


# --- the hop --------------------------------------------------------------------------------------


class Forwards:
    """The asking side."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._number = 0
        self._waiting: dict[tuple[int, int], tuple[OnReply, bool]] = {}
        """(node, number) -> who waits, and whether for a consume."""

    def begin(
        self, position: int, operation: Operation, done: OnReply, order: int = 0
    ) -> Cancel | None:
        """Ask the node at `position`; `order`: see `Forward`. Who waits no longer must cancel."""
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
        """A `Forwarded` came in. One that nobody waits for is dropped."""
        waiting = self._waiting.pop((position, number), None)
        if waiting is not None:
            waiting[0](answer)

    def peer_lost(self, position: int) -> None:
        """The link to a peer broke: what it was asked is in doubt. But a consume has delivered
        nothing, and may ask again."""
        lost = [self._waiting.pop(key) for key in list(self._waiting) if key[0] == position]
        for done, consumes in lost:
            done(None if consumes else NO_ANSWER)


class Serving:
    """The asked side. `begin`: `Node.begin`."""

    def __init__(
        self, send: Send, begin: Callable[[int, Operation, OnReply], Cancel | None]
    ) -> None:
        self._send = send
        self._begin = begin
        self._loop = asyncio.get_running_loop()
        self._refused: set[tuple[int, int]] = set()
        """(asker, partition) of which something that wants its order was refused."""
        self._polling: set[tuple[int, int]] = set()
        """(asker, number) of consumes without an answer."""
        self._cancels: dict[tuple[int, int], Cancel | None] = {}
        """Of those, and of the answered ones in `_until`."""
        self._until: deque[tuple[float, tuple[int, int]]] = deque()

    def serve(self, position: int, forward: Forward) -> None:
        """Do what a peer asks, and answer it."""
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
            self._loop.call_soon(self.ended, *key)  # when `serve` has the means

    def ended(self, position: int, number: int) -> None:
        """The asker's client is gone: stop, and take back what was leased for it."""
        self._polling.discard((position, number))
        cancel = self._cancels.pop((position, number), None)
        if cancel is not None:
            cancel()

    def peer_lost(self, position: int) -> None:
        """Nobody there waits any more."""
        for key in [key for key in self._polling if key[0] == position]:
            self.ended(*key)

    def tick(self, loop_s: float) -> None:
        """Forget leases that can no longer be given back."""
        while self._until and self._until[0][0] <= loop_s:
            key = self._until.popleft()[1]
            if key not in self._polling:  # an asker that has restarted counts anew
                self._cancels.pop(key, None)
