"""Cluster time, a millisecond clock that advances only while there is a leader.

The leader's monotonic clock drives cluster time. A new leader continues from the latest timestamp
that it received from its predecessor, so an election does not shorten any lease (guarantee 8 in
docs/guarantees.md).

A single step advances the clock by at most `MAX_STEP_MS`. A leader whose process was stopped or
whose host was suspended therefore does not expire every lease when it resumes.
"""

MAX_STEP_MS = 500


class ClusterClock:
    """One node's view of cluster time.

    `now_ms` never decreases while this node is the leader.
    """

    __slots__ = ("_last_monotonic_ms", "now_ms")

    def __init__(self) -> None:
        self.now_ms = 0
        self._last_monotonic_ms: int | None = None  # None unless this node is the leader.

    def start_leading(self, from_ms: int, monotonic_ms: int) -> None:
        """Start advancing the clock from `from_ms`, because this node became the leader.

        This may set the clock back. Time that passed during an earlier leadership of this node, and
        that no other node learned about, is discarded.
        """
        self.now_ms = from_ms
        self._last_monotonic_ms = monotonic_ms

    def stop_leading(self) -> None:
        """Stop advancing the clock, because this node is no longer the leader."""
        self._last_monotonic_ms = None

    def advance_to(self, stamp_ms: int) -> None:
        """Move the clock forward to a timestamp received from another node."""
        self.now_ms = max(self.now_ms, stamp_ms)

    def observe(self, monotonic_ms: int) -> int:
        """Advance the clock if this node is the leader, and return the cluster time.

        A leader must call this at least once per heartbeat.
        """
        if self._last_monotonic_ms is not None and monotonic_ms > self._last_monotonic_ms:
            self.now_ms += min(monotonic_ms - self._last_monotonic_ms, MAX_STEP_MS)
            self._last_monotonic_ms = monotonic_ms
        return self.now_ms
