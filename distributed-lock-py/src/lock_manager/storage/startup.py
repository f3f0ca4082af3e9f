"""Opening a data directory at startup."""

import logging
import secrets
from contextlib import ExitStack
from pathlib import Path

import msgspec

from lock_manager.core.raft import RestoredState
from lock_manager.storage import directory
from lock_manager.storage.commit_counter import read_commit_count
from lock_manager.storage.database import Database
from lock_manager.storage.directory import DATABASE_FILE, IDENTITY_FILE
from lock_manager.storage.disk_reserve import DiskReserve
from lock_manager.storage.errors import CorruptStoreError, StoreError
from lock_manager.storage.identity import SERVICE, Identity, Owner
from lock_manager.storage.integrity.inspection import (
    StoreInspection,
    check_owner,
    inspect_store,
    read_identity,
)
from lock_manager.storage.loading import (
    StoreContents,
    load_store,
    stage_store,
    startup_errors,
    sync_wal,
)
from lock_manager.vendor.nodekit.config.errors import DirectoryError
from lock_manager.vendor.nodekit.config.settings import ConfigError
from lock_manager.vendor.nodekit.system import remedies
from lock_manager.vendor.nodekit.system.data_dir import DataDir, is_in_use, locked
from lock_manager.vendor.nodekit.system.sqlite import require_sqlite

log = logging.getLogger(__name__)


def inspect_for(path: Path, owner: Owner) -> StoreInspection:
    """Inspect the directory for a starting node, after completing an interrupted move of its files.

    Raises:
        ConfigError: The directory is in use or belongs to another node.
        StoreError: Access is denied, or the disk is full.
    """
    require_sqlite(3, 15)  # The oldest version that has been tested.
    with startup_errors(path):
        check_owner(path, owner)
        if is_in_use(path):
            raise ConfigError(f"{path} is in use by another process")
        if path.is_dir():
            DiskReserve(path).release_for_startup()
            _install_staged_store(path)
    return inspect_store(path)


def stored_position(path: Path) -> int:
    """Return the position to which the directory is bound, or 0 if it has none."""
    with startup_errors(path):
        try:
            identity = read_identity(path)
        except CorruptStoreError:
            return 0  # The inspection reports it.
        return identity.owner.position if identity and read_commit_count(path) != 0 else 0


def open_database(path: Path, owner: Owner) -> tuple[Database, StoreContents]:
    """Open or create the store in the directory `path`. See `Store.open`."""
    with startup_errors(path), ExitStack() as cleanup:
        data_dir = _open_directory(path, owner)
        cleanup.callback(data_dir.close)
        DiskReserve(path).release_for_startup()
        directory.discard_staging(path)
        identity = data_dir.identity or _create_store(data_dir, owner)
        contents = load_store(path)
        identity.verify_store_id(contents.store_id)
        sync_wal(path)
        has_state = contents.restored != RestoredState()
        if has_state and identity.owner.position != owner.position:
            raise DirectoryError(f"{path} {identity.mismatch_message(owner)}")
        if identity.owner != owner:  # The node has moved, or its flags were corrected.
            identity = Identity(SERVICE, owner, identity.store_id, identity.moved or has_state)
            data_dir.claim(identity)
        data_dir.add_identity_checksum()
        database = Database(data_dir, identity, contents.state)
        cleanup.pop_all()
    return database, contents


def _install_staged_store(path: Path) -> None:
    if directory.has_staged_store(path):
        with locked(path):
            if (damaged_directory := directory.install_staged_store(path)) is not None:
                log.warning("completed a repair: the damaged files are in %s", damaged_directory)


def _open_directory(path: Path, owner: Owner) -> DataDir[Identity]:
    _install_staged_store(path)
    read_identity(path)  # This distinguishes a damaged store from an empty directory.
    return DataDir.open(path, Identity, lambda identity: identity.check_owner(owner))


def _create_store(data_dir: DataDir[Identity], owner: Owner) -> Identity:
    identity = Identity(SERVICE, owner, secrets.token_hex(16))
    stage_store(data_dir.path, identity, RestoredState())
    directory.install_staged_store(data_dir.path)
    return identity


def remedy_without_peers(path: Path, owner: Owner) -> str:
    """Return what the operator of a damaged single node can do."""
    try:
        with startup_errors(path):
            store_id = load_store(path).store_id
    except StoreError:
        return (
            f"--peers lists no other node to copy the data from. Put the files back, or run "
            f"{remedies.command('doctor', '--data_dir', path)} to see what can be salvaged. "
            f"Otherwise, move {path} away and start the node with --await_restore"
        )
    identity = msgspec.json.encode(Identity(SERVICE, owner, store_id)).decode()
    return (
        f"The data in {DATABASE_FILE} is intact. If it belongs to this node, replace "
        f"{path / IDENTITY_FILE} with a file that contains {identity}"
    )
