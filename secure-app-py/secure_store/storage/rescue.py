"""The rescue of a database whose files were deleted or replaced while the node was running.

The open connection keeps using the unlinked files, so it still has every commit. Closing it would
discard them. The node therefore stops, saves the database from that connection, and starts again.

If the directory was only moved or unmounted, the files are intact elsewhere. A second database in
their place would receive writes that vanish when the directory returns, so the node stops instead.
"""

from __future__ import annotations

import logging
import os
import weakref
from contextlib import closing
from pathlib import Path

from secure_store.core.kv import CorruptDataError
from secure_store.storage import commit_marker
from secure_store.storage.commit_marker import CommitMarker
from secure_store.storage.database import Database
from secure_store.storage.repair import DATABASE_FILES, set_database_aside
from secure_store.vendor.nodekit.system.files import is_replaced, replace, sync_directory

log = logging.getLogger(__name__)

COPY_NAME = "rescued.db"


class OpenFiles:
    """The identities of a database's files. Create it while the writable connection is open."""

    def __init__(self, data_dir: Path) -> None:
        database, *others = (data_dir / name for name in DATABASE_FILES)
        if database.is_symlink():  # SQLite puts the other files next to the link's target.
            others = [
                Path(f"{database.resolve()}{path.name[len(database.name) :]}") for path in others
            ]
        self._stats = {path: path.stat() for path in (database, *others)}
        # Windows cannot open a directory, and cannot move one that has open files.
        self._directory = None if os.name == "nt" else os.open(data_dir, os.O_RDONLY)
        if self._directory is not None:
            weakref.finalize(self, os.close, self._directory)

    def has_moved(self) -> bool:
        """Return whether all files are still in their directory, although their paths are lost."""
        if self._directory is None or self.find_lost() is None:
            return False
        try:
            return all(
                os.path.samestat(os.stat(path.name, dir_fd=self._directory), stat)
                for path, stat in self._stats.items()
            )
        except OSError:
            return False

    def find_lost(self) -> Path | None:
        """Return a path that no longer leads to the open file, or None."""
        for path, stat in self._stats.items():
            try:
                if is_replaced(path, stat):
                    return path
            except OSError as e:  # A failed disk is detected by the next commit.
                log.debug("cannot check %s: %s", path, e)
        return None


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
