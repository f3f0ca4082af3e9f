"""Tests of the errors in reading, saving and salvaging a data directory."""

import asyncio
import errno
import sqlite3
from pathlib import Path
from unittest import mock

import click
import pytest
from click.testing import CliRunner

from nodekit.config.settings import ConfigError
from nodekit.lifecycle import gate
from nodekit.lifecycle.disk.copy_hint import CopyHint
from nodekit.lifecycle.disk.file_watch import is_lost
from nodekit.lifecycle.doctor import Findings, run_doctor
from nodekit.lifecycle.facts import Condition, Inspection
from nodekit.lifecycle.lifecycle import Lifecycle
from nodekit.lifecycle.record import Record, read_record, write_record
from nodekit.lifecycle.saver import Saver
from nodekit.system import files
from nodekit.system.data_dir import locked
from nodekit.system.sqlite import require_sqlite
from testkit.patches import failing

RECORD = Record("service", "a")


def doctor(path: Path, salvage: mock.Mock, condition=Condition.DAMAGED, **options) -> int:
    """Run `doctor --accept_data_loss`, and return its exit code."""
    options = {"service": RECORD.service, "prepare": None, "accept_data_loss": True, **options}

    @click.command()
    def command() -> None:
        findings = Findings(Inspection(condition))
        raise SystemExit(run_doctor(path, examine=lambda: findings, salvage=salvage, **options))

    return CliRunner().invoke(command, catch_exceptions=False).exit_code


@pytest.mark.parametrize(
    "options",
    [
        {"service": "other"},
        {"condition": Condition.UNREADABLE},
        {"prepare": "b", "condition": Condition.EMPTY},
        {"prepare": "b", "accept_data_loss": False},
    ],
)
def test_rejected_doctor_command_changes_nothing(tmp_path: Path, options) -> None:
    write_record(tmp_path, RECORD)
    salvage = mock.Mock()
    assert doctor(tmp_path, salvage, **options) == 2
    salvage.assert_not_called()
    assert read_record(tmp_path) == RECORD


def test_directory_in_use_is_not_salvaged(tmp_path: Path) -> None:
    salvage = mock.Mock()
    with locked(tmp_path):
        assert doctor(tmp_path, salvage) == 2
        with pytest.raises(ConfigError), locked(tmp_path):
            pass
    salvage.assert_not_called()


def test_loss_is_accepted_only_after_a_successful_salvage(tmp_path: Path) -> None:
    write_record(tmp_path, RECORD)
    salvage = mock.Mock(side_effect=[OSError(errno.ENOSPC, "injected"), "done"])
    assert doctor(tmp_path, salvage) == 2
    assert read_record(tmp_path) == RECORD
    assert doctor(tmp_path, salvage) == 0
    record = read_record(tmp_path)
    assert record is not None
    assert record.history != RECORD.history


@pytest.mark.parametrize("has_moved", [False, True])
async def test_record_is_reported_only_once_it_is_saved(tmp_path: Path, has_moved: bool) -> None:
    saved: asyncio.Queue[Record] = asyncio.Queue()
    error = None if has_moved else OSError(errno.EIO, "injected")
    with mock.patch.object(files, "sync", side_effect=error):
        saver = Saver(tmp_path, lambda: RECORD, lambda: has_moved, saved.put_nowait)
        await saver.has_tried.wait()
        assert saved.empty()
        assert read_record(tmp_path) is None
    has_moved = False
    saver.save_soon()
    assert await saved.get() == read_record(tmp_path) == RECORD
    await saver.stop()


def test_temporary_error_is_not_taken_for_a_lost_file(tmp_path: Path) -> None:
    anchor = tmp_path / "anchor"
    hint = CopyHint(anchor)
    hint.mark_original()
    with failing(Path, "read_bytes", errno.EMFILE):
        with pytest.raises(OSError, match="injected"):
            read_record(tmp_path)
        with pytest.raises(OSError, match="injected"):
            hint.is_copy()
    with anchor.open("rb") as file, failing(Path, "stat", errno.ENOMEM):
        is_anchor_lost = is_lost(anchor, file.fileno())
    assert not is_anchor_lost
    anchor.unlink()
    assert hint.is_copy()


def test_failed_deletion_is_not_taken_for_a_busy_file(tmp_path: Path) -> None:
    with failing(Path, "unlink", errno.EIO), pytest.raises(OSError, match="injected"):
        files.try_unlink(tmp_path / "file")


def test_old_sqlite_is_rejected() -> None:
    major, minor, _ = sqlite3.sqlite_version_info
    require_sqlite(major, minor)
    with pytest.raises(ConfigError):
        require_sqlite(major, minor + 1)


async def test_gate_stays_closed_until_the_directory_is_readable(tmp_path, monkeypatch) -> None:
    for name in ("QUIET_START_S", "MIN_INSPECTION_INTERVAL_S", "INSPECTION_PAUSE_FACTOR"):
        monkeypatch.setattr(gate, name, 0)
    monkeypatch.setattr(gate, "systemd", mock.Mock())
    lifecycle = Lifecycle(tmp_path, "service", "a", mock.Mock(members=tuple, detail=bytes))
    inspect = mock.Mock(
        side_effect=OSError(errno.EMFILE, "injected"), return_value=Inspection(Condition.INTACT)
    )

    async def listen() -> None:
        assert lifecycle.condition is Condition.UNREADABLE
        assert "injected" in str(lifecycle.not_ready_reason)
        inspect.side_effect = None

    assert await gate.wait_until_usable(
        lifecycle, inspect, mock.AsyncMock(), stop_event=asyncio.Event(), listen=listen
    )
    assert lifecycle.condition is Condition.INTACT
