"""The rules by which a member with a slow or full disk withdraws from the view, and returns.

A *withdrawn* member reports in its heartbeats that it is leaving, so the others take over its keys
as they do at a shutdown. It keeps serving its own clients, as a cache that stores no key. A member
withdraws only if its peers report better disks, because a handover would otherwise not help.

An eviction deletes a value from the whole cluster. A member with a nearly full disk therefore
evicts only if its peers cannot take over its keys. If a member can evict, these rules treat its
disk as full once only a margin is free. The member then acts before it has to reject writes.
"""

from collections.abc import Sequence
from enum import Enum, auto

from mesi_cache.core.replication_messages import DiskStatus
from mesi_cache.core.step import NEVER

SLOW_SYNC_MS = 400  # A member that reports this much makes its peers measure their own disks.
STALLED_SYNC_MS = 800
OUTLIER_FACTOR = 4  # How much slower than its peers' disks a disk must be.
MARGIN_MB = 8  # The space that must remain after a member has received keys.
CONFIRMATION_MS = 150  # How long a fault must last. The caller checks less often than this.
# A member returns once its disk has been healthy for a delay that doubles with each withdrawal.
MIN_RETURN_DELAY_MS = 5_000
MAX_RETURN_DELAY_MS = 320_000
FORGET_AFTER_MS = 600_000  # A withdrawal this long after the last return starts at the minimum.
RESTART_GRACE_MS = 300_000  # How long eviction waits for a missing member to return.
FULL_GRACE_MS = 2_000  # How long it waits if this member's disk is full.


class DiskFault(Enum):
    """The reasons for which a member withdraws."""

    SLOW = auto()
    FULL = auto()


class DiskPolicy:
    """The decision whether this member's disk may hold keys.

    Attributes:
        fault: Why this member is withdrawn, or None if it is not.
    """

    def __init__(self) -> None:
        self.fault: DiskFault | None = None
        self._change_at_ms = NEVER  # When `fault` changes, if the reports stay as they are.
        self._return_delay_ms = MIN_RETURN_DELAY_MS
        self._returned_ms = -NEVER  # The end of the latest withdrawal.

    def update(
        self, now_ms: float, own: DiskStatus, peers: Sequence[DiskStatus], majority: int
    ) -> None:
        """Decide from the reports of this member and of the running peers that are staying."""
        if self.fault is None:
            fault = _find_fault(own, peers, majority)
            if self._has_lasted(now_ms, fault is not None, CONFIRMATION_MS):
                is_repeated = now_ms < self._returned_ms + FORGET_AFTER_MS
                doubled_ms = min(2 * self._return_delay_ms, MAX_RETURN_DELAY_MS)
                self._return_delay_ms = doubled_ms if is_repeated else MIN_RETURN_DELAY_MS
                self.fault = fault
        elif self._has_lasted(
            now_ms, _has_recovered(self.fault, own, peers), self._return_delay_ms
        ):
            self.fault, self._returned_ms = None, now_ms

    def _has_lasted(self, now_ms: float, condition: bool, duration_ms: float) -> bool:
        self._change_at_ms = min(self._change_at_ms, now_ms + duration_ms) if condition else NEVER
        if now_ms < self._change_at_ms:
            return False
        self._change_at_ms = NEVER
        return True


class EvictionPolicy:
    """The decision whether a nearly full disk makes this member evict values.

    Attributes:
        may_evict: The decision. The limit of `--store_bytes` applies regardless of it.
    """

    def __init__(self) -> None:
        self.may_evict = False
        self._replaceable_ms = -NEVER  # When the peers were last able to take over.

    def update(
        self, now_ms: float, own: DiskStatus, peers: Sequence[DiskStatus], *, is_replaceable: bool
    ) -> None:
        """Decide from the reports of this member and of the running peers that are staying.

        `is_replaceable` is whether the view allows a handover now, regardless of the peers' space.
        """
        if not _have_room(own, peers):
            self.may_evict = True
        elif is_replaceable:
            self.suspend(now_ms)
        elif now_ms >= self._replaceable_ms + (FULL_GRACE_MS if own.is_full else RESTART_GRACE_MS):
            self.may_evict = True

    def suspend(self, now_ms: float) -> None:
        """Clear `may_evict`, and restart the grace period."""
        self.may_evict, self._replaceable_ms = False, now_ms


def _find_fault(own: DiskStatus, peers: Sequence[DiskStatus], majority: int) -> DiskFault | None:
    if len(peers) < majority:
        return None
    faster_count = sum(0 < peer.sync_ms <= own.sync_ms / OUTLIER_FACTOR for peer in peers)
    if own.sync_ms >= STALLED_SYNC_MS and faster_count >= majority:
        return DiskFault.SLOW
    return DiskFault.FULL if own.is_full and _have_room(own, peers) else None


def _have_room(own: DiskStatus, peers: Sequence[DiskStatus]) -> bool:
    return all(peer.spare_mb >= own.used_mb / len(peers) + MARGIN_MB for peer in peers)


def _has_recovered(fault: DiskFault, own: DiskStatus, peers: Sequence[DiskStatus]) -> bool:
    if fault is DiskFault.FULL:
        # The keys that return must fit, or they would fill the disk again.
        share_mb = sum(peer.used_mb for peer in peers) / (len(peers) + 1)
        return not own.is_full and own.used_mb + own.spare_mb >= share_mb + MARGIN_MB
    slowest_peer_ms = max((peer.sync_ms for peer in peers), default=0)
    return 0 < own.sync_ms < max(SLOW_SYNC_MS, 2 * slowest_peer_ms)
