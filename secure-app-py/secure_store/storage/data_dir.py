"""Ownership and locking of the data directory."""

import logging
from pathlib import Path

import msgspec

from secure_store.vendor.nodekit.config.errors import DirectoryError
from secure_store.vendor.nodekit.lifecycle.disk.copy_hint import CopyHint
from secure_store.vendor.nodekit.system import data_dir
from secure_store.vendor.nodekit.system.data_dir import DamagedIdentityError, DataDir

log = logging.getLogger(__name__)

SERVICE = "secure_store"
WITNESS_MEMBER = ".witness"  # The witness's name in reports. No node's name starts with a dot.
ORIGIN_FILE = "origin"
RESTORE_TEMP_DIR = ".restoring"  # Exists inside a data directory while a restore is in progress.


class Identity(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The owner of a data directory, recorded at the first start."""

    service: str
    node_id: str

    def __str__(self) -> str:
        return f"{self.service} node {self.node_id!r}"


def open_data_dir(path: Path, identity: Identity) -> DataDir[Identity]:
    """Lock a data directory for `identity`, and create it if necessary.

    Raises:
        ConfigError: The directory belongs to another node, is in use or is not accessible. Nothing
            has been written.
    """

    def check_identity(stored: Identity) -> str | None:
        same_id = f"--id={stored.node_id} or " if stored.service == identity.service else ""
        problem = f"belongs to {stored}, not to {identity}: pass {same_id}another --data_dir"
        return None if stored == identity else problem

    if (path / RESTORE_TEMP_DIR).exists():
        raise DirectoryError(f"{path} contains an unfinished restore: empty it and restore again")
    try:
        directory = DataDir.open(path, Identity, check_identity)
    except DamagedIdentityError as e:
        raise DirectoryError(
            f"{e}: if the directory belongs to {identity}, move that file away and start again"
        ) from None
    if directory.identity is not None:
        directory.add_identity_checksum()
        return directory
    if (path / "store.db").exists():
        log.warning("%s is missing, and is written again for %s", path / "identity.json", identity)
    directory.claim(identity)
    return directory


def stored_identity(path: Path) -> Identity | None:
    """Return the owner of a data directory, or None if it has none."""
    return data_dir.stored_identity(path, Identity)


def is_copy(path: Path) -> bool:
    """Return whether a data directory is a copy of one that `mark_original` was called on."""
    return CopyHint(path / ORIGIN_FILE).is_copy()


def mark_original(path: Path) -> None:
    """Make all existing copies differ from a data directory."""
    try:
        CopyHint(path / ORIGIN_FILE).mark_original()
    except OSError as e:
        log.warning("cannot write %s, which reveals older copies: %s", path / ORIGIN_FILE, e)
