"""The removal of all messages of a queue, in slices that block the event loop only briefly."""

from collections import defaultdict
from itertools import groupby, islice
from operator import itemgetter

from message_queue.core.delivery.backlog import PurgedBacklog
from message_queue.core.delivery.dispatcher import Dispatcher
from message_queue.core.delivery.message import SETTLING
from message_queue.core.delivery.queue_state import QueueState
from message_queue.core.delivery.queue_table import QueueTable
from message_queue.core.delivery.retention import Retention
from message_queue.core.sequence_sets import CHUNK_BITS, SequenceSet

CHUNK_COST = 50
"""The cost of purging a chunk of the backlog, relative to one entry."""
SPAN_COST = 3
"""The cost of purging a span or an in-flight batch, relative to one entry."""


class Purges:
    """The unfinished purges of a partition's queues.

    A purge calls `begin`, then `take_slice` until no messages are left, and then `end`.
    """

    def __init__(self, table: QueueTable, dispatcher: Dispatcher, retention: Retention) -> None:
        self._table = table
        self._dispatcher = dispatcher
        self._retention = retention
        self.uncommitted = SequenceSet()
        """Purged backlog messages whose removal has not committed yet."""

    def begin(self, queue_name: str) -> None:
        """Suspend delivery from a queue until all slices of a purge have been taken."""
        self._table.get_or_create_queue(queue_name).purges += 1

    def take_slice(
        self, queue_name: str, upto: int, budget: int
    ) -> tuple[list[tuple[int, int]], PurgedBacklog | None, int]:
        """Start removing a queue's messages up to an LSN, at the cost of about `budget` entries.

        Returns:
            A tuple of three items. The first lists the (first, last) spans of the active messages
            that are now SETTLING. The second holds the messages taken from the backlog, if any,
            which must later be passed to `on_committed` or `on_rejected`. The third is the
            unused budget, which is positive only if no messages are left.
        """
        queue = self._table.get_queue(queue_name)
        held = (entry for entry in queue.entries() if entry.state < SETTLING and entry.lsn <= upto)
        spans: list[tuple[int, int]] = []
        for entry in islice(held, budget):
            self._table.transition(queue, entry, SETTLING)
            spans.append((entry.lsn, entry.lsn))
        budget -= len(spans)
        for batch in self._table.in_flight:
            if budget <= 0:
                break
            if batch.queue == queue_name and not batch.settling and batch.first <= upto:
                self._table.set_settling(batch, settling=True)
                spans.append((batch.first, batch.last))
                budget -= SPAN_COST + (CHUNK_COST * batch.count >> CHUNK_BITS)
        return spans, *self._purge_backlog(queue, upto, budget)

    def _purge_backlog(
        self, queue: QueueState, upto: int, budget: int
    ) -> tuple[PurgedBacklog | None, int]:
        levels: defaultdict[int, SequenceSet] = defaultdict(SequenceSet)
        body_bytes = 0
        for base, chunks in groupby(queue.backlog.chunks(upto), itemgetter(0)):
            if budget <= 0:
                break
            bits = 0
            for _, priority, level_bits in chunks:
                levels[priority].add_chunk(base, level_bits)
                bits |= level_bits
            self.uncommitted.add_chunk(base, bits)
            body_bytes += self._table.waiting_batches.body_bytes(base, bits)
            span_count = (bits & ~(bits << 1)).bit_count()  # Count the first bit of each span.
            budget -= (
                CHUNK_COST
                + SPAN_COST * span_count
                + self._table.waiting_batches.batches_in_chunk(base) // 2
            )
        if not levels:
            return None, budget
        purged = PurgedBacklog(queue.name, tuple(levels.items()), body_bytes)
        queue.backlog.begin_purge(purged)
        return purged, budget

    def end(self, queue_name: str, now_ms: int) -> None:
        """Resume delivery after the last slice of a purge."""
        queue = self._table.by_name[queue_name]
        queue.purges -= 1
        self._retention.watch(queue)
        self._dispatcher.serve(queue, now_ms)
        self._table.drop_if_idle(queue)

    def on_committed(self, purged: PurgedBacklog) -> None:
        """Forget purged backlog messages whose removal has committed."""
        queue = self._table.get_or_create_queue(purged.queue)
        queue.backlog.finish_purge(purged)
        self._table.drop_if_idle(queue)
        removed = purged.all()
        self.uncommitted = self.uncommitted.difference(removed)
        if self._table.waiting_batches.bytes:
            self._table.waiting_batches.drop(removed)

    def on_rejected(self, purged: PurgedBacklog, now_ms: int) -> None:
        """Return purged messages to the backlog, because their removal was rejected."""
        queue = self._table.get_or_create_queue(purged.queue)
        queue.backlog.cancel_purge(purged)
        self.uncommitted = self.uncommitted.difference(purged.all())
        self._retention.watch(queue)
        self._dispatcher.serve(queue, now_ms)
