"""Detection of peers that have gone silent, and of this node being cut off from the cluster.

A machine that loses power or whose packets are dropped does not close its connections, so only the
missing replies to heartbeats reveal the failure. The results decide where requests are sent and how
soon they fail. No safety property depends on them.
"""

from message_queue.core.replication.step import Step


class Reachability:
    """A node's view of which peers respond to it."""

    def __init__(self, step: Step) -> None:
        self._step = step
        self.silent: frozenset[int] = frozenset()
        """The peers that used to reply to heartbeats, but have not for an election timeout."""
        self.is_cut_off = False
        """Whether so many peers have stayed silent that the others form no majority."""
        self._last_tick_ms = step.now_ms
        self._awake_since_ms = step.now_ms
        """When this process started, or last resumed from a pause longer than a lease."""
        self._connected_ms: dict[int, int] = {}
        """When the link to each peer was last established."""
        self._minority_since_ms: int | None = None
        """Since when the responsive nodes have formed no majority, or None while they form one."""

    def tick(self) -> None:
        """Update `silent` and `is_cut_off`."""
        step, config = self._step, self._step.config
        now_ms = step.now_ms
        if now_ms - self._last_tick_ms > config.lease_ms:
            # This process was paused, so the peers had no heartbeats to reply to.
            self._awake_since_ms = now_ms
        self._last_tick_ms = now_ms
        self.silent = frozenset([node for node in step.peers if self._is_silent(node)])
        cluster_size = len(step.peers) + 1
        if cluster_size - len(self.silent) > cluster_size // 2:
            self._minority_since_ms = None
        elif self._minority_since_ms is None:
            self._minority_since_ms = now_ms
        self.is_cut_off = (
            self._minority_since_ms is not None
            and now_ms - self._minority_since_ms >= config.heartbeat_ms
        )

    def _is_silent(self, node: int) -> bool:
        step = self._step
        peer, timeout_ms = step.peers[node], step.config.election_timeout_ms
        if peer.last_reply_ms is None or peer.has_replied(step.now_ms, timeout_ms):
            return False
        expected_since_ms = max(self._awake_since_ms, self._connected_ms.get(node, 0))
        return node in self.silent or step.now_ms - expected_since_ms > timeout_ms

    def on_peer_connected(self, node: int) -> None:
        """Treat a newly connected peer as responsive, because a handshake needs both directions."""
        self._connected_ms[node] = self._step.now_ms
        self.silent -= {node}
        self.tick()

    def find_relay(self, partition: int) -> int | None:
        """Return a responsive peer that can reach the partition's leader, or None."""
        step = self._step
        for node, peer in step.peers.items():
            if partition in peer.relays and peer.has_replied(step.now_ms, step.config.lease_ms):
                return node
        return None
