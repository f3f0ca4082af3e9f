"""One partition that this node leads: its `PartitionMachine` with clients, disk and clock."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Protocol

import msgspec
from msgspec.structs import replace

from message_queue.api.rendering import Slice, delivery_receipt, message, messages
from message_queue.core.delivery.dedupe import repeats
from message_queue.core.delivery.in_flight import Spanned, Taken, receipts_of
from message_queue.core.delivery.machine import PartitionMachine
from message_queue.core.delivery.message import MIN_PREFETCH_LEASE_MS, State
from message_queue.core.operations import (
    MAX_ANSWER_BYTES,
    Answer,
    Cancel,
    ChangeRing,
    Configure,
    Consume,
    Delivered,
    Extend,
    ListQueues,
    Nack,
    OnReply,
    Operation,
    Peek,
    Produce,
    Purge,
    Redrive,
    Settle,
    SettleRuns,
    Show,
    refusal,
    unknown_outcome,
)
from message_queue.core.sequence_sets import Spans
from message_queue.metrics import Metrics
from message_queue.node.body_reader import ReadAhead, Reader
from message_queue.node.dead_letters import Mover, MovingNode
from message_queue.node.memory_budget import MessageMemory
from message_queue.storage.log import Trouble
from message_queue.storage.store import Store

log = logging.getLogger(__name__)

ANSWER_WITHIN_S = 1.6
"""A stored answer takes milliseconds; later than this the quorum is gone."""
QUEUED_BYTES = 64 << 20
"""Bytes on their way to the disks, beyond which new messages are put off (429)."""
WAITERS = 10_000
"""Long polls of one partition at a time."""
CLEARING_MS = 1_500
"""So long any consumer waits for what may lie behind messages that are being purged or expire."""
HELD = {
    "in_flight": frozenset({State.LEASED, State.SETTLING}),
    "delayed": frozenset({State.DELAYED}),
}
_NEVER_MS = 1 << 62
_NOTHING = Answer(204)
_UNREADABLE = refusal(503, "Message unreadable here", 1, definite=True)
_json = msgspec.json.Encoder()


def _resolve(answered: asyncio.Future[Answer | None], answer: Answer | None) -> None:
    if not answered.done():  # else its client hung up
        answered.set_result(answer)


async def reply_when_done(work: Callable[[], Awaitable[Answer | None]], done: OnReply) -> None:
    """For operations that have to wait for something else than a commit. One that fails is its
    client's trouble, not the node's."""
    try:
        answer = await work()
    except asyncio.CancelledError:
        done(unknown_outcome("Node is stopping"))
        raise
    except Exception:
        log.exception("an operation failed")
        answer = refusal(500, "Internal error", definite=False)
    done(answer)


class Poll(msgspec.Struct, eq=False):
    """A consume at its leader."""

    token: int
    op: Consume
    done: OnReply | None
    """None: it was answered, or its client is gone."""
    timer: asyncio.TimerHandle | None = None
    """While it stands in line."""
    leased: Spanned = ()
    """With the receipts as they were given: another delivery may have come since."""


class LeadingNode(MovingNode, Protocol):
    """What a leader asks of `Node`."""

    memory: MessageMemory

    def wall_ms(self) -> int: ...
    def may_serve(self, partition: int) -> bool: ...
    def flush_soon(self, leader: PartitionLeader) -> None: ...
    def time_matters(self, leader: PartitionLeader) -> None: ...
    def report_damage(self, partition: int, lost: Spans) -> None: ...


class PartitionLeader:
    """Lives as long as the leadership. Everything runs on the event loop."""

    def __init__(
        self, machine: PartitionMachine, store: Store, node: LeadingNode, metrics: Metrics
    ) -> None:
        self.machine = machine
        self.partition = machine.partition
        self.batches: deque[int] = deque()
        """The last seq of each batch that is proposed and not yet committed."""
        self.flushing = False
        """Stands in the node's list of those who propose next."""
        self.batching = Batching()
        self.ended = False
        self.store = store
        self.node = node
        self.metrics = metrics
        self.mover = Mover(self, node)
        self.reader = Reader(machine, store, node.report_damage)
        self._ahead = ReadAhead(self.reader, node.memory, node.spawn)
        self._loop = asyncio.get_running_loop()
        self._token = 0
        self._due_ms: int | None = None
        """The first moment that the node's ticker was told of; None: it does not come here. Where
        it does, it comes several times a second, which is enough for overdue answers."""
        self._asked: dict[int, tuple[OnReply, float]] = {}
        """Who waits for something to be stored, and since when (loop time), the oldest first."""
        self._polls: dict[int, Poll] = {}
        """Those that stand in line."""

    # ── operations ──────────────────────────────────────────────────────────────────────────────

    def begin(self, op: Operation, done: OnReply) -> Cancel | None:
        """Do it and call `done` once, maybe at once. What is stored first is answered when it is,
        or after `ANSWER_WITHIN_S`. A consume can be cancelled."""
        node, machine = self.node, self.machine
        answer: Answer | None
        token = self._token = self._token + 1
        if type(op) is Produce:
            now_ms = node.cluster_ms()
            answer = self._cannot_store()
            if answer is None or repeats(op, machine.window, now_ms):
                answer = machine.produce(token, op, now_ms, node.wall_ms())
        elif type(op) is Settle or type(op) is SettleRuns:
            answer = machine.settle(token, op)
        elif type(op) is Consume:
            return self._consume(Poll(token, op, done))
        elif isinstance(op, Nack):
            answer = machine.nack(op, node.cluster_ms())
        elif isinstance(op, Extend):
            answer = machine.extend(op, node.cluster_ms())
        elif isinstance(op, Configure):
            answer = machine.configure(token, op)
        elif isinstance(op, Purge):
            machine.purge(token, op, node.cluster_ms())
            answer = None
        elif isinstance(op, Show):
            done(self._show(op.queue))
            return None
        else:
            node.spawn(reply_when_done(partial(self._perform, op), done))
            return None
        if answer is None:
            self._wait_for(token, done)
        else:
            self.after()
            done(answer)
        return None

    async def _perform(self, op: Peek | Redrive | ListQueues | ChangeRing) -> Answer | None:
        if self.ended or isinstance(op, (ListQueues, ChangeRing)):
            return None
        return await (self._peek(op) if isinstance(op, Peek) else self.mover.redrive(op))

    def _wait_for(self, token: int, done: OnReply) -> None:
        self._asked[token] = (done, self._loop.time())
        if not self.flushing:
            self.node.flush_soon(self)
        if self._due_ms is None:
            self._due_ms = _NEVER_MS
            self.node.time_matters(self)

    async def keep_note(self, key: str, value: bytes) -> bool:
        """Store something for the next leader. False: perhaps not stored."""
        answered: asyncio.Future[Answer | None] = asyncio.get_running_loop().create_future()
        token = self._next_token()
        self.machine.keep_note(token, key, value)
        self._wait_for(token, partial(_resolve, answered))
        answer = await answered
        return answer is not None and answer.status == 200

    # ── consumers ───────────────────────────────────────────────────────────────────────────────

    def _consume(self, poll: Poll) -> Cancel:
        if poll.op.most > 1 and not self.machine.queues.at_hand(poll.op.queue):
            self.node.spawn(self._take_when_read(poll))
        else:
            self._take(poll)
        return partial(self._cancel, poll)

    async def _take_when_read(self, poll: Poll) -> None:
        await self._ahead.wait(poll.op.queue)
        if self.ended or not self.node.may_serve(self.partition):
            self._reply(poll, None)
        elif poll.done is not None:
            self._take(poll)

    def _take(self, poll: Poll) -> None:
        """Lease what is ready, or stand in line."""
        queues, op = self.machine.queues, poll.op
        taken = queues.take(
            op.queue, op.most, op.visibility_ms, self.node.cluster_ms(), op.prefetch
        )
        wait_ms = max(op.wait_ms, CLEARING_MS) if queues.clearing(op.queue) else op.wait_ms
        if taken:
            self._deliver(poll, taken)
        elif wait_ms and len(self._polls) < WAITERS:
            self._polls[poll.token] = poll
            queues.wait(poll.token, op.queue, op.most, op.visibility_ms, op.prefetch)
            poll.timer = self._loop.call_later(wait_ms / 1000, self._reply, poll, _NOTHING)
        else:
            self._reply(poll, _NOTHING)
        self.after()

    def _deliver(self, poll: Poll, taken: list[Taken]) -> None:
        self._leave_line(poll)
        poll.leased = receipts_of(taken)
        slices = self.reader.slices_now(taken)
        if slices is not None:
            self._reply(poll, self._rendered(poll.op, slices))
        else:
            read = partial(self._read, poll.op, taken)
            self.node.spawn(reply_when_done(read, partial(self._reply, poll)))

    async def _read(self, op: Consume, taken: list[Taken]) -> Answer:
        slices = await self.reader.slices(taken)
        return _UNREADABLE if slices is None else self._rendered(op, slices)

    def _reply(self, poll: Poll, answer: Answer | None) -> None:
        done, poll.done = poll.done, None
        if answer is None or answer.status != 200:
            self._cancel(poll)
        if done is not None:
            done(answer)

    def _cancel(self, poll: Poll) -> None:
        self._leave_line(poll)
        leased, poll.leased, poll.done = poll.leased, (), None
        if leased:
            self._release(leased)

    def _leave_line(self, poll: Poll) -> None:
        if poll.timer is not None:
            poll.timer.cancel()
            poll.timer = None
            del self._polls[poll.token]
            self.machine.queues.cancel(poll.token)

    def consume_now(self, op: Consume) -> Delivered | None:
        """What can be leased without waiting for anything; None: nothing was done. Not tried while
        bodies come from disk: there it would be in vain."""
        if not (self.reader.at_hand and self.machine.queues.at_hand(op.queue)):
            return None
        taken = self.machine.queues.take(
            op.queue, op.most, op.visibility_ms, self.node.cluster_ms(), op.prefetch
        )
        if not taken:
            self.after()
            return None
        spans = receipts_of(taken)
        slices = self.reader.slices_now(taken)
        if slices is None:
            self._release(spans)
            return None
        self.after()
        return Delivered(self._rendered(op, slices), partial(self._release, spans))

    def _rendered(self, op: Consume, slices: list[Slice]) -> Answer:
        count, receipt = 0, ""
        for its in slices:
            count += len(its.bodies)
            if its.attempt > 1:
                self.metrics.redelivered += len(its.bodies)
        self.metrics.delivered += count
        if count > 1:
            self._ahead.soon(op.queue)
            receipt = delivery_receipt(self.partition, slices)
        body = (
            messages(self.partition, slices, True)
            if op.batch
            else message(self.partition, slices[0], True)
        )
        if op.prefetch and op.visibility_ms is None:  # its client must know when to extend
            lease_ms = self.machine.queues.settings(op.queue).visibility_ms
            body = b'{"visibility_ms":%d,%b' % (max(lease_ms, MIN_PREFETCH_LEASE_MS), body[1:])
        return Answer(200, body, 0, count, receipt)

    def _release(self, spans: Spanned) -> None:
        """What this leader leased reached nobody."""
        self.machine.queues.release_all(spans, self.node.cluster_ms())
        self.after()

    def _cannot_store(self) -> Answer | None:
        trouble = self.store.log.trouble
        if trouble is not None:
            if trouble is Trouble.FULL:
                return refusal(507, str(trouble.value), 5, definite=True)
            return refusal(503, str(trouble.value), 1, definite=True)
        if self.node.memory.full:
            return refusal(429, "Node's memory is full of messages", 5)
        if self.store.log.queued_bytes + self.machine.storing_bytes > QUEUED_BYTES:
            return refusal(429, "Node is busy storing", 1)
        return None

    def _next_token(self) -> int:
        self._token += 1
        return self._token

    # ── what the leader decided ──────────────────────────────────────────────────────────────────

    def after(self) -> None:
        """Pass on what the leader decided since the last call."""
        machine = self.machine
        self.metrics.changes += 1
        if machine.queues.grants or machine.queues.endings:
            machine.collect()
        if machine.finished:
            finished, machine.finished = machine.finished, []
            now_s = self._loop.time()
            observe = self.metrics.stored_ms.observe
            for token, answer in finished:
                asked = self._asked.pop(token, None)
                if asked is not None:
                    done, began_s = asked
                    observe((now_s - began_s) * 1000)
                    if answer is not None and answer.status == 201:
                        self.metrics.produced += answer.messages
                    done(answer)
        if machine.grants:
            grants, machine.grants = machine.grants, []
            # A commit may come in late (this process was stopped): without the lease a successor
            # may have delivered the message, and its consumer acked it, in the meantime.
            serving = self.node.may_serve(self.partition)
            for grant in grants:
                poll = self._polls.get(grant.token)
                if poll is not None and serving:
                    self._deliver(poll, grant.entries)
                    continue
                if poll is not None:
                    self._reply(poll, None)
                self._release(receipts_of(grant.entries))
        if machine.dead_letters:
            exhausted, machine.dead_letters = machine.dead_letters, []
            self.mover.bury(exhausted)
        if machine.batched and not self.flushing:
            self.node.flush_soon(self)
        due_ms = machine.next_due_ms()
        if due_ms is not None and (self._due_ms is None or due_ms < self._due_ms):
            self._due_ms = due_ms
            self.node.time_matters(self)

    def committed(self, upto: int, now_ms: int) -> None:
        """Records up to this seq are stored on a majority: answer, and deliver if that is ours."""
        machine = self.machine
        machine.keep_bodies = self.node.memory.keep_bodies
        if not self.node.may_serve(self.partition):
            # Stored, but handed over meanwhile (or about to be): the successor delivers it.
            machine.queues.paused = True
            self.node.time_matters(self)
        while self.batches and self.batches[0] <= upto:
            self.batches.popleft()
        machine.committed(upto, now_ms)
        for token in machine.half_done:  # a purge that gets on is not overdue
            if token in self._asked:
                self._asked[token] = self._asked.pop(token)[0], self._loop.time()
        self.after()

    def tick(self, loop_s: float, now_ms: int) -> float | None:
        """Let time pass: leases, delays, lifetimes, and answers that are overdue. In how many
        seconds something is due again; None when nothing waits for a moment."""
        while (overdue := self._overdue(loop_s)) is not None:
            self.metrics.stored_ms.observe(ANSWER_WITHIN_S * 1000)
            overdue(unknown_outcome("No quorum"))
        queues = self.machine.queues
        # Without the lease another node may deliver already: time must not hand out anything.
        if (queues.paused or self.machine.due(now_ms)) and self.node.may_serve(self.partition):
            if queues.paused:
                queues.resume(now_ms)
            self.machine.tick(now_ms)
            self.after()
        if queues.paused:
            return 0.0
        next_ms = self.machine.next_due_ms()
        own_s = (next_ms - now_ms) / 1000 if next_ms is not None else None
        self._due_ms = _NEVER_MS if next_ms is None and self._asked else next_ms
        if not self._asked:
            return own_s
        answer_s = next(iter(self._asked.values()))[1] + ANSWER_WITHIN_S - loop_s
        return answer_s if own_s is None else min(answer_s, own_s)

    def _overdue(self, loop_s: float) -> OnReply | None:
        for token, (done, began_s) in self._asked.items():
            if began_s + ANSWER_WITHIN_S > loop_s:
                return None
            del self._asked[token]
            return done
        return None

    def end(self, clean: bool) -> None:
        """The leadership ended."""
        self.ended = True
        self.machine.lost(clean)
        self.after()
        for poll in list(self._polls.values()):
            self._reply(poll, None)

    # ── figures ─────────────────────────────────────────────────────────────────────────────────

    def _show(self, queue: str) -> Answer:
        if not self.machine.queues.exists(queue):
            settings = self.machine.queues.settings(queue)
            return refusal(404, "No such queue", queue=queue, settings=settings)
        return Answer(200, _json.encode(self.figures(queue)))

    def names(self) -> list[str]:
        """The queues that are known here."""
        return self.machine.queues.queue_names()

    def figures(self, queue: str) -> dict[str, object]:
        """A queue as `GET /queues` shows it."""
        counts = self.machine.queues.counts(queue)
        now_ms = self.node.cluster_ms()
        age_ms = max(0, now_ms - counts.oldest_ms) if counts.oldest_ms is not None else None
        return {
            "queue": queue,
            "ready": counts.ready,
            "in_flight": counts.in_flight,
            "delayed": counts.delayed,
            "oldest_age_ms": age_ms,
            "bytes": counts.bytes,
            "waiting_consumers": counts.waiters,
            "arrived": counts.arrived,
            "partition": self.partition,
            "settings": self.machine.queues.settings(queue),
        }

    async def _peek(self, op: Peek) -> Answer:
        queues, most = self.machine.queues, op.most
        found: Sequence[Taken] = (
            queues.browse(op.queue, most)
            if op.state == "ready"
            else queues.browse_held(op.queue, HELD[op.state], most)
        )
        size = 0
        for at, its in enumerate(found):
            size += its.body_bytes
            if at and size > MAX_ANSWER_BYTES:
                found = found[:at]
                break
        slices = await self.reader.slices(found)
        if slices is None:
            return _UNREADABLE
        for number, one in enumerate(slices):  # the last may go beyond
            slices[number] = replace(one, bodies=one.bodies[:most])
            most -= len(one.bodies)
        return Answer(200, messages(self.partition, slices, receipt=False))


