"""Tests for `Store`: persisted records survive restarts, compaction and damage."""

from __future__ import annotations

import asyncio
from pathlib import Path

from message_queue.core.ids import unpack_lsn
from message_queue.core.messages import EpochRecord, ReplicaStatus
from message_queue.storage.recovery import recover
from message_queue.storage.segments import HEADER, LogFrame, list_segments, scan, segment_path
from queue_support.queue_store import EPOCH, StoreBench, ack, plain_puts, puts, seal


async def test_everything_persisted_is_there_after_a_restart(tmp_path: Path) -> None:
    bench = await StoreBench(tmp_path).open()
    bench.persist(EpochRecord(3, EPOCH, 1), seal(3))
    bench.persist(puts(3, 1, 10))
    bench.persist(ack(3, 11, 2, 5))
    await bench.settled()
    before = await bench.bodies(3)
    summary = bench.store.states[3].summary()
    await bench.store.close()
    again = await StoreBench(tmp_path).open()
    assert again.store.states[3].summary() == summary
    assert again.store.states[3].status is ReplicaStatus.VOTER
    assert await again.bodies(3) == before
    assert sorted(before) == [1, 3, 4, 6, 7, 8, 9, 10]
    place = again.store.location(3, EPOCH, 4)
    assert place is not None
    assert place.meta == b"meta 4"
    await again.store.close()


async def test_a_put_acked_before_it_was_written_is_not_indexed(tmp_path: Path) -> None:
    bench = await StoreBench(tmp_path).open()
    bench.persist(seal(1))
    bench.persist(puts(1, 1, 1))
    bench.persist(ack(1, 2, 1))
    await bench.settled()
    assert bench.store.location(1, EPOCH, 1) is None
    assert bench.store.stats()["stored_records"] == 0
    await bench.store.close()


async def test_of_a_run_what_was_acked_before_it_was_written_is_not_indexed(
    tmp_path: Path,
) -> None:
    bench = await StoreBench(tmp_path).open()
    bench.persist(seal(1))
    bench.persist(plain_puts(1, 1020, 10))  # This spans two index blocks.
    bench.persist(ack(1, 1030, 1021, 1024, 1029))
    await bench.settled()
    left = {seq: b'"%d"' % seq for seq in (1020, 1022, 1023, 1025, 1026, 1027, 1028)}
    assert await bench.bodies(1) == left
    assert bench.store.stats()["stored_records"] == len(left)
    await bench.store.close()
    again = await StoreBench(tmp_path).open()
    assert await again.bodies(1) == left
    await again.store.close()


async def test_compaction_moves_what_is_left_of_runs(tmp_path: Path) -> None:
    bench = await StoreBench(tmp_path, segment_bytes=600).open()
    bench.persist(seal(1))
    left = {}
    for first in range(1, 200, 21):
        bench.persist(plain_puts(1, first, 20))
        acked = [seq for seq in range(first, first + 20) if seq % 7]
        bench.persist(ack(1, first + 20, *acked))
        left |= {seq: b'"%d"' % seq for seq in range(first, first + 20) if not seq % 7}
        await bench.settled()
    size = bench.store.stats()["log_bytes"]
    await bench.store.compact()
    assert bench.store.stats()["log_bytes"] < size / 2
    assert await bench.bodies(1) == left
    await bench.store.close()
    again = await StoreBench(tmp_path, segment_bytes=600).open()
    assert await again.bodies(1) == left
    await again.store.close()


async def test_compaction_gives_space_back_and_changes_nothing(tmp_path: Path) -> None:
    bench = await StoreBench(tmp_path).open()
    bench.persist(EpochRecord(1, EPOCH, 1), seal(1), EpochRecord(2, EPOCH, 1), seal(2))
    seq = {1: 1, 2: 1}
    for round_ in range(40):
        for partition in (1, 2):
            first = seq[partition]
            bench.persist(puts(partition, first, 5))
            # Keep one message in every fourth round of partition 1, and none of partition 2.
            keep = {first} if partition == 1 and round_ % 4 == 0 else set()
            gone = [s for s in range(first, first + 5) if s not in keep]
            bench.persist(ack(partition, first + 5, *gone))
            seq[partition] = first + 6
        await bench.settled()
    size = bench.store.stats()["log_bytes"]
    views = {p: bench.store.states[p].summary() for p in (1, 2)}
    bodies = await bench.bodies(1)
    assert len(bodies) == 10
    await bench.store.compact()
    assert bench.store.stats()["log_bytes"] < size / 4
    assert await bench.bodies(1) == bodies
    await bench.store.close()
    again = await StoreBench(tmp_path).open()
    assert {p: again.store.states[p].summary() for p in (1, 2)} == views
    assert again.store.states[1].current_epoch == EPOCH
    assert await again.bodies(1) == bodies
    # Later records still apply, and a second round compacts the output of the first.
    again.persist(ack(1, seq[1], *bodies))
    again.persist(puts(1, seq[1] + 1, 1))
    await again.settled()
    await again.store.compact()
    assert list(await again.bodies(1)) == [seq[1] + 1]
    await again.store.close()
    last = await StoreBench(tmp_path).open()
    assert list(await last.bodies(1)) == [seq[1] + 1]
    await last.store.close()


