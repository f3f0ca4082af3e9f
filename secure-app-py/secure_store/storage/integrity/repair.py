"""The start of a repair, after the other node has proved that it has every acknowledged write.

A repair moves the database into `damaged-N/`, and replaces it with that of an empty replica, which
then copies all data from the other node.

The first step of a repair sets the marker ahead of any database. If a later step is interrupted,
the next start therefore finds lost commits, and starts the repair again.

Replacing the whole database reuses the catch-up, and works for every kind of damage. The node keeps
its keyring and audit log, so the peer's audit checkpoints stay valid. A running node repairs itself
only while it follows a primary. Until then it serves its intact rows, but claims no epoch.
"""

import logging
import os
from contextlib import closing
from pathlib import Path

import msgspec

from secure_store.core.replication.effects import DurableState, Repair
from secure_store.core.replication.messages import Role
from secure_store.storage.database.database import Database
from secure_store.storage.integrity import commit_marker
from secure_store.storage.integrity.commit_marker import CommitMarker, Progress
from secure_store.storage.integrity.inspection import DATABASE_FILES
from secure_store.storage.integrity.stray_wal import WAL_FILE
from secure_store.storage.keyring import Keyring
from secure_store.vendor.nodekit.lifecycle.set_aside import set_aside
from secure_store.vendor.nodekit.system.files import write_private

log = logging.getLogger(__name__)

_UNREACHABLE_SAVES = 1 << 62


def set_damaged_marker_aside(data_dir: Path) -> None:
    """Move an unreadable commit marker out of the way. The node writes a new one."""
    path = data_dir / commit_marker.FILE_NAME
    if commit_marker.read_marker(data_dir) is None and os.path.lexists(path):
        log.warning("%s is damaged, and was moved to %s", path, set_aside(data_dir, [path]))


def set_stray_wal_aside(data_dir: Path) -> None:
    """Move a write-ahead log that belongs to an earlier database out of the way."""
    directory = set_aside(data_dir, [data_dir / WAL_FILE])
    log.warning("%s does not belong to the database, and is now in %s", WAL_FILE, directory)


def start_repair(data_dir: Path, keyring: Keyring, marker: CommitMarker, problem: str) -> None:
    """Set the database aside, and create that of an empty replica.

    No connection to the database may be open.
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
