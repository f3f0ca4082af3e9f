"""The rebuilding of a partition's delivery machine by its new leader.

The rebuild runs in small steps, so that the leader keeps its lease. The leader builds every
`MessageEntry` before it serves, so a failover takes longer with many entries. Serving earlier would
need a rule for each operation that meets a missing entry, and a produce needs all dedupe marks in
any case.
"""

import logging

from message_queue.core.delivery.index import IndexChunk
from message_queue.core.delivery.machine import PartitionMachine
from message_queue.core.ids import TAG_BITS, unpack_lsn
from message_queue.core.placement.ring import stable_hash
from message_queue.core.replication import LeadershipAcquired, PartitionState
from message_queue.core.sequence_sets import runs_in
from message_queue.storage.store import Store

log = logging.getLogger(__name__)


def choose_tag(incarnation: int, partition: int, epoch: int) -> int:
    """Choose the tag for the message IDs of an epoch (see `core.ids`).

    The incarnation derives from the wall clock, so it differs in every history. The tag is never 0.
    """
    return stable_hash(f"{incarnation}/{partition}/{epoch}") % ((1 << TAG_BITS) - 1) + 1


class Takeover:
    """A delivery machine that is being restored from the replicated state and the local index.

    Pass each chunk of held messages to `describe_chunk` and its result to `restore_chunk`. Then
    call `finish`, unless there are `missing_spans`. `now_ms` is always the cluster time.
    """

    def __init__(
        self,
        acquired: LeadershipAcquired,
        state: PartitionState,
        store: Store,
        tag: int,
        now_ms: int,
    ) -> None:
        self.settings = {
            key: setting.value for key, setting in state.records.settings.items() if setting.value
        }
        """The partition's stored settings, by key."""
        self.missing_spans: list[tuple[int, int, int]] = []
        """The (epoch, first, last) spans of the held messages that the local disk lacks."""
        self._store = store
        self._has_flushed = False
        self._leases = acquired.leases
        self._index_view = store.index_view(acquired.partition)
        context = state.records.context
        self._machine = PartitionMachine(
            acquired.partition,
            acquired.epoch,
            lambda lsn: context.has(*unpack_lsn(lsn)),
            self._index_view,
            tag=tag,
            lineage=state.lineage,
        )
        self._unreadable = self._machine.restore_settings(self.settings, now_ms)
        """A description of each record that could not be decoded."""

    async def describe_chunk(self, chunk: tuple[int, int, int]) -> IndexChunk:
        """Look up a chunk in the index.

        Committed records may still be queued for the local disk. The first time that messages are
        missing, wait until those records have been written.
        """
        description = self._index_view.describe_chunk(*chunk)
        if description.missing and not self._has_flushed:
            await self._store.flush()
            self._has_flushed = True
            description = self._index_view.describe_chunk(*chunk)
        return description

    def restore_chunk(self, description: IndexChunk, now_ms: int) -> None:
        """Add a chunk's messages to the machine, and record those that are missing."""
        self.missing_spans += runs_in(*unpack_lsn(description.base), description.missing)
        self._unreadable += self._machine.restore_chunk(description, now_ms)

    def finish(self, now_ms: int) -> PartitionMachine:
        """Restore the previous leader's consumer leases, and return the machine."""
        self._machine.restore_leases(self._leases, now_ms)
        for description in self._unreadable:
            log.error("partition %d: cannot decode %s", self._machine.partition, description)
        return self._machine
