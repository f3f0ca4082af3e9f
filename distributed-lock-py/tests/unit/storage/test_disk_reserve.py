"""Tests of the disk reserve and the thresholds for a full disk.

The reserve is a file that holds space for use when the disk is full. `DiskReserve.check` returns
whether the disk counts as full.
"""

import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from lock_manager.storage.disk_reserve import LOW_SPACE_BYTES, STARTUP_BYTES, DiskReserve


def test_reserve_is_released_gradually_and_refilled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    free_bytes = LOW_SPACE_BYTES
    monkeypatch.setattr(
        shutil, "disk_usage", lambda _: SimpleNamespace(total=1 << 40, free=free_bytes)
    )
    disk = DiskReserve(tmp_path)
    reserve_file = tmp_path / "reserve"
    assert not disk.check()
    assert reserve_file.stat().st_size == LOW_SPACE_BYTES // 4
    free_bytes = LOW_SPACE_BYTES - 1
    assert disk.check()
    # Nothing is freed until a write needs it.
    assert reserve_file.stat().st_size == LOW_SPACE_BYTES // 4
    assert disk.release(4096)
    assert reserve_file.stat().st_size == LOW_SPACE_BYTES // 4 - 4096
    assert disk.release(LOW_SPACE_BYTES)
    assert not disk.release(4096)
    free_bytes = 2 * LOW_SPACE_BYTES  # Not enough, because the freed reserve may account for it.
    assert disk.check()
    free_bytes = 3 * LOW_SPACE_BYTES
    assert not disk.check()
    assert reserve_file.stat().st_size == LOW_SPACE_BYTES // 4
    free_bytes = 0
    DiskReserve(tmp_path).release_for_startup()
    assert reserve_file.stat().st_size == LOW_SPACE_BYTES // 4 - STARTUP_BYTES
