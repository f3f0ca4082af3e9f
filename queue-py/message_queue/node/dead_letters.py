"""Moves between queues of different partitions: to the dead letter queue, and back from it.

```
                 note stored here        stored at the target        end and note's end stored here
 exhausted ──▶ "these are being moved" ──▶ under one dedupe id each ──▶ gone here
```

A message is stored at its target before it is removed at its source, so a crash in between leaves
two, never none. The note makes the next leader take the move up at once, and the dedupe id, made of
the message's own id, makes the repetition give the same message again: the same id, one copy. (The
note is a setting of the partition, one for each queue: one whose dead letter queue is full does not
keep the others waiting.)
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Coroutine, Iterable, Mapping, Sequence
from typing import Any, Protocol

import msgspec

from message_queue.core.delivery.machine import PartitionMachine
from message_queue.core.delivery.message import Entry, State, Verdict
from message_queue.core.ids import message_id
from message_queue.core.operations import Answer, NewMessage, Operation, Produce, Redrive, refusal
from message_queue.metrics import Metrics
from message_queue.node.body_reader import Reader

log = logging.getLogger(__name__)

BURY_NOTE = "note/dead/"
REDRIVE_NOTE = "note/redrive/"
_RETRY_S = (0.1, 5.0)
"""How long a move pauses that was refused: at first, and at most when the same refusal (a full
queue, a full disk) comes again and again. One without a leader has waited for one already."""
_AT_ONCE = 300
"""Letters of a batch: two syncs one after the other each, so thousands in small batches would take
a busy machine long."""
_BYTES_AT_ONCE = 1 << 20
_ANSWER_WITHIN_S = 1.2
"""A redrive that takes longer goes on after its answer."""
_SKIPPED_MOST = 10_000
"""Messages in a dead letter queue that are not for this redrive, beyond which it ends."""
_STORED = (200, 201)
_json = msgspec.json.Encoder()


class Origin(msgspec.Struct, frozen=True, omit_defaults=True):
    """A dead letter's past, as its consumer sees it."""

    source_id: str
    source: str
    reason: str
    deliveries: int = 0
    priority: int = 0
    group_id: str | None = None


class Burying(msgspec.Struct, frozen=True, array_like=True):
    """Messages that are being moved to their dead letter queue: (LSN, attempts)."""

    letters: tuple[tuple[int, int], ...]


class Redriving(msgspec.Struct, frozen=True, array_like=True):
    """A redrive that is under way."""

    source: str | None
    upto: int
    """The last letter that it sends back: what dies again meanwhile stays."""
    most: int | None
    """How many letters it may send back; after a failover it counts anew."""


_origins = msgspec.json.Decoder(Origin)
_burying = msgspec.msgpack.Decoder(Burying)
_redriving = msgspec.msgpack.Decoder(Redriving)
_msgpack = msgspec.msgpack.Encoder()


class MovingLeader(Protocol):
    """What a `Mover` asks of its `PartitionLeader`,"""

    partition: int
    ended: bool
    machine: PartitionMachine
    reader: Reader
    metrics: Metrics

    def after(self) -> None: ...
    async def keep_note(self, key: str, value: bytes) -> bool: ...


class MovingNode(Protocol):
    """and of `Node`."""

    def cluster_ms(self) -> int: ...
    def spawn(self, work: Coroutine[Any, Any, None]) -> None: ...
    async def ask(self, operation: Operation) -> Answer: ...


