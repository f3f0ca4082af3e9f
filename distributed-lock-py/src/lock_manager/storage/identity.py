"""The identity of the node that owns a data directory."""

import msgspec

from lock_manager.storage.errors import CorruptStoreError

SERVICE = "lock_manager"


class Owner(msgspec.Struct, frozen=True):
    """The node that uses a data directory."""

    node_id: str  # The node's --id.
    position: int  # Its Raft ID, starting at 1.
    raft_addr: str  # The address at which other nodes reach it.
    http_addr: str


class Identity(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The contents of `identity.json`."""

    service: str
    owner: Owner
    store_id: str
    # Whether the node's addresses have changed since it first joined the cluster.
    moved: bool = False

    def check_owner(self, owner: Owner) -> str | None:
        """Return why `owner` may not use the directory, or `None` if it may.

        A node may change its addresses at any time. `startup.open_database` checks its position,
        which may change while the store is empty.
        """
        if self.service != SERVICE:
            return f"belongs to the service {self.service}"
        return self.mismatch_message(owner) if self.owner.node_id != owner.node_id else None

    def verify_store_id(self, store_id: str) -> None:
        """Raise `CorruptStoreError` unless the database with this store ID belongs to this file."""
        if store_id != self.store_id:
            raise CorruptStoreError("its store ID does not match identity.json")

    def mismatch_message(self, owner: Owner) -> str:
        """Return the error message for a directory that belongs to a node other than `owner`."""
        return (
            f"belongs to node {self.owner.node_id!r} at position {self.owner.position} of --peers, "
            f"not to {owner.node_id!r} at position {owner.position}. Start the node with "
            f"--id={self.owner.node_id}, or with another --data_dir"
        )
