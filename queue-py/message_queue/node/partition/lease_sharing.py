"""The pace at which leaders send their consumer leases to the other replicas.

The delays of nacks are shared in the same way. Making either durable would cost a write per
delivery. The price is that a crash may repeat the last deliveries and fail to count an attempt.
"""

from collections.abc import Iterator, Mapping

from message_queue.node.partition.partition_leader import PartitionLeader

REPEAT_LEASES_MS = 5_000
"""How long unchanged consumer leases are sent again after a peer has connected.

The peer may have restarted and lost them, and it accepts them only once it knows the leader.
"""


class LeaseSharing:
    """The schedule for sharing consumer leases. All times are monotonic."""

    def __init__(self) -> None:
        self._due_ms: dict[int, int] = {}
        """The earliest time at which each partition's consumer leases are shared again."""
        self._repeat_until_ms = 0
        """Until this time, leases are shared even if they have not changed."""

    def on_peer_connected(self, now_ms: int) -> None:
        """Start repeating unchanged leases (see `REPEAT_LEASES_MS`)."""
        self._repeat_until_ms = now_ms + REPEAT_LEASES_MS

    def make_all_due(self) -> None:
        """Lift the rate limit for the next `take_due`."""
        self._due_ms.clear()

    def take_due(
        self, leaders: Mapping[int, PartitionLeader], now_ms: int
    ) -> Iterator[tuple[int, bytes]]:
        """Yield the (partition, encoded leases) pairs that the caller must share now."""
        for partition, leader in leaders.items():
            if self._due_ms.get(partition, 0) > now_ms:
                continue
            leases = leader.machine.leases(repeat=now_ms < self._repeat_until_ms)
            if leases is not None:
                # Share large lease tables less often, to stay below 1.5 MB/s per partition.
                self._due_ms[partition] = now_ms + len(leases) // 1500
                yield partition, leases
