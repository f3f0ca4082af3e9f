"""The examination of a data directory at each start. Nothing here changes a file.

A directory's *position* is the length of everything that it has ever logged, plus the number of its
database's transactions. The latter covers copied keys and `--write_policy=back_unsafe`.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import msgspec

from mesi_cache.config import Config, ConfigError
from mesi_cache.core.view import MIN_MEMBERS
from mesi_cache.core.view_state import DataLoss, LossKind
from mesi_cache.storage.damage import DamageError, describe_damage
from mesi_cache.storage.database import database_check
from mesi_cache.storage.database.intact_rows import read_intact_rows
from mesi_cache.storage.directory.epoch_file import EpochRecord, epoch_record_file
from mesi_cache.storage.directory.members_file import (
    MEMBERS_FILE,
    StoredMembership,
    membership_file,
    own_name,
)
from mesi_cache.storage.directory.mirrored_file import MirroredFile
from mesi_cache.storage.directory.replication_file import (
    REPLICATION_FILE,
    StoredReplication,
    stored_replication_file,
)
from mesi_cache.storage.log.log_reader import LogContents, list_segments, read_log
from mesi_cache.storage.log.progress_file import Progress, read_progress
from mesi_cache.storage.store import LogStart
from mesi_cache.storage.store_factory import database_path
from mesi_cache.vendor.nodekit.config.errors import DirectoryError
from mesi_cache.vendor.nodekit.lifecycle.facts import Condition, Inspection
from mesi_cache.vendor.nodekit.lifecycle.record import read_record
from mesi_cache.vendor.nodekit.system.sqlite import require_sqlite, temporary_copy


@dataclass
class Contents:
    """The result of an inspection. A small file is None if it is missing or damaged.

    Attributes:
        directory: The data directory.
        database: The SQLite file, or None with `--store=memory`.
        copy: The copy of that file that was read instead, if any.
        inspection: The verdict.
        damaged_paths: Both copies of each small file that has no valid copy.
        has_damaged_data: Whether the database or the log is damaged.
        is_current: Whether the log is complete and the database has its latest transaction.
        metadata: The database's table `about`, if that is intact.
        log: The usable part of the write log.
        log_loss: The loss of the log's end, if a power failure can explain it.
        stray_wal: A WAL that must be set aside, because the data is intact only without it.
    """

    directory: Path
    database: Path | None
    copy: Path | None
    inspection: Inspection = Inspection(Condition.EMPTY)  # noqa: RUF009 - immutable
    started: EpochRecord | None = None
    membership: StoredMembership | None = None
    replication: StoredReplication | None = None
    progress: Progress | None = None
    damaged_paths: list[Path] = field(default_factory=list)
    has_damaged_data: bool = False
    is_current: bool = False
    metadata: dict[str, str] = field(default_factory=dict)
    log: LogContents = field(default_factory=LogContents)
    log_loss: DataLoss | None = None
    stray_wal: Path | None = None

    @property
    def has_had_data(self) -> bool:
        """Whether a database or a log of this directory has ever received a write."""
        return bool(self.progress and (self.progress.written_offset or self.progress.commit_count))


def inspect_for(config: Config) -> Contents:
    """Call `inspect` for a node, and raise `ConfigError` if its `--store` cannot be right."""
    database = database_path(config)
    if database is not None:
        database_check.require_access(database)
    contents = inspect(
        config.data_dir,
        database,
        syncs_writes=config.syncs_writes,
        has_peers=bool(config.peers or config.join),
    )
    started, membership = contents.started, contents.membership
    is_external = database is not None and database.parent != config.data_dir
    if is_external and not (started or membership) and "owner" in contents.metadata:
        owner, name = contents.metadata["owner"], own_name(config, None)
        if owner != name:  # A repair would move another member's file.
            raise DirectoryError(f"--store: {database} belongs to {owner}, not to {name}")
    if database is None and _may_have_keys(contents):
        raise DirectoryError(
            f"--store: this member keeps its keys in {started.database if started else 'SQLite'}, "
            "not in memory. Start it with its previous --store, or start all members with new data "
            "directories"
        )
    return contents


def _may_have_keys(contents: Contents) -> bool:
    """Return whether the previous start has left keys in SQLite."""
    if (started := contents.started) is None:
        return contents.has_had_data
    if not started.database:
        return False
    database, progress = (
        contents.directory / (started.external_path or "memory.db"),
        contents.progress,
    )
    if progress is None or progress.written_offset or not database.exists():
        return True
    return any(read_intact_rows(database))


def inspect(
    directory: Path,
    database: Path | None,
    *,
    syncs_writes: bool = False,
    has_peers: bool = True,
    copy: Path | None = None,
) -> Contents:
    """Read and verify all files.

    Args:
        directory: The data directory.
        database: The SQLite file, or None with `--store=memory`.
        syncs_writes: Whether each write was synced before it was acknowledged.
        has_peers: Whether the node may belong to a cluster of several members.
        copy: A copy of `database` to read instead, because SQLite rewrites the `-shm` file.

    Raises:
        ConfigError: The database belongs to another member or program.
        OSError: A file cannot be read at the moment.
    """
    read = partial(_inspect, directory, database, syncs_writes=syncs_writes, has_peers=has_peers)
    contents, wal = read(copy), Path(f"{database}-wal")
    if database is None or not (contents.has_damaged_data and contents.progress and wal.is_file()):
        return contents
    # SQLite applies any WAL, even one that an operator has put back beside a later database. If
    # that cannot be checked, the damage stands.
    with suppress(OSError, ConfigError), temporary_copy(database, omits_wal=True) as bare_copy:
        without_wal = read(bare_copy)
        has_all = without_wal.metadata.get("commits") == str(contents.progress.commit_count)
        if has_all and without_wal.inspection.condition.is_current:
            without_wal.copy, without_wal.stray_wal = copy, wal
            return without_wal
    return contents


def _inspect(
    directory: Path,
    database: Path | None,
    copy: Path | None,
    *,
    syncs_writes: bool,
    has_peers: bool,
) -> Contents:
    contents = Contents(directory, database, copy, progress=read_progress(directory))
    record = read_record(directory)
    has_served = record is not None and bool(record.history.runs)
    problems = _read_small_files(contents)
    started, loss = contents.started, contents.replication and contents.replication.views.loss
    # A first start creates the database before any of these.
    needs_database = bool(started.database) if started else has_served and not loss
    if database is not None:
        require_sqlite(3, 24)  # For ON CONFLICT DO UPDATE.
        if needs_database or contents.progress or list_segments(directory):
            try:
                _verify_data(contents, database, syncs_writes=syncs_writes)
            except DamageError as e:
                contents.has_damaged_data = True
                problems.insert(0, str(e))
        elif has_peers and not (started or loss):
            problems += _find_orphaned_database(contents, database)
        if has_peers or (record and record.sightings):
            problems += _find_missing_files(contents)
    position = contents.log.end_offset + int(contents.metadata.get("commits", "0"))
    if problems:
        contents.inspection = Inspection(Condition.DAMAGED, position, problems[0])
    elif loss and loss.kind is LossKind.DAMAGE:
        contents.inspection = Inspection(Condition.INCOMPLETE, position, loss.description)
    # A node that has only waited for its peers has stored a record, but no run and no write.
    elif has_served or contents.log.end_offset or loss or (started and not record):
        contents.inspection = Inspection(Condition.INTACT, position)
    return contents


def _read_small_files(contents: Contents) -> list[str]:
    """Read the mirrored files, and describe each one that has no valid copy."""
    problems: list[str] = []

    def read[T: msgspec.Struct](file: MirroredFile[T]) -> T | None:
        try:
            return file.read()
        except DamageError as e:
            problems.append(str(e))
            contents.damaged_paths += file.paths
            return None

    contents.started = read(epoch_record_file(contents.directory))
    contents.membership = read(membership_file(contents.directory))
    contents.replication = read(stored_replication_file(contents.directory))
    return problems


def _find_missing_files(contents: Contents) -> list[str]:
    """Describe a missing file without which the node could not know which of its rows count."""
    membership, replication = contents.membership, contents.replication
    if not contents.has_had_data or (replication and replication.views.loss):
        return []
    if membership is None:
        return [describe_damage(contents.directory / MEMBERS_FILE, "both copies are missing")]
    if replication is None and len(membership.joined_at) >= MIN_MEMBERS:
        return [describe_damage(contents.directory / REPLICATION_FILE, "both copies are missing")]
    return []


def _find_orphaned_database(contents: Contents, database: Path) -> list[str]:
    """Describe a database that has keys although the directory is new.

    Its log and its view are in the missing directory. A new cluster would serve outdated rows, and
    its checkpoints would make that log unusable.
    """
    source = contents.copy or database
    if not source.exists() or not any(read_intact_rows(source)):
        return []
    with suppress(DamageError):  # The owner is then unknown.
        contents.metadata = database_check.read_metadata(source)
    return [
        f"{database} has keys, but its log and the other files of {contents.directory} are "
        "missing. To start a new cluster, delete the database too"
    ]


def _verify_data(contents: Contents, database: Path, *, syncs_writes: bool) -> None:
    with _naming_database(contents, database):
        _verify_metadata(contents, database)
    _verify_log(contents, syncs_writes=syncs_writes)
    contents.is_current = True
    with _naming_database(contents, database):
        database_check.verify_contents(contents.copy or database)
        contents.is_current = False
        database_check.verify_current(contents.copy or database)
    contents.is_current = True


@contextmanager
def _naming_database(contents: Contents, database: Path) -> Iterator[None]:
    """Add the database's name to a `DamageError`."""
    try:
        yield
    except DamageError as e:
        damage, started = describe_damage(database, e), contents.started
        previous_paths = (started.database, started.external_path) if started else ()
        is_own = database.parent == contents.directory or str(database) in previous_paths
        # A new value of `--store` may name another program's file, which must not be moved.
        if not (is_own or "owner" in contents.metadata) and os.path.lexists(database):
            raise ConfigError(f"--store: {damage}. Check the path, or move the file") from e
        if started and started.database and Path(started.database).name != database.name:
            damage += f" (the previous start used {started.database})"
        raise DamageError(damage) from e


