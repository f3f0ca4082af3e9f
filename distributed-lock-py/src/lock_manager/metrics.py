"""The node's metrics."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from lock_manager.vendor.nodekit.observability.metrics import (
    Latency,
    format_histograms,
    format_prometheus,
)


@dataclass(slots=True)
class Metrics:
    """The counters that the node increments, stored as plain integers so that updates are cheap.

    `NodeMonitor` reads the remaining metrics from the node's parts on each request.
    """

    requests: int = 0
    errors: int = 0
    commands: int = 0  # Commands applied on this node, including those proposed by other leaders.
    batches: int = 0  # Log entries with commands applied on this node.
    grants: int = 0
    waits: int = 0
    releases: int = 0
    timeouts: int = 0
    deadlocks: int = 0
    leases_expired: int = 0
    grants_reaped: int = 0  # Grants that were revoked because they were never sent to their client.
    elections_won: int = 0
    leaderships_lost: int = 0
    snapshots: int = 0
    # The time from proposing a batch to applying it, measured on the leader.
    commit_ms: Latency = field(default_factory=Latency)

    def counters(self) -> dict[str, Any]:
        """Return the counters, by name."""
        return {name: getattr(self, name) for name in _COUNTERS}

    def as_prometheus(self, values: Mapping[str, object]) -> bytes:
        """Return the JSON metrics in `values` and the histograms in the Prometheus text format."""
        labels = {"latency_ms": ("of", "quantile"), "stalled_seconds": ("lock",)}
        histograms = format_histograms("lock", {"commit": self.commit_ms})
        plain_metrics = format_prometheus(
            "lock", values, gauges=GAUGES, labels=labels, descriptions=_DESCRIPTIONS
        )
        return plain_metrics + histograms


GAUGES = (
    "is_leader",
    "term",
    "applied_index",
    "locks",
    "waiters",
    "peers_connected",
    "disk_slow",
    "disk_full",
    "repairing",
    "stalled_seconds",
    "latency_ms",
)
_DESCRIPTIONS = {
    "stalled_seconds": "how long clients have kept waiting behind the same holder, with gaps of up "
    "to two minutes. The leader exports the five longest stalls of 15 s or more. Requests with a "
    "value or a wait_ms of 24 hours are standbys and do not count, so give a candidate a value if "
    "it campaigns with a limited wait. Requests with wait=0 do not count either, nor do callers "
    "that wait for another caller of their own client",
}
_COUNTERS = tuple(name for name in Metrics.__dataclass_fields__ if name != "commit_ms")