async def test_reading_while_compaction_moves_finds_the_new_place(tmp_path: Path) -> None:
    bench = await StoreBench(tmp_path, segment_bytes=600).open()
    bench.persist(seal(1))
    for first in range(1, 60, 6):
        bench.persist(puts(1, first, 4))
        bench.persist(ack(1, first + 4, first, first + 1, first + 2))
        await bench.settled()
    expected = await bench.bodies(1)
    reads = [asyncio.create_task(bench.bodies(1)) for _ in range(20)]
    await bench.store.compact()
    for read in reads:
        assert await read == expected
    await bench.store.close()


async def write_a_log(directory: Path) -> bytes:
    bench = await StoreBench(directory).open()
    bench.persist(EpochRecord(1, EPOCH, 1), seal(1))
    bench.persist(puts(1, 1, 3, size=5))
    bench.persist(ack(1, 4, 2))
    bench.persist(plain_puts(1, 5, 2))
    await bench.settled()
    await bench.store.close()
    return segment_path(directory, 1).read_bytes()


async def test_a_cut_at_every_byte_recovers_a_prefix(tmp_path: Path) -> None:
    data = await write_a_log(tmp_path / "whole")
    seen = set()
    for size in range(len(data) + 1):
        directory = tmp_path / "cut"
        directory.mkdir(exist_ok=True)
        segment_path(directory, 1).write_bytes(data[:size])
        found = recover(directory)
        assert found.damaged == {}
        state = found.states.get(1)
        held = tuple(seq for _, seq in state.held.lsns()) if state else ()
        assert held in ((), (1, 2, 3), (1, 3), (1, 3, 5, 6)), "a run is atomic"
        assert {unpack_lsn(lsn)[1] for lsn in found.index.lsns(1)} == set(held)
        assert not found.withdrawn
        # The truncation is permanent, so a second recovery finds a clean log.
        again = recover(directory)
        assert again.cut_bytes == 0
        assert again.frames == found.frames
        seen.add(held)
        for number in list_segments(directory):
            segment_path(directory, number).unlink()
    assert seen == {(), (1, 2, 3), (1, 3), (1, 3, 5, 6)}


async def test_a_flip_of_every_byte_withdraws_the_partition_or_cuts_the_tail(
    tmp_path: Path,
) -> None:
    data = await write_a_log(tmp_path / "whole")
    promise = next(item for item in scan(data) if isinstance(item, LogFrame))
    directory = tmp_path / "flip"
    directory.mkdir()
    for at in range(len(data)):
        broken = bytearray(data)
        broken[at] ^= 0x10
        # Add a second segment, because only the last one can have a torn end.
        segment_path(directory, 1).write_bytes(broken)
        segment_path(directory, 2).write_bytes(HEADER)
        found = recover(directory)
        assert found.cut_bytes == 0
        assert segment_path(directory, 1).stat().st_size == len(data)
        assert 1 in found.damaged
        state = found.states[1]
        # The seal that follows the vote supersedes it.
        before_the_seal = at < promise.end
        assert state.status is (
            ReplicaStatus.VOTER if before_the_seal else ReplicaStatus.RECOVERING
        )
        for epoch, seq in state.held.lsns():
            assert any(lsn for lsn in found.index.lsns(1) if unpack_lsn(lsn) == (epoch, seq))


