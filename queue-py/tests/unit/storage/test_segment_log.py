"""Tests for `SegmentLog`: ordering, group commit, segment rotation and disk failures."""

from __future__ import annotations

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
from message_queue.storage.log import Fsync, SegmentLog, WriteBlockReason, WrittenRecord
from message_queue.storage.segments import (
    HEADER,
    LogFrame,
    list_segments,
    scan,
    segment_of,
    segment_path,
)


class Bench:
    """A log and everything that it has reported."""

    def __init__(
        self, directory: Path, segment_bytes: int = 1 << 20, fsync: Fsync = Fsync.ALWAYS
    ) -> None:
        self.durable: list[WrittenRecord[int]] = []
        self.halts: list[str] = []
        self.troubles: list[WriteBlockReason | None] = []
        self.log: SegmentLog[int] = SegmentLog(
            directory,
            segment_bytes=segment_bytes,
            fsync=fsync,
            on_durable=self.durable.extend,
            on_halt=self.halts.append,
            on_blocked=self.troubles.append,
            reserve_bytes=64 * 1024,
        )

    async def until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(10):
            while not condition():  # noqa: ASYNC110 - There is no event to wait for.
                await asyncio.sleep(0.005)

    def slow(self, disk: bool) -> None:
        """Force writes onto the writer thread or the event loop, whatever the disk's real speed."""
        self.log._threaded_batches_left = 1 << 30 if disk else 0
        self.log._slow_sync_fraction = -1e9

    async def written(self, count: int) -> None:
        await self.until(lambda: len(self.durable) >= count)


SLOW = pytest.mark.parametrize("slow", [False, True], ids=["inline", "threaded"])


def on_disk(directory: Path) -> list[bytes]:
    return [
        item.payload
        for number in list_segments(directory)
        for item in scan(segment_path(directory, number).read_bytes())
        if isinstance(item, LogFrame)
    ]


