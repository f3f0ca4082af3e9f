"""The node's metrics and their public names. The hot path only increments plain integers."""

from dataclasses import dataclass, field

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
    """Metrics of the API and storage layers. The core has its own `Counters`."""

    requests: int = 0
    errors: int = 0
    store_failures: int = 0
    store_evictions: int = 0
    disk_evictions: int = 0
    disk_eviction_ms: float = float("-inf")  # When this node last evicted for lack of disk space.
    hit_ms: Latency = field(default_factory=Latency)
    miss_ms: Latency = field(default_factory=Latency)
    write_ms: Latency = field(default_factory=Latency)

    def latencies(self) -> dict[str, dict[str, float]]:
        """Return the latency percentiles of hits, misses and writes."""
        return {name: latency.percentiles() for name, latency in self.by_kind().items()}

    def as_prometheus(self, values: dict[str, object]) -> bytes:
        """Format `values`, the body of `GET /metrics`, and the histograms as Prometheus text."""
        text = format_prometheus("mesi_cache", values, gauges=_GAUGES, labels=_LABELS)
        return text + format_histograms("mesi_cache", self.by_kind())

    def by_kind(self) -> dict[str, Latency]:
        """Return the latencies of hits, misses and writes by their metric label."""
        return {"hit": self.hit_ms, "miss": self.miss_ms, "write": self.write_ms}
