"""The ownership of a data directory's files, when root runs a node in another user's directory.

That happens when a management command with an embedded node is started through `sudo`, `docker
exec` or root's crontab. Files that stayed root's would keep the directory's owner from using it.
"""

import os
import sys
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path

from mesi_cache.vendor.nodekit.system import files

# A data directory can contain other files too, whose owners must not change.
_NODE_FILES = (
    "lock",
    "log-*.bin",
    "memory.db*",
    "reserve*.bin",
    "progress.bin*",
    "probe.bin",
    "outdated",
    "directory.json*",
    "sightings.json*",
    "damaged-*",
    *(f"{name}.mirror.json*" for name in ("members", "replication", "started")),
    *(f"{name}.json*" for name in ("clock", "identity", "members", "replication", "started")),
)


def create_directory(path: Path) -> None:
    """Create `path` and its parents durably. For root, each gets the owner of its parent."""
    if not path.exists():
        create_directory(path.parent)
        with suppress(FileExistsError):  # Another worker was first.
            path.mkdir()
            give_files_to_owner(path.parent, path.name)
        with suppress(PermissionError):  # A sync needs read access, but mkdir does not.
            files.sync_directory(path.parent)


def give_files_to_owner(directory: Path, name: str | None = None) -> None:
    """Transfer the node's files from root to the owner of `directory`, if this process is root.

    If `name` is given, only that entry is transferred.

    `files.inherit_owner` would also transfer unrelated files and the contents of subdirectories.
    """
    if sys.platform == "win32" or os.geteuid() != 0:
        return
    # The owner can rename entries at any time, so use one descriptor and follow no links.
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        owner = os.fstat(descriptor)
        if owner.st_uid == 0:
            return
        names = [name] if name is not None else filter(_is_node_file, os.listdir(descriptor))
        for entry in names:
            # The file may have been deleted, and a file system may deny root a change of owners.
            with suppress(FileNotFoundError, PermissionError):
                files.transfer_from_root(entry, descriptor, owner)
    finally:
        os.close(descriptor)


def has_node_files(directory: Path) -> bool:
    """Return whether `directory` exists and has any file that a node creates."""
    return any(_is_node_file(path.name) for path in directory.glob("*"))


def _is_node_file(name: str) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in _NODE_FILES)
