"""Tests for index snapshots, which shorten recovery but must always agree with the segments.

A partition is withdrawn, and gets the status RECOVERING, when recovery finds that some of its
records may be lost.
"""

from pathlib import Path

import pytest

from message_queue.core.messages import EpochRecord, ReplicaStatus
from message_queue.storage import compaction, extent, segments
from message_queue.storage.recovery import RecoveryResult
from message_queue.storage.segments import LogFrame, list_segments, scan, segment_path
from message_queue.storage.snapshot import SnapshotUnreadableError, parse, read, snapshot_path
from queue_support.queue_store import EPOCH, StoreHarness, ack, plain_puts, puts, recover, seal

pytestmark = pytest.mark.full


async def write_with_snapshot(directory: Path) -> StoreHarness:
    """Write two partitions with a snapshot in the middle of the log, then close the store."""
    harness = await StoreHarness(directory, segment_bytes=2048).open()
    harness.persist(EpochRecord(1, EPOCH, 1), seal(1), EpochRecord(2, EPOCH, 1), seal(2))
    harness.persist(plain_puts(1, 1, 3))
    harness.persist(puts(2, 1, 1, size=4))
    harness.persist(ack(1, 4, 2))
    await harness.wait_durable()
    assert await harness.store.compactor.snapshot()
    harness.persist(plain_puts(1, 5, 2))
    harness.persist(ack(1, 7, 1, 5))
    await harness.wait_durable()
    await harness.store.close()
    return harness


def comparable(recovered: RecoveryResult) -> tuple[object, ...]:
    """Return the recovered states and index in a form that can be compared."""
    return tuple(
        (
            partition,
            recovered.states[partition].summary(),
            recovered.states[partition].status,
            list(recovered.index.lsns(partition)),
        )
        for partition in sorted(recovered.states)
    ) + tuple(
        sorted((segment, live.puts, live.bytes) for segment, live in recovered.index.live.items())
    )


async def test_recovery_from_snapshot_equals_full_replay(
    tmp_path: Path,
) -> None:
    harness = await write_with_snapshot(tmp_path)
    with_snapshot = recover(tmp_path)
    assert with_snapshot.from_snapshot == 3
    assert not with_snapshot.warnings
    snapshot_path(tmp_path).unlink()
    without_snapshot = recover(tmp_path)
    assert without_snapshot.from_snapshot == 0
    assert without_snapshot.frames > with_snapshot.frames
    assert comparable(with_snapshot) == comparable(without_snapshot)
    assert with_snapshot.sizes == without_snapshot.sizes
    assert with_snapshot.crcs == without_snapshot.crcs
    await harness.open()
    assert sorted(await harness.bodies(1)) == [3, 6]
    await harness.store.close()


async def test_damaged_snapshot_is_ignored(tmp_path: Path) -> None:
    await write_with_snapshot(tmp_path)
    path = snapshot_path(tmp_path)
    data = path.read_bytes()
    expected = comparable(recover(tmp_path))
    for offset in range(len(data)):
        for broken in (
            data[:offset],
            data[:offset] + bytes([data[offset] ^ 0x41]) + data[offset + 1 :],
        ):
            with pytest.raises(SnapshotUnreadableError):
                parse(broken)
    path.write_bytes(data[:-1])
    recovered = recover(tmp_path)
    assert recovered.has_unusable_snapshot
    assert "damaged" in recovered.warnings[0]
    assert comparable(recovered) == expected
    # Opening the store deletes the damaged snapshot.
    harness = await StoreHarness(tmp_path).open()
    assert not path.exists()
    await harness.store.close()


async def test_log_shorter_than_snapshot_withdraws_partition(tmp_path: Path) -> None:
    """Everything in a snapshot was durable, so a shorter log is data loss and not a torn write."""
    await write_with_snapshot(tmp_path)
    snapshot = read(snapshot_path(tmp_path))
    assert snapshot is not None
    segment_end = max(snapshot.end.marks)
    original = segment_path(tmp_path, segment_end.segment).read_bytes()
    # The snapshot is the only evidence, as in the log of an earlier release.
    for name in (extent.LIST_FILE, extent.END_FILE):
        (tmp_path / name).unlink()
    later_segments = [n for n in list_segments(tmp_path) if n > segment_end.segment]
    for number in later_segments:
        segment_path(tmp_path, number).unlink()
    *_, clock_frame = (
        item for item in scan(original[: segment_end.size]) if isinstance(item, LogFrame)
    )
    for size in range(8, clock_frame.start):
        segment_path(tmp_path, segment_end.segment).write_bytes(original[:size])
        recovered = recover(tmp_path)
        assert any("ahead" in warning for warning in recovered.warnings)
        assert recovered.states[1].current_epoch == EPOCH
        # The last record before the clock record is an ack in partition 1, which was lost.
        assert recovered.states[1].status is ReplicaStatus.RECOVERING
        assert any(record.partition == 1 for record in recovered.withdrawn)  # type: ignore[union-attr]
    segment_path(tmp_path, segment_end.segment).write_bytes(original[: segment_end.size])
    assert recover(tmp_path).states[1].status is ReplicaStatus.VOTER