class Mover:
    """One for each `PartitionLeader`, and as long: what it has not done is done by the next
    leader's."""

    def __init__(self, leader: MovingLeader, node: MovingNode) -> None:
        self._leader = leader
        self._node = node
        self._exhausted: dict[str, deque[Entry]] = {}
        """By queue; a task for each, which ends when there is nothing left."""
        self.redriving: set[str] = set()
        """Dead letter queues that are being emptied."""

    # ── to the dead letter queue ────────────────────────────────────────────────────────────────

    def bury(self, entries: Iterable[Entry]) -> None:
        """Exhausted messages, already SETTLING: one task a queue moves them, some at a time."""
        for entry in entries:
            waiting = self._exhausted.get(entry.queue)
            if waiting is None:
                waiting = self._exhausted[entry.queue] = deque()
                self._node.spawn(self._bury_all(entry.queue, waiting))
            waiting.append(entry)

    async def _bury_all(self, queue: str, waiting: deque[Entry]) -> None:
        while waiting and not self._leader.ended:
            batch = _together(waiting, queue)
            for _ in batch:
                waiting.popleft()
            await self._bury(queue, batch)
        del self._exhausted[queue]

    async def _bury(self, queue: str, batch: Sequence[Entry]) -> None:
        """Tried until done, until the queue's settings want it no more, or until the leadership
        ends (then the note speaks)."""
        leader = self._leader
        queues = leader.machine.queues
        key = BURY_NOTE + queue
        retry_s, status = _RETRY_S[0], 503
        note = _msgpack.encode(Burying(tuple((e.lsn, e.attempt) for e in batch)))
        noted = await leader.keep_note(key, note)
        # A consumer that was too slow may still ack one: then it is no dead letter.
        while not leader.ended and (left := [e for e in batch if e.state is not State.GONE]):
            target = queues.settings(queue).dead_letter
            if target is None:
                # They have no place to go to (any more): they are delivered on.
                now_ms = self._node.cluster_ms()
                for entry in left:
                    queues.unsettle(entry.lsn, now_ms)
                    queues.nack(entry.lsn, None, 0, now_ms)  # its lease was over
                break
            if not noted:
                noted = await leader.keep_note(key, note)
            elif (status := await self._store_letters(target, left)) in _STORED:
                leader.metrics.dead_lettered += len(left)
                leader.machine.remove([entry.lsn for entry in left], key)
                leader.after()
                return
            await asyncio.sleep(retry_s)
            retry_s = next_pause_s(retry_s, status)
        if not leader.ended:
            leader.machine.keep_note(0, key, b"")
            leader.after()

    async def _store_letters(self, target: str, entries: Sequence[Entry]) -> int:
        """The status; 0: they cannot be read here just now."""
        leader = self._leader
        bodies = await leader.reader.bodies(entries)
        if bodies is None:
            return 0
        letters = []
        for entry, body in zip(entries, bodies, strict=True):
            source_id = message_id(leader.partition, entry.lsn)
            origin = Origin(
                source_id, entry.queue, "max_deliveries", entry.seen, entry.priority, entry.group
            )
            past = _json.encode(origin)[1:-1]
            letters.append(
                NewMessage(
                    body, entry.headers, dedupe_id=f"dead/{source_id}", origin=past, moved=True
                )
            )
        answer = await self._node.ask(Produce(target, tuple(letters), batch=True))
        if answer.status not in _STORED:
            log.warning(
                "%d dead letters not stored at %s yet: %d", len(letters), target, answer.status
            )
        return answer.status

    # ── and back ────────────────────────────────────────────────────────────────────────────────

    async def redrive(self, op: Redrive) -> Answer:
        """Send dead letters back; answered when all are, or after a moment with `redriving`: it
        goes on, also under the next leader."""
        leader = self._leader
        if op.queue in self.redriving:
            return refusal(409, "A redrive is under way", queue=op.queue)
        self.redriving.add(op.queue)
        task = Redriving(op.source, leader.machine.last_lsn, op.most)
        noted = await leader.keep_note(REDRIVE_NOTE + op.queue, _msgpack.encode(task))
        if not noted:
            self.redriving.discard(op.queue)
            return refusal(503, "No quorum", 1, definite=False)
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        progress = _Progress()
        self._node.spawn(self._redrive(op.queue, task, progress, done))
        await asyncio.wait({done}, timeout=_ANSWER_WITHIN_S)
        word = "redriven" if done.done() and not leader.ended else "redriving"
        left = leader.machine.queues.length(op.queue)
        body = {"status": word, "queue": op.queue, "messages": progress.moved, "remaining": left}
        return Answer(200, _json.encode(body))

    def resume(self, notes: Mapping[str, bytes]) -> None:
        """What the last leader had noted and not finished."""
        machine = self._leader.machine
        for key, value in notes.items():
            try:
                if key.startswith(BURY_NOTE) and value:
                    machine.exhaust(_burying.decode(value).letters)
                elif key.startswith(REDRIVE_NOTE) and value:
                    queue = key.removeprefix(REDRIVE_NOTE)
                    task = _redriving.decode(value)
                    self.redriving.add(queue)
                    self._node.spawn(self._redrive(queue, task, _Progress(), None))
            except msgspec.MsgspecError as e:
                log.error("partition %d: unreadable %s: %s", self._leader.partition, key, e)

    async def _redrive(
        self,
        queue: str,
        task: Redriving,
        progress: _Progress,
        done: asyncio.Future[None] | None,
    ) -> None:
        leader = self._leader
        skipped: set[int] = set()
        while not leader.ended and (task.most is None or progress.moved < task.most):
            moved = await self._next_letters(queue, task, progress, skipped)
            if moved is None:
                break
            if moved:
                progress.pause_s = _RETRY_S[0]
                continue
            await asyncio.sleep(progress.pause_s)
            progress.pause_s = next_pause_s(progress.pause_s, progress.refused)
        if not leader.ended:
            await leader.keep_note(REDRIVE_NOTE + queue, b"")
            self.redriving.discard(queue)
        if done is not None and not done.done():
            done.set_result(None)

    async def _next_letters(
        self, queue: str, task: Redriving, progress: _Progress, skipped: set[int]
    ) -> bool | None:
        """Send some back. False: not now. None: there are no more."""
        leader = self._leader
        queues = leader.machine.queues
        most = _AT_ONCE if task.most is None else min(_AT_ONCE, task.most - progress.moved)
        found = queues.browse(queue, len(skipped) + most)
        fresh = [e for e in found if e.lsn not in skipped and e.lsn <= task.upto]
        skipped.update(e.lsn for e in found if e.lsn > task.upto)
        batch = _together(fresh, queue)
        if not batch or len(skipped) > _SKIPPED_MOST:
            return None
        bodies = await leader.reader.bodies(batch)
        if bodies is None:
            return False
        by_source: dict[str, list[tuple[Entry, NewMessage]]] = {}
        for entry, body in zip(batch, bodies, strict=True):
            origin = _origin(entry)
            if origin is None or task.source not in (None, origin.source):
                skipped.add(entry.lsn)
                continue
            message = NewMessage(
                body,
                entry.headers,
                priority=origin.priority,
                dedupe_id=f"redrive/{message_id(leader.partition, entry.lsn)}",
                group_id=origin.group_id,
                moved=True,
            )
            by_source.setdefault(origin.source, []).append((entry, message))
        # One source that takes nothing now does not keep the others waiting.
        stored = [
            await self._send_back(its, letters, progress) for its, letters in by_source.items()
        ]
        return any(stored) or not stored

    async def _send_back(
        self, source: str, letters: Sequence[tuple[Entry, NewMessage]], progress: _Progress
    ) -> bool:
        leader = self._leader
        queues = leader.machine.queues
        # A consumer may have taken one since it was looked at: it keeps it. What is under way is
        # not delivered meanwhile.
        taken = [
            (entry, message)
            for entry, message in letters
            if entry.state is State.READY and queues.settle(entry.lsn, None) is Verdict.DONE
        ]
        if not taken:
            return True
        stored = False
        try:
            messages = tuple(message for _, message in taken)
            answer = await self._node.ask(Produce(source, messages, batch=True))
            stored = answer.status in _STORED
            progress.refused = 0 if stored else answer.status
        finally:
            if not leader.ended:
                if stored:
                    leader.machine.remove([entry.lsn for entry, _ in taken])
                    progress.moved += len(taken)
                else:
                    for entry, _ in taken:
                        queues.unsettle(entry.lsn, self._node.cluster_ms())
                leader.after()
        return stored


class _Progress:
    """How many letters a redrive has sent back."""

    def __init__(self) -> None:
        self.moved = 0
        self.refused = 0
        """The status of what was refused last."""
        self.pause_s = _RETRY_S[0]


def next_pause_s(pause_s: float, status: int) -> float:
    """Of a move that was refused with that status, after that pause."""
    return _RETRY_S[0] if status == 503 else min(pause_s * 2, _RETRY_S[1])


def _together(entries: Iterable[Entry], queue: str) -> list[Entry]:
    """The first ones, if they are of that queue, as many as make a batch of bearable size."""
    batch: list[Entry] = []
    size = 0
    for entry in entries:
        size += entry.body_bytes
        if batch and (len(batch) >= _AT_ONCE or size > _BYTES_AT_ONCE or entry.queue != queue):
            break
        batch.append(entry)
    return batch


def _origin(entry: Entry) -> Origin | None:
    """A dead letter's past; None for a message that was put here by somebody else."""
    if entry.origin is None:
        return None
    try:
        return _origins.decode(b"{" + entry.origin + b"}")
    except msgspec.MsgspecError:
        return None
