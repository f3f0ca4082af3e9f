"""The read-only examination of a node's data, at each start and in `doctor`."""

from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from secure_store.config import ConfigError
from secure_store.core.audit import AuditWatermark
from secure_store.core.keyspace.changes import Destroy, MarkDeleted, PutValue, decode_changes
from secure_store.core.keyspace.kv import CorruptDataError
from secure_store.core.replication.effects import DurableState
from secure_store.core.replication.messages import Role
from secure_store.storage.database.damage import DATABASE_ERRORS, is_damage_error
from secure_store.storage.database.database import Database
from secure_store.storage.integrity import commit_marker
from secure_store.storage.integrity.commit_marker import CommitMarker, Progress
from secure_store.storage.integrity.rollback import detect_rollback, read_audited_records
from secure_store.storage.integrity.stray_wal import has_stray_wal
from secure_store.storage.keyring import Keyring
from secure_store.vendor.nodekit.lifecycle.facts import Condition, Inspection

DATABASE_FILES = ("store.db", "store.db-wal", "store.db-shm")
_NO_LIMIT = 1 << 62
_BLANK_MARKER = CommitMarker(Progress(0, 0), DurableState(), AuditWatermark())


class StoredData(NamedTuple):
    """The result of an examination.

    Attributes:
        inspection: The condition. The position is the number of the last record.
        marker: The state of an intact database, or the last known state of a damaged one. Its role
            is `UNJOINED` if that is unknown.
        acknowledged_seq: With a damaged database, the last record of the marker's epoch whose write
            the audit log shows as decided. Otherwise 0.
        has_stray_wal: Whether the result applies only once the write-ahead log is set aside.
    """

    inspection: Inspection
    marker: CommitMarker = _BLANK_MARKER
    acknowledged_seq: int = 0
    has_stray_wal: bool = False


def describe_log(state: DurableState, last_seq: int) -> Inspection:
    """Return the condition of an undamaged database, given its state and its last record."""
    if state.role is Role.UNJOINED:
        return Inspection(Condition.EMPTY)
    is_copying = state.role is Role.REPLICA and (state.first_copy_seq or not last_seq)
    condition = Condition.INCOMPLETE if is_copying else Condition.INTACT
    return Inspection(condition, last_seq, cluster_id=state.cluster_id)


def inspect_data(
    data_dir: Path, keyring: Keyring, audit_files: Sequence[Path], known_damage: str = ""
) -> StoredData:
    """Examine the database. `known_damage` is what a more thorough check has already found.

    Raises:
        ConfigError: The database cannot be opened, for a reason other than damage.
        OSError: Another file cannot be read.
    """
    path, marker = data_dir / "store.db", commit_marker.read_marker(data_dir)
    omits_wal = not known_damage and has_stray_wal(data_dir, keyring)
    problem = known_damage or find_unusable_data(data_dir, keyring, marker, omits_wal=omits_wal)
    if problem:
        return _describe_damage(problem, marker or _BLANK_MARKER, keyring, audit_files)
    if path.exists() and path.stat().st_size:
        with closing(Database(path, keyring, omits_wal=omits_wal)) as database:
            if database.has_schema():
                state, progress = database.load_state(), commit_marker.read_progress(database)
                marker = CommitMarker(progress, state, database.load_watermark())
                if rollback := detect_rollback(database, audit_files, keyring.audit_mac_key):
                    return _describe_rollback(f"{path}: {rollback}", marker, keyring, audit_files)
                inspection = describe_log(state, progress.last_seq)
                return StoredData(inspection, marker, has_stray_wal=omits_wal)
    return StoredData(Inspection(Condition.EMPTY))


def _read_audited_records(
    marker: CommitMarker, keyring: Keyring, audit_files: Sequence[Path]
) -> list[tuple[int, int]]:
    """Return the epoch and the sequence number of the newest record in each audit log."""
    return [
        record[:2]
        for record in read_audited_records(
            audit_files, keyring.audit_mac_key, marker.watermark.line
        )
    ]


def _describe_rollback(
    problem: str, marker: CommitMarker, keyring: Keyring, audit_files: Sequence[Path]
) -> StoredData:
    """Describe a directory that is older than an audit log on another disk.

    The stored state is as old as the database, and the node may have become the primary since. The
    role is therefore unknown. The other node can be the source of a repair only if it has reached
    the newest epoch in the audit log.
    """
    old, audited = marker.state, _read_audited_records(marker, keyring, audit_files)
    state = DurableState(
        cluster_id=old.cluster_id,
        epoch=max([old.epoch, *(epoch for epoch, _ in audited)]),
        mode=old.mode,
        peer_url=old.peer_url,
        peer_id=old.peer_id,
    )
    marker = CommitMarker(marker.progress, state, marker.watermark)
    return _describe_damage(problem, marker, keyring, audit_files)


def _describe_damage(
    problem: str, marker: CommitMarker, keyring: Keyring, audit_files: Sequence[Path]
) -> StoredData:
    # The marker's own last record may have been in flight, so the other node need not have it.
    audited = _read_audited_records(marker, keyring, audit_files)
    seqs = [seq for epoch, seq in audited if epoch == marker.state.epoch]
    if marker.state.role is Role.PRIMARY:
        seqs.append(marker.watermark.record)
    inspection = Inspection(
        Condition.DAMAGED, marker.progress.last_seq, problem, cluster_id=marker.state.cluster_id
    )
    return StoredData(inspection, marker, max(seqs, default=0))


def find_unusable_data(
    data_dir: Path, keyring: Keyring, marker: CommitMarker | None, *, omits_wal: bool = False
) -> str:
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
        with closing(Database(path, keyring, omits_wal=omits_wal)) as database:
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
    # The check reads the values in the order of their keys, and the default cache has only 2 MB.
    database.db.execute("PRAGMA cache_size = -32768")  # In KiB.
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
