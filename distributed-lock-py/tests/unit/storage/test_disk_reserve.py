"""Tests of the disk reserve and the thresholds for a full disk."""

from __future__ import annotations

import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from lock_manager.storage.disk_reserve import LOW_SPACE_BYTES, STARTUP_BYTES, DiskReserve


def test_the_reserve_goes_only_as_far_as_writes_need_it_and_is_filled_up_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    free = LOW_SPACE_BYTES
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=1 << 40, free=free))
    room = DiskReserve(tmp_path)
    reserve = tmp_path / "reserve"
    assert not room.check()
    assert reserve.stat().st_size == LOW_SPACE_BYTES // 4
    free = LOW_SPACE_BYTES - 1
    assert room.check()
    # Nothing is freed until a write needs it.
    assert reserve.stat().st_size == LOW_SPACE_BYTES // 4
    assert room.release(4096)
    assert reserve.stat().st_size == LOW_SPACE_BYTES // 4 - 4096
    assert room.release(LOW_SPACE_BYTES)
    assert not room.release(4096)
    free = 2 * LOW_SPACE_BYTES  # Not enough, because the freed reserve may account for it.
    assert room.check()
    free = 3 * LOW_SPACE_BYTES
    assert not room.check()
    assert reserve.stat().st_size == LOW_SPACE_BYTES // 4
    free = 0
    DiskReserve(tmp_path).release_for_startup()
    assert reserve.stat().st_size == LOW_SPACE_BYTES // 4 - STARTUP_BYTES
