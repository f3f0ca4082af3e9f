"""The two ways out of a damaged directory: giving up its files, and keeping their intact records.

Both keep the old files. The loss is stored in `replication.json` before any file is moved, and
stays there until a view has taken it into account. A crash at any point therefore cannot make the
node look intact. The caller must hold the directory's lock.

A node gives up its files only with proof (see `node/lifecycle/proof.py`). A running node first
hands over its keys, unless another home is damaged too. It then rejoins like any restarted member,
which copies all keys anyway. Repairing single rows would copy less, but could not handle a damaged
page or log.
"""

import sqlite3
from contextlib import closing
from pathlib import Path

from msgspec.structs import replace

from mesi_cache.config import ConfigError
from mesi_cache.core.view import COPIES
from mesi_cache.core.view_state import UNKNOWN_LOSS, DataLoss, LossKind, ViewState
from mesi_cache.storage.damage import database_files, set_aside, set_database_aside
from mesi_cache.storage.database.current_rows import TOTAL_NAME
from mesi_cache.storage.database.intact_rows import RowCounts, read_intact_rows
from mesi_cache.storage.database.sqlite_schema import SCHEMA
from mesi_cache.storage.directory.epoch_file import epoch_record_file
from mesi_cache.storage.directory.replication_file import StoredReplication, stored_replication_file
from mesi_cache.storage.integrity.inspection import Contents
from mesi_cache.storage.log.log_reader import (
    list_segments,
    read_intact_frames,
    segment_number,
    segment_path,
)
from mesi_cache.storage.log.progress_file import PROGRESS_FILE
from mesi_cache.storage.store import LogStart
from mesi_cache.vendor.nodekit.lifecycle.facts import Condition
from mesi_cache.vendor.nodekit.system import files


def discard_data(contents: Contents) -> str:
    """Set the data aside, because running members have all keys. Return a report."""
    directory, problem = contents.directory, contents.inspection.problem
    _store_loss(contents, DataLoss(LossKind.DAMAGE, problem))
    log_files = [*list_segments(directory), directory / PROGRESS_FILE]
    target = set_database_aside(directory, contents.database or directory / "memory.db", log_files)
    _forget_database(directory)
    return f"{problem}. The files were moved to {target}"


def preview_salvage(contents: Contents) -> str:
    """Describe what `salvage` would keep and lose, or return "" if it would keep all files."""
    if contents.database is None or not contents.has_damaged_data:
        return ""
    counts = (
        read_intact_rows(contents.copy or contents.database)
        if _may_keep_records(contents)
        else RowCounts()
    )
    return _describe(contents, counts, len(_read_frames(contents)))


def salvage(contents: Contents) -> str:
    """Keep the intact records, and accept the loss of all others. Return a report."""
    directory, database = contents.directory, contents.database
    problem = contents.inspection.problem or "An operator has accepted a loss"
    if database is None or not contents.has_damaged_data:
        has_records = contents.inspection.condition in (Condition.INTACT, Condition.DAMAGED)
        _store_loss(contents, DataLoss(LossKind.ACCEPTED, problem, UNKNOWN_LOSS * has_records))
        return "keeps all records of this directory"
    segments, frames = list_segments(directory), _read_frames(contents)
    next_segment = max(map(segment_number, segments), default=0) + 1
    rescued = database.with_name(f"{database.name}.rescued")
    is_stored = contents.replication is not None and contents.replication.is_salvaged
    if is_stored and rescued.exists() and not database.exists():  # An earlier call was interrupted.
        report = "completes an interrupted salvage"
    else:
        counts = _write_rescued(contents, database, rescued)
        size = counts.damaged + 1 if contents.is_current else UNKNOWN_LOSS
        _store_loss(contents, DataLoss(LossKind.ACCEPTED, problem, size if counts.intact else 0))
        report = _describe(contents, counts, len(frames))
    files.write_durably(segment_path(directory, next_segment), b"".join(frames))
    target = set_database_aside(directory, database, [*segments, directory / PROGRESS_FILE])
    _forget_database(directory)
    files.replace(rescued, database)
    files.sync_directory(database.parent)
    return f"{report}. The files were moved to {target}"


def _may_keep_records(contents: Contents) -> bool:
    """Return False if old records would be written back over the newer values at an origin."""
    return contents.is_current or contents.metadata.get("store", "sqlite") == "sqlite"


def _read_frames(contents: Contents) -> list[bytes]:
    start, started = LogStart.from_metadata(contents.metadata), contents.started
    if started and started.database_id not in (None, contents.metadata.get("id", "")):
        start = LogStart()  # Another database's start does not apply to this log.
    return read_intact_frames(contents.directory, start)


def _describe(contents: Contents, counts: RowCounts, frame_count: int) -> str:
    summary = f"keeps {counts.intact} stored keys and {frame_count} logged writes"
    if contents.is_current:
        return f"{summary}, and loses at least {counts.damaged} keys"
    return f"{summary}. Any other key is lost, and the kept keys can have older values"


def _write_rescued(contents: Contents, database: Path, target: Path) -> RowCounts:
    """Write the intact rows to `target`, which gets its checksums when a node opens it."""
    for path in (*database_files(target), Path(f"{target}-journal")):
        files.unlink(path, missing_ok=True)
    try:
        with closing(sqlite3.connect(target, isolation_level=None)) as copy:
            copy.executescript(f"PRAGMA auto_vacuum=INCREMENTAL; BEGIN; {SCHEMA}")
            counts = (
                read_intact_rows(database, copy) if _may_keep_records(contents) else RowCounts()
            )
            copy.execute(
                "DELETE FROM about WHERE name IN ('schema', 'id', 'log_segment', ?)", (TOTAL_NAME,)
            )
            copy.execute("DELETE FROM owed WHERE key NOT IN (SELECT key FROM main_memory)")
            copy.execute("COMMIT")
    except sqlite3.Error as e:
        raise ConfigError(f"cannot write {target}: {e}") from e
    return counts


def _store_loss(contents: Contents, loss: DataLoss) -> None:
    if contents.damaged_paths:
        set_aside(contents.directory, contents.damaged_paths)
    file = stored_replication_file(contents.directory)
    stored = file.read() or StoredReplication(COPIES, ViewState(is_blank=True))
    # A directory without damage is an old copy, which may lack some of the member's votes.
    is_blank = stored.views.is_blank or not contents.has_damaged_data
    views = replace(stored.views, is_blank=is_blank, loss=loss)
    is_salvaged = loss.kind is LossKind.ACCEPTED
    file.write(replace(stored, views=views, is_salvaged=is_salvaged, unaccepted_loss=""))


def _forget_database(directory: Path) -> None:
    """Let the next start use a new database."""
    file = epoch_record_file(directory)
    if (record := file.read()) is not None:
        file.write(replace(record, database="", database_id=None))
