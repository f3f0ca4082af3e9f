"""Tests of failed reads, writes and syncs, and of invalid files that have valid checksums."""

import asyncio
import errno
import os
import sys
from array import array
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest import mock

import pytest
from msgspec.structs import replace

from message_queue.core.messages import ReplicaStatus
from message_queue.storage import extent, segments, snapshot
from message_queue.storage import log as log_module
from message_queue.storage.integrity import scan
from message_queue.storage.log import Fsync, SegmentLog
from message_queue.storage.recovery import read_log
from message_queue.storage.segments import LogFrame, list_segments, segment_path
from message_queue.storage.store import Store
from message_queue.vendor.nodekit.system import files
from queue_support.queue_store import EPOCH, StoreHarness, ack, plain_puts, puts, recover, seal
from testkit.patches import failing

HALTED = "halted"


class LogHarness:
    """A log and its reports, each of which is the locator of a stored record or `HALTED`."""

    def __init__(self, directory: Path, fsync: Fsync) -> None:
        self.reports: asyncio.Queue[int | str] = asyncio.Queue()
        self.has_moved = False
        self.log: SegmentLog[None] = SegmentLog(
            directory,
            segment_bytes=1 << 20,
            fsync=fsync,
            on_durable=lambda records: self.reports.put_nowait(records[-1].locator),
            on_halt=lambda _: self.reports.put_nowait(HALTED),
            on_space_changed=lambda: None,
            has_moved=lambda: self.has_moved,
            reserve_bytes=64 << 10,
        )

    async def write(self, payload: bytes) -> int | str:
        """Append a record, and return the next report."""
        self.log.append(payload, None)
        return await self.reports.get()


@asynccontextmanager
async def open_log(directory: Path, fsync: Fsync = Fsync.ALWAYS) -> AsyncIterator[LogHarness]:
    """Start a log whose periodic sync is never due."""
    harness = LogHarness(directory, fsync)
    with mock.patch.object(log_module, "SYNC_INTERVAL_S", 3600):
        await harness.log.start({}, {})
        try:
            yield harness
        finally:
            await harness.log.close()


def stored_payloads(directory: Path) -> list[bytes]:
    """Return the payloads in all segments, which must have no damaged or torn frame."""
    contents = [segment_path(directory, number).read_bytes() for number in list_segments(directory)]
    frames = [frame for content in contents for frame in segments.scan(content)]
    assert all(isinstance(frame, LogFrame) for frame in frames)
    return [frame.payload for frame in frames]


async def filled_store(directory: Path) -> StoreHarness:
    """Open a store whose closed first segment has the live puts 1 and 2, and an acked put."""
    harness = await StoreHarness(directory).open()
    harness.persist(seal(1), puts(1, 1, 1), plain_puts(1, 2, 1), puts(1, 3, 1, 2000), ack(1, 4, 3))
    await harness.wait_durable()
    await harness.store.close()
    return await harness.open()


async def test_reported_records_are_synced_when_a_write_fails(tmp_path: Path) -> None:
    """The periodic sync covers only the open segment, which a failed write closes."""
    async with open_log(tmp_path, Fsync.INTERVAL) as harness:
        await harness.write(b"first")
        synced: list[os.stat_result] = []
        with (
            mock.patch.object(segments, "sync_data", lambda fd: synced.append(os.fstat(fd))),
            failing(segments, "write_all", errno.ENOSPC, times=1),
        ):
            assert await harness.write(b"second") != HALTED
    assert any(os.path.samestat(status, segment_path(tmp_path, 1).stat()) for status in synced)
    assert stored_payloads(tmp_path) == [b"first", b"second"]


async def test_nothing_is_reported_after_a_failed_sync_at_rotation(tmp_path: Path) -> None:
    async with open_log(tmp_path, Fsync.INTERVAL) as harness:
        await harness.write(b"first")
        harness.log.rotate()
        with failing(segments, "sync_data", errno.EIO):
            assert await harness.write(b"second") == HALTED
    assert harness.reports.empty()


async def test_segments_that_cannot_be_written_are_removed(tmp_path: Path) -> None:
    async with open_log(tmp_path) as harness:
        with failing(segments, "write_all", errno.EIO, times=2):  # The batch, and then a header.
            assert await harness.write(b"record") != HALTED
    assert len(list_segments(tmp_path)) == 1
    assert stored_payloads(tmp_path) == [b"record"]


async def test_stop_on_a_full_disk_does_not_report_unwritten_records(tmp_path: Path) -> None:
    harness = LogHarness(tmp_path, Fsync.ALWAYS)
    await harness.log.start({}, {})
    await harness.write(b"first")
    with failing(segments, "write_all", errno.ENOSPC):
        harness.log.append(b"second", None)
        await harness.log.close()
    assert harness.reports.get_nowait() == HALTED
    assert harness.reports.empty()
    assert stored_payloads(tmp_path) == [b"first"]