async def test_a_damaged_segment_goes_to_quarantine_and_its_good_part_stays(
    tmp_path: Path,
) -> None:
    data = bytearray(await write_a_log(tmp_path))
    at = data.index(b"meta 2")
    data[at] ^= 1
    segment_path(tmp_path, 1).write_bytes(data)
    bench = await StoreBench(tmp_path).open()
    assert list(bench.store.recovered.damaged) == [1]
    assert bench.store.states[1].status is ReplicaStatus.RECOVERING
    await bench.store.compact()
    assert list_segments(tmp_path / "quarantine") == [1]
    assert list(await bench.bodies(1)) == [5, 6]
    await bench.store.close()
    # The next startup finds no damage, but the partition is still recovering.
    again = await StoreBench(tmp_path).open()
    assert not again.store.recovered.damaged
    assert again.store.states[1].status is ReplicaStatus.RECOVERING
    assert list(await again.bodies(1)) == [5, 6]
    await again.store.close()


async def test_damage_before_a_checkpoint_costs_nothing(tmp_path: Path) -> None:
    bench = await StoreBench(tmp_path).open()
    bench.persist(seal(1))
    bench.persist(puts(1, 1, 2))
    await bench.settled()
    await bench.store.close()
    bench = await StoreBench(tmp_path).open()
    checkpoint = bench.store.states[1].checkpoint()
    bench.persist(checkpoint)
    await bench.settled()
    await bench.store.close()
    path = segment_path(tmp_path, 1)
    data = bytearray(path.read_bytes())
    data[len(HEADER) + 12] ^= 1  # This byte is in the seal.
    path.write_bytes(data)
    found = recover(tmp_path)
    assert found.damaged
    assert found.withdrawn == []
    assert found.states[1].status is ReplicaStatus.VOTER


async def test_a_record_damaged_while_running_is_named(tmp_path: Path) -> None:
    bench = await StoreBench(tmp_path).open()
    bench.persist(seal(1))
    bench.persist(puts(1, 1, 1))
    bench.persist(puts(1, 2, 1))
    await bench.settled()
    path = segment_path(tmp_path, 1)
    data = bytearray(path.read_bytes())
    data[data.index(b"meta 1")] ^= 1
    path.write_bytes(data)
    found, damaged = await bench.store.read(1, [(EPOCH, 1), (EPOCH, 2), (EPOCH, 99)])
    assert damaged == [(EPOCH, 1)]
    assert [seq for _, seq, _, _ in found] == [2]
    await bench.store.close()


async def test_a_segment_that_is_mostly_needed_stays_as_it_is(tmp_path: Path) -> None:
    bench = await StoreBench(tmp_path).open()
    bench.persist(seal(1))
    for seq in range(1, 31):
        bench.persist(puts(1, seq, 1))
        await bench.settled()
    bench.persist(ack(1, 31, 2))
    bench.persist(puts(1, 32, 20))
    await bench.settled()
    needed = await bench.bodies(1)
    first = segment_path(tmp_path, 1).read_bytes()
    await bench.store.compact()
    assert segment_path(tmp_path, 1).read_bytes() == first
    assert await bench.bodies(1) == needed
    await bench.store.close()


async def test_the_disk_does_not_grow_while_all_but_one_message_a_segment_is_acked(
    tmp_path: Path,
) -> None:
    """Regression test for the problem in rabbitmq #13113.

    The message sizes differ, so counting messages instead of bytes would fail.
    """
    bench = await StoreBench(tmp_path).open()
    bench.persist(seal(1))
    seq, kept, most = 1, 0, 0
    for round_ in range(60):
        bench.persist(puts(1, seq, 1, size=3000))
        bench.persist(puts(1, seq + 1, 9, size=10))
        # In some rounds the large message is never acked, and in others a small one.
        stays = seq if round_ % 20 == 0 else seq + 1 if round_ % 3 == 0 else None
        gone = [s for s in range(seq, seq + 10) if s != stays]
        bench.persist(ack(1, seq + 10, *gone))
        kept += {seq: 3000, seq + 1: 10}.get(stays or 0, 0)
        seq += 11
        await bench.settled()
        if bench.store.compactor._is_compaction_due():
            await bench.store.compact()
        most = max(most, bench.store.stats()["log_bytes"])
    assert bench.store.stats()["compactions"] > 3
    assert kept > 9000
    assert most < 2 * kept + 8 * 4096, f"{most} bytes of log for {kept}"
    assert len(await bench.bodies(1)) == 22
    await bench.store.close()
