"""A full disk gives back what was kept for this moment, and is not called empty too soon."""

from __future__ import annotations

import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from lock_manager.storage.disk_reserve import LOW_BYTES, START_BYTES, Room


def test_the_reserve_goes_only_as_far_as_writes_need_it_and_is_filled_up_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    free = LOW_BYTES
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=1 << 40, free=free))
    room = Room(tmp_path)
    reserve = tmp_path / "reserve"
    assert not room.look()
    assert reserve.stat().st_size == LOW_BYTES // 4
    free = LOW_BYTES - 1
    assert room.look()
    assert reserve.stat().st_size == LOW_BYTES // 4  # whoever filled the disk would take it
    assert room.give(4096)
    assert reserve.stat().st_size == LOW_BYTES // 4 - 4096
    assert room.give(LOW_BYTES)
    assert not room.give(4096)
    free = 2 * LOW_BYTES  # the reserve itself may have made this room
    assert room.look()
    free = 3 * LOW_BYTES
    assert not room.look()
    assert reserve.stat().st_size == LOW_BYTES // 4
    free = 0
    Room(tmp_path).give_to_start()
    assert reserve.stat().st_size == LOW_BYTES // 4 - START_BYTES
