"""Tests for `Store`: persisted records survive restarts, compaction and damage.

A put is a record that stores a message, and a run is a record with several puts. A seal replaces a
partition's whole state. A partition is withdrawn, and gets the status RECOVERING, when some of its
records may be lost.
"""

import asyncio
from pathlib import Path
from unittest import mock

from message_queue.core.ids import unpack_lsn
from message_queue.core.messages import EpochRecord, ReplicaStatus
from message_queue.storage.compaction import MOVE_BATCH_FRAMES
from message_queue.storage.segments import HEADER, LogFrame, list_segments, scan, segment_path
from queue_support.lsn_sets import list_lsns
from queue_support.queue_store import EPOCH, StoreHarness, ack, plain_puts, puts, recover, seal


async def test_persisted_records_survive_restart(tmp_path: Path) -> None:
    harness = await StoreHarness(tmp_path).open()
    harness.persist(EpochRecord(3, EPOCH, 1), seal(3))
    harness.persist(puts(3, 1, 10))
    harness.persist(ack(3, 11, 2, 5))
    await harness.wait_durable()
    before = await harness.bodies(3)
    summary = harness.store.states[3].summary()
    await harness.store.close()
    reopened = await StoreHarness(tmp_path).open()
    assert reopened.store.states[3].summary() == summary
    assert reopened.store.states[3].status is ReplicaStatus.VOTER
    assert await reopened.bodies(3) == before
    assert sorted(before) == [1, 3, 4, 6, 7, 8, 9, 10]
    chunk = reopened.store.index_view(3).describe_chunk(EPOCH, 0, 1 << 4)
    assert [meta for _, meta, _ in chunk.others] == [b"meta 4"]
    await reopened.store.close()


async def test_put_acked_before_write_is_not_indexed(tmp_path: Path) -> None:
    harness = await StoreHarness(tmp_path).open()
    harness.persist(seal(1))
    harness.persist(puts(1, 1, 1))
    harness.persist(ack(1, 2, 1))
    await harness.wait_durable()
    assert harness.store.index_view(1).describe_chunk(EPOCH, 0, 1 << 1).missing == 1 << 1
    assert harness.store.stats()["stored_records"] == 0
    await harness.store.close()


async def test_acked_part_of_run_is_not_indexed(
    tmp_path: Path,
) -> None:
    harness = await StoreHarness(tmp_path).open()
    harness.persist(seal(1))
    harness.persist(plain_puts(1, 1020, 10))  # This spans two index blocks.
    harness.persist(ack(1, 1030, 1021, 1024, 1029))
    await harness.wait_durable()
    remaining = {seq: b'"%d"' % seq for seq in (1020, 1022, 1023, 1025, 1026, 1027, 1028)}
    assert await harness.bodies(1) == remaining
    assert harness.store.stats()["stored_records"] == len(remaining)
    await harness.store.close()
    reopened = await StoreHarness(tmp_path).open()
    assert await reopened.bodies(1) == remaining
    await reopened.store.close()


async def test_compaction_moves_remaining_puts_of_runs(tmp_path: Path) -> None:
    harness = await StoreHarness(tmp_path, segment_bytes=600).open()
    harness.persist(seal(1))
    remaining = {}
    for first in range(1, 200, 21):
        harness.persist(plain_puts(1, first, 20))
        acked = [seq for seq in range(first, first + 20) if seq % 7]
        harness.persist(ack(1, first + 20, *acked))
        remaining |= {seq: b'"%d"' % seq for seq in range(first, first + 20) if not seq % 7}
        await harness.wait_durable()
    size = harness.store.stats()["log_bytes"]
    await harness.store.compactor.compact()
    assert harness.store.stats()["log_bytes"] < size / 2
    assert await harness.bodies(1) == remaining
    await harness.store.close()
    reopened = await StoreHarness(tmp_path, segment_bytes=600).open()
    assert await reopened.bodies(1) == remaining
    await reopened.store.close()


async def test_compaction_reads_few_frames_in_each_step(tmp_path: Path) -> None:
    harness = await StoreHarness(tmp_path, segment_bytes=1 << 20).open()
    harness.persist(seal(1))
    for first in range(1, 3 * MOVE_BATCH_FRAMES * 5, 5):
        harness.persist(puts(1, first, 4))
        harness.persist(ack(1, first + 4, first + 1, first + 2, first + 3))
    await harness.wait_durable()
    bodies, segment_log = await harness.bodies(1), harness.store.log
    segment_log.rotate()
    harness.persist(seal(2))
    await harness.wait_durable()
    with mock.patch.object(segment_log, "read", wraps=segment_log.read) as read:
        await harness.store.compactor.compact()
    assert [len(call.args[0]) for call in read.call_args_list] == [MOVE_BATCH_FRAMES] * 3
    assert await harness.bodies(1) == bodies
    await harness.store.close()