async def test_failed_background_task_halts_the_log(tmp_path: Path) -> None:
    async with open_log(tmp_path) as harness:
        harness.log._periodic_tasks.spawn(mock.AsyncMock(side_effect=RuntimeError)())
        assert await harness.reports.get() == HALTED


def test_partial_write_is_completed(tmp_path: Path) -> None:
    write = os.write
    with (
        (tmp_path / "file").open("wb") as file,
        mock.patch.object(os, "write", lambda fd, data: write(fd, data[:3])),
    ):
        segments.write_all(file.fileno(), b"0123456789")
    assert (tmp_path / "file").read_bytes() == b"0123456789"


@pytest.mark.skipif(sys.platform == "win32", reason="Windows cannot delete an open file")
@pytest.mark.parametrize("has_moved", [False, True])
async def test_lost_segment_is_restored_unless_its_directory_moved(tmp_path, has_moved) -> None:
    async with open_log(tmp_path) as harness:
        locator = await harness.write(b"record")
        harness.has_moved = has_moved
        segment_path(tmp_path, 1).unlink()
        with pytest.raises(FileNotFoundError):
            await harness.log.read([locator])
    assert stored_payloads(tmp_path) == ([] if has_moved else [b"record"])


async def test_read_omits_only_the_record_on_a_bad_sector(tmp_path: Path) -> None:
    async with open_log(tmp_path) as harness:
        locators = [await harness.write(b"first"), await harness.write(b"second")]
        with failing(segments, "read_fully", errno.EIO, times=2):  # Both, and then the first alone.
            assert await harness.log.read(locators) == {locators[1]: b"second"}
        with (
            failing(segments, "read_fully", errno.EMFILE),
            pytest.raises(OSError, match="injected"),
        ):
            await harness.log.read(locators)


@pytest.mark.parametrize(
    ("code", "expected"), [(errno.EIO, [1]), (errno.EMFILE, []), (errno.ENOENT, [])]
)
async def test_scan_distinguishes_damage_from_other_errors(tmp_path, code, expected) -> None:
    damaged: list[int] = []
    async with open_log(tmp_path) as harness:
        await harness.write(b"first")
        harness.log.rotate()
        await harness.write(b"second")
        with failing(segments, "read_fully", code, times=1):
            pauses = [pause async for pause in scan._run_pass(harness.log, damaged.append)]
    assert damaged == expected
    assert pauses, "the scan must continue with the second segment"


async def test_compaction_reports_a_damaged_put_and_keeps_the_others(tmp_path: Path) -> None:
    harness = await filled_store(tmp_path)
    store = harness.store
    path = segment_path(tmp_path, 1)
    path.write_bytes(path.read_bytes().replace(b"meta 1", b"meta ?"))
    await store.compactor.compact()
    found, _ = await store.read(1, [(EPOCH, 2)])
    await store.close()
    assert harness.damage == [(1, ((EPOCH, 1, 1),))]
    assert [body for *_, body in found] == [b'"2"']
    assert path.exists() or (tmp_path / "quarantine" / path.name).exists()


async def test_compaction_keeps_the_originals_if_their_copies_fail_to_sync(tmp_path: Path) -> None:
    store = (await filled_store(tmp_path)).store
    store.log._fsync, store.log._on_halt = Fsync.INTERVAL, mock.Mock()
    with (
        mock.patch.object(log_module, "SYNC_INTERVAL_S", 3600),
        failing(segments, "sync_data", errno.EIO),
        pytest.raises(OSError, match="halted"),
    ):
        await store.compactor.compact()
    await store.close()
    store.log._on_halt.assert_called_once()
    assert 1 in list_segments(tmp_path)


async def test_compaction_without_space_for_the_segment_list_is_not_damage(tmp_path: Path) -> None:
    harness = await filled_store(tmp_path)
    bodies = await harness.bodies(1)
    assert (tmp_path / extent.LIST_FILE).exists()
    with failing(files, "write_durably", errno.ENOSPC):
        await harness.store.compactor.compact()
        await harness.store.close()
    assert 1 not in list_segments(tmp_path)
    assert not recover(tmp_path).missing
    await harness.open()
    assert await harness.bodies(1) == bodies
    await harness.store.close()


@pytest.mark.parametrize("kind", [b"\xff", b""], ids=["unknown kind", "malformed"])
async def test_undecodable_record_withdraws_the_partition(tmp_path: Path, kind: bytes) -> None:
    await (await filled_store(tmp_path)).store.close()
    payload = kind + bytes(stored_payloads(tmp_path)[0][:2])
    with segment_path(tmp_path, list_segments(tmp_path)[-1]).open("ab") as file:
        file.write(segments.encode_frame(payload))
    recovered = recover(tmp_path)
    assert recovered.states[1].status is ReplicaStatus.RECOVERING
    assert recovered.index.count() == 2


