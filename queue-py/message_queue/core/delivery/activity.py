"""The counters from which a queue's backlog is explained (see `diagnosis.py`)."""

from __future__ import annotations

from msgspec import Struct

WINDOW_MS = 30_000
"""The minimum time between two samples of the counters."""


class Sample(Struct, frozen=True, gc=False):
    """The counters of an `Activity` at one time."""

    at_ms: int = 0
    arrived: int = 0
    acked: int = 0
    failed: int = 0


class Activity(Struct, gc=False):
    """The traffic of one queue during this epoch. Times are cluster time, or 0 for never."""

    arrived: int = 0
    """The number of messages that were stored. Those that the leader inherited do not count."""
    acked: int = 0
    failed: int = 0
    """The number of nacks and expired leases."""
    acked_ms: int = 0
    """When the last ack committed."""
    nacked_ms: int = 0
    """When the last nack arrived."""
    timed_acks: int = 0
    """The value of `acked` at `acked_ms`."""
    window_start: Sample = Sample()
    """The sample before the latest one. The traffic since then counts as recent."""
    latest: Sample = Sample()

    def update(self, now_ms: int) -> None:
        """Record the time of new acks, and take a sample if one is due.

        This runs for each commit of removals and each inspection, so an idle queue needs no timer.
        """
        if self.acked != self.timed_acks:
            self.timed_acks, self.acked_ms = self.acked, now_ms
        if now_ms - self.latest.at_ms >= WINDOW_MS:
            self.window_start = self.latest
            self.latest = Sample(now_ms, self.arrived, self.acked, self.failed)
