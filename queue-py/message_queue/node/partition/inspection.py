"""A leader's responses to requests that only look at its queues: statistics and peeks."""

from collections.abc import Callable, Mapping
from itertools import islice
from operator import attrgetter

import msgspec
from msgspec.structs import replace

from message_queue.core.delivery.diagnosis import MAX_INSPECTED, Diagnosis, holder_of
from message_queue.core.delivery.in_flight import InFlightBatch, Leased
from message_queue.core.delivery.message import (
    BEHIND,
    DELAYED,
    LEASED,
    SETTLING,
    MessageEntry,
    MessageMeta,
    decode_meta,
)
from message_queue.core.delivery.queue_state import QueueState
from message_queue.core.ids import message_id, message_uuid, parse_id
from message_queue.core.operations import MAX_RESPONSE_BYTES, Peek, Response
from message_queue.node.partition.body_reader import BodyReader, Spawn
from message_queue.node.partition.dead_letters import decode_provenance
from message_queue.node.rendering import Slice, render_message


class Inspector:
    """The source of statistics and peeks for one leadership. `clock` returns the cluster time."""

    def __init__(self, reader: BodyReader, clock: Callable[[], int], spawn: Spawn) -> None:
        self._reader, self._clock, self._spawn = reader, clock, spawn
        self._machine = reader.machine
        self._table = reader.machine.queues.table
        self._since_ms = clock()
        self._unclassified: dict[str, QueueState] = {}
        """The queues that wait for `_classify`, which runs while there are any."""

    def counts(self, name: str) -> dict[str, object]:
        """Return the statistics of a queue that are cheap enough to compute for all queues."""
        counts, queue = self._table.counts(name), self._table.get_queue(name)
        age_ms = max(0, self._clock() - counts.oldest_ms) if counts.oldest_ms is not None else None
        return {
            "queue": name,
            "ready": counts.ready,
            "in_flight": counts.in_flight,
            "delayed": counts.delayed,
            "oldest_age_ms": age_ms,
            "bytes": counts.bytes,
            "waiting_consumers": counts.waiters,
            "arrived": queue.activity.arrived,
            "acked": queue.activity.acked,
            "failed": queue.activity.failed,
            "partition": self._machine.partition,
            "settings": queue.settings,
        }

    def stats(
        self, name: str, *, for_metrics: bool = False, with_blocker: bool = False
    ) -> dict[str, object]:
        """Return a queue's `counts`, and the fields that explain its backlog.

        `for_metrics` adds the values that only Prometheus receives. `with_blocker` adds
        `blocking_message`, which only a caller that may peek can receive.
        """
        queue = self._table.get_queue(name)
        diagnosis = Diagnosis(self._table, queue, self._since_ms, self._clock())
        if queue.has_dead_letters is None and queue.ready_count and not diagnosis.consumers:
            if not self._unclassified:
                self._spawn(self._classify())
            self._unclassified[name] = queue
        awaits_redrive = queue.has_dead_letters and not diagnosis.consumers
        metrics = {"overdue_job_ms": diagnosis.overdue_job_ms, "expired": queue.activity.expired}
        blocker = diagnosis.blocking_message() if with_blocker else None
        return self.counts(name) | {
            "consumers": diagnosis.consumers,
            "due_age_ms": diagnosis.due_age_ms,
            "stalled_ms": 0 if awaits_redrive else diagnosis.stalled_ms,
            "cause": None if awaits_redrive else diagnosis.cause(),
            **(metrics if for_metrics else {}),
            **({"blocking_message": self._describe_blocker(blocker)} if blocker else {}),
        }

    def _describe_blocker(self, entry: MessageEntry) -> dict[str, object]:
        return {
            "id": message_id(self._machine.partition, self._machine.tags.tagged(entry.lsn)),
            "group_id": entry.group,
            "failures": entry.counted_attempts - (entry.state is LEASED),
            "nack_reason": entry.nack_reason or None,
        }

    async def _classify(self) -> None:
        """Find out which inherited queues hold dead letters, which normally have no consumer.

        A dead-letter queue can have any name, and the settings that refer to it belong to other
        partitions. Only its messages identify it, and their provenance may be only on disk.
        """
        while self._unclassified:
            queue = next(iter(self._unclassified.values()))
            lsn = entry.lsn if (entry := queue.ready.peek()) else queue.backlog.oldest()
            for raw, _ in (await self._reader.read([] if lsn is None else [lsn])).values():
                if type(meta := decode_meta(raw)) is MessageMeta:
                    queue.has_dead_letters = decode_provenance(meta.provenance) is not None
            del self._unclassified[queue.name]

    async def peek(self, op: Peek) -> Response | None:
        """Return messages without leasing them, or None if one of them cannot be read.

        The response's `messages` is the number of messages that did not fit.
        """
        total = getattr(self._table.counts(op.queue), op.state)
        items: list[Leased] = []
        details: list[Mapping[str, object]] = []  # The fields to add to each message.
        size = 0
        for item in self._select(op):
            size += item.body_bytes
            if len(details) >= op.limit or (items and size > MAX_RESPONSE_BYTES):
                break
            items.append(item)
            lease = {"consumer": holder_of(item), "held_ms": max(0, self._clock() - item.leased_ms)}
            fields = lease if item.state is LEASED else {}
            if type(item) is MessageEntry and item.nack_reason:
                fields["nack_reason"] = item.nack_reason
            details += [fields] * (item.count if type(item) is InFlightBatch else 1)
        slices = await self._reader.slices(items)
        if slices is None:
            return None
        messages = (
            replace(part, first=self._machine.tags.tagged(lsn), bodies=(body,))
            for part in slices
            for lsn, body in enumerate(part.bodies, part.first)
        )
        texts = list(islice(map(self._render, messages, details, strict=False), op.limit))
        return Response(200, b'{"messages":[%b]}' % b",".join(texts), messages=total - len(texts))

    def _select(self, op: Peek) -> list[Leased]:
        """Return the candidates for a peek in the order of the response."""
        table = self._table
        if op.state == "delayed":
            return table.browse_held(op.queue, {DELAYED}, op.limit)
        if op.state == "in_flight":
            items = table.browse_held(op.queue, {LEASED, SETTLING}, MAX_INSPECTED)
            return sorted(items, key=attrgetter("leased_ms"))
        ready = table.browse(op.queue, op.limit)
        return [*ready, *table.browse_held(op.queue, {BEHIND}, op.limit - len(ready))]

    def _render(self, message: Slice, details: Mapping[str, object]) -> bytes:
        partition = self._machine.partition
        origin = decode_provenance(message.pass_through.provenance)
        # A dead letter keeps the SQS ID of its original, unless a restore stored an invalid one.
        original_id = (
            origin.source_id
            if origin and parse_id(origin.source_id)
            else message_id(partition, message.first)
        )
        fields = {"sqs_id": message_uuid(original_id), **details}
        if origin:  # A dead letter already has this field, from its source queue.
            fields.pop("nack_reason", None)
        text = render_message(partition, message, with_receipt=False)
        return b"%b,%b" % (text[:-1], msgspec.json.encode(fields)[1:])
