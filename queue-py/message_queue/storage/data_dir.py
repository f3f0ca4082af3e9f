"""Whose data directory it is."""

from __future__ import annotations

from pathlib import Path

import msgspec

from message_queue.vendor.nodekit.system.data_dir import DataDir


class Identity(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Written once, at the first start; a start with another identity is refused."""

    service: str
    node_id: str
    position: int  # in --peers: where the ring places this node
    cluster: str  # fingerprint of the member list that the store was made with

    def __str__(self) -> str:
        return (
            f"{self.service} node {self.node_id!r} at position {self.position} of cluster "
            f"{self.cluster}"
        )


def open_data_dir(path: Path, identity: Identity) -> DataDir[Identity]:
    """Lock `path` for `identity`, creating it if absent. Raises ConfigError, with nothing written,
    if it belongs to another node, cluster or service, is in use, or cannot be read or made."""

    def refuse(stored: Identity) -> str | None:
        return None if stored == identity else f"belongs to {stored}, not to {identity}"

    opened = DataDir.open(path, Identity, refuse)
    if opened.identity is None:
        opened.claim(identity)
    return opened