async def test_compaction_frees_space_and_keeps_state(tmp_path: Path) -> None:
    harness = await StoreHarness(tmp_path).open()
    harness.persist(EpochRecord(1, EPOCH, 1), seal(1), EpochRecord(2, EPOCH, 1), seal(2))
    seq = {1: 1, 2: 1}
    for round_ in range(40):
        for partition in (1, 2):
            first = seq[partition]
            harness.persist(puts(partition, first, 5))
            # Keep one message in every fourth round of partition 1, and none of partition 2.
            keep = {first} if partition == 1 and round_ % 4 == 0 else set()
            acked = [s for s in range(first, first + 5) if s not in keep]
            harness.persist(ack(partition, first + 5, *acked))
            seq[partition] = first + 6
        await harness.wait_durable()
    size = harness.store.stats()["log_bytes"]
    summaries = {p: harness.store.states[p].summary() for p in (1, 2)}
    bodies = await harness.bodies(1)
    assert len(bodies) == 10
    await harness.store.compactor.compact()
    assert harness.store.stats()["log_bytes"] < size / 4
    assert await harness.bodies(1) == bodies
    await harness.store.close()
    reopened = await StoreHarness(tmp_path).open()
    assert {p: reopened.store.states[p].summary() for p in (1, 2)} == summaries
    assert reopened.store.states[1].current_epoch == EPOCH
    assert await reopened.bodies(1) == bodies
    # Later records still apply, and a second round compacts the output of the first.
    reopened.persist(ack(1, seq[1], *bodies))
    reopened.persist(puts(1, seq[1] + 1, 1))
    await reopened.wait_durable()
    await reopened.store.compactor.compact()
    assert list(await reopened.bodies(1)) == [seq[1] + 1]
    await reopened.store.close()
    last = await StoreHarness(tmp_path).open()
    assert list(await last.bodies(1)) == [seq[1] + 1]
    await last.store.close()


async def test_read_during_compaction_finds_moved_puts(tmp_path: Path) -> None:
    harness = await StoreHarness(tmp_path, segment_bytes=600).open()
    harness.persist(seal(1))
    for first in range(1, 60, 6):
        harness.persist(puts(1, first, 4))
        harness.persist(ack(1, first + 4, first, first + 1, first + 2))
        await harness.wait_durable()
    expected = await harness.bodies(1)
    reads = [asyncio.create_task(harness.bodies(1)) for _ in range(20)]
    await harness.store.compactor.compact()
    for read in reads:
        assert await read == expected
    await harness.store.close()


async def write_log(directory: Path) -> bytes:
    """Write a short log with a vote, a seal, puts and an ack, and return its only segment."""
    harness = await StoreHarness(directory).open()
    harness.persist(EpochRecord(1, EPOCH, 1), seal(1))
    harness.persist(puts(1, 1, 3, size=5))
    harness.persist(ack(1, 4, 2))
    harness.persist(plain_puts(1, 5, 2))
    await harness.wait_durable()
    await harness.store.close()
    return segment_path(directory, 1).read_bytes()


async def test_truncated_log_recovers_a_prefix(tmp_path: Path) -> None:
    data = await write_log(tmp_path / "whole")
    recovered_prefixes = set()
    for size in range(len(data) + 1):
        directory = tmp_path / "cut"
        directory.mkdir(exist_ok=True)
        segment_path(directory, 1).write_bytes(data[:size])
        recovered = recover(directory)
        assert recovered.damaged == {}
        state = recovered.states.get(1)
        held = tuple(seq for _, seq in list_lsns(state.held)) if state else ()
        assert held in ((), (1, 2, 3), (1, 3), (1, 3, 5, 6)), "a run is atomic"
        assert {unpack_lsn(lsn)[1] for lsn in recovered.index.lsns(1)} == set(held)
        assert not recovered.withdrawn
        # The truncation is permanent, so a second recovery finds a clean log.
        second_recovery = recover(directory)
        assert second_recovery.cut_bytes == 0
        assert second_recovery.frames == recovered.frames
        recovered_prefixes.add(held)
        for number in list_segments(directory):
            segment_path(directory, number).unlink()
    assert recovered_prefixes == {(), (1, 2, 3), (1, 3), (1, 3, 5, 6)}


async def test_corrupt_byte_withdraws_partition_unless_superseded(
    tmp_path: Path,
) -> None:
    data = await write_log(tmp_path / "whole")
    vote_frame = next(item for item in scan(data) if isinstance(item, LogFrame))
    directory = tmp_path / "flip"
    directory.mkdir()
    for offset in range(len(data)):
        broken = bytearray(data)
        broken[offset] ^= 0x10
        # Add a second segment, because only the last one can have a torn end.
        segment_path(directory, 1).write_bytes(broken)
        segment_path(directory, 2).write_bytes(HEADER)
        recovered = recover(directory)
        assert recovered.cut_bytes == 0
        assert segment_path(directory, 1).stat().st_size == len(data)
        assert 1 in recovered.damaged
        state = recovered.states[1]
        # The seal that follows the vote supersedes it.
        before_the_seal = offset < vote_frame.end
        assert state.status is (
            ReplicaStatus.VOTER if before_the_seal else ReplicaStatus.RECOVERING
        )
        for epoch, seq in list_lsns(state.held):
            assert any(lsn for lsn in recovered.index.lsns(1) if unpack_lsn(lsn) == (epoch, seq))