def _verify_metadata(contents: Contents, database: Path) -> None:
    """Raise `DamageError` unless this is the directory's database, with its latest transaction."""
    metadata = contents.metadata = database_check.read_metadata(contents.copy or database)
    membership, progress, started = contents.membership, contents.progress, contents.started
    if membership and (owner := metadata.get("owner", membership.me)) != membership.me:
        raise DirectoryError(f"--store: {database} belongs to {owner}, not to {membership.me}")
    if started and started.database_id not in (None, metadata.get("id", "")):
        raise DamageError("this node has since used another database")
    commit_count = int(metadata.get("commits", "0"))
    if progress is not None and commit_count < progress.commit_count:
        raise DamageError(
            f"it has {commit_count} of {progress.commit_count} transactions, so the file "
            f"or {database.name}-wal is corrupt, incomplete or an older copy"
        )


def _verify_log(contents: Contents, *, syncs_writes: bool) -> None:
    """Raise `DamageError` if the log lacks records, unless a power failure can explain that."""
    progress = contents.progress
    log = contents.log = read_log(contents.directory, LogStart.from_metadata(contents.metadata))
    if progress is not None:
        log.last_write_us = progress.last_write_us
        if (missing_bytes := progress.synced_offset - log.end_offset) > 0:
            problem = f"{missing_bytes} bytes of synced records are corrupt or missing"
            raise DamageError(describe_damage(log.suspect, problem))
    is_same_boot = progress is not None and progress.is_from_this_boot
    # Only an exact count can show that the missing segments were empty.
    has_had_segments = progress is not None or (contents.started and contents.started.database_id)
    if has_had_segments and not (is_same_boot or log.segments):
        raise DamageError(describe_damage(log.suspect, "it is missing"))
    missing_bytes = max(0, progress.written_offset - log.end_offset) if progress else 0
    if not is_same_boot:  # Otherwise, further bytes are a write that the crash has interrupted.
        missing_bytes = max(missing_bytes, log.discarded_bytes)
    if not missing_bytes:
        return
    problem = f"its last {missing_bytes} bytes of records are corrupt or missing"
    damage = describe_damage(log.suspect, problem)
    if is_same_boot or ((has_gap := log.has_records_after_corrupt_one()) and syncs_writes):
        raise DamageError(damage)
    kind = LossKind.SHORT_LOG if syncs_writes or has_gap else LossKind.POWER_FAILURE
    contents.log_loss = DataLoss(kind, damage, missing_bytes)
