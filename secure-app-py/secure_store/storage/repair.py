"""The check of the database at startup, and the start of a repair.

A repair moves the database into `damaged-N/`, and replaces it with that of an empty replica, which
then copies all data from the other node. It starts only if the commit marker shows that the other
node has every acknowledged write. Otherwise the node refuses to start, and changes nothing.

The first step of a repair sets the marker ahead of any database. If a later step is interrupted,
the next start therefore finds lost commits, and starts the repair again.
"""

from __future__ import annotations

import logging
import os
from contextlib import closing
from pathlib import Path

import msgspec

from secure_store.config import ConfigError
from secure_store.core.changes import Destroy, MarkDeleted, PutValue, decode_changes
from secure_store.core.effects import DurableState, Repair
from secure_store.core.kv import CorruptDataError
from secure_store.core.messages import Role
from secure_store.storage import commit_marker
from secure_store.storage.commit_marker import CommitMarker, Progress
from secure_store.storage.damage import DATABASE_ERRORS, is_damage_error
from secure_store.storage.database import Database
from secure_store.storage.keyring import Keyring
from secure_store.vendor.nodekit.system.files import set_aside, write_private

log = logging.getLogger(__name__)

DATABASE_FILES = ("store.db", "store.db-wal", "store.db-shm")
_UNREACHABLE_SAVES = 1 << 62
_NO_LIMIT = 1 << 62


def check_or_repair(data_dir: Path, keyring: Keyring) -> None:
    """Verify the database without modifying it, and start a repair if it is unusable.

    Raises:
        ConfigError: The database is unusable, and may hold the only copy of a write.
        OSError: A file cannot be moved or written.
    """
    marker = commit_marker.read_marker(data_dir)
    if problem := find_unusable_data(data_dir, keyring, marker):
        if marker is None or not marker.peer_has_all_writes:
            raise ConfigError(f"{problem}. {_describe_remedy(marker)}")
        start_repair(data_dir, keyring, marker, problem)
    elif marker is None and os.path.lexists(path := data_dir / commit_marker.FILE_NAME):
        log.warning("%s is damaged, and was moved to %s", path, set_aside(data_dir, [path]))


def _describe_remedy(marker: CommitMarker | None) -> str:
    if marker is not None and not marker.state.peer_url:
        return "Put the correct files back, or restore a backup into an empty directory"
    return (
        "This node may hold writes that no other node has. Put the correct files back, or see "
        "'Recover from damaged files' in docs/operating.md"
    )


def find_unusable_data(data_dir: Path, keyring: Keyring, marker: CommitMarker | None) -> str:
    """Return why a node cannot run on its database, with the file's name, or "" if it can.

    Raises:
        ConfigError: The database cannot be opened, for a reason other than damage.
    """
    files = [data_dir / name for name in DATABASE_FILES]
    path, wal_path, _ = files
    for file in files:
        if file.exists() and not file.is_file():
            return f"{file} is not a regular file"
    if not path.exists() or path.stat().st_size == 0:
        # SQLite would delete the write-ahead log of an empty database.
        is_first_start = marker is None and not (wal_path.exists() and wal_path.stat().st_size)
        return "" if is_first_start else f"database missing: {path} does not exist or is empty"
    try:
        with closing(Database(path, keyring)) as database:
            database.begin_read()
            if marker is None and not database.has_schema():
                return ""  # The first start was interrupted.
            _read_startup_data(database)
            problem = commit_marker.describe_lost_commits(marker, database)
    except ConfigError as e:
        if not is_damage_error(e.__cause__):
            raise
        problem = str(e.__cause__)
    except DATABASE_ERRORS as e:
        if not (is_damage_error(e) or isinstance(e, UnicodeDecodeError)):
            raise ConfigError(f"cannot read {path}: {e}") from None
        problem = str(e)
    return problem and f"{path} is damaged: {problem}"


def _read_startup_data(database: Database) -> None:
    """Read everything that a node needs in order to start, and raise if any of it is damaged."""
    database.check_rows()
    database.load_state()
    database.load_tokens()
    database.load_policies()
    database.token_key()
    database.agreed_ms(0)
    applied_seq = database.applied().seq
    first_seq, _, _ = database.log_size()
    database.read_log(max(database.load_watermark().record, first_seq - 1), _NO_LIMIT, _NO_LIMIT)
    unapplied = database.read_log(applied_seq, _NO_LIMIT, _NO_LIMIT)
    if unapplied is None or (unapplied and unapplied[-1].position != database.last()):
        raise CorruptDataError(f"the log has a gap after record {applied_seq}")
    for record in unapplied:
        for change in decode_changes(record.payload):
            if isinstance(change, PutValue | MarkDeleted | Destroy):
                database.key_state(change.key)


def start_repair(data_dir: Path, keyring: Keyring, marker: CommitMarker, problem: str) -> None:
    """Set the database aside, and create that of an empty replica.

    `marker.peer_has_all_writes` must be true, and no connection to the database may be open.
    """
    progress = Progress(_UNREACHABLE_SAVES, marker.progress.last_seq)
    commit_marker.replace_marker(data_dir, msgspec.structs.replace(marker, progress=progress))
    directory = set_database_aside(data_dir)
    old = marker.state
    was_primary = old.role is Role.PRIMARY or old.is_resigning
    state = DurableState(
        role=Role.REPLICA,
        cluster_id=old.cluster_id,
        epoch=old.epoch,
        mode=old.mode,
        peer_url=old.peer_url,
        peer_id=old.peer_id,
        first_copy_seq=1,
        repair=Repair(directory.name if directory else "", old.epoch if was_primary else 0),
    )
    with closing(Database(data_dir / "store.db", keyring, writable=True)) as database:
        with database.transaction():
            database.save_state(state)
            database.save_watermark(marker.watermark)
        commit_marker.MarkerFile(database).close()
    action = f"The database was moved to {directory}, and this" if directory else "This"
    log.error("%s. %s node will copy all data from %s", problem, action, old.peer_id)


def set_database_aside(data_dir: Path) -> Path | None:
    """Move the database's files into a new `damaged-N/` and return that, or None if none exists."""
    paths = [data_dir / name for name in DATABASE_FILES]
    if not any(map(os.path.lexists, paths)):
        return None
    directory = set_aside(data_dir, paths)
    # With its own keyring, the directory stays readable after this node has retired a data key.
    write_private(directory / "keyring.json", (data_dir / "keyring.json").read_bytes())
    return directory
