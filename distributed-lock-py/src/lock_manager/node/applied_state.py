"""The state that results from the log entries that a node has applied."""

from collections.abc import Callable

from lock_manager.core.cluster_clock import ClusterClock
from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.raft.core import RaftCore


class AppliedState:
    """The lock state machine and the cluster time. Only `LockNode` applies entries to them.

    Attributes:
        machine: The state machine. Restoring a snapshot replaces it, so do not keep a reference.
        index: The last log entry that `machine` includes, or 0.
        clock: The source of cluster time while this node is the leader.
    """

    def __init__(self, core: RaftCore, now_ms: Callable[[], int]) -> None:
        self._core = core
        self._now_ms = now_ms
        self.machine = LockMachine()
        self.index = 0
        self.clock = ClusterClock()

    def cluster_ms(self) -> int:
        """Return the cluster time. On the leader, this also advances the clock."""
        if self._core.is_leader:
            return self.clock.observe(self._now_ms())
        return max(self._core.state.stamp_ms, self.machine.now_ms)
