"""Reporting of the replication core's events in the log, on `/events` and in the metrics."""

import logging

from message_queue.core.replication import CoreEvent
from message_queue.metrics import Metrics
from message_queue.vendor.nodekit.http.events import EventHub

log = logging.getLogger(__name__)

_WARNING_KINDS = frozenset(
    {
        "damaged",
        "disk_lost",
        "implausible",
        "origin_conflict",
        "outlived",
        "puts_lost",
        "rolled_back",
        "void_dropped",
    }
)
"""Events that are logged as a warning, once per partition.

Repeats appear only in the debug log, on `/events` and in the metrics.
"""
MAX_LOGGED_DETAIL_CHARS = 500


class EventReporter:
    """The node's reporter of events from the replication core."""

    def __init__(self, metrics: Metrics, events: EventHub) -> None:
        self._metrics = metrics
        self._events = events
        self._reported: set[tuple[str, int]] = set()
        """Each (event name, partition) that has already been logged."""

    def report(self, event: CoreEvent) -> None:
        """Log an event, count it, and publish it on `/events`."""
        key, detail = (event.name, event.partition), event.detail[:MAX_LOGGED_DETAIL_CHARS]
        if event.name == "disk_lost":  # The loss affects all partitions, so one warning is enough.
            key, detail = (event.name, 0), "(this node has lost its data, and copies it from peers)"
        level = (
            logging.WARNING
            if event.name in _WARNING_KINDS and key not in self._reported
            else logging.DEBUG
        )
        self._reported.add(key)
        log.log(
            level,
            "partition %d epoch %d: %s %s",
            event.partition,
            event.epoch,
            event.name,
            detail,
        )
        self._metrics.core_events[event.name] = self._metrics.core_events.get(event.name, 0) + 1
        self._events.publish(
            event.name, partition=event.partition, epoch=event.epoch, detail=event.detail
        )
