"""The node's metrics.

The hot path only increments plain integers. Prometheus output is built when it is scraped.
"""

from dataclasses import dataclass, field

from secure_store.vendor.nodekit.observability.metrics import (
    Latency,
    format_histograms,
    format_prometheus,
)

PREFIX = "secure_store"
_LABELS = {"latency_ms": ("of", "quantile")}


@dataclass(slots=True)
class Metrics:
    """The node's counters. The node fills in `gauges` just before each scrape."""

    requests: int = 0
    errors: int = 0
    unauthenticated: int = 0
    forbidden: int = 0
    throttled: int = 0
    gets: int = 0
    writes: int = 0
    writes_degraded: int = 0
    writes_rejected: int = 0
    writes_unknown: int = 0
    audit_refusals: int = 0
    damaged_reads: int = 0
    values_expired: int = 0
    audit_fsyncs: int = 0
    commits: int = 0
    links: int = 0
    gauges: dict[str, int] = field(default_factory=dict)
    request_ms: Latency = field(default_factory=Latency)

    def as_json(self) -> dict[str, object]:
        """Return all metrics as a dictionary."""
        names = [n for n in Metrics.__dataclass_fields__ if n not in ("gauges", "request_ms")]
        counters: dict[str, object] = {name: getattr(self, name) for name in names}
        latency = {"latency_ms": {"request": self.request_ms.percentiles()}}
        return {**counters, **self.gauges, **latency}

    def as_prometheus(self) -> bytes:
        """Return all metrics in the Prometheus text format."""
        gauges = (*self.gauges, "latency_ms")
        histograms = format_histograms(PREFIX, {"request": self.request_ms})
        return format_prometheus(PREFIX, self.as_json(), gauges=gauges, labels=_LABELS) + histograms
