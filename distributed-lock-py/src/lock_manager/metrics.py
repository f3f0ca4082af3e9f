"""The node's metrics."""

from __future__ import annotations

from dataclasses import dataclass, field

from lock_manager.vendor.nodekit.observability.metrics import (
    Latency,
    format_histograms,
    format_prometheus,
)


@dataclass(slots=True)
class Metrics:
    """Counters and gauges, stored as plain integers so that updates are cheap."""

    # Counters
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
    grants_reaped: int = 0  # Grants that were revoked because they never reached their client.
    elections_won: int = 0
    leaderships_lost: int = 0
    snapshots: int = 0
    peer_frames_sent: int = 0
    peer_messages_sent: int = 0
    peer_messages_dropped: int = 0
    disk_scans: int = 0
    disk_damage_found: int = 0
    # Gauges
    is_leader: int = 0
    term: int = 0
    applied_index: int = 0
    locks: int = 0
    waiters: int = 0
    peers_connected: int = 0
    disk_slow: int = 0
    disk_full: int = 0
    repairing: int = 0
    stalled_seconds: dict[str, int] = field(default_factory=dict)  # By lock name.
    # The time from proposing a batch to applying it, measured on the leader.
    commit_ms: Latency = field(default_factory=Latency)

    def as_json(self) -> dict[str, object]:
        """Return the metrics as a JSON object."""
        values = {name: getattr(self, name) for name in PLAIN_METRICS}
        return {**values, "latency_ms": {"commit": self.commit_ms.percentiles()}}

    def as_prometheus(self) -> bytes:
        """Return the metrics in the Prometheus text format."""
        labels = {"latency_ms": ("of", "quantile"), "stalled_seconds": ("lock",)}
        histograms = format_histograms("lock", {"commit": self.commit_ms})
        plain_metrics = format_prometheus(
            "lock", self.as_json(), gauges=GAUGES, labels=labels, descriptions=_DESCRIPTIONS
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
    "it campaigns with a limited wait. Unlimited waits of clients up to 0.6.0 look like standbys. "
    "Requests with wait=0 do not count either, nor do callers that wait for another caller of "
    "their own client",
}
PLAIN_METRICS = tuple(name for name in Metrics.__dataclass_fields__ if name != "commit_ms")