async def test_records_are_reported_in_order_and_read_back(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    await bench.log.start({}, {})
    for n in range(100):
        bench.log.append(b"record %d" % n, n)
    await bench.written(100)
    assert [d.token for d in bench.durable] == list(range(100))
    locators = [d.locator for d in bench.durable]
    found = await bench.log.read(locators[::-1])
    assert [found[locator] for locator in locators] == [b"record %d" % n for n in range(100)]
    assert bench.log.queued_bytes == 0
    await bench.log.close()
    assert on_disk(tmp_path) == [b"record %d" % n for n in range(100)]


async def test_what_waits_goes_out_in_one_write_with_one_sync(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    await bench.log.start({}, {})
    before = bench.log.syncs
    for n in range(500):
        bench.log.append(b"x" * 100, n)
    await bench.written(500)
    assert bench.log.syncs - before <= 2
    await bench.log.close()


async def test_a_quick_disk_is_written_when_the_turn_is_over(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    await bench.log.start({}, {})
    bench.slow(False)
    bench.log.append(b"warm", 0)
    await bench.written(1)
    bench.log.append(b"one", 1)
    bench.log.append(b"two", 2)
    assert len(bench.durable) == 1
    await asyncio.sleep(0)
    assert [d.token for d in bench.durable] == [0, 1, 2]
    await bench.log.close()


@pytest.mark.parametrize(
    ("took_ms", "is_slow"),
    [([0.2], False), ([0.2, 0.2, 9], False), ([1], True), ([0.2, 0.2, 50], True)],
    ids=["quick", "busy processors", "slow", "stalls"],
)
async def test_the_thread_takes_over_from_the_loop_where_the_disk_is_slow(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, took_ms: list[float], is_slow: bool
) -> None:
    bench = Bench(tmp_path)
    await bench.log.start({}, {})
    readings = cycle([reading for ms in took_ms for reading in (0, ms / 1000)])
    monkeypatch.setattr("message_queue.storage.log.perf_counter", readings.__next__)
    writers = []
    monkeypatch.setattr(segments, "sync_data", lambda _: writers.append(threading.get_ident()))
    for n in range(40):
        bench.log.append(b"x", n)
        await bench.written(n + 1)
    assert (writers[-1] != threading.get_ident()) is is_slow
    await bench.log.close()


async def test_what_comes_while_the_thread_writes_follows_in_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench = Bench(tmp_path, segment_bytes=400)
    await bench.log.start({}, {})
    bench.slow(True)
    go, real = threading.Event(), segments.sync_data
    begun = threading.Event()

    def sync_data(descriptor: int) -> None:
        begun.set()
        assert go.wait(10)
        real(descriptor)

    monkeypatch.setattr(segments, "sync_data", sync_data)
    bench.log.append(b"first", 0)
    await bench.until(begun.is_set)
    bench.log.append(b"fits", 9)
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    # These overflow the segment, so they need the writer task, which must wait for the thread.
    for n in range(1, 9):
        bench.log.append(b"%d" % n * 100, n)
        await asyncio.sleep(0)
    assert bench.durable == []
    closing = asyncio.create_task(bench.log.close())
    await asyncio.sleep(0)
    go.set()
    await closing
    assert [d.token for d in bench.durable] == [0, 9, *range(1, 9)]
    assert on_disk(tmp_path) == [b"first", b"fits"] + [b"%d" % n * 100 for n in range(1, 9)]
    assert bench.log.crcs == {
        n: crc32(segment_path(tmp_path, n).read_bytes()) for n in list_segments(tmp_path)
    }


async def test_a_listener_that_fails_halts_the_node(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    await bench.log.start({}, {})
    asyncio.get_running_loop().set_exception_handler(lambda *_: None)

    def fails(written: list[WrittenRecord[int]]) -> None:
        raise ValueError("simulated failure in the core")

    bench.log._on_durable = fails
    bench.log.append(b"stored", 0)
    await bench.until(lambda: bool(bench.halts))
    bench.log.append(b"after that nothing is", 1)
    await asyncio.sleep(0.01)
    await bench.log.close()
    assert len(bench.halts) == 1
    assert on_disk(tmp_path) == [b"stored"]


@SLOW
async def test_a_write_that_fails_for_no_reason_of_the_disk_halts_the_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, slow: bool
) -> None:
    bench = Bench(tmp_path)
    await bench.log.start({}, {})
    bench.slow(slow)
    asyncio.get_running_loop().set_exception_handler(lambda *_: None)

    def write_all(descriptor: int, data: bytes) -> None:
        raise ValueError(descriptor)

    monkeypatch.setattr(segments, "write_all", write_all)
    bench.log.append(b"never there", 0)
    await bench.until(lambda: bool(bench.halts))
    await bench.log.close()
    assert (len(bench.halts), bench.durable) == (1, [])


async def test_a_full_segment_is_followed_by_the_next_one(tmp_path: Path) -> None:
    bench = Bench(tmp_path, segment_bytes=300)
    await bench.log.start({}, {})
    for n in range(10):
        bench.log.append(b"y" * 100, n)
        await bench.written(n + 1)
    assert len(bench.log.sizes) >= 4
    assert all(size <= 300 for size in bench.log.sizes.values())
    await bench.log.delete(segment_of(bench.durable[0].locator))
    await bench.log.delete(bench.log.segment)
    assert bench.log.segment in bench.log.sizes
    assert 1 not in list_segments(tmp_path)
    await bench.log.close()


async def test_a_record_larger_than_a_segment_gets_one_of_its_own(tmp_path: Path) -> None:
    bench = Bench(tmp_path, segment_bytes=300)
    await bench.log.start({}, {})
    bench.log.append(b"z" * 5000, 0)
    bench.log.append(b"small", 1)
    await bench.written(2)
    locator = bench.durable[0].locator
    assert await bench.log.read([locator]) == {locator: b"z" * 5000}
    await bench.log.close()


async def test_a_flipped_record_is_not_read_back(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    await bench.log.start({}, {})
    bench.log.append(b"precious", 0)
    await bench.written(1)
    path = segment_path(tmp_path, bench.log.segment)
    data = bytearray(path.read_bytes())
    data[-1] ^= 1
    path.write_bytes(data)
    assert await bench.log.read([bench.durable[0].locator]) == {}
    await bench.log.close()


@SLOW
async def test_a_full_disk_refuses_new_messages_keeps_acks_and_recovers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, slow: bool
) -> None:
    bench = Bench(tmp_path)
    await bench.log.start({}, {})
    bench.slow(slow)
    bench.log.append(b"before", 0)
    await bench.written(1)
    reserve = tmp_path / "reserve"
    assert reserve.exists()
    real = segments.write_all
    full = True

    def write_all(descriptor: int, data: bytes) -> None:
        if full and reserve.exists():
            real(descriptor, data[: len(data) // 2])
            raise OSError(errno.ENOSPC, "No space left on device")
        real(descriptor, data)

    monkeypatch.setattr(segments, "write_all", write_all)
    bench.log.append(b"an ack", 1)
    await bench.written(2)
    assert bench.troubles == [WriteBlockReason.FULL]
    assert not reserve.exists()
    full = False
    await bench.until(lambda: bench.log.block_reason is None)
    assert reserve.exists()
    bench.log.append(b"after", 2)
    await bench.written(3)
    await bench.log.close()
    assert on_disk(tmp_path) == [b"before", b"an ack", b"after"]
    assert bench.halts == []


async def test_a_limit_on_file_size_only_begins_another_segment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench = Bench(tmp_path)
    await bench.log.start({}, {})
    real = segments.write_all

    def write_all(descriptor: int, data: bytes) -> None:
        if os.fstat(descriptor).st_size + len(data) > 400:
            raise OSError(errno.EFBIG, "File too large")
        real(descriptor, data)

    monkeypatch.setattr(segments, "write_all", write_all)
    for n in range(10):
        bench.log.append(b"w" * 150, n)
        await bench.written(n + 1)
    assert bench.troubles == []
    await bench.log.close()
    assert len(on_disk(tmp_path)) == 10


@SLOW
async def test_a_failed_sync_moves_the_batch_to_a_new_segment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, slow: bool
) -> None:
    bench = Bench(tmp_path)
    await bench.log.start({}, {})
    bench.slow(slow)
    bench.log.append(b"one", 0)
    await bench.written(1)
    first = bench.log.segment
    real = segments.sync_data
    failures = iter([True])

    def sync_data(descriptor: int) -> None:
        if next(failures, False):
            raise OSError(errno.EIO, "Input/output error")
        real(descriptor)

    monkeypatch.setattr(segments, "sync_data", sync_data)
    bench.log.append(b"two", 1)
    await bench.written(2)
    assert segment_of(bench.durable[1].locator) > first
    await bench.log.close()
    # The old file is truncated to its last synced byte.
    assert segment_path(tmp_path, first).stat().st_size == len(HEADER) + len(b"one") + 10
    assert on_disk(tmp_path) == [b"one", b"two"]
    assert bench.halts == []


async def test_two_failed_syncs_in_a_row_halt_the_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench = Bench(tmp_path)
    await bench.log.start({}, {})
    bench.log.append(b"one", 0)
    await bench.written(1)
    headers = [0]
    real = segments.sync_data

    def sync_data(descriptor: int) -> None:
        if os.fstat(descriptor).st_size > len(HEADER):
            headers[0] += 1
            raise OSError(errno.EIO, "Input/output error")
        real(descriptor)

    monkeypatch.setattr(segments, "sync_data", sync_data)
    bench.log.append(b"two", 1)
    await bench.until(lambda: bool(bench.halts))
    assert headers == [2]
    assert len(bench.durable) == 1
    await bench.log.close()


async def test_a_failed_sync_after_the_report_halts_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench = Bench(tmp_path, fsync=Fsync.INTERVAL)
    await bench.log.start({}, {})

    def sync_data(descriptor: int) -> None:
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(segments, "sync_data", sync_data)
    bench.log.append(b"reported early", 0)
    await bench.until(lambda: bool(bench.halts))
    assert len(bench.halts) == 1
    await bench.log.close()
