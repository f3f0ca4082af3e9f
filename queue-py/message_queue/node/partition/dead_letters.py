"""Moving messages to a dead-letter queue, and back to their source queue.

A message becomes a *dead letter* after `max_deliveries` deliveries. Moving it back is a *redrive*.

The two queues usually belong to different partitions, so a move takes three durable steps:

1. The source partition stores a note that lists the messages being moved.

2. The target partition stores the messages, each with a deduplication ID.

3. The source partition removes the messages and the note together.

A message is stored at the target before it is removed from the source, so a crash in between cannot
lose it. The note lets the next leader resume the move immediately. The deduplication ID is derived
from the message ID, so repeating step 2 does not create a second copy.

Notes are stored as settings of the partition. Each queue has its own note, so a full dead-letter
queue does not block the moves of other queues.

A repeated move creates duplicates only if the partition had no leader for the five minutes of the
dedupe window. A late ack cancels the move until step 2 begins, and is rejected from then on.

A redrive covers the dead letters that are present when it starts. Its note records how many it has
moved, so that the next leader continues the count.

Like a lease, a nack is not durable. Its reason becomes durable with the note in step 1. If the
leader changes before that, the dead letter has no reason.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from itertools import zip_longest
from typing import TYPE_CHECKING, Annotated

import msgspec
from msgspec.structs import replace

from message_queue.core.delivery.acks import matches_any
from message_queue.core.delivery.message import (
    MessageEntry,
    Move,
    Receipt,
    State,
    Verdict,
    dead_letter_queue,
)
from message_queue.core.ids import WireLsn, lsn_from_wire, lsn_to_wire, message_id, parse_id
from message_queue.core.operations import (
    NewMessage,
    Operation,
    Produce,
    PurgeMessage,
    QueuePatterns,
    Redrive,
    RedriveMessage,
    Response,
)
from message_queue.node.responses import error_response, has_unknown_outcome
from message_queue.vendor.nodekit.observability.request_log import log_limit

if TYPE_CHECKING:
    from message_queue.node.node import QueueNode
    from message_queue.node.partition.partition_leader import PartitionLeader

log = logging.getLogger(__name__)

DEAD_LETTER_NOTE = "note/dead/"
REDRIVE_NOTE = "note/redrive/"
_RETRY_RANGE_S = (0.1, 5.0)
"""Initial and maximum delay before a rejected move is retried."""
_MAX_BATCH_MESSAGES = 300
"""Maximum number of messages moved in one batch.

Each batch needs two consecutive syncs, so small batches would be slow on a busy machine.
"""
_MAX_BATCH_BYTES = 1 << 20
_REASON_WEIGHT = 64
"""The number of bytes that each byte of a nack's reason counts toward `_MAX_BATCH_BYTES`.

