"""The node's reaction to a disk that is hung, slow or full.

Followers include the state of their disks in their replies. A leader with a bad disk transfers
leadership only to a follower whose disk is clearly better, so nothing changes hands when all disks
are equally slow or full.
"""

from collections.abc import Callable
from pathlib import Path

from lock_manager.core.raft.core import RaftCore
from lock_manager.core.raft.tracker import PeerProgress, PeerState
from lock_manager.storage import Store
from lock_manager.storage.disk_latency import SLOW_S
from lock_manager.vendor.nodekit.lifecycle.disk.condition import DiskReport

SUCCESSOR_SPEEDUP = 4  # How many times faster a successor's disk must be than a slow leader's.
# The time between two attempts to transfer leadership. Each may delay clients briefly.
TRANSFER_INTERVAL_S = 2.0
# A leader that has no better successor stays ready until one write has taken this long.
HUNG_S = 10.0


class DiskMonitor(DiskReport):
    """The reporter of the disk's state, which also decides when a leader hands over.

    Args:
        core: The node's Raft core.
        store: The node's store.
        path: The data directory, for messages.
        max_silence_ms: How long a follower may have been silent and still take over.
        append_entry: Makes the leader append an entry that has no effect.
    """

    def __init__(
        self,
        core: RaftCore,
        store: Store,
        path: Path,
        *,
        max_silence_ms: int,
        append_entry: Callable[[], None],
    ) -> None:
        super().__init__(path, slow_ms=int(SLOW_S * 1000), when_full="rejecting new locks")
        self._core = core
        self._store = store
        self._max_silence_ms = max_silence_ms
        self._append_entry = append_entry
        # The first entry after this leader's disk became slow, or None if it is not slow. Only a
        # follower that has stored this entry has measured its own disk recently enough.
        self._test_index: int | None = None
        self._next_transfer_s = 0.0

    def update(self) -> None:
        """Pass the disk's state to the core, and log when the disk becomes slow or recovers."""
        latency = self._store.latency
        recent_s = latency.recent_s
        self._core.report_disk(
            current_ms=int(latency.current_s * 1000),
            recent_ms=int(recent_s * 1000),
            is_full=self.is_full,
        )
        self.set_latency(int(recent_s * 1000))

    def choose_successor(self, now_s: float) -> int | None:
        """Return the follower to which this node should transfer leadership now, if any."""
        core, current_s = self._core, self._store.latency.current_s
        if not core.is_leader or current_s < SLOW_S:
            self._test_index = None
        elif self._test_index is None:
            self._test_index = core.last_index + 1
        if self._test_index is not None and core.last_index < self._test_index:
            self._append_entry()
        if now_s < self._next_transfer_s or not (self.is_full or self._test_index):
            return None
        successors = [
            peer
            for peer in self._voters_with_space()
            if peer.state is PeerState.REPLICATE
            and (
                self.is_full
                or (
                    peer.match_index >= (self._test_index or 0)
                    and peer.disk_ms * SUCCESSOR_SPEEDUP <= current_s * 1000
                )
            )
        ]
        if not successors:
            return None
        self._next_transfer_s = now_s + TRANSFER_INTERVAL_S
        return max(successors, key=lambda peer: (-peer.disk_ms, peer.match_index)).node_id

    @property
    def rejects_new_locks(self) -> bool:
        """Whether this leader's disk is full and no other node can take over."""
        return self.is_full and not self._voters_with_space()

    def _voters_with_space(self) -> list[PeerProgress]:
        """Return the responsive voters whose disks are neither full nor much slower."""
        limit_ms = max(SLOW_S, self._store.latency.recent_s * SUCCESSOR_SPEEDUP) * 1000
        return [
            peer
            for peer in self._core.progress()
            if peer.voter
            and not peer.is_disk_full
            and peer.disk_ms < limit_ms
            and peer.silent_ms <= self._max_silence_ms
        ]

    def not_ready_reason(self) -> str | None:
        """Return why the disk makes this node unready, or `None`.

        A slow leader stays ready. If it is still the leader, no other node would do better.
        """
        if not self._core.is_leader:
            return self.describe_slowness() if self.is_slow else None
        if self._store.latency.running_s >= HUNG_S:
            return self.describe_slowness()
        return "Disk full" if self.is_full else None

    def warnings(self) -> list[str]:
        """Describe each current problem of the disk."""
        warnings = super().warnings()
        if self._store.is_rewriting:
            warnings.append(f"The store in {self._directory} is damaged and is being rewritten")
        elif self._store.damage_count:
            warnings.append(
                f"The store in {self._directory} was damaged and has been rewritten. Check the disk"
            )
        return warnings
