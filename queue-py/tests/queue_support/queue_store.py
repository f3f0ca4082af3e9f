"""A harness and record builders for testing the store without a node."""

from collections.abc import Callable
from pathlib import Path

import pytest

from message_queue.core.delivery.message import MessageMeta, encode_meta
from message_queue.core.messages import (
    Ack,
    AppendRecord,
    LogRecord,
    Put,
    SealRecord,
    Summary,
    put_entry,
)
from message_queue.core.replication import PartitionState
from message_queue.core.sequence_sets import Spans
from message_queue.storage.log import Fsync
from message_queue.storage.recovery import RecoveryResult, prepare_log, read_log
from message_queue.storage.store import Store
from queue_support.lsn_sets import list_lsns
from testkit.cluster import until

EPOCH = 65


class StoreHarness:
    """A driver that uses a store as a node does: it applies each record, then logs it."""

    def __init__(self, directory: Path, segment_bytes: int = 4096) -> None:
        self.directory = directory
        self.segment_bytes = segment_bytes
        self.durable = 0
        self.batch = 0
        self.damage: list[tuple[int, Spans]] = []
        self.store: Store

    async def open(self) -> StoreHarness:
        """Open or reopen the store."""
        self.store = Store(
            self.directory,
            read_log(self.directory),
            segment_bytes=self.segment_bytes,
            fsync=Fsync.NEVER,
            on_durable=self.on_durable,
            on_halt=pytest.fail,
            on_space_changed=lambda: None,
            on_damage=lambda partition, lost: self.damage.append((partition, lost)),
        )
        await self.store.open()
        self.durable = self.batch = 0
        return self

    def on_durable(self, batch: int) -> None:
        self.durable = batch

    def persist(self, *records: LogRecord) -> None:
        """Apply the records to their states and append them as one batch."""
        for record in records:
            partition = record.partition  # type: ignore[union-attr]  # Tests pass no clock records.
            state = self.store.states.setdefault(partition, PartitionState(partition))
            self.store.forget(partition, state.apply(record))
        self.batch += 1
        self.store.persist(self.batch, records)

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        await until(condition, timeout_s=10, poll_s=0.005)

    async def wait_durable(self) -> None:
        """Wait until every batch is durable."""
        await self.wait_until(lambda: self.durable == self.batch)

    async def bodies(self, partition: int) -> dict[int, bytes]:
        """Read the bodies of a partition's held puts, by sequence number."""
        state = self.store.states[partition]
        lsns = list_lsns(state.held)
        found, damaged = await self.store.read(partition, lsns)
        assert not damaged
        assert len(found) == len(lsns)
        return {seq: body for _, seq, _, body in found}


def seal(partition: int) -> SealRecord:
    """Build a seal with an empty state."""
    return SealRecord(partition, EPOCH, 1, Summary(EPOCH, 7, (), (), ()))


def puts(partition: int, first: int, count: int, size: int = 100) -> AppendRecord:
    """Build a record of individual puts whose metas are not valid message metas."""
    entries = tuple(
        Put(seq, b"meta %d" % seq, b"%d " % seq + b"b" * size)
        for seq in range(first, first + count)
    )
    return AppendRecord(partition, EPOCH, entries)


def ack(partition: int, seq: int, *targets: int) -> AppendRecord:
    """Build a record that acks the sequence numbers in `targets`."""
    return AppendRecord(partition, EPOCH, (Ack(seq, tuple((EPOCH, t, t) for t in targets)),))


def plain_puts(
    partition: int, first: int, count: int, queue: str = "q", size: int = 0
) -> AppendRecord:
    """Build a record with one run of plain messages, as a leader stores them."""
    meta = encode_meta(MessageMeta(queue, 1_000 + first, 7, b'{"a":1}'))
    run = put_entry(
        first, meta, [b'"%d%b"' % (seq, b"x" * size) for seq in range(first, first + count)]
    )
    return AppendRecord(partition, EPOCH, (run,))


def recover(directory: Path) -> RecoveryResult:
    """Recover the log in `directory`. This blocks, and raises OSError if the disk fails."""
    recovered = read_log(directory)
    prepare_log(directory, recovered)
    return recovered
