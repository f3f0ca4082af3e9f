"""Eviction of stored values, which keeps a node's main memory within `--store_bytes`.

The limit is lower while the disk is nearly full, unless the peers can take over this node's keys
(see `StoreUsage.disk_limit_bytes` and `core/replication/disk_health.py`).

An eviction is an ordinary delete. It therefore invalidates the key's cached copies, reaches the
key's backup, and keeps the key's version, so that no reader can see the value again afterward.

Only a key's home knows when the key was last read, so a node prefers to evict its own keys. That
also frees space on the nodes that hold their backups.

When a member stops, the others copy its keys. They may exceed the limit by that member's share for
a while, so that a restart does not evict values for which there is space again afterward.

Delaying the new backups instead would leave keys with a single copy. Hits and loads do not reach a
key's backup, so after a failover, eviction follows the order of the writes.

cache-py/docs/reference.md gives the thresholds, and the disk space that a node needs.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence

from mesi_cache.clock import now_ms
from mesi_cache.core.cache.slots import next_use
from mesi_cache.core.machine import Machine
from mesi_cache.core.records import Cas, Delete, Operation
from mesi_cache.core.replication.disk_health import RESTART_GRACE_MS
from mesi_cache.core.step import Response, Unavailable, WriteResult
from mesi_cache.metrics import Metrics
from mesi_cache.node.failover import Failover
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.storage.records.usage import StoreUsage

log = logging.getLogger(__name__)

MAX_CANDIDATES = 1_000  # Keys that one round examines.
HEADROOM = 0.02  # The share of the limit to free in addition, so that rounds are not tiny.
# The share of the excess that one round frees. Other homes evict at the same time, which deletes
# backups on this node. If each freed its whole excess, a burst of writes could empty the cluster.
ROUND_SHARE = 0.25
RETRY_S = 0.25  # The pause after a round that could not delete anything.
REPORT_INTERVAL_S = 10.0
# No key has this version. The home removes an expired value before it evaluates any operation, so
# this has that effect alone. A delete could remove a value that a client has just written.
_REMOVE_IF_EXPIRED = Cas(-1, b"null")

type ApplyToAll = Callable[[Sequence[str], Operation], Awaitable[Sequence[Response]]]


class Evictor:
    """The background task that deletes expired values, and then the least recently used ones."""

    def __init__(
        self,
        machine: Machine,
        memory: MainMemory,
        failover: Failover,
        metrics: Metrics,
        apply_to_all: ApplyToAll,
    ) -> None:
        self._machine = machine
        self._memory = memory
        self._failover = failover
        self._metrics = metrics
        self._apply_to_all = apply_to_all
        self._round_start = 0  # The value of `next_use()` in the previous round.
        self._unreported = Counter[str]()  # Evictions since the last report, by "disk" or "limit".

    async def report(self) -> None:
        """Log the number of evicted values periodically, and once more when canceled."""
        while True:
            try:
                await asyncio.sleep(REPORT_INTERVAL_S)
            finally:
                if count := self._unreported.pop("disk", 0):
                    log.warning(
                        "evicted %d values from the cluster for lack of disk space in %s: free "
                        "some space, or lower --store_bytes",
                        count,
                        self._memory.directory,
                        extra={"event": "disk_eviction"},
                    )
                if count := self._unreported.pop("limit", 0):
                    log.info("evicted %d values from the cluster to meet --store_bytes", count)

    async def run(self, usage: StoreUsage) -> None:
        """Evict values whenever `usage` exceeds its limit, until canceled."""
        placement = self._machine.placement
        while True:
            await self._memory.unsaved.wait_until_over_limit()
            is_current = not self._machine.replication.has_obsolete_keys
            has_progress = is_current and await self._remove_expired(usage)
            if not has_progress and self._excess_bytes(usage) > 0:
                # Under another placement, this node may be the home of keys that it has deferred.
                if placement is not self._machine.placement or not usage.is_sorted:
                    placement = self._machine.placement
                    await usage.sort()
                has_progress = await self._evict(usage)
            await asyncio.sleep(0 if has_progress else RETRY_S)

    def _excess_bytes(self, usage: StoreUsage) -> float:
        """Return how much must be evicted now. The result is not positive if there is space."""
        if self._machine.replication.has_obsolete_keys:
            return 0
        return usage.excess_over(*self._limits(usage))

    def _limits(self, usage: StoreUsage) -> tuple[float, float]:
        """Return `--store_bytes` and the disk limit. Both are raised while a member restarts."""
        since_ms, count = self._failover.degraded_since_ms, len(self._machine.placement.members)
        is_in_grace = since_ms is not None and now_ms() < since_ms + RESTART_GRACE_MS
        if is_in_grace and self._machine.replication.view.has_backups:
            # A node that is evicting anyway needs its whole margin, or it would reject writes.
            is_evicting = now_ms() < self._metrics.disk_eviction_ms + RESTART_GRACE_MS
            disk_bytes = usage.disk_limit_bytes if is_evicting else usage.restart_disk_limit_bytes
            return usage.limit_bytes * count / (count - 1), disk_bytes
        return usage.limit_bytes, usage.disk_limit_bytes

    async def _remove_expired(self, usage: StoreUsage) -> bool:
        """Remove some expired values. Return False if there are none or their homes are down."""
        keys = usage.pop_expired(self._memory.clock.now_ms(), MAX_CANDIDATES)
        responses = await self._apply_to_all(keys, _REMOVE_IF_EXPIRED)
        failed_keys = [
            key
            for key, response in zip(keys, responses, strict=True)
            if isinstance(response, Unavailable)
        ]
        for key in failed_keys:
            usage.watch_expiry(key)
        return len(failed_keys) < len(keys)

    async def _evict(self, usage: StoreUsage) -> bool:
        """Delete some of the least recently used values. Return whether any were deleted."""
        excess_bytes = self._excess_bytes(usage)
        limit_bytes, _ = self._limits(usage)
        cause = "limit" if usage.total_bytes > limit_bytes else "disk"
        victims = self._choose_victims(usage, excess_bytes) if excess_bytes > 0 else []
        deleted = sum(
            isinstance(response, WriteResult) and response.outcome.status == "done"
            for response in await self._apply_to_all(victims, Delete())
        )
        self._metrics.store_evictions += deleted
        self._unreported[cause] += deleted
        if deleted and cause == "disk":
            self._metrics.disk_evictions += deleted
            self._metrics.disk_eviction_ms = now_ms()
        for key in victims:
            usage.defer(key)  # A key whose home is down must not block the others.
        return deleted > 0

    def _choose_victims(self, usage: StoreUsage, excess_bytes: float) -> list[str]:
        """Return the keys that the next round deletes."""
        machine = self._machine
        limit_bytes = usage.total_bytes - usage.excess_bytes
        needed_bytes = excess_bytes * ROUND_SHARE + HEADROOM * limit_bytes
        candidates = dict(usage.least_recently_used(MAX_CANDIDATES))
        if oversized := [key for key, size in candidates.items() if size > usage.limit_bytes]:
            return oversized
        own_keys: list[str] = []
        backups: list[str] = []
        for key in candidates:
            is_own = machine.placement.home(key) == machine.settings.me
            (own_keys if is_own else backups).append(key)
        has_more_keys = len(candidates) == MAX_CANDIDATES
        if not has_more_keys:  # Spare the newest values, which no node has had time to cache.
            del own_keys[len(own_keys) // 2 + 1 :]

        # Hits on a cached copy do not reach the store, so `usage` lacks them.
        last_uses = {key: self._last_local_use(key) for key in own_keys}
        self._round_start = next_use()
        cached_keys = machine.directory.entries
        own_keys.sort(key=lambda key: (last_uses[key], key in cached_keys))
        victims: list[str] = []
        for key in own_keys or backups:
            victims.append(key)
            needed_bytes -= candidates[key]
            if needed_bytes <= 0:
                break

        in_use = [
            key for key in own_keys if last_uses[key] or (has_more_keys and key in cached_keys)
        ]
        for key in (*backups, *in_use):
            usage.defer(key)  # Let the next round examine other keys.
            if last_uses.get(key):
                self._memory.unsaved.record_use(key)
        return victims

    def _last_local_use(self, key: str) -> int:
        """Return when this node's copy of `key` was used, or 0 if not since the previous round."""
        line = self._machine.cache.lines.get(key)
        return line.last_used if line is not None and line.last_used > self._round_start else 0
