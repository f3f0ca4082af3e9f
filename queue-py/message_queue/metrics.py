"""The node's metrics and their names.

The hot path only increments plain integers. The Prometheus output is built on each scrape.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from message_queue.vendor.nodekit.observability.metrics import (
    Latency,
    format_histograms,
    format_prometheus,
)

PREFIX = "queue"


@dataclass(slots=True)
class Metrics:
    """The counters and latencies of one node."""

    requests: int = 0
    errors: int = 0
    produced: int = 0
    published: int = 0
    copies_dropped: int = 0
    expired: int = 0
    purged: int = 0
    delivered: int = 0
    redelivered: int = 0
    acked: int = 0
    dead_lettered: int = 0
    forwarded: int = 0
    damaged_records: int = 0
    damaged_segments: int = 0
    disk_impaired: int = 0
    partitions_repairing: int = 0
    memory_used_bytes: int = 0
    memory_limit_bytes: int = 0
    peer_frames_sent: int = 0
    peer_messages_sent: int = 0
    peer_messages_dropped: int = 0
    peers_connected: int = 0
    changes: int = 0
    """Increases whenever a queue that this node leads may have changed. The dashboard polls it."""
    core_events: dict[str, int] = field(default_factory=dict)
    """The number of events of each kind from the replication core, such as elections."""
    stored_ms: Latency = field(default_factory=Latency)
    """The time from the arrival of a write at the leader to its commit."""

    def as_json(self) -> dict[str, object]:
        """Return the metrics as a JSON-serializable dictionary."""
        return {
            "requests": self.requests,
            "errors": self.errors,
            "messages_produced": self.produced,
            "messages_published": self.published,
            "copies_dropped": self.copies_dropped,
            "messages_delivered": self.delivered,
            "messages_redelivered": self.redelivered,
            "messages_acked": self.acked,
            "messages_dead_lettered": self.dead_lettered,
            "messages_expired": self.expired,
            "messages_purged": self.purged,
            "operations_forwarded": self.forwarded,
            "damaged_records": self.damaged_records,
            "damaged_segments": self.damaged_segments,
            "disk_impaired": self.disk_impaired,
            "partitions_repairing": self.partitions_repairing,
            "memory_used_bytes": self.memory_used_bytes,
            "memory_limit_bytes": self.memory_limit_bytes,
            "peer_frames_sent": self.peer_frames_sent,
            "peer_messages_sent": self.peer_messages_sent,
            "peer_messages_dropped": self.peer_messages_dropped,
            "peers_connected": self.peers_connected,
            "replication": dict(sorted(self.core_events.items())),
            "latency_ms": {"stored": self.stored_ms.percentiles()},
        }

    def as_prometheus(
        self,
        queues: Sequence[Mapping[str, Any]] = (),
        queues_led: int = 0,
        pending: Mapping[str, Mapping[str, int]] | None = None,
    ) -> bytes:
        """Return the metrics in the Prometheus text format.

        Args:
            queues: Statistics of the queues that get their own series.
            queues_led: Total number of queues that this node leads.
            pending: The number of messages that wait in a topic, by topic and subscribed queue.
        """
        values = self.as_json() | {
            "queues_led": queues_led,
            "pending": pending or {},
            "depth": {
                stats["queue"]: {state: stats[state] for state in _STATES} for stats in queues
            },
        }
        for name, (key, divisor) in _PER_QUEUE.items():
            values[name] = {stats["queue"]: stats[key] / divisor for stats in queues}
        histograms = format_histograms(PREFIX, {"stored": self.stored_ms})
        plain_metrics = format_prometheus(
            PREFIX, values, gauges=_GAUGES, labels=_LABELS, descriptions=_DESCRIPTIONS
        )
        return plain_metrics + histograms


_STATES = ("ready", "in_flight", "delayed")
_PER_QUEUE = {
    "arrivals": ("arrived", 1),
    "acks": ("acked", 1),
    "failures": ("failed", 1),
    "expired_leases": ("expired", 1),
    "consumers": ("consumers", 1),
    "oldest_age_seconds": ("due_age_ms", 1000),
    "stalled_seconds": ("stalled_ms", 1000),
    "overdue_job_seconds": ("overdue_job_ms", 1000),
}
"""For each metric, the key in a queue's statistics and the divisor that converts its unit."""
_GAUGES = frozenset(
    {
        "disk_impaired",
        "partitions_repairing",
        "memory_used_bytes",
        "memory_limit_bytes",
        "peers_connected",
        "latency_ms",
        "queues_led",
        "depth",
        "consumers",
        "oldest_age_seconds",
        "stalled_seconds",
        "overdue_job_seconds",
        "pending",
    }
)
_DESCRIPTIONS = {
    "depth": "the queue's messages in each state",
    "arrivals": "messages stored in the queue",
    "acks": "acks of the queue's messages",
    "failures": "nacks and expired leases of the queue's messages",
    "expired_leases": "expired leases of the queue's messages",
    "consumers": "consumers that wait for a message of the queue or hold one",
    "oldest_age_seconds": "how long the queue's oldest message has been due. A producer's delay "
    "does not count",
    "stalled_seconds": "how long the queue has had ready messages but no ack. A failover resets "
    "it. Delayed messages and dead letters without a consumer do not count",
    "overdue_job_seconds": "how long the queue's oldest job has run if it is overdue, and "
    "otherwise 0. The retries of a grouped message count as one job. Time in a prefetch buffer "
    "does not count. A failover can reset it",
    "copies_dropped": "messages of a topic that never reached a subscribed queue. After a purge or "
    "an unsubscribe, this can include pending messages that the filter would have skipped",
}
_LABELS = {
    "replication": ("event",),
    "latency_ms": ("of", "quantile"),
    "depth": ("queue", "state"),
    **dict.fromkeys(_PER_QUEUE, ("queue",)),
    "pending": ("topic", "queue"),
}
