"""Event counters of the core. `metrics.py` maps them to their public metric names."""

from dataclasses import dataclass


@dataclass(slots=True, eq=False)
class Counters:
    """Plain integers that the cache controller and the directory increment."""

    reads: int = 0
    writes: int = 0
    hits: int = 0
    misses: int = 0
    evictions: int = 0
    upgrades: int = 0  # Writes to a line in state S.
    writebacks: int = 0  # Modified lines that were evicted or downgraded.
    invalidations_sent: int = 0
    invalidations_received: int = 0
    use_once: int = 0  # Values that arrived too late to cache, and were only served to readers.
    refetches: int = 0  # Pending writes that were resubmitted because the line was lost.
    # Times that this node's directory waited for an unresponsive node's lease to expire.
    lease_waits: int = 0
    near_hits: int = 0  # Hits on this home's keys that clients have reported.
    near_invalidations: int = 0
    near_lease_waits: int = 0  # Like `lease_waits`, for the leases of clients.
    near_slow_releases: int = 0  # Revocations that were charged to the client's delay budget.
    ignored: int = 0  # Events that have no entry in the transition tables.
