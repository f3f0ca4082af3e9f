"""Scenarios in which a running node must distinguish damage from other problems of its files."""

import asyncio
import errno
import sqlite3
import sys
from pathlib import Path
from unittest import mock

import pytest

from lock_manager.storage import store
from lock_manager.storage.database import Database
from lock_manager.vendor.nodekit.system.sqlite import IOERR_CORRUPTFS
from lock_support.disk_faults import Ledger, simulated
from testkit.file_systems import placeholder_inodes, sqlite_error

pytestmark = pytest.mark.sim


def read_metric(service, name: str) -> int:
    return service.cluster.nodes[service.machines[0]].monitor.metrics_json()[name]


@pytest.fixture
def frequent_scans(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "SCAN_PASS_INTERVAL_S", 0.5)


@simulated(size=1)
async def test_exceeded_quota_counts_as_a_full_disk(service):
    ledger, error = Ledger(service), sqlite_error(sqlite3.SQLITE_IOERR_WRITE)
    with mock.patch.object(Database, "_run_transaction", side_effect=error):
        request = asyncio.create_task(ledger.acquire(1))
        await asyncio.sleep(1)
        assert read_metric(service, "disk_full") == 1
    await request
    await asyncio.sleep(2)
    await ledger.check()


@simulated(size=1)
async def test_unreadable_block_is_repaired(service):
    service.cluster.expected_error = "from memory"
    ledger = Ledger(service)
    with mock.patch.object(Database, "_run_transaction", side_effect=sqlite_error(IOERR_CORRUPTFS)):
        await ledger.acquire(1)
    assert read_metric(service, "disk_damage_found") == 1
    await ledger.check()


@pytest.mark.usefixtures("frequent_scans")
@pytest.mark.parametrize("name", ["identity.json", "commits"])
@simulated(size=1)
async def test_scan_retries_a_busy_file(service, name):
    def read_unless_busy(path, read=Path.read_bytes):
        if path.name == name:
            raise PermissionError(errno.EACCES, "Permission denied")
        return read(path)

    with mock.patch.object(Path, "read_bytes", read_unless_busy):
        await asyncio.sleep(2)
    pass_count = read_metric(service, "disk_scans")
    await asyncio.sleep(2)
    assert read_metric(service, "disk_scans") > pass_count
    assert read_metric(service, "disk_damage_found") == 0


@pytest.mark.usefixtures("frequent_scans")
@simulated(size=1)
async def test_changing_inode_numbers_are_not_damage(service):
    with placeholder_inodes():
        await asyncio.sleep(2)
        await Ledger(service).check()
        await asyncio.sleep(2)
    assert read_metric(service, "disk_damage_found") == 0


@pytest.mark.skipif(sys.platform == "win32", reason="Windows cannot delete an open file")
@pytest.mark.parametrize("is_stopped", [False, True])
@pytest.mark.parametrize("name", ["raft.sqlite3", "raft.sqlite3-wal", "commits"])
@simulated(size=1)
async def test_deleted_file_is_rewritten_within_a_second(service, name, is_stopped):
    service.cluster.expected_error = "from memory"
    ledger, (machine,) = Ledger(service), service.machines
    (machine.directory / name).unlink()
    await ledger.acquire(3)
    if is_stopped:
        machine.terminate()
    await asyncio.sleep(1)
    machine.kill()
    machine.start()
    await ledger.check()