# --- batching -------------------------------------------------------------------------------------


TURNS = 6
ENOUGH_BYTES = 256 * 1024
"""A batch with so much in it waits for nobody: what a wait could save is little beside it, and the
disks could work on it meanwhile."""


class Batching:
    """Under load, the next batch of a partition waits while each turn of the event loop brings
    more.

    When a batch is answered, its clients come back within a millisecond. Without that wait those
    who came meanwhile make a batch of their own, and the clients fall into two halves that take
    turns: twice the messages and syncs. No time is waited for: a turn that brings nothing, or the
    last of TURNS, lets the batch go; after a batch of one nothing is waited for at all.
    """

    __slots__ = ("_last", "_seen", "_turns")

    def __init__(self) -> None:
        self._last = 0
        """How many were in the last batch."""
        self._seen = 0
        self._turns = 0

    def goes_on(self, waiting: int, batched_bytes: int) -> bool:
        """Asked once a turn: whether the batch waits for the next one. `waiting` operations are in
        it, with bodies of `batched_bytes`."""
        if (
            self._last > 1
            and waiting > self._seen
            and self._turns < TURNS
            and batched_bytes < ENOUGH_BYTES
        ):
            self._seen = waiting
            self._turns += 1
            return True
        self._last, self._seen, self._turns = waiting, 0, 0
        return False
