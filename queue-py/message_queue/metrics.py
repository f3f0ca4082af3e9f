"""The node's metrics and their names.

The hot path only increments plain integers. The Prometheus output is built on each scrape.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Self

from msgspec import Struct, field
from msgspec.structs import fields

from message_queue.vendor.nodekit.observability.metrics import (
    Latency,
    format_histograms,
    format_prometheus,
)

PREFIX = "queue"


class Counters(Struct):
    """The metrics that are one number each. `/openapi.json` shows these descriptions.

    Attributes:
        requests: HTTP requests and stream items. Example: 2900
        errors: Responses with a status of 400 or above. Example: 3
        produced: Messages stored in queues. Example: 950
        published: Messages published to topics. Example: 40
        copies_dropped: Copies of published messages that never reached their queue, because they
            expired, or because of a purge, an unsubscribe or a deletion. Example: 0
        delivered: Deliveries. Example: 940
        redelivered: Deliveries of messages that had been delivered before. Example: 4
        acked: Acknowledged messages. Example: 936
        dead_lettered: Messages moved to a dead-letter queue. Example: 1
        expired: Messages that a TTL or a retention period removed. Example: 0
        purged: Messages that a purge or the deletion of their queue removed. Example: 0
        forwarded: Operations forwarded to another node. Example: 600
        damaged_records: Records that could not be read from disk. Example: 0
        damaged_segments: Files of the log that were found damaged or missing. Example: 0
        disk_impaired: 1 while this node's disk is full, failing or stalled. Example: 0
        partitions_repairing: Partitions that this node has yet to copy from its peers. Example: 0
        memory_used_bytes: The estimated memory that messages use. Example: 28500
        memory_limit_bytes: The usage above which the largest queues reject new messages. Example:
            402653184
        peer_frames_sent: Frames sent to peers. Example: 5200
        peer_messages_sent: Messages sent to peers. Example: 6100
        peer_messages_dropped: Messages for peers that were dropped. Example: 0
        peers_connected: The current number of connected peers. Example: 2
    """

    requests: int
    errors: int
    produced: int = field(name="messages_produced")
    published: int = field(name="messages_published")
    copies_dropped: int
    delivered: int = field(name="messages_delivered")
    redelivered: int = field(name="messages_redelivered")
    acked: int = field(name="messages_acked")
    dead_lettered: int = field(name="messages_dead_lettered")
    expired: int = field(name="messages_expired")
    purged: int = field(name="messages_purged")
    forwarded: int = field(name="operations_forwarded")
    damaged_records: int
    damaged_segments: int
    disk_impaired: int
    partitions_repairing: int
    memory_used_bytes: int
    memory_limit_bytes: int
    peer_frames_sent: int
    peer_messages_sent: int
    peer_messages_dropped: int
    peers_connected: int


_COUNTERS = fields(Counters)


class Metrics(Counters):
    """The counters and latencies of one node."""

    changes: int = 0
    """Increases whenever a queue that this node leads may have changed. The dashboard polls it."""
    core_events: dict[str, int] = {}
    """The number of events of each kind from the replication core, such as elections."""
    stored_ms: Latency = field(default_factory=Latency)
    """The time from the arrival of a write at the leader to its commit."""

    @classmethod
    def zero(cls) -> Self:
        """Return the metrics at a start. With defaults, the schema would not require them."""
        zeros: dict[str, Any] = {item.name: 0 for item in _COUNTERS}
        return cls(**zeros)

    def as_json(self) -> dict[str, object]:
        """Return the metrics as a JSON-serializable dictionary."""
        return {
            **{item.encode_name: getattr(self, item.name) for item in _COUNTERS},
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
