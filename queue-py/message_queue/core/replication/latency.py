"""The measured speed of the disk and the network, by which elections and handovers are extended.

No lease depends on these measurements, so a wrong one can only cost time.

Leases keep their fixed length, which limits the round-trip time to about 300 ms.
"""

from typing import Final

MAX_WRITE_MS: Final = 10_000
"""The limit on a measurement, which would otherwise include the whole time that a disk has hung."""


class Latency:
    """The durations of the latest write and of the latest round trips.

    Only finished operations count. A hung disk or a silent peer therefore extends no timeout.
    """

    def __init__(self, max_round_trip_ms: int) -> None:
        self.write_ms = 0
        """The time from persisting the latest timed batch until it was durable."""
        self._timed_batch: tuple[int, int] | None = None
        """The number and the start time of the batch that is being timed, if any."""
        self._max_round_trip_ms = max_round_trip_ms
        self._round_trips_ms: dict[int, int] = {}

    def on_batch_started(self, batch: int, now_ms: int) -> None:
        """Start to time a batch, unless an earlier one is being timed."""
        if self._timed_batch is None:
            self._timed_batch = batch, now_ms

    def on_durable(self, batch: int, now_ms: int) -> None:
        """Record that all batches up to `batch` are durable."""
        if self._timed_batch is not None and self._timed_batch[0] <= batch:
            self.write_ms = min(now_ms - self._timed_batch[1], MAX_WRITE_MS)
            self._timed_batch = None

    def on_round_trip(self, peer: int, duration_ms: int) -> None:
        """Record how long a peer took to reply to a heartbeat."""
        self._round_trips_ms[peer] = min(duration_ms, self._max_round_trip_ms)

    def forget_peer(self, peer: int) -> None:
        """Discard the measurement of a peer that has disconnected."""
        self._round_trips_ms.pop(peer, None)

    @property
    def round_trip_ms(self) -> int:
        """The round-trip time to the most distant peer."""
        return max(self._round_trips_ms.values(), default=0)

    @property
    def durable_reply_ms(self) -> int:
        """The time for a reply that a peer must store first, possibly after an earlier write."""
        return self.round_trip_ms + 2 * self.write_ms
