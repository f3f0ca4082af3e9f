"""The rescue of a database whose files were deleted or replaced while the node was running.

The open connection keeps using the unlinked files, so it still has every commit. Closing it would
discard them. The node therefore stops, saves the database from that connection, and starts again.

If the directory was only moved or unmounted, the files are intact elsewhere. A second database in
their place would receive writes that vanish when the directory returns, so the node stops instead.

The node compares the files' identities on each tick and before it closes them. Unlike a repair, a
rescue needs no peer, so it also covers the writes that were acknowledged after the deletion.
"""

import logging
import os
import weakref
from contextlib import closing
from pathlib import Path

from secure_store.core.keyspace.kv import CorruptDataError
from secure_store.storage.database.database import Database
from secure_store.storage.integrity import commit_marker
from secure_store.storage.integrity.commit_marker import CommitMarker
from secure_store.storage.integrity.inspection import DATABASE_FILES
from secure_store.storage.integrity.repair import set_database_aside
from secure_store.vendor.nodekit.lifecycle.disk.file_watch import FileWatch, is_lost
from secure_store.vendor.nodekit.system.files import replace, sync_directory

log = logging.getLogger(__name__)

COPY_NAME = "rescued.db"


class OpenFiles(FileWatch):
    """The watch of a database's files. Create it while the writable connection is open."""

    def __init__(self, data_dir: Path) -> None:
        super().__init__()
        self.add_database(data_dir / "store.db")
        self._data_dir = data_dir
        # Windows cannot open a directory, and cannot move one that has open files.
        self._directory = None if os.name == "nt" else os.open(data_dir, os.O_RDONLY)
        if self._directory is not None:
            weakref.finalize(self, os.close, self._directory)

    def has_moved(self) -> bool:
        """Return whether all files are still in their directory, although their paths are lost."""
        if self._directory is None or not is_lost(self._data_dir, self._directory):
            return False
        return all(os.access(name, os.F_OK, dir_fd=self._directory) for name in DATABASE_FILES)


def save_database(database: Database, marker: CommitMarker) -> None:
    """Copy an open database to its path and close it. Any files that are there are set aside.

    Raises:
        CorruptDataError: The copy is incomplete.
        OSError: A file cannot be written.
        sqlite3.Error: The database cannot be read, or the disk is full.
    """
    data_dir = database.path.parent
    copy_path = data_dir / COPY_NAME
    database.copy_to(copy_path)
    with closing(Database(copy_path, database.keyring)) as copy:
        copy.begin_read()
        copy.check_rows()
        if problem := commit_marker.describe_lost_commits(marker, copy):
            raise CorruptDataError(problem)
    # If a crash follows, the marker keeps the node from starting on older files.
    commit_marker.replace_marker(data_dir, marker)
    database.close()
    directory = set_database_aside(data_dir)
    replace(copy_path, database.path)
    sync_directory(data_dir)
    remains = f". The files that were in its place are in {directory}" if directory else ""
    log.warning("%s was saved from the open files, and has every write%s", database.path, remains)
