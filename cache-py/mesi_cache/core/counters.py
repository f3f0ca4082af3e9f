"""Event counters of the core. `metrics.py` maps them to their public metric names."""


class Counters:
    """Plain integers that the cache controller and the directory increment."""

    __slots__ = (
        "evictions",
        "hits",
        "ignored",
        "invalidations_received",
        "invalidations_sent",
        "lease_waits",
        "misses",
        "near_hits",
        "near_invalidations",
        "near_lease_waits",
        "near_slow_releases",
        "reads",
        "refetches",
        "upgrades",
        "use_once",
        "writebacks",
        "writes",
    )

    def __init__(self) -> None:
        self.reads = 0
        self.writes = 0
        self.hits = 0
        self.misses = 0
        self.evictions = 0
        self.upgrades = 0  # Writes to a line in state S.
        self.writebacks = 0  # Modified lines that were evicted or downgraded.
        self.invalidations_sent = 0
        self.invalidations_received = 0
        self.use_once = 0  # Values that arrived too late to cache, and were only served to readers.
        self.refetches = 0  # Pending writes that were resubmitted because the line was lost.
        # Times that this node's directory waited for an unresponsive node's lease to expire.
        self.lease_waits = 0
        self.near_hits = 0  # Hits on this home's keys that clients have reported.
        self.near_invalidations = 0
        self.near_lease_waits = 0  # Like `lease_waits`, for the leases of clients.
        self.near_slow_releases = 0  # Revocations that were charged to the client's delay budget.
        self.ignored = 0  # Events that have no entry in the transition tables.
