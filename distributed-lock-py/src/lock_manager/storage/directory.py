"""The files of a store, and the operations that create or replace all of them together.

A data directory contains these entries:

* `lock` is locked for as long as the process runs.
* `identity.json` names the node and its store. It is rewritten when the node moves.
* `raft.sqlite3` is the database, together with its `-wal` file. Readers can leave a `-shm` file.
* `commits` is described in `commit_counter`.
* `reserve` is described in `disk_reserve`.
* `salvaged.json` is described in `salvage`.
* `directory.json` and `sightings.json` belong to nodekit's `lifecycle`.
* `staging/` contains a store that is being created. The node rejects any other content.
* `damaged-N/` contains the files of a damaged store. The node never reads or deletes them.

A store is created in `staging/`, with `identity.json` last, and is then moved into place. The next
start completes an interrupted move. A directory that has only some of a store's files has
therefore lost the others, and is never mistaken for a first start.
"""

import errno
import os
import re
from contextlib import suppress
from pathlib import Path

import msgspec

from lock_manager.storage.identity import Identity
from lock_manager.vendor.nodekit.formats import checked_json
from lock_manager.vendor.nodekit.lifecycle.set_aside import set_aside
from lock_manager.vendor.nodekit.system import files

DATABASE_FILE = "raft.sqlite3"
WAL_FILE = f"{DATABASE_FILE}-wal"
COMMITS_FILE = "commits"
IDENTITY_FILE = "identity.json"
SALVAGED_FILE = "salvaged.json"
DATA_FILES = (DATABASE_FILE, WAL_FILE, f"{DATABASE_FILE}-shm", COMMITS_FILE)
_STAGING = "staging"
_STAGED_FILES = (*DATA_FILES, f"{DATABASE_FILE}-journal", IDENTITY_FILE)
# What a crash in `write_durably` leaves. Up to 0.8.0, the name had no first dot and no random part.
_TEMPORARY_FILE = re.compile(rf"\.?({COMMITS_FILE}|{IDENTITY_FILE})(\.[0-9a-f]+)?\.new")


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
    for file in _list_staged_files(path):
        files.unlink(file)
    if (path / _STAGING).exists():
        (path / _STAGING).rmdir()


def has_staged_store(path: Path) -> bool:
    """Return whether a complete store is waiting to be moved into place.

    Raises:
        FileExistsError: `staging/` has content that no node has staged.
    """
    return path / _STAGING / IDENTITY_FILE in _list_staged_files(path)


def _list_staged_files(path: Path) -> list[Path]:
    """Return the files in `staging/`. Raise `FileExistsError` if one may belong to the user."""
    staging = path / _STAGING
    if not os.path.lexists(staging):
        return []
    if staging.is_dir(follow_symlinks=False) and not staging.is_junction():
        staged_files = sorted(staging.iterdir())
        if all(map(_is_staged_file, staged_files)):
            return staged_files
    reason = (
        "the node needs this name for a directory of its own, but did not create this content. "
        "Move it elsewhere, or use another --data_dir"
    )
    raise FileExistsError(errno.EEXIST, reason, str(staging))


def _is_staged_file(file: Path) -> bool:
    if not file.is_file(follow_symlinks=False):
        return False
    if file.name == IDENTITY_FILE:  # It would replace the node's own file.
        try:
            checked_json.decode(file.read_bytes(), Identity)
        except msgspec.DecodeError, UnicodeDecodeError:
            return False
    return file.name in _STAGED_FILES or bool(_TEMPORARY_FILE.fullmatch(file.name))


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
    with suppress(OSError):  # The next start deletes any leftovers.
        discard_staging(path)
    return damaged_directory
