"""The receiving side of the transfers from topics. `topics.py` describes the protocol."""

from bisect import bisect_right
from collections.abc import Mapping
from functools import partial
from typing import Final

import msgspec

from message_queue.core.delivery.copies import SEPARATOR, admit
from message_queue.core.delivery.drops import Drop, DropReason
from message_queue.core.delivery.machine import PartitionMachine
from message_queue.core.delivery.results import (
    InvalidField,
    Outcome,
    QueueFull,
    Result,
    Transferred,
)
from message_queue.core.ids import WireLsn, lsn_from_wire, lsn_to_wire
from message_queue.core.operations import MAX_BATCH, NewMessage, Produce, Transfer
from message_queue.core.replication import SetDraft

POSITION_PREFIX: Final = "position/"
"""The key prefix of a queue's position in a topic, followed by queue, `SEPARATOR` and topic."""
RESTORE_SOURCE: Final = "\0restore"
"""The name under which a queue stores its position in a restore. No topic can have this name."""
type Position = tuple[int, int]
"""The lineage of a topic's partition, and the LSN up to which a queue has the topic's messages."""
position_decoder: Final[msgspec.msgpack.Decoder[WireLsn]] = msgspec.msgpack.Decoder(WireLsn)
_stored_position_decoder = msgspec.msgpack.Decoder(tuple[int, WireLsn])


class NoSpace:
    """A rejection of a transfer because the node has no space. The caller knows the reason."""


