"""The data directory: whose it is, and that only one process uses it at a time."""

from __future__ import annotations

from pathlib import Path

import msgspec

from secure_store.config import ConfigError
from secure_store.vendor.nodekit.system import data_dir
from secure_store.vendor.nodekit.system.data_dir import DataDir

RESTORING = ".restoring"  # a folder in a data directory that a restore is filling (backup.py)


class Identity(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Written once, at the first start; a start with another identity is refused."""

    service: str
    node_id: str

    def __str__(self) -> str:
        return f"{self.service} node {self.node_id!r}"


def open_data_dir(path: Path, identity: Identity) -> DataDir[Identity]:
    """Lock `path` for `identity`, creating it if absent. Raises ConfigError, with nothing written,
    if it belongs to another node or service, is in use, or cannot be read or made."""

    def refuse(stored: Identity) -> str | None:
        return None if stored == identity else f"belongs to {stored}, not to {identity}"

    if (path / RESTORING).exists():
        raise ConfigError(f"{path}: a restore has not come to its end: empty it, restore again")
    opened = DataDir.open(path, Identity, refuse, private=True)
    if opened.identity is None:
        opened.claim(identity)
    return opened


def stored_identity(path: Path) -> Identity | None:
    """Whose directory this is; None if nobody's. Raises ConfigError."""
    return data_dir.stored_identity(path, Identity)
