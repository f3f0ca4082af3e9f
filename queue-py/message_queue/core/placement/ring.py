"""Consistent hashing from queues to partitions and from partitions to nodes.

The ring follows Karger et al. 1997. The fixed partitions and preference lists come from Dynamo
(DeCandia et al. 2007, §6.2). With v virtual nodes per node, the nodes' shares of the ring deviate
by about 1/√v, which is 9% for the default of 128.

All hashing uses BLAKE2b, so every node, release and platform computes the same ring. Nodes are
identified by their position in the member list instead of their address, so a node keeps its
partitions behind a proxy or at a new address.
"""

from bisect import bisect_right
from collections.abc import Sequence
from functools import lru_cache
from hashlib import blake2b
from typing import Final

PARTITIONS: Final = 64


def stable_hash(text: str) -> int:
    """Return a 64-bit hash that is the same on every platform and in every release."""
    return int.from_bytes(blake2b(text.encode(), digest_size=8).digest(), "big")


@lru_cache(maxsize=65536)
def partition_of(queue: str) -> int:
    """Return the partition, from 0 to 63, that holds a queue."""
    return stable_hash(f"queue/{queue}") % PARTITIONS


class HashRing:
    """An immutable ring of virtual nodes.

    Args:
        members: Positions of the participating nodes.
        virtual_nodes: Points on the ring per node. The standard deviation of the load falls with
            its square root.
        replication_factor: Replicas per partition, capped at the number of members.
    """

    def __init__(self, members: Sequence[int], virtual_nodes: int, replication_factor: int) -> None:
        if not members or len(set(members)) != len(members):
            raise ValueError("a ring needs at least one member and no duplicates")
        if virtual_nodes < 1 or replication_factor < 1:
            raise ValueError("virtual_nodes and replication_factor must be at least 1")
        self.members = tuple(sorted(members))
        self.virtual_nodes = virtual_nodes
        self._points = self._place_nodes()
        copies = min(replication_factor, len(self.members))
        self.preference: tuple[tuple[int, ...], ...] = tuple(
            self._walk(stable_hash(f"partition/{partition}"), copies)
            for partition in range(PARTITIONS)
        )
        """The replicas of each partition, with the preferred leader first."""

    def _place_nodes(self) -> list[tuple[int, int]]:
        """Return a (point, node) pair for each virtual node of each member, sorted by point.

        Virtual nodes are numbered from 0. Number 5 of node 2 is at `stable_hash("node/2/5")`.
        """
        return sorted(
            (stable_hash(f"node/{node}/{virtual_node}"), node)
            for node in self.members
            for virtual_node in range(self.virtual_nodes)
        )

    def _walk(self, point: int, copies: int) -> tuple[int, ...]:
        """Return the first `copies` distinct nodes clockwise from a point, in that order.

        Clockwise means toward higher points, and from the highest one on to the lowest.
        """
        replicas: list[int] = []
        start = bisect_right(self._points, point, key=lambda pair: pair[0])
        for step in range(len(self._points)):
            _, node = self._points[(start + step) % len(self._points)]
            if node not in replicas:
                replicas.append(node)
                if len(replicas) == copies:
                    break
        return tuple(replicas)
