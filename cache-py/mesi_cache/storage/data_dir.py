"""Locking and ownership of the data directory.

The identity stored here never changes. The member list and the addresses can change, and are stored
by `members_file.py`.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from mesi_cache.storage.ownership import create_directory, remove_unfinished_files
from mesi_cache.vendor.nodekit.config.settings import ConfigError
from mesi_cache.vendor.nodekit.system import data_dir


class DirectoryInUseError(ConfigError):
    """Another process has locked the data directory."""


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


DataDir = data_dir.DataDir[Identity]


def open_directory(path: Path, identity: Identity) -> DataDir:
    """Lock the data directory for `identity`, and create it if necessary.

    Raises:
        ConfigError: The directory belongs to another node, is in use, or is not accessible. Nothing
            has been written in that case.
    """

    def check_owner(stored: Identity) -> str | None:
        if (stored.service, stored.id) == (identity.service, identity.id):
            return None
        return f"belongs to {_describe(stored)}, not to {_describe(identity)}"

    try:
        create_directory(path)
        directory = data_dir.DataDir.open(path, Identity, check_owner)
    except OSError as e:
        raise ConfigError(f"{path}: {e.strerror or e}") from e
    except ConfigError as e:
        if str(e).endswith("is in use by another process"):
            raise DirectoryInUseError(str(e)) from None
        raise
    try:
        remove_unfinished_files(path)
        if directory.identity is None:
            directory.claim(identity)
    except OSError as e:
        directory.close()
        raise ConfigError(f"{e.filename or path}: {e.strerror or e}") from e
    return directory


def _describe(identity: Identity) -> str:
    return f"{identity.service} node {identity.node_id!r} of cluster {identity.cluster}"
