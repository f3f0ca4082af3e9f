"""Locking the data directory and checking that it belongs to this node."""

from pathlib import Path

import msgspec

from message_queue.vendor.nodekit.system.data_dir import DataDir


class Identity(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The owner of a data directory. It is written at first startup and checked at later ones."""

    service: str
    node_id: str
    position: int  # The index in --peers, which determines the node's place on the ring.
    cluster: str  # A fingerprint of the member list at first startup.


def open_data_dir(path: Path, identity: Identity) -> DataDir[Identity]:
    """Lock the data directory for `identity`, creating it if necessary.

    Raises:
        ConfigError: The directory belongs to another node, cluster or service, is in use, or cannot
            be read or created. Nothing has been written.
    """
    # A start with --peers has already compared the identity, in `bootstrap.initial_assignment`.
    mismatch = (
        "was created for another cluster or position. To join this cluster, start the node with "
        "an empty directory"
    )
    data_dir = DataDir.open(path, Identity, lambda stored: None if stored == identity else mismatch)
    if data_dir.identity is None:
        data_dir.claim(identity)
    else:
        data_dir.add_identity_checksum()
    return data_dir
