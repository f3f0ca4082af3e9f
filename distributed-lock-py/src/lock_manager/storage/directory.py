"""The files of a store, and the operations that create or replace all of them together.

A data directory contains these entries:

* `lock` is locked for as long as the process runs.
* `identity.json` names the node and its store. It is rewritten when the node moves.
* `raft.sqlite3` is the database, together with its `-wal` file. Readers can leave a `-shm` file.
* `commits` is described in `commit_counter`.
* `reserve` is described in `disk_reserve`.
* `salvaged.json` is described in `salvage`.
* `directory.json` and `sightings.json` belong to nodekit's `lifecycle`.
* `staging/` contains a store that is being created.
* `damaged-N/` contains the files of a damaged store. The node never reads or deletes them.

A store is created in `staging/`, with `identity.json` last, and is then moved into place. The next
start completes an interrupted move. A directory that has only some of a store's files has
therefore lost the others, and is never mistaken for a first start.
"""

import os
import shutil
from pathlib import Path

from lock_manager.vendor.nodekit.lifecycle.set_aside import set_aside
from lock_manager.vendor.nodekit.system import files

DATABASE_FILE = "raft.sqlite3"
WAL_FILE = f"{DATABASE_FILE}-wal"
COMMITS_FILE = "commits"
IDENTITY_FILE = "identity.json"
SALVAGED_FILE = "salvaged.json"
DATA_FILES = (DATABASE_FILE, WAL_FILE, f"{DATABASE_FILE}-shm", COMMITS_FILE)
_STAGING = "staging"


def has_data_files(path: Path) -> bool:
    """Return whether the directory contains any file that only a lock manager's store has."""
    return any(os.path.lexists(path / name) for name in DATA_FILES)


def store_paths(path: Path) -> list[Path]:
    """Return the files of a store, in the order in which they must be set aside.

    `identity.json` moves first. If a crash left only a corrupt `identity.json` behind, the
    directory would look like that of another service.
    """
    return [path / name for name in (IDENTITY_FILE, *DATA_FILES)]


def create_staging(path: Path) -> Path:
    """Return an empty staging directory. The caller must write `identity.json` into it last."""
    discard_staging(path)
    files.create_directory(path / _STAGING)
    return path / _STAGING


def discard_staging(path: Path) -> None:
    """Delete an incomplete staged store, on which nothing depends yet."""
    if (path / _STAGING).exists():
        shutil.rmtree(path / _STAGING)


def has_staged_store(path: Path) -> bool:
    """Return whether a complete store is waiting to be moved into place."""
    return (path / _STAGING / IDENTITY_FILE).exists()


def install_staged_store(path: Path) -> Path | None:
    """Move the staged store into place. This can be repeated after a crash at any point.

    Returns:
        The directory in which the previous store was set aside, if there was one.
    """
    staging, damaged_directory = path / _STAGING, None
    has_previous_store = has_data_files(path) or os.path.lexists(path / IDENTITY_FILE)
    if has_previous_store and (staging / DATABASE_FILE).exists():
        damaged_directory = set_aside(path, store_paths(path))
    for name in (DATABASE_FILE, COMMITS_FILE, IDENTITY_FILE):
        if (staging / name).exists():
            files.replace(staging / name, path / name)
            files.sync_directory(path)
    shutil.rmtree(staging, ignore_errors=True)  # The next start deletes any leftovers.
    return damaged_directory