async def test_corruption_in_segment_covered_by_snapshot_is_detected(
    tmp_path: Path,
) -> None:
    await write_with_snapshot(tmp_path)
    path = segment_path(tmp_path, 1)
    data = path.read_bytes()
    snapshot = read(snapshot_path(tmp_path))
    assert snapshot is not None
    assert snapshot.end.marks[0].segment == 1
    for offset in range(snapshot.end.marks[0].size):
        path.write_bytes(data[:offset] + bytes([data[offset] ^ 0x08]) + data[offset + 1 :])
        recovered = recover(tmp_path)
        assert recovered.has_unusable_snapshot
        assert recovered.damaged or recovered.cut_bytes
    path.unlink()
    assert recover(tmp_path).states[1].status is ReplicaStatus.RECOVERING


async def test_withdrawal_survives_deletion_of_snapshot(
    tmp_path: Path,
) -> None:
    await write_with_snapshot(tmp_path)
    path = segment_path(tmp_path, 1)
    path.write_bytes(path.read_bytes()[:200])
    harness = await StoreHarness(tmp_path).open()
    assert harness.store.states[1].status is ReplicaStatus.RECOVERING
    assert not snapshot_path(tmp_path).exists()
    await harness.store.close()
    reopened = await StoreHarness(tmp_path).open()
    assert not reopened.store.recovered.warnings
    assert reopened.store.states[1].status is ReplicaStatus.RECOVERING
    assert reopened.store.states[1].current_epoch == EPOCH
    await reopened.store.close()


async def test_snapshot_never_depends_on_deleted_segment(tmp_path: Path) -> None:
    harness = await StoreHarness(tmp_path, segment_bytes=1024).open()
    harness.persist(EpochRecord(1, EPOCH, 1), seal(1))
    for first in range(1, 201, 5):
        harness.persist(plain_puts(1, first, 4))
        # Ack all messages in the first segments and most of those in the later ones.
        harness.persist(ack(1, first + 4, *range(first, first + (4 if first < 120 else 3))))
        await harness.wait_durable()
    assert await harness.store.compactor.snapshot()
    segments_before = set(list_segments(tmp_path))
    await harness.store.compactor.compact()
    assert segments_before - set(list_segments(tmp_path)), "compaction deleted no segment"
    snapshot = read(snapshot_path(tmp_path))
    assert snapshot is not None
    assert {segment_end.segment for segment_end in snapshot.end.marks} <= set(
        list_segments(tmp_path)
    )
    held = await harness.bodies(1)
    await harness.store.close()
    recovered = recover(tmp_path)
    assert not recovered.warnings
    assert not recovered.withdrawn
    reopened = await StoreHarness(tmp_path).open()
    assert await reopened.bodies(1) == held
    await reopened.store.close()


async def test_full_disk_deletes_snapshot_instead_of_writing_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness = await StoreHarness(tmp_path).open()
    harness.persist(seal(1), puts(1, 1, 3))
    await harness.wait_durable()
    assert await harness.store.compactor.snapshot()
    monkeypatch.setattr(segments, "free_bytes", lambda _: 0)
    await harness.store.log.check_space()
    assert not await harness.store.compactor.snapshot()
    assert not snapshot_path(tmp_path).exists()
    await harness.store.close()
    assert len(recover(tmp_path).states[1].held) == 3


async def test_snapshot_is_due_by_replay_cost_and_bytes_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Runs are cheap to replay but not to snapshot, so a snapshot waits for many of them."""
    monkeypatch.setattr(compaction, "MIN_SNAPSHOT_REPLAY_COST", 100)
    harness = await StoreHarness(tmp_path, segment_bytes=1 << 20).open()
    compactor = harness.store.compactor
    harness.persist(seal(1))
    seq = 1
    for _ in range(10):
        harness.persist(plain_puts(1, seq, 320))
        seq += 320
    await harness.wait_durable()
    assert 100 < compactor.pending_replay_cost < 130, "each run costs 1 + 320 / 32"
    assert not compactor.is_snapshot_due, "the log is smaller than four snapshots"
    for _ in range(10):
        harness.persist(plain_puts(1, seq, 320, size=2_000))
        seq += 320
    await harness.wait_durable()
    assert compactor.is_snapshot_due
    assert await compactor.snapshot()
    assert compactor.pending_replay_cost < 10
    for _ in range(9):
        harness.persist(plain_puts(1, seq, 320, size=2_000))
        seq += 320
    await harness.wait_durable()
    assert not compactor.is_snapshot_due, "recovery would replay only nine runs"
    await harness.store.close()


async def test_replay_cost_includes_recovered_records(tmp_path: Path) -> None:
    harness = await StoreHarness(tmp_path, segment_bytes=1 << 20).open()
    harness.persist(seal(1))
    harness.persist(plain_puts(1, 1, 640))
    await harness.wait_durable()
    replay_cost = harness.store.compactor.pending_replay_cost
    await harness.store.close()
    await harness.open()
    assert replay_cost <= harness.store.compactor.pending_replay_cost <= replay_cost + 3, (
        "otherwise a snapshot might never become due"
    )
    await harness.store.close()