This limits the reasons in a note to 16 KiB, because every election transfers the notes.
"""
_REDRIVE_RESPONSE_TIMEOUT_S = 1.2
"""A redrive that takes longer than this continues in the background after the response."""
_MAX_SKIPPED = 10_000
"""A redrive stops after it has skipped this many messages that it is not meant to move."""
_STORED_STATUSES = (200, 201)
_NOT_FOUND = error_response(
    404,
    "Message not found",
    detail="Use the ID that a peek shows. For a dead letter, do not use the SQS ID or source ID",
)
_IN_FLIGHT = error_response(
    409, "Message is in flight", detail="A consumer holds or has delayed it, or it is being moved"
)


class Provenance(msgspec.Struct, frozen=True, omit_defaults=True):
    """The source of a dead letter and the reason for its move, as shown to consumers.

    A topic's copy that is not a dead letter has only `topic`.
    """

    source_id: str = ""
    source: str = ""
    reason: str = ""
    deliveries: int = 0
    priority: Annotated[int, msgspec.Meta(ge=0, le=9)] = 0
    group_id: str | None = None
    """Set only by earlier releases, whose dead letters had no group of their own."""
    topic: str | None = None
    """The topic to which the original message was published, if any."""
    nack_reason: str = ""
    """The last reason that a nack gave, if any."""


class DeadLetterMove(msgspec.Struct, frozen=True, array_like=True):
    """The note for messages that are being moved to a dead-letter queue.

    Each item of `letters` is a pair of a log sequence number (LSN) and an attempt count.
    """

    letters: tuple[tuple[WireLsn, int], ...]
    reasons: tuple[str, ...] = ()
    """The `nack_reason` of each letter. Releases up to 0.6.0 store none."""


class RedriveTask(msgspec.Struct, frozen=True, array_like=True):
    """The note for a redrive in progress."""

    source: str | None
    """The queue whose dead letters are moved, or None to move those of every queue."""
    upto: WireLsn
    """LSN of the last message to move. Messages that are dead-lettered during the redrive stay."""
    limit: int | None
    """Maximum number of messages to move, or None for all."""
    must_exist: bool = False
    queues: QueuePatterns = None
    only: WireLsn | None = None
    """LSN of the only message to move, if any. `upto` is then 0, so that 0.6.0 moves nothing."""
    moved: int = 0
    """The number of messages that had been moved when the note was stored."""

    def includes(self, source: str) -> bool:
        """Return whether the dead letters of the queue `source` are to be moved."""
        return self.source in (None, source) and (
            self.queues is None or matches_any(source, self.queues)
        )

    def requires(self, source: str, queue: str) -> bool:
        """Return whether the dead letters in `queue` stay there if `source` does not exist.

        The source of a default dead-letter queue may have no stored settings. It can then have
        been forgotten instead of deleted, so it is created again.
        """
        return self.must_exist and queue != dead_letter_queue(source)


_provenance_decoder = msgspec.json.Decoder(Provenance)
_move_decoder = msgspec.msgpack.Decoder(DeadLetterMove)
_redrive_decoder = msgspec.msgpack.Decoder(RedriveTask)


class DeadLetterMover:
    """The dead-letter moves and redrives of one `PartitionLeader`.

    When the leadership ends, the next leader's mover finishes any incomplete moves.
    """

    def __init__(self, leader: PartitionLeader, node: QueueNode) -> None:
        self._leader = leader
        self._node = node
        self._exhausted: dict[str, deque[MessageEntry]] = {}
        """Messages waiting to be moved, by queue. Each queue has a task that drains its list."""
        self.redriving: set[str] = set()
        """Dead-letter queues with a redrive in progress."""
        self._progress: dict[str, _RedriveProgress] = {}
        """The progress of each dead-letter queue's latest redrive, even if it has finished."""

    # --- Moving to the dead-letter queue ----------------------------------------------------------

    def move_exhausted(self, entries: Iterable[MessageEntry]) -> None:
        """Schedule messages that have reached `max_deliveries` for their dead-letter queue.

        The messages must already be in the `SETTLING` state, in which they are not delivered.
        """
        for entry in entries:
            waiting = self._exhausted.get(entry.queue)
            if waiting is None:
                waiting = self._exhausted[entry.queue] = deque()
                self._node.spawn(self._move_all(entry.queue, waiting))
            waiting.append(entry)

    async def _move_all(self, queue: str, waiting: deque[MessageEntry]) -> None:
        while waiting and not self._leader.ended:
            batch = _select_batch(waiting, queue)
            for _ in batch:
                waiting.popleft()
            await self._move_batch(queue, batch)
        del self._exhausted[queue]

    async def _move_batch(self, queue: str, batch: Sequence[MessageEntry]) -> None:
        """Move one batch to the dead-letter queue, retrying on failure.

        Retries stop if the queue no longer has a dead-letter queue. They also stop if the
        leadership ends, in which case the next leader resumes from the note.
        """
        leader = self._leader
        queues = leader.machine.queues
        key = DEAD_LETTER_NOTE + queue
        retry_s, status = _RETRY_RANGE_S[0], 503
        letters = tuple((lsn_to_wire(entry.lsn), entry.attempt) for entry in batch)
        note = msgspec.msgpack.encode(
            DeadLetterMove(letters, tuple(entry.nack_reason for entry in batch))
        )
        note_stored = await leader.store_note(key, note)
        # A slow consumer can still ack a message, which then must not become a dead letter.
        while not leader.ended and (remaining := [entry for entry in batch if _is_moving(entry)]):
            target = queues.table.settings(queue).dead_letter
            if target is None or status == 404:
                # The dead-letter queue is not set or was deleted, so keep delivering the messages.
                now_ms = self._node.cluster_ms()
                for entry in remaining:
                    queues.leases.unsettle(entry.lsn, now_ms)
                    # The lease has already expired.
                    queues.leases.nack(entry.lsn, Receipt(entry.epoch, entry.attempt), 0, now_ms)
                break
            if not note_stored:
                note_stored = await leader.store_note(key, note)
            else:
                status, sent = await self._store_letters(target, remaining)
                if status in _STORED_STATUSES:
                    moved = {entry.lsn for entry in sent}
                    batch = [entry for entry in remaining if entry.lsn not in moved]
                    leader.metrics.dead_lettered += len(moved)
                    leader.machine.remove(sorted(moved), None if batch else key)
                    leader.process_output()
                    if not batch:
                        return
                    retry_s = _RETRY_RANGE_S[0]
                    continue
            await asyncio.sleep(retry_s)
            retry_s = next_pause_s(retry_s, status)
        if not leader.ended:
            # An empty value deletes the note. The token is 0 because no caller awaits the commit.
            leader.machine.store_note(0, key, b"")
            leader.process_output()

    async def _store_letters(
        self, target: str, entries: Sequence[MessageEntry]
    ) -> tuple[int, Sequence[MessageEntry]]:
        """Produce `entries` to `target`, or the leading ones if it is almost full.

        Return the status, which is 0 if the bodies cannot be read, and the entries that it is for.
        """
        leader = self._leader
        bodies = await leader.reader.bodies(entries)
        if bodies is None:
            return 0, ()
        letters = [
            self._dead_letter(entry, body)
            for entry, body in zip(entries, bodies, strict=True)
            if _is_moving(entry)
        ]
        if not letters:
            return 200, ()
        entries = list(filter(_is_moving, entries))
        queue = entries[0].queue
        must_exist = leader.machine.queues.table.settings(queue).is_dead_letter_kept
        first_attempts = [entry for entry in entries if entry.move is Move.PLANNED]
        for entry in first_attempts:
            entry.move = Move.STARTED
        count, response = await produce_leading(self._node.execute, target, letters, must_exist)
        may_be_stored = response.status in _STORED_STATUSES or has_unknown_outcome(response)
        unstored = set(entries[count:] if may_be_stored else entries)
        for entry in filter(_is_moving, unstored.intersection(first_attempts)):
            entry.move = Move.PLANNED
        if response.status not in (*_STORED_STATUSES, 404):
            log.warning(
                "cannot store %d dead letters in %s (status %d), will retry",
                len(letters),
                target,
                response.status,
            )
        return response.status, entries[:count]

    def _dead_letter(self, entry: MessageEntry, body: bytes) -> NewMessage:
        source_id = self._id_of(entry)
        topic = _provenance_decoder.decode(b"{%b}" % (entry.pass_through.provenance or b"")).topic
        provenance = Provenance(
            source_id,
            entry.queue,
            "max_deliveries",
            entry.counted_attempts,
            entry.priority,
            topic=topic or None,
            nack_reason=entry.nack_reason,
        )
        return NewMessage(
            body,
            dedupe_id=f"dead/{source_id}",
            group_id=entry.group,
            moved=True,
            wall_ms=entry.wall_ms,
            # The provenance is stored without the enclosing braces.
            **entry.pass_through.as_keywords(provenance=msgspec.json.encode(provenance)[1:-1]),
        )

    def _id_of(self, entry: MessageEntry) -> str:
        return message_id(self._leader.partition, self._leader.machine.tags.tagged(entry.lsn))

    # --- Single messages --------------------------------------------------------------------------

    def _find(self, op: RedriveMessage | PurgeMessage) -> MessageEntry | None:
        """Return the message that an operation names, if it is in the operation's queue."""
        machine, parsed = self._leader.machine, parse_id(op.message_id)
        if parsed is None or parsed.partition != machine.partition:
            return None
        table, lsn = machine.queues.table, machine.tags.resolve(parsed.lsn)
        return table.get_entry(lsn) if table.queue_of(lsn) == op.queue else None

    def purge_message(self, token: int, op: PurgeMessage) -> Response | None:
        """Start removing one message. Return a response only if the request is rejected."""
        entry = self._find(op)
        if entry is None:
            return _NOT_FOUND
        if entry.state in (State.LEASED, State.SETTLING):
            return _IN_FLIGHT
        self._leader.machine.purge_message(token, entry)
        return None

    async def _plan_redrive(self, op: Redrive) -> RedriveTask | Response:
        """Return the task for a redrive, or an error if it names a message that it may not move."""
        task = RedriveTask(
            op.source,
            lsn_to_wire(self._leader.machine.last_lsn),
            op.limit,
            op.must_exist,
            op.queues,
        )
        if not isinstance(op, RedriveMessage):
            return task
        if (entry := self._find(op)) is None:
            return _NOT_FOUND
        # Reading the body also loads the provenance.
        if await self._leader.reader.bodies([entry]) is None:
            return error_response(503, "Message unreadable here", 1, definite=True)
        provenance = decode_provenance(entry.pass_through.provenance)
        if provenance is None or not task.includes(provenance.source):
            return _NOT_FOUND
        return replace(task, upto=0, limit=1, only=lsn_to_wire(entry.lsn))

    # --- Redriving --------------------------------------------------------------------------------

    async def redrive(self, op: Redrive) -> Response:
        """Move dead letters back to their source queues.

        If the move does not finish quickly, respond with the status `redriving`. The move then
        continues in the background, even under the next leader.
        """
        leader = self._leader
        task = await self._plan_redrive(op)
        if isinstance(task, Response):
            return task
        if op.queue in self.redriving:
            return error_response(409, "A redrive is under way", queue=op.queue)
        self.redriving.add(op.queue)
        if not await leader.store_note(REDRIVE_NOTE + op.queue, msgspec.msgpack.encode(task)):
            self.redriving.discard(op.queue)
            return error_response(503, "No quorum", 1, definite=False)
        progress = _RedriveProgress()
        running = self._node.spawn(self._redrive(op.queue, task, progress))
        await asyncio.wait({running}, timeout=_REDRIVE_RESPONSE_TIMEOUT_S)
        status = progress.final_status if running.done() and not leader.ended else "redriving"
        if task.only is not None and status == "redriven" and not progress.moved:
            return _IN_FLIGHT
        body = {
            "status": status,
            "queue": op.queue,
            "messages": progress.moved,
            "remaining": leader.machine.queues.table.length(op.queue),
        }
        if progress.missing:
            body["missing"] = sorted(progress.missing)
        return Response(200, msgspec.json.encode(body))

    def redrive_stats(self, queue: str) -> dict[str, object]:
        """Return the field `redrive` of a dead-letter queue's statistics, if there was one."""
        if (progress := self._progress.get(queue)) is None:
            return {}
        status = "redriving" if queue in self.redriving else progress.final_status
        return {"redrive": {"status": status, "messages": progress.moved}}

    def resume(self, notes: Mapping[str, bytes]) -> None:
        """Resume the moves that the previous leader recorded in `notes` but did not finish."""
        leases = self._leader.machine.queues.leases
        for key, value in notes.items():
            try:
                if key.startswith(DEAD_LETTER_NOTE) and value:
                    move = _move_decoder.decode(value)
                    for (lsn, attempts), reason in zip_longest(move.letters, move.reasons):
                        leases.exhaust(lsn_from_wire(lsn), attempts, reason or "")
                elif key.startswith(REDRIVE_NOTE) and value:
                    queue = key.removeprefix(REDRIVE_NOTE)
                    task = _redrive_decoder.decode(value)
                    self.redriving.add(queue)
                    self._node.spawn(self._redrive(queue, task, _RedriveProgress(task.moved)))
            except msgspec.MsgspecError as error:
                log.error(
                    "partition %d: cannot decode the note %s: %s",
                    self._leader.partition,
                    key,
                    error,
                )

    async def _redrive(self, queue: str, task: RedriveTask, progress: _RedriveProgress) -> None:
        leader = self._leader
        # Forget the redrives of deleted queues.
        self._progress = {
            name: item
            for name, item in self._progress.items()
            if leader.machine.queues.table.exists(name)
        }
        self._progress[queue] = progress
        skipped: set[int] = set()
        while not leader.ended and (task.limit is None or progress.moved < task.limit):
            made_progress = await self._redrive_batch(queue, task, progress, skipped)
            if progress.moved > task.moved and not leader.ended:
                task = replace(task, moved=progress.moved)
                leader.machine.store_note(0, REDRIVE_NOTE + queue, msgspec.msgpack.encode(task))
                leader.process_output()
            if made_progress is None:
                break
            if made_progress:
                progress.pause_s = _RETRY_RANGE_S[0]
                continue
            await asyncio.sleep(progress.pause_s)
            progress.pause_s = next_pause_s(progress.pause_s, progress.rejection_status)
        if not leader.ended:
            await leader.store_note(REDRIVE_NOTE + queue, b"")  # An empty value deletes the note.
            self.redriving.discard(queue)

    async def _redrive_batch(
        self, queue: str, task: RedriveTask, progress: _RedriveProgress, skipped: set[int]
    ) -> bool | None:
        """Move the next batch of dead letters back.

        Returns:
            True on progress, False if the caller should retry after a delay, or None if the redrive
            has ended.
        """
        leader = self._leader
        table = leader.machine.queues.table
        limit = (
            _MAX_BATCH_MESSAGES
            if task.limit is None
            else min(_MAX_BATCH_MESSAGES, task.limit - progress.moved)
        )
        upto = lsn_from_wire(task.upto if task.only is None else task.only)
        if task.only is None:
            ready = table.browse(queue, len(skipped) + limit)
            ready += table.browse_behind(queue, ready, len(skipped) + limit)
        else:
            letter = table.get_entry(upto)
            ready = [letter] if letter and letter.state in (State.READY, State.BEHIND) else []
        candidates = [entry for entry in ready if entry.lsn not in skipped and entry.lsn <= upto]
        skipped.update(entry.lsn for entry in ready if entry.lsn > upto)
        batch = _select_batch(candidates[:limit], queue)
        if not batch:
            return None
        if len(skipped) > _MAX_SKIPPED:
            log_limit(f"ended a redrive that had skipped {_MAX_SKIPPED} messages")
            progress.final_status = "incomplete"
            return None
        bodies = await leader.reader.bodies(batch)
        if bodies is None:
            return False
        by_source: dict[str, list[tuple[MessageEntry, NewMessage]]] = {}
        for entry, body in zip(batch, bodies, strict=True):
            provenance = decode_provenance(entry.pass_through.provenance)
            if (
                provenance is None
                or not task.includes(provenance.source)
                or provenance.source in progress.missing
            ):
                skipped.add(entry.lsn)
                continue
            topic = (
                b'"topic":' + msgspec.json.encode(provenance.topic) if provenance.topic else None
            )
            message = NewMessage(
                body,
                priority=provenance.priority,
                dedupe_id=f"redrive/{self._id_of(entry)}",
                group_id=entry.group or provenance.group_id,
                moved=True,
                **entry.pass_through.as_keywords(provenance=topic),
            )
            by_source.setdefault(provenance.source, []).append((entry, message))
        # Try every source queue, so that a queue that rejects messages does not block the others.
        stored = [
            await self._send_back(source, letters, task.requires(source, queue), progress)
            for source, letters in by_source.items()
        ]
        return any(stored) or not stored  # A batch that was skipped entirely is progress too.

    async def _send_back(
        self,
        source: str,
        letters: Sequence[tuple[MessageEntry, NewMessage]],
        must_exist: bool,
        progress: _RedriveProgress,
    ) -> bool:
        """Move `letters` to `source`. Return False if the source stored none of them."""
        leader = self._leader
        leases = leader.machine.queues.leases
        # Skip messages that a consumer has leased since they were read. `settle` puts the others in
        # the `SETTLING` state, which prevents their delivery during the move.
        claimed = [
            (entry, message)
            for entry, message in letters
            if entry.state in (State.READY, State.BEHIND)
            and leases.settle(entry.lsn, None) is Verdict.DONE
        ]
        if not claimed:
            return True
        for entry, _ in claimed:
            entry.move = Move.STARTED
        stored = 0
        try:
            messages = [message for _, message in claimed]
            count, response = await produce_leading(
                self._node.execute, source, messages, must_exist
            )
            if response.status == 404:
                progress.missing.add(source)
            stored = count if response.status in _STORED_STATUSES else 0
            progress.rejection_status = 0 if stored else response.status
        finally:
            if not leader.ended:
                if stored:
                    leader.machine.remove([entry.lsn for entry, _ in claimed[:stored]])
                    progress.moved += stored
                for entry, _ in claimed[stored:]:
                    leases.unsettle(entry.lsn, self._node.cluster_ms())
                leader.process_output()
        return stored > 0 or source in progress.missing


