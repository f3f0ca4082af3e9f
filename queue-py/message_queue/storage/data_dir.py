"""Locking the data directory and checking that it belongs to this node."""

from __future__ import annotations

from pathlib import Path

import msgspec

from message_queue.vendor.nodekit.config.settings import ConfigError
from message_queue.vendor.nodekit.system.data_dir import DataDir


class Identity(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The owner of a data directory. It is written at first startup and checked at later ones."""

    service: str
    node_id: str
    position: int  # The index in --peers, which determines the node's place on the ring.
    cluster: str  # A fingerprint of the member list at first startup.

    def __str__(self) -> str:
        return (
            f"{self.service} node {self.node_id!r} at position {self.position} of cluster "
            f"{self.cluster}"
        )


def _describe_mismatch(stored: Identity, identity: Identity) -> str | None:
    if stored == identity:
        return None
    hint = (
        ": use the --peers, --replication_factor and --virtual_nodes of its first start. If the "
        "cluster has never been ready, restart all nodes with empty directories instead"
    )
    mismatch = f"belongs to {stored}, not to {identity}"
    return mismatch + hint if stored.node_id == identity.node_id else mismatch


def check_identity(path: Path, stored: Identity, identity: Identity) -> None:
    """Raise `ConfigError` if the identity that is stored in `path` is another node's."""
    if (mismatch := _describe_mismatch(stored, identity)) is not None:
        raise ConfigError(f"{path} {mismatch}")


def open_data_dir(path: Path, identity: Identity) -> DataDir[Identity]:
    """Lock the data directory for `identity`, creating it if necessary.

    Raises:
        ConfigError: The directory belongs to another node, cluster or service, is in use, or cannot
            be read or created. Nothing has been written.
    """
    data_dir = DataDir.open(path, Identity, lambda stored: _describe_mismatch(stored, identity))
    if data_dir.identity is None:
        data_dir.claim(identity)
    else:
        data_dir.add_identity_checksum()
    return data_dir
