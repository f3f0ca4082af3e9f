"""Tests for `SegmentLog`: ordering, group commit, segment rotation and disk failures."""

import asyncio
import errno
import os
import threading
from collections.abc import Callable
from itertools import cycle
from pathlib import Path
from zlib import crc32

import pytest

from message_queue.storage import segments
from message_queue.storage.disk_space import WriteBlockReason
from message_queue.storage.log import Fsync, SegmentLog, WrittenRecord
from message_queue.storage.segments import (
    HEADER,
    LogFrame,
    list_segments,
    scan,
    segment_of,
    segment_path,
)
from testkit.cluster import until


class Harness:
    """A log and everything that it has reported."""

    def __init__(
        self, directory: Path, segment_bytes: int = 1 << 20, fsync: Fsync = Fsync.ALWAYS
    ) -> None:
        self.durable: list[WrittenRecord[int]] = []
        self.halts: list[str] = []
        self.block_reasons: list[WriteBlockReason | None] = []
        self.log: SegmentLog[int] = SegmentLog(
            directory,
            segment_bytes=segment_bytes,
            fsync=fsync,
            on_durable=self.durable.extend,
            on_halt=self.halts.append,
            on_space_changed=lambda: self.block_reasons.append(self.log.space.block_reason),
            reserve_bytes=64 * 1024,
        )

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        await until(condition, timeout_s=10, poll_s=0.005)

    def use_thread(self, threaded: bool) -> None:
        """Force writes onto the writer thread or the event loop, whatever the disk's real speed."""
        self.log._threaded_batches_left = 1 << 30 if threaded else 0
        self.log._slow_sync_fraction = -1e9

    async def wait_written(self, count: int) -> None:
        await self.wait_until(lambda: len(self.durable) >= count)


INLINE_AND_THREADED = pytest.mark.parametrize("threaded", [False, True], ids=["inline", "threaded"])


def payloads_on_disk(directory: Path) -> list[bytes]:
    return [
        item.payload
        for number in list_segments(directory)
        for item in scan(segment_path(directory, number).read_bytes())
        if isinstance(item, LogFrame)
    ]


