"""Opening a data directory at startup, and replacing a store that turns out to be damaged."""

from __future__ import annotations

import logging
import secrets
from contextlib import ExitStack
from pathlib import Path

import msgspec

from lock_manager.core.raft import RestoredState
from lock_manager.storage import directory
from lock_manager.storage.database import Database
from lock_manager.storage.directory import DATABASE_FILE, IDENTITY_FILE
from lock_manager.storage.disk_reserve import DiskReserve
from lock_manager.storage.errors import CorruptStoreError, StoreError
from lock_manager.storage.identity import SERVICE, Identity, Owner
from lock_manager.storage.loading import StoreContents, load_store, stage_store, startup_errors
from lock_manager.vendor.nodekit.config.settings import ConfigError
from lock_manager.vendor.nodekit.system.data_dir import DamagedIdentityError, DataDir
from lock_manager.vendor.nodekit.system.sqlite import require_sqlite

log = logging.getLogger(__name__)


def open_database(path: Path, owner: Owner, *, has_peers: bool) -> tuple[Database, StoreContents]:
    """Open or create the store in the directory `path`. See `Store.open`."""
    require_sqlite(3, 15)  # The oldest version that has been tested.
    try:
        return _open(path, owner)
    except CorruptStoreError as error:
        if not has_peers:
            raise CorruptStoreError(f"{error}. {_remedy_without_peers(path, owner)}") from error
        with startup_errors(path), directory.locked(path):
            DiskReserve(path).release_for_startup()
            damaged_directory = directory.set_aside_store(path)
        log.error(
            "%s. The store was moved to %s, and the node will copy the data from its peers",
            error,
            damaged_directory,
        )
    return _open(path, owner)


def _open(path: Path, owner: Owner) -> tuple[Database, StoreContents]:
    with startup_errors(path), ExitStack() as cleanup:
        data_dir = _open_directory(path, owner)
        cleanup.callback(data_dir.close)
        DiskReserve(path).release_for_startup()
        directory.discard_staging(path)
        identity = data_dir.identity or _create_store(data_dir, owner)
        contents = load_store(path)
        if identity.store_id != contents.store_id:
            raise CorruptStoreError(f"its store ID does not match {IDENTITY_FILE}")
        has_state = contents.restored != RestoredState()
        if has_state and identity.owner.position != owner.position:
            raise ConfigError(f"{path} {identity.mismatch_message(owner)}")
        if identity.owner != owner:  # The node has moved, or its flags were corrected.
            identity = Identity(SERVICE, owner, identity.store_id, identity.moved or has_state)
            data_dir.claim(identity)
        data_dir.add_identity_checksum()
        database = Database(data_dir, identity, contents.state)
        cleanup.pop_all()
    return database, contents


def _open_directory(path: Path, owner: Owner) -> DataDir[Identity]:
    if directory.has_staged_store(path):
        with directory.locked(path):
            if (damaged_directory := directory.install_staged_store(path)) is not None:
                log.warning("completed a repair: the damaged files are in %s", damaged_directory)
    try:
        return DataDir.open(path, Identity, lambda identity: identity.check_owner(path, owner))
    except DamagedIdentityError as error:
        if not directory.has_data_files(path):
            raise  # The directory may belong to another service.
        raise CorruptStoreError(str(error)) from error


def _create_store(data_dir: DataDir[Identity], owner: Owner) -> Identity:
    if directory.has_data_files(data_dir.path):
        raise CorruptStoreError(f"the accompanying file {IDENTITY_FILE!r} is missing")
    identity = Identity(SERVICE, owner, secrets.token_hex(16))
    stage_store(data_dir.path, identity, RestoredState())
    directory.install_staged_store(data_dir.path)
    return identity


def _remedy_without_peers(path: Path, owner: Owner) -> str:
    """Return what the operator of a damaged single node can do."""
    try:
        with startup_errors(path), directory.locked(path):
            store_id = load_store(path).store_id
    except StoreError:
        return (
            f"--peers lists no other node to copy the data from. Move {path} away, start the node "
            "with --await_restore, and run `lock-manager restore` or `lock-manager raise-tokens`"
        )
    identity = msgspec.json.encode(Identity(SERVICE, owner, store_id)).decode()
    return (
        f"The data in {DATABASE_FILE} is intact. If it belongs to this node, replace "
        f"{path / IDENTITY_FILE} with a file that contains {identity}"
    )