async def test_inconsistent_snapshot_is_replaced_by_a_full_replay(tmp_path: Path) -> None:
    store = (await filled_store(tmp_path)).store
    assert await store.compactor.snapshot()
    await store.close()
    path = snapshot.snapshot_path(tmp_path)
    stored = snapshot.read(path)
    state, end = snapshot.SnapshotState(stored.states[1].checkpoint()), stored.end
    (page,) = snapshot.pages(stored.index)
    (block,) = page.rows

    def is_used(*parts) -> bool:
        path.write_bytes(snapshot.MAGIC + b"".join(map(snapshot.encode, parts)))
        recovered = recover(tmp_path)
        assert (recovered.states[1].status, recovered.index.count()) == (ReplicaStatus.VOTER, 2)
        return not recovered.has_unusable_snapshot

    assert is_used(state, page, end)
    assert not is_used(state, page)
    assert not is_used(state, end)
    assert not is_used(state, page, replace(end, byteorder="other"))
    assert not is_used(state, replace(page, names={}), end)
    for invalid_block in (
        replace(block, columns=(*block.columns[:-1], b"")),
        replace(block, columns=(array("H", [1, 0]).tobytes(), *block.columns[1:])),
        replace(block, extras={}),
    ):
        assert not is_used(state, replace(page, rows=(invalid_block,)), end)


@pytest.mark.parametrize(
    ("target", "name"), [(segments, "read_fully"), (segments, "checksum"), (Path, "read_bytes")]
)
async def test_recovery_does_not_treat_a_temporary_error_as_damage(tmp_path, target, name) -> None:
    store = (await filled_store(tmp_path)).store
    assert await store.compactor.snapshot()
    await store.close()
    with failing(target, name, errno.EMFILE), pytest.raises(OSError, match="injected"):
        recover(tmp_path)
    assert recover(tmp_path).from_snapshot == 2


@pytest.mark.parametrize("fsync", Fsync)
async def test_compaction_on_a_full_disk_waits_without_halting(tmp_path, fsync) -> None:
    harness = await filled_store(tmp_path)
    store, bodies = harness.store, await harness.bodies(1)
    store.log._fsync, store.log._on_halt = fsync, mock.Mock()
    await store.flush()
    with failing(segments, "write_all", errno.ENOSPC) as write:
        compaction = asyncio.create_task(store.compactor.compact())
        await harness.wait_until(lambda: write.call_count > 1)
        await store.log.force_sync()
        assert 1 in list_segments(tmp_path)
    await compaction
    await store.close()
    store.log._on_halt.assert_not_called()
    assert 1 not in list_segments(tmp_path)
    await harness.open()
    assert await harness.bodies(1) == bodies
    await harness.store.close()


@pytest.mark.parametrize("step", ["read", "force_sync", "delete"])
async def test_stop_during_compaction_loses_nothing(tmp_path: Path, step: str) -> None:
    harness = await filled_store(tmp_path)
    bodies = await harness.bodies(1)
    with (
        mock.patch.object(harness.store.log, step, side_effect=asyncio.CancelledError),
        pytest.raises(asyncio.CancelledError),
    ):
        await harness.store.compactor.compact()
    await harness.store.close()
    await harness.open()
    assert harness.store.states[1].status is ReplicaStatus.VOTER
    assert await harness.bodies(1) == bodies
    await harness.store.close()


async def test_failed_write_of_the_end_file_is_not_damage(tmp_path: Path) -> None:
    harness = await filled_store(tmp_path)
    with failing(harness.store.log._extent._end_file, "write", errno.ENOSPC) as write:
        harness.persist(puts(1, 5, 1))
        await harness.wait_durable()
    await harness.store.close()
    write.assert_called()
    recovered = recover(tmp_path)
    assert (recovered.states[1].status, recovered.index.count()) == (ReplicaStatus.VOTER, 3)


async def test_flush_raises_once_the_log_has_halted(tmp_path: Path) -> None:
    """A starting node waits for `flush`, and must exit instead of waiting forever."""
    reasons = []
    store = Store(
        tmp_path,
        read_log(tmp_path),
        segment_bytes=1 << 20,
        fsync=Fsync.ALWAYS,
        on_durable=lambda _: None,
        on_halt=reasons.append,
        on_space_changed=lambda: None,
    )
    await store.open()
    asyncio.get_running_loop().call_soon(store.log.halt, "the disk has failed")
    for _ in ("while waiting", "afterward"):
        with pytest.raises(OSError, match="halted"):
            await store.flush()
    assert reasons == ["the disk has failed"]
    await store.close()