async def test_damaged_segment_is_quarantined_and_valid_records_kept(
    tmp_path: Path,
) -> None:
    data = bytearray(await write_log(tmp_path))
    offset = data.index(b"meta 2")
    data[offset] ^= 1
    segment_path(tmp_path, 1).write_bytes(data)
    harness = await StoreHarness(tmp_path).open()
    assert list(harness.store.recovered.damaged) == [1]
    assert harness.store.states[1].status is ReplicaStatus.RECOVERING
    await harness.store.compactor.compact()
    assert list_segments(tmp_path / "quarantine") == [1]
    assert list(await harness.bodies(1)) == [5, 6]
    await harness.store.close()
    # The next startup finds no damage, but the partition is still recovering.
    reopened = await StoreHarness(tmp_path).open()
    assert not reopened.store.recovered.damaged
    assert reopened.store.states[1].status is ReplicaStatus.RECOVERING
    assert list(await reopened.bodies(1)) == [5, 6]
    await reopened.store.close()


async def test_damage_before_checkpoint_is_harmless(tmp_path: Path) -> None:
    harness = await StoreHarness(tmp_path).open()
    harness.persist(seal(1))
    harness.persist(puts(1, 1, 2))
    await harness.wait_durable()
    await harness.store.close()
    harness = await StoreHarness(tmp_path).open()
    checkpoint = harness.store.states[1].checkpoint()
    harness.persist(checkpoint)
    await harness.wait_durable()
    await harness.store.close()
    path = segment_path(tmp_path, 1)
    data = bytearray(path.read_bytes())
    data[len(HEADER) + 12] ^= 1  # This byte is in the seal.
    path.write_bytes(data)
    recovered = recover(tmp_path)
    assert recovered.damaged
    assert recovered.withdrawn == []
    assert recovered.states[1].status is ReplicaStatus.VOTER


async def test_read_reports_damaged_record(tmp_path: Path) -> None:
    harness = await StoreHarness(tmp_path).open()
    harness.persist(seal(1))
    harness.persist(puts(1, 1, 1))
    harness.persist(puts(1, 2, 1))
    await harness.wait_durable()
    path = segment_path(tmp_path, 1)
    data = bytearray(path.read_bytes())
    data[data.index(b"meta 1")] ^= 1
    path.write_bytes(data)
    stored_puts, damaged = await harness.store.read(1, [(EPOCH, 1), (EPOCH, 2), (EPOCH, 99)])
    assert damaged == [(EPOCH, 1)]
    assert [seq for _, seq, _, _ in stored_puts] == [2]
    await harness.store.close()


async def test_mostly_live_segment_is_not_rewritten(tmp_path: Path) -> None:
    harness = await StoreHarness(tmp_path).open()
    harness.persist(seal(1))
    for seq in range(1, 31):
        harness.persist(puts(1, seq, 1))
        await harness.wait_durable()
    harness.persist(ack(1, 31, 2))
    harness.persist(puts(1, 32, 20))
    await harness.wait_durable()
    bodies = await harness.bodies(1)
    first_segment = segment_path(tmp_path, 1).read_bytes()
    await harness.store.compactor.compact()
    assert segment_path(tmp_path, 1).read_bytes() == first_segment
    assert await harness.bodies(1) == bodies
    await harness.store.close()


async def test_disk_use_is_bounded_with_scattered_live_messages(
    tmp_path: Path,
) -> None:
    """Regression test for the problem in rabbitmq #13113.

    The message sizes differ, so counting messages instead of bytes would fail.
    """
    harness = await StoreHarness(tmp_path).open()
    harness.persist(seal(1))
    seq, live_bytes, peak_bytes = 1, 0, 0
    for round_ in range(60):
        harness.persist(puts(1, seq, 1, size=3000))
        harness.persist(puts(1, seq + 1, 9, size=10))
        survivor = None  # The message of this round that is never acked.
        if round_ % 20 == 0:
            survivor, live_bytes = seq, live_bytes + 3000
        elif round_ % 3 == 0:
            survivor, live_bytes = seq + 1, live_bytes + 10
        acked = [s for s in range(seq, seq + 10) if s != survivor]
        harness.persist(ack(1, seq + 10, *acked))
        seq += 11
        await harness.wait_durable()
        if harness.store.compactor._is_compaction_due():
            await harness.store.compactor.compact()
        peak_bytes = max(peak_bytes, harness.store.stats()["log_bytes"])
    assert harness.store.stats()["compactions"] > 3
    assert live_bytes > 9000
    assert peak_bytes < 2 * live_bytes + 8 * 4096, f"{peak_bytes} bytes of log for {live_bytes}"
    assert len(await harness.bodies(1)) == 22
    await harness.store.close()