async def test_records_are_reported_in_order_and_read_back(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    await harness.log.start({}, {})
    for n in range(100):
        harness.log.append(b"record %d" % n, n)
    await harness.wait_written(100)
    assert [record.token for record in harness.durable] == list(range(100))
    locators = [record.locator for record in harness.durable]
    payloads = await harness.log.read(locators[::-1])
    assert [payloads[locator] for locator in locators] == [b"record %d" % n for n in range(100)]
    assert harness.log.queued_bytes == 0
    await harness.log.close()
    assert payloads_on_disk(tmp_path) == [b"record %d" % n for n in range(100)]


async def test_waiting_records_share_one_sync(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    await harness.log.start({}, {})
    syncs_before = harness.log.syncs
    for n in range(500):
        harness.log.append(b"x" * 100, n)
    await harness.wait_written(500)
    assert harness.log.syncs - syncs_before <= 2
    await harness.log.close()


async def test_fast_disk_is_written_in_next_loop_iteration(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    await harness.log.start({}, {})
    harness.use_thread(False)
    harness.log.append(b"warm", 0)
    await harness.wait_written(1)
    harness.log.append(b"one", 1)
    harness.log.append(b"two", 2)
    assert len(harness.durable) == 1
    await asyncio.sleep(0)
    assert [record.token for record in harness.durable] == [0, 1, 2]
    await harness.log.close()


@pytest.mark.parametrize(
    ("sync_times_ms", "is_slow"),
    [([0.2], False), ([0.2, 0.2, 9], False), ([1], True), ([0.2, 0.2, 50], True)],
    ids=["fast disk", "busy CPU", "slow disk", "stalling disk"],
)
async def test_thread_takes_over_when_disk_is_slow(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sync_times_ms: list[float], is_slow: bool
) -> None:
    harness = Harness(tmp_path)
    await harness.log.start({}, {})
    readings = cycle([reading for ms in sync_times_ms for reading in (0, ms / 1000)])
    monkeypatch.setattr("message_queue.storage.log.perf_counter", readings.__next__)
    writers = []
    monkeypatch.setattr(segments, "sync_data", lambda _: writers.append(threading.get_ident()))
    for n in range(40):
        harness.log.append(b"x", n)
        await harness.wait_written(n + 1)
    assert (writers[-1] != threading.get_ident()) is is_slow
    await harness.log.close()


async def test_records_appended_during_threaded_write_keep_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness = Harness(tmp_path, segment_bytes=400)
    await harness.log.start({}, {})
    harness.use_thread(True)
    sync_may_finish, original = threading.Event(), segments.sync_data
    sync_started = threading.Event()

    def sync_data(descriptor: int) -> None:
        sync_started.set()
        assert sync_may_finish.wait(10)
        original(descriptor)

    monkeypatch.setattr(segments, "sync_data", sync_data)
    harness.log.append(b"first", 0)
    await harness.wait_until(sync_started.is_set)
    harness.log.append(b"fits", 9)
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    # These overflow the segment, so they need the writer task, which must wait for the thread.
    for n in range(1, 9):
        harness.log.append(b"%d" % n * 100, n)
        await asyncio.sleep(0)
    assert harness.durable == []
    closing = asyncio.create_task(harness.log.close())
    await asyncio.sleep(0)
    sync_may_finish.set()
    await closing
    assert [record.token for record in harness.durable] == [0, 9, *range(1, 9)]
    assert payloads_on_disk(tmp_path) == [b"first", b"fits"] + [
        b"%d" % n * 100 for n in range(1, 9)
    ]
    assert harness.log.crcs == {
        n: crc32(segment_path(tmp_path, n).read_bytes()) for n in list_segments(tmp_path)
    }


async def test_failing_callback_halts_the_node(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    await harness.log.start({}, {})
    asyncio.get_running_loop().set_exception_handler(lambda *_: None)

    def failing_callback(written: list[WrittenRecord[int]]) -> None:
        raise ValueError("simulated failure in the core")

    harness.log._on_durable = failing_callback
    harness.log.append(b"stored", 0)
    await harness.wait_until(lambda: bool(harness.halts))
    harness.log.append(b"not stored", 1)
    await asyncio.sleep(0.01)
    await harness.log.close()
    assert len(harness.halts) == 1
    assert payloads_on_disk(tmp_path) == [b"stored"]


@INLINE_AND_THREADED
async def test_unexpected_write_error_halts_the_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, threaded: bool
) -> None:
    harness = Harness(tmp_path)
    await harness.log.start({}, {})
    harness.use_thread(threaded)
    asyncio.get_running_loop().set_exception_handler(lambda *_: None)

    def write_all(descriptor: int, data: bytes) -> None:
        raise ValueError(descriptor)

    monkeypatch.setattr(segments, "write_all", write_all)
    harness.log.append(b"not stored", 0)
    await harness.wait_until(lambda: bool(harness.halts))
    await harness.log.close()
    assert (len(harness.halts), harness.durable) == (1, [])


async def test_full_segment_is_rotated(tmp_path: Path) -> None:
    harness = Harness(tmp_path, segment_bytes=300)
    await harness.log.start({}, {})
    for n in range(10):
        harness.log.append(b"y" * 100, n)
        await harness.wait_written(n + 1)
    assert len(harness.log.sizes) >= 4
    assert all(size <= 300 for size in harness.log.sizes.values())
    await harness.log.delete(segment_of(harness.durable[0].locator))
    await harness.log.delete(harness.log.segment)
    assert harness.log.segment in harness.log.sizes
    assert 1 not in list_segments(tmp_path)
    await harness.log.close()


async def test_oversized_record_gets_its_own_segment(tmp_path: Path) -> None:
    harness = Harness(tmp_path, segment_bytes=300)
    await harness.log.start({}, {})
    harness.log.append(b"z" * 5000, 0)
    harness.log.append(b"small", 1)
    await harness.wait_written(2)
    locator = harness.durable[0].locator
    assert await harness.log.read([locator]) == {locator: b"z" * 5000}
    await harness.log.close()


async def test_corrupt_record_is_not_returned(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    await harness.log.start({}, {})
    harness.log.append(b"payload", 0)
    await harness.wait_written(1)
    path = segment_path(tmp_path, harness.log.segment)
    data = bytearray(path.read_bytes())
    data[-1] ^= 1
    path.write_bytes(data)
    assert await harness.log.read([harness.durable[0].locator]) == {}
    await harness.log.close()


@INLINE_AND_THREADED
async def test_full_disk_releases_reserve_and_recovers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, threaded: bool
) -> None:
    harness = Harness(tmp_path)
    await harness.log.start({}, {})
    harness.use_thread(threaded)
    harness.log.append(b"before", 0)
    await harness.wait_written(1)
    reserve = tmp_path / "reserve"
    assert reserve.stat().st_size
    original = segments.write_all
    full = True

    def write_all(descriptor: int, data: bytes) -> None:
        if full and reserve.stat().st_size:
            original(descriptor, data[: len(data) // 2])
            raise OSError(errno.ENOSPC, "No space left on device")
        original(descriptor, data)

    monkeypatch.setattr(segments, "write_all", write_all)
    # Without this, the periodic space check could restore the reserve while the disk is full.
    monkeypatch.setattr(segments, "free_bytes", lambda _: 0 if full else 1 << 30)
    harness.log.append(b"an ack", 1)
    await harness.wait_written(2)
    assert harness.block_reasons == [WriteBlockReason.FULL]
    assert not reserve.stat().st_size
    full = False
    await harness.wait_until(lambda: harness.log.space.block_reason is None)
    assert reserve.stat().st_size
    harness.log.append(b"after", 2)
    await harness.wait_written(3)
    await harness.log.close()
    assert payloads_on_disk(tmp_path) == [b"before", b"an ack", b"after"]
    assert harness.halts == []


async def test_file_size_limit_only_starts_a_new_segment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness = Harness(tmp_path)
    await harness.log.start({}, {})
    original = segments.write_all

    def write_all(descriptor: int, data: bytes) -> None:
        if os.fstat(descriptor).st_size + len(data) > 400:
            raise OSError(errno.EFBIG, "File too large")
        original(descriptor, data)

    monkeypatch.setattr(segments, "write_all", write_all)
    for n in range(10):
        harness.log.append(b"w" * 150, n)
        await harness.wait_written(n + 1)
    assert harness.block_reasons == []
    await harness.log.close()
    assert len(payloads_on_disk(tmp_path)) == 10


@INLINE_AND_THREADED
async def test_failed_sync_moves_batch_to_new_segment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, threaded: bool
) -> None:
    harness = Harness(tmp_path)
    await harness.log.start({}, {})
    harness.use_thread(threaded)
    harness.log.append(b"one", 0)
    await harness.wait_written(1)
    first = harness.log.segment
    original = segments.sync_data
    failures = iter([True])

    def sync_data(descriptor: int) -> None:
        if next(failures, False):
            raise OSError(errno.EIO, "Input/output error")
        original(descriptor)

    monkeypatch.setattr(segments, "sync_data", sync_data)
    harness.log.append(b"two", 1)
    await harness.wait_written(2)
    assert segment_of(harness.durable[1].locator) > first
    await harness.log.close()
    # The old file is truncated to its last synced byte. A frame adds 10 bytes to its payload.
    assert segment_path(tmp_path, first).stat().st_size == len(HEADER) + len(b"one") + 10
    assert payloads_on_disk(tmp_path) == [b"one", b"two"]
    assert harness.halts == []


async def test_two_failed_syncs_halt_the_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness = Harness(tmp_path)
    await harness.log.start({}, {})
    harness.log.append(b"one", 0)
    await harness.wait_written(1)
    failed_syncs = [0]
    original = segments.sync_data

    def sync_data(descriptor: int) -> None:
        if os.fstat(descriptor).st_size > len(HEADER):
            failed_syncs[0] += 1
            raise OSError(errno.EIO, "Input/output error")
        original(descriptor)

    monkeypatch.setattr(segments, "sync_data", sync_data)
    harness.log.append(b"two", 1)
    await harness.wait_until(lambda: bool(harness.halts))
    assert failed_syncs == [2]
    assert len(harness.durable) == 1
    await harness.log.close()


async def test_failed_interval_sync_halts_immediately(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness = Harness(tmp_path, fsync=Fsync.INTERVAL)
    await harness.log.start({}, {})

    def sync_data(descriptor: int) -> None:
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(segments, "sync_data", sync_data)
    harness.log.append(b"reported early", 0)
    await harness.wait_until(lambda: bool(harness.halts))
    assert len(harness.halts) == 1
    await harness.log.close()


async def test_held_records_share_a_sync(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    await harness.log.start({}, {})
    harness.use_thread(False)
    syncs = harness.log.syncs
    harness.log.hold(True)
    for token in range(5):
        harness.log.append(b"record", token)
        await asyncio.sleep(0)
    assert harness.durable == []
    harness.log.hold(False)
    await harness.wait_written(5)
    assert harness.log.syncs == syncs + 1
    harness.log.hold(True)
    harness.log.append(b"record", 5)
    await harness.log.close()
    assert len(harness.durable) == 6


async def test_read_after_closing_is_an_ordinary_read_error(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    await harness.log.start({}, {})
    await harness.log.close()
    with pytest.raises(OSError, match="closed"):
        await harness.log.read([1])
