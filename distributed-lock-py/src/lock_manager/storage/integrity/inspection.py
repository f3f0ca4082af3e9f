"""The read-only examination of a data directory, for a starting node and for `doctor`."""

from pathlib import Path
from typing import NamedTuple

from lock_manager.core.raft import Configuration, RestoredState
from lock_manager.core.raft.membership import ConfigurationHistory
from lock_manager.storage import directory
from lock_manager.storage.commit_counter import read_commit_count
from lock_manager.storage.directory import IDENTITY_FILE, WAL_FILE
from lock_manager.storage.errors import BusyStoreError, CorruptStoreError
from lock_manager.storage.identity import Identity, Owner
from lock_manager.storage.loading import load_store, startup_errors
from lock_manager.vendor.nodekit.config.errors import DirectoryError
from lock_manager.vendor.nodekit.lifecycle.facts import Condition, Inspection
from lock_manager.vendor.nodekit.system.data_dir import DamagedIdentityError, stored_identity

REMOVED = "This node was removed from the cluster"
REMOVED_REMEDY = "To add it again, start it with an empty data directory and --join"


class StoreInspection(NamedTuple):
    """The result of `inspect_store`. A store's position is the number of its commits."""

    inspection: Inspection
    member: str = ""
    term: int = 0
    configuration: Configuration = Configuration()
    has_stray_wal: bool = False  # The store is intact only once its WAL has been set aside.
    is_removed: bool = False  # Whether the log contains this node's removal from the cluster.


def inspect_store(path: Path, *, reads_copy: bool = False) -> StoreInspection:
    """Verify every row of the store in the directory `path`. See `load_store` for `reads_copy`.

    Raises:
        ConfigError: The directory belongs to another service.
        StoreError: Access is denied, or the disk is too full even to read the store.
    """
    result = _inspect(path, reads_copy=reads_copy)
    if result.inspection.condition is Condition.DAMAGED and (path / WAL_FILE).is_file():
        # SQLite applies any WAL, even one that an operator has put back beside a later database.
        without_wal = _inspect(path, reads_copy=False, omits_wal=True)
        condition, position = without_wal.inspection.condition, without_wal.inspection.position
        if condition.is_current and position == read_commit_count(path):
            return without_wal
    return result


def _inspect(path: Path, *, reads_copy: bool, omits_wal: bool = False) -> StoreInspection:
    member = ""
    try:
        with startup_errors(path):
            if (identity := read_identity(path)) is None:
                return StoreInspection(Inspection(Condition.EMPTY))
            member = identity.owner.node_id
            contents = load_store(path, reads_copy=reads_copy, omits_wal=omits_wal)
            identity.verify_store_id(contents.store_id)
    except (CorruptStoreError, BusyStoreError) as error:
        condition = Condition.UNREADABLE if isinstance(error, BusyStoreError) else Condition.DAMAGED
        position = read_commit_count(path) or 0
        return StoreInspection(Inspection(condition, position, str(error)), member)
    history = _read_configurations(contents.restored)
    configuration = history.configuration
    if not configuration.members:
        condition = Condition.EMPTY
    elif configuration.has_voter(identity.owner.position, identity.store_id):
        condition = Condition.INTACT
    else:
        condition = Condition.INCOMPLETE
    is_removed = history.has_removed(identity.owner.position, identity.store_id)
    inspection = Inspection(
        condition, contents.state.commits, REMOVED if is_removed else "", contents.store_id
    )
    return StoreInspection(
        inspection, member, contents.restored.hard_state.term, configuration, omits_wal, is_removed
    )


def read_identity(path: Path) -> Identity | None:
    """Return the contents of `identity.json`, or `None` if the directory has no store.

    Raises:
        CorruptStoreError: The directory has a store, but the file is missing or damaged.
    """
    try:
        identity = stored_identity(path, Identity)
    except DamagedIdentityError as error:
        if not directory.has_data_files(path):
            raise  # The directory may belong to another service.
        raise CorruptStoreError(str(error)) from error
    if identity is None and directory.has_data_files(path):
        raise CorruptStoreError(f"the accompanying file {IDENTITY_FILE!r} is missing")
    return identity


def check_owner(path: Path, owner: Owner) -> None:
    """Raise `DirectoryError` if the directory is known to belong to another node."""
    try:
        identity = read_identity(path)
    except CorruptStoreError:
        return  # The inspection reports it.
    if identity is not None and (reason := identity.check_owner(owner)):
        raise DirectoryError(f"{path} {reason}")


def last_configuration(restored: RestoredState) -> Configuration:
    """Return the latest configuration in a log. It has no members if the log is empty."""
    return _read_configurations(restored).configuration


def _read_configurations(restored: RestoredState) -> ConfigurationHistory:
    entries = (entry for entry in restored.entries if entry.index > restored.snapshot.index)
    return ConfigurationHistory(Configuration(), restored.snapshot, entries)
