"""The node's metrics and their public names. The hot path only increments plain integers."""

from __future__ import annotations

from dataclasses import dataclass, field

from mesi_cache.core.counters import Counters
from mesi_cache.vendor.nodekit.observability.metrics import (
    Latency,
    format_histograms,
    format_prometheus,
)

_GAUGES = frozenset(
    {
        "hit_ratio",
        "lines",
        "bytes",
        "capacity",
        "peers_connected",
        "states",
        "latency_ms",
        "stored_bytes",
        "view",
        "near_clients",
        "near_copies",
        "backups_in_sync",
        "has_majority",
        "disk_slow",
        "disk_full",
        "disk_damaged",
        "disk_repairs",
    }
)
_LABELS = {"states": ("state",), "latency_ms": ("of", "quantile")}


@dataclass(slots=True)
class Metrics:
    """Metrics of the API and transport layers. The core has its own `Counters`."""

    requests: int = 0
    errors: int = 0
    # The fields whose names start with "peer" are copied from the peer connections.
    peer_frames_sent: int = 0
    peer_messages_sent: int = 0
    peer_messages_dropped: int = 0
    peers_connected: int = 0
    peer_replication_messages: int = 0  # The part of `peer_messages_sent` that serves backups.
    store_failures: int = 0
    store_evictions: int = 0
    hit_ms: Latency = field(default_factory=Latency)
    miss_ms: Latency = field(default_factory=Latency)
    write_ms: Latency = field(default_factory=Latency)

    def latencies(self) -> dict[str, dict[str, float]]:
        """Return the latency percentiles of hits, misses and writes."""
        return {name: latency.percentiles() for name, latency in self._by_kind().items()}

    def histograms(self) -> bytes:
        """Return the latency histograms in the Prometheus text format."""
        return format_histograms("mesi_cache", self._by_kind())

    def _by_kind(self) -> dict[str, Latency]:
        return {"hit": self.hit_ms, "miss": self.miss_ms, "write": self.write_ms}


def as_json(
    metrics: Metrics, counts: Counters, lines: int, capacity: int, states: dict[str, int]
) -> dict[str, object]:
    """Return the body of `GET /metrics`."""
    latency = metrics.latencies()
    return {
        "hits": counts.hits,
        "misses": counts.misses,
        "hit_ratio": round(counts.hits / max(1, counts.hits + counts.misses), 4),
        "reads": counts.reads,
        "writes": counts.writes,
        "invalidations_sent": counts.invalidations_sent,
        "invalidations_received": counts.invalidations_received,
        "writebacks": counts.writebacks,
        "evictions": counts.evictions,
        "upgrades": counts.upgrades,
        "coherence_messages": metrics.peer_messages_sent - metrics.peer_replication_messages,
        "replication_messages": metrics.peer_replication_messages,
        "lines": lines,
        "capacity": capacity,
        "states": states,
        "latency_ms": latency,
        "latency": latency,  # An alias of latency_ms.
        "use_once": counts.use_once,
        "refetches": counts.refetches,
        "lease_waits": counts.lease_waits,
        "near_hits": counts.near_hits,
        "near_invalidations": counts.near_invalidations,
        "near_lease_waits": counts.near_lease_waits,
        "near_slow_releases": counts.near_slow_releases,
        "protocol_ignored": counts.ignored,
        "peer_frames_sent": metrics.peer_frames_sent,
        "peer_messages_dropped": metrics.peer_messages_dropped,
        "peers_connected": metrics.peers_connected,
        "store_failures": metrics.store_failures,
        "store_evictions": metrics.store_evictions,
        "requests": metrics.requests,
        "errors": metrics.errors,
    }


def as_prometheus(values: dict[str, object]) -> bytes:
    """Format the result of `as_json` as Prometheus text."""
    return format_prometheus("mesi_cache", values, gauges=_GAUGES, labels=_LABELS)
