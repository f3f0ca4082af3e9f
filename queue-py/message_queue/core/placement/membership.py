"""The ring as a versioned configuration, and the transitions between its versions.

```
stable ──admit──▶ joining ──finish──▶ stable
   │                 │ ▲
   │         dismiss │ │ admit
   │                 ▼ │
   └────dismiss──▶ leaving ──finish──▶ stable
```

Only one change runs at a time. It can be reversed midway by dismissing the joining node or
admitting the leaving node.

Each arrow creates a new version, which a majority of the previous version's members commits in
`RING_PARTITION`. The ring only determines where partitions should be. The nodes that vote for a
partition are named in its own seal (see `Quorum`), so nodes with different ring versions cannot
elect two leaders for it.
"""

from collections.abc import Mapping
from enum import Enum, auto

from msgspec.structs import replace

from message_queue.core.messages import MAX_MEMBERS, MAX_NODES, RING_PARTITION, Member, Membership
from message_queue.core.placement.ring import HashRing


class ChangeRejected(Enum):
    """The reason why a ring change is rejected."""

    ADDRESS_TAKEN = auto()
    ID_TAKEN = auto()
    CHANGE_IN_PROGRESS = auto()
    RING_FULL = auto()
    UNKNOWN_NODE = auto()
    TOO_FEW_LEFT = auto()
    TOO_FEW_UP = auto()
    OWNER_MISSING = auto()


def initial_ring(
    addresses: tuple[str, ...],
    virtual_nodes: int,
    copies: int,
    own_identity: tuple[int, str] = (0, ""),
) -> Membership:
    """Build version 1 of the ring from the addresses in `--peers`.

    `copies` is the replication factor, and `own_identity` is this node's (position, ID).
    """
    members = tuple(
        (position, Member(addr, own_identity[1] if position == own_identity[0] else ""))
        for position, addr in enumerate(addresses)
    )
    return Membership(
        1, len(addresses), virtual_nodes, copies, members, next_position=len(addresses)
    )


def nodes(ring: Membership) -> dict[int, Member]:
    """Return all participating nodes, including one that is leaving, keyed by position.

    A position is the number that permanently identifies a node in the cluster.
    """
    members = dict(ring.members)
    if ring.leaving is not None:
        members[ring.leaving[0]] = ring.leaving[1]
    return members


def with_announced(ring: Membership, announced: Mapping[int, Member]) -> Membership:
    """Return the ring with the addresses and IDs that nodes announced, or `ring` if unchanged."""
    members = tuple(
        (position, announced.get(position, member)) for position, member in ring.members
    )
    leaving = ring.leaving
    if leaving is not None:
        leaving = (leaving[0], announced.get(leaving[0], leaving[1]))
    if members == ring.members and leaving == ring.leaving:
        return ring
    return replace(ring, members=members, leaving=leaving)


def has_departed(ring: Membership, position: int) -> bool:
    """Return whether a position belonged to a node that has left permanently.

    A joining node that has no position yet uses -1.
    """
    return 0 <= position < ring.next_position and position not in nodes(ring)


def is_changing(ring: Membership) -> bool:
    """Return whether a join or a leave is in progress."""
    return ring.joining is not None or ring.leaving is not None


def admit(ring: Membership, addr: str, node_id: str = "") -> Membership | ChangeRejected:
    """Return the ring with a node added, or `ring` itself if the node is already a member."""
    for position, member in ring.members:
        if member.addr == addr:
            if node_id and member.id and member.id != node_id:
                return ChangeRejected.ADDRESS_TAKEN
            return ring
        if node_id and member.id == node_id and position != ring.joining:
            return ChangeRejected.ID_TAKEN
    if ring.leaving is not None and ring.leaving[1].addr == addr:
        position, member = ring.leaving
        members = tuple(sorted((*ring.members, (position, member)), key=lambda item: item[0]))
        return replace(
            ring, version=ring.version + 1, members=members, joining=position, leaving=None
        )
    if is_changing(ring):
        return ChangeRejected.CHANGE_IN_PROGRESS
    if ring.next_position >= MAX_NODES or len(ring.members) >= MAX_MEMBERS:
        return ChangeRejected.RING_FULL
    position = ring.next_position
    return replace(
        ring,
        version=ring.version + 1,
        members=(*ring.members, (position, Member(addr, node_id))),
        joining=position,
        next_position=position + 1,
    )


def dismiss(ring: Membership, addr: str) -> Membership | ChangeRejected:
    """Return the ring with a node removed, or `ring` itself if the node is already leaving."""
    if ring.leaving is not None and ring.leaving[1].addr == addr:
        return ring
    matches = [(position, member) for position, member in ring.members if member.addr == addr]
    if not matches:
        return ChangeRejected.UNKNOWN_NODE
    position, member = matches[0]
    if is_changing(ring) and ring.joining != position:
        return ChangeRejected.CHANGE_IN_PROGRESS
    remaining = tuple(item for item in ring.members if item[0] != position)
    if ring.joining != position and len(remaining) < ring.copies // 2 + 1:
        return ChangeRejected.TOO_FEW_LEFT
    return replace(
        ring,
        version=ring.version + 1,
        members=remaining,
        joining=None,
        leaving=(position, member),
    )


def finish(ring: Membership) -> Membership:
    """Return the ring that ends the current change, once all partitions are in place."""
    return replace(ring, version=ring.version + 1, joining=None, leaving=None)


def placement(ring: Membership) -> dict[int, tuple[int, ...]]:
    """Map each partition to its replicas, with the preferred leader first.

    `RING_PARTITION` is replicated on all members.
    """
    positions = [position for position, _ in ring.members]
    hash_ring = HashRing(positions, ring.virtual_nodes, ring.copies)
    replicas = dict(enumerate(hash_ring.preference))
    replicas[RING_PARTITION] = tuple(positions)
    return replicas


def before_change(ring: Membership) -> Membership:
    """Return the ring with the members that it had before the current change."""
    members = nodes(ring)
    if ring.joining is not None:
        del members[ring.joining]
    return replace(ring, members=tuple(sorted(members.items(), key=lambda item: item[0])))