class _RedriveProgress(msgspec.Struct):
    """The number of messages that a redrive has moved, and its backoff state."""

    moved: int = 0
    final_status: str = "redriven"
    """The status once the redrive has ended. It is `incomplete` if `_MAX_SKIPPED` ended it."""
    missing: set[str] = set()
    """The source queues that were deleted. Their dead letters stay where they are."""
    rejection_status: int = 0
    """HTTP status of the last rejection, or 0 after a success."""
    pause_s: float = _RETRY_RANGE_S[0]


def next_pause_s(pause_s: float, status: int) -> float:
    """Return the delay before the next retry of a move that was rejected with `status`.

    The delay doubles for persistent conditions such as a full queue or a full disk. It is reset
    after a 503, because that request has already waited for a leader.
    """
    return _RETRY_RANGE_S[0] if status == 503 else min(pause_s * 2, _RETRY_RANGE_S[1])


def _is_moving(entry: MessageEntry) -> bool:
    return entry.state is State.SETTLING and entry.move is not Move.NONE


def _select_batch(entries: Iterable[MessageEntry], queue: str) -> list[MessageEntry]:
    """Return the leading entries that belong to `queue`, up to the batch limits."""
    batch: list[MessageEntry] = []
    size = 0
    for entry in entries:
        size += entry.body_bytes + _REASON_WEIGHT * len(entry.nack_reason.encode())
        if batch and (
            len(batch) >= _MAX_BATCH_MESSAGES or size > _MAX_BATCH_BYTES or entry.queue != queue
        ):
            break
        batch.append(entry)
    return batch


def decode_provenance(text: bytes | None) -> Provenance | None:
    """Return the provenance of a dead letter, or None if a client produced the message directly."""
    try:
        provenance = _provenance_decoder.decode(b"{%b}" % (text or b""))
    except msgspec.MsgspecError:
        return None
    return provenance if provenance.source_id and provenance.source and provenance.reason else None


async def produce_leading(
    execute: Callable[[Operation], Awaitable[Response]],
    queue: str,
    messages: Sequence[NewMessage],
    must_exist: bool,
) -> tuple[int, Response]:
    """Produce `messages`, or only the leading ones if the queue is too full for all of them.

    A produce is atomic, so a batch that exceeds the queue's `max_length` would never fit. The batch
    is therefore halved after each 429 response.

    Returns:
        The number of messages in the last attempt, and its response. The queue has not stored any
        of the other messages.
    """
    count = len(messages)
    while True:
        response = await execute(Produce(queue, tuple(messages[:count]), True, must_exist))
        if response.status != 429 or count == 1:
            return count, response
        count //= 2
