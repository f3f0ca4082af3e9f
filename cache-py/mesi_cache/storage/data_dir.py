"""Whose data directory it is. (Who its members are, and where it is, may change: see members_file.py.)"""

from __future__ import annotations

from pathlib import Path

import msgspec

from mesi_cache.vendor.nodekit.config.settings import ConfigError
from mesi_cache.vendor.nodekit.system import data_dir


class DirectoryInUse(ConfigError):
    """Another process has it."""


class Identity(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Written once, at the first start; a start of another service or node is refused."""

    service: str
    node_id: str  # `ID at URL`, as it was at the first start
    cluster: str  # fingerprint of the member list that the store was made with

    @property
    def id(self) -> str:
        return self.node_id.partition(" at ")[0]

    @property
    def url(self) -> str:
        return self.node_id.partition(" at ")[2]


DataDir = data_dir.DataDir[Identity]


def open_directory(path: Path, identity: Identity) -> DataDir:
    """Lock `path` for `identity`, creating it if absent. Raises ConfigError, with nothing written,
    if it is another node's, in use, or cannot be read or made."""

    def refuse(stored: Identity) -> str | None:
        if (stored.service, stored.id) == (identity.service, identity.id):
            return None
        return f"belongs to {_describe(stored)}, not to {_describe(identity)}"

    try:
        directory = data_dir.DataDir.open(path, Identity, refuse)
    except ConfigError as e:
        if str(e).endswith("is in use by another process"):
            raise DirectoryInUse(str(e)) from None
        raise
    if directory.identity is None:
        directory.claim(identity)
    return directory


def _describe(identity: Identity) -> str:
    return f"{identity.service} node {identity.node_id!r} of cluster {identity.cluster}"
