"""The rule by which running peers prove that they have what a node has lost.

A confirmed record is on a majority of its partition's replicas. Any N - majority + 1 replicas that
have lost nothing therefore have all confirmed records between them.

Suppose that A and B confirm a message while C is down, and then both start without their volumes.
Without this rule, a unanimous election would seal C's state, and the message would stay void after
the volumes return.
"""

from collections.abc import Collection, Mapping
from functools import lru_cache

from message_queue.core.messages import Membership
from message_queue.core.placement.membership import before_change, placement

type _Replicas = tuple[int, ...]


@lru_cache(maxsize=16)
def _replica_sets(ring: Membership) -> dict[int, tuple[_Replicas, _Replicas]]:
    """Return each partition's replicas before and after the ring's current change, if any."""
    old = placement(before_change(ring))
    return {partition: (old[partition], new) for partition, new in placement(ring).items()}


def required_partitions(ring: Membership, position: int) -> list[int]:
    """Return the partitions that a node must have in order to count as a full replica.

    A partition that is moving to or from an established member is not required of that member.
    """
    return [
        partition
        for partition, (old, new) in _replica_sets(ring).items()
        if position in new and (position in old or position == ring.joining)
    ]


def has_single_copies(ring: Membership) -> bool:
    """Return whether each message is stored on only one node."""
    return min(ring.copies, len(ring.members)) == 1


def find_unproven(
    ring: Membership, position: int, complete: Mapping[int, Collection[int]]
) -> dict[int, set[int]]:
    """Return a node's partitions that the peers cannot restore, each with the replicas it lacks.

    `complete` maps each running peer to the partitions of which it has lost nothing.
    """
    unproven = {}
    for partition, (old, new) in _replica_sets(ring).items():
        if position in old or position in new:
            others, size = {*old, *new} - {position}, min(len(old), len(new))
            sources = {node for node in others if partition in complete.get(node, ())}
            if len(sources) < size - size // 2:
                unproven[partition] = others - sources
    return unproven
