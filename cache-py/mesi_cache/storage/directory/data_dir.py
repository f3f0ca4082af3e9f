"""Locking and ownership of the data directory.

The identity stored here never changes. The member list and the addresses can change, and are stored
by `members_file.py`.
"""

import logging
from collections.abc import Callable
from pathlib import Path

import msgspec

from mesi_cache.storage.damage import set_aside
from mesi_cache.storage.ownership import create_directory
from mesi_cache.vendor.nodekit.config.errors import DirectoryError
from mesi_cache.vendor.nodekit.config.settings import ConfigError
from mesi_cache.vendor.nodekit.system import data_dir

log = logging.getLogger(__name__)

# The files that a node can recreate, because they hold nothing that it must remember.
_DISPOSABLE_FILES = (
    "lock",
    "clock.json",
    "memory.db-shm",
    "probe.bin",
    "progress.bin",
    "reserve.bin",
    "reserve-start.bin",
)


class Identity(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The owner of a data directory, recorded at the first start."""

    service: str
    node_id: str  # The ID and the URL at the first start, stored as "ID at URL".
    cluster: str  # Fingerprint of the initial member list.

    @property
    def id(self) -> str:
        """The node's `--id`."""
        return self.node_id.partition(" at ")[0]

    @property
    def url(self) -> str:
        """The node's URL at its first start."""
        return self.node_id.partition(" at ")[2]


class LockedDirectory:
    """A data directory that this process has locked, and that belongs to no other node."""

    def __init__(
        self,
        path: Path,
        identity: Identity,
        is_own: Callable[[], bool] = lambda: False,
    ) -> None:
        """Lock the data directory for `identity`, and create it if necessary.

        Args:
            path: The data directory.
            identity: This node's identity.
            is_own: Returns whether the other files show that the directory belongs to this node. If
                so, a damaged `identity.json` is replaced.

        Raises:
            ConfigError: The directory belongs to another node, is in use, or is not accessible.
                Nothing has been written in that case.
            OSError: The directory cannot be created.
        """
        create_directory(path)
        _set_aside_unusable_files(path, is_own)
        self._directory = _lock(path, identity)
        self._identity = self._directory.identity or identity

    def is_lock_lost(self) -> bool:
        """Return whether the directory was emptied, deleted, renamed or unmounted."""
        return self._directory.is_lock_lost()

    def has_moved(self) -> bool:
        """Return whether the directory was renamed or unmounted, as opposed to deleted."""
        return self._directory.has_moved()

    def restore_lock(self) -> None:
        """Create and lock the directory again if its lock file is gone, before `claim`.

        Raises:
            ConfigError: The directory has moved, or another process or node has taken it over.
        """
        path = self._directory.path
        if self._directory.has_moved():
            raise ConfigError(data_dir.MOVED_MESSAGE.format(path))
        if self._directory.is_lock_lost():
            create_directory(path)
            (path / "lock").open("ab").close()  # A full disk must not cause a `ConfigError`.
            previous, self._directory = self._directory, _lock(path, self._identity)
            previous.close()

    def claim(self) -> None:
        """Begin to use the directory, which has been unchanged so far."""
        if not (self._directory.path / "identity.json").exists():
            self._directory.claim(self._identity)
        self._directory.add_identity_checksum()

    def close(self) -> None:
        """Release the lock."""
        self._directory.close()


def _lock(path: Path, identity: Identity) -> data_dir.DataDir[Identity]:
    def check_owner(stored: Identity) -> str | None:
        if (stored.service, stored.id) == (identity.service, identity.id):
            return None
        return (
            f"belongs to {stored.service} node {stored.id!r}, not to {identity.id!r}. Start the "
            f"node with --id={stored.id}, or choose another --data_dir"
        )

    return data_dir.DataDir.open(path, Identity, check_owner)


def _set_aside_unusable_files(path: Path, is_own: Callable[[], bool]) -> None:
    unusable = [path / name for name in _DISPOSABLE_FILES if (path / name).is_dir()]
    try:
        data_dir.stored_identity(path, Identity)
    except data_dir.DamagedIdentityError as e:
        if not is_own():
            raise DirectoryError(
                f"{e}. If {path} belongs to this node, move that file away and start the node again"
            ) from e
        unusable.append(path / "identity.json")
    if unusable:
        names, target = ", ".join(map(str, unusable)), set_aside(path, unusable)
        log.warning("%s is damaged, and will be rewritten. The old file is in %s", names, target)