class TopicInbox:
    """The position of each of a partition's queues in each of its topics."""

    def __init__(self, machine: PartitionMachine) -> None:
        self._machine = machine
        self._positions: dict[str, Position] = {}
        """The committed positions, by the key of their setting."""
        self._uncommitted: dict[str, Position] = {}
        """The latest position that is being stored under each key."""
        self._rejected: set[str] = set()
        """The keys whose last transfer was rejected. They may have no position yet."""

    def restore(self, settings: Mapping[str, bytes]) -> list[str]:
        """Restore the positions from a partition's settings, and describe any unreadable ones."""
        unreadable: list[str] = []
        for key, value in settings.items():
            if key.startswith(POSITION_PREFIX) and value:
                try:
                    lineage, position = _stored_position_decoder.decode(value)
                    self._positions[key] = lineage, lsn_from_wire(position)
                except msgspec.MsgspecError as error:
                    unreadable.append(f"the setting {key!r}: {error}")
        return unreadable

    def accept(
        self, token: int, op: Transfer, now_ms: int, wall_ms: int, *, has_space: bool
    ) -> Result | NoSpace | None:
        """Store as many of the new messages as fit into the queue, together with their position.

        Expired copies need no space, so even a full queue advances past them. `has_space` is
        False if the node cannot store any new messages. The topic still receives the position
        then, because a purge frees the topic's log only through it.
        """
        machine, key = self._machine, _key(op.queue, op.topic)
        if len(op.positions) != len(op.messages):
            return InvalidField(field="positions")
        if key in self._uncommitted:
            return Outcome.TRANSFER_PENDING
        lineage, position = self._positions.get(key, (op.lineage, 0))
        positions = list(map(lsn_from_wire, op.positions))
        start = bisect_right(positions, position) if lineage == op.lineage else 0
        free_slots = MAX_BATCH if op.ignores_limit else machine.free_slots(op.queue)
        messages, end = self._admit_leading(op, start, free_slots if has_space else 0, wall_ms)
        if end == start:
            if start:
                return Transferred(position, 0)
            if not has_space:
                self._rejected.add(key)
                return NoSpace()
            # The queue is full. Offer it one message, so that `produce` builds the rejection.
            messages = [op.messages[0]]
        if messages:
            produce = Produce(op.queue, tuple(messages), True, op.must_exist)
            rejection = machine.produce(0, produce, now_ms, wall_ms, op.ignores_limit)
            if rejection is not None:
                if isinstance(rejection, QueueFull):
                    self._rejected.add(key)
                return rejection
            if op.must_exist:  # A message may have re-created the queue after a deletion.
                machine.keep(op.queue)
        position = positions[end - 1]
        result = Transferred(position, len(messages))
        expired = Drop(DropReason.COPY_EXPIRED, op.queue, end - start - len(messages), op.topic)
        self._store(token, result, key, (op.lineage, position), expired)
        return None

    def _admit_leading(
        self, op: Transfer, start: int, free_slots: int, wall_ms: int
    ) -> tuple[list[NewMessage], int]:
        """Return the messages to store, and the index of the first message that does not fit."""
        settings = self._machine.queues.table.settings(op.queue)
        messages: list[NewMessage] = []
        for index in range(start, len(op.messages)):
            if (message := admit(op.messages[index], op.queue, settings, wall_ms)) is not None:
                if len(messages) == free_slots:
                    return messages, index
                messages.append(message)
        return messages, len(op.messages)

    def position(self, queue: str, topic: str) -> Position | None:
        """Return a queue's committed position in a topic, if it has one."""
        return self._positions.get(_key(queue, topic))

    def positions(self) -> dict[tuple[str, str], Position]:
        """Return the committed positions by (queue, topic), without those of restores."""
        items = ((_split_key(key), position) for key, position in self._positions.items())
        return {names: position for names, position in items if names[1] != RESTORE_SOURCE}

    def orphans(self, deleted_queue: str | None) -> dict[tuple[str, str], Position]:
        """Return the `positions` of the queues that do not exist, and of `deleted_queue`."""
        return {
            (queue, topic): position
            for (queue, topic), position in self.positions().items()
            if queue == deleted_queue or not self._machine.queues.table.exists(queue)
        }

    def topics_of(self, queue: str) -> set[str]:
        """Return the topics that have transferred messages to a queue, or tried to."""
        keys = self._positions.keys() | self._uncommitted.keys() | self._rejected
        return {topic for name, topic in map(_split_key, keys) if name == queue} - {RESTORE_SOURCE}

    def skip(
        self, token: int, queue: str, topic: str, position: Position, pending: int
    ) -> Result | None:
        """Advance a queue to a position, past `pending` copies that it then never receives."""
        key = _key(queue, topic)
        lineage, lsn = self._uncommitted.get(key) or self._positions.get(key, (position[0], 0))
        if not pending:
            return Outcome.DONE
        if lineage == position[0]:  # A transfer may have passed the position meanwhile.
            position = lineage, max(lsn, position[1])
        purged = Drop(DropReason.COPY_PURGED, queue, pending, topic)
        self._store(token, Outcome.DONE, key, position, purged)
        return None

    def _store(self, token: int, result: Result, key: str, position: Position, drop: Drop) -> None:
        def finish() -> None:
            if self._uncommitted.get(key) is position:
                del self._uncommitted[key]

        def commit() -> None:
            finish()
            self._positions[key] = position
            self._machine.record_drop(drop)

        self._rejected.discard(key)
        self._uncommitted[key] = position
        draft = SetDraft(key, msgspec.msgpack.encode((position[0], lsn_to_wire(position[1]))))
        self._machine.change_setting(token, result, draft, on_commit=commit, on_reject=finish)

    def forget(self, queue: str, topic: str, position: Position) -> None:
        """Delete a position, unless a transfer has changed it since the caller read it."""
        key = _key(queue, topic)
        if self._positions.get(key) == position and key not in self._uncommitted:
            forget = partial(self._positions.pop, key, None)
            self._machine.change_setting(0, Outcome.DONE, SetDraft(key, b""), on_commit=forget)

    def on_delete(self, queue: str) -> None:
        """Forget a deleted queue's rejected transfers and its position in a restore."""
        self._rejected = {key for key in self._rejected if _split_key(key)[0] != queue}
        if (position := self.position(queue, RESTORE_SOURCE)) is not None:
            self.forget(queue, RESTORE_SOURCE, position)


def _split_key(key: str) -> tuple[str, str]:
    queue, _, topic = key.removeprefix(POSITION_PREFIX).partition(SEPARATOR)
    return queue, topic


def _key(queue: str, topic: str) -> str:
    return f"{POSITION_PREFIX}{queue}{SEPARATOR}{topic}"
