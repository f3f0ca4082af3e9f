"""The counters from which a queue's backlog is explained (see `diagnosis.py`)."""

from heapq import nlargest

from msgspec import Struct

from message_queue.core.operations import Ticket

WINDOW_MS = 30_000
"""The minimum time between two samples of the counters."""
PROGRESS_RETENTION_MS = 600_000
"""How long a consumer's last ack or nack is remembered."""
MAX_PROGRESS_ENTRIES = 10_000
"""The number of entries in `Activity.progress` that survive a sample. A consumer has two."""

type ConsumerKey = tuple[str, int | None]
"""The `name` and the `consumer` of a `Ticket`.

None stands for all consumers with that name, or for all consumers if the name is empty.
"""


def consumer_key(ticket: Ticket | None) -> ConsumerKey:
    """Return the key of a lease's consumer. HTTP clients with the same name share a key."""
    return (ticket.name, ticket.consumer) if ticket is not None else ("", 0)


class Progress(Struct, frozen=True, gc=False):
    """The last message that a consumer has acked or nacked."""

    leased_ms: int
    settled_ms: int


class Sample(Struct, frozen=True, gc=False):
    """The counters of an `Activity` at one time."""

    at_ms: int = 0
    arrived: int = 0
    acked: int = 0
    failed: int = 0
    expired: int = 0
    progress: dict[ConsumerKey, Progress] = {}


_NO_SAMPLE = Sample()


class Activity(Struct, gc=False):
    """The traffic of one queue during this epoch. Times are cluster time, or 0 for never."""

    arrived: int = 0
    """The number of messages that were stored. Those that the leader inherited do not count."""
    acked: int = 0
    failed: int = 0
    """The number of nacks and expired leases."""
    expired: int = 0
    """The number of expired leases."""
    acked_ms: int = 0
    """When the last ack committed."""
    nacked_ms: int = 0
    """When the last nack arrived."""
    timed_acks: int = 0
    """The value of `acked` at `acked_ms`."""
    untimed: dict[ConsumerKey, int] = {}
    """The `leased_ms` of each consumer's last ack or nack, until `update` records its time."""
    progress: dict[ConsumerKey, Progress] = {}
    longest_job_ms: int = 0
    """The longest time from the `job_start_ms` of a message to its ack or nack."""
    window_start: Sample = _NO_SAMPLE
    """The sample before the latest one, or that of a restart. The traffic since then is recent."""
    latest: Sample = _NO_SAMPLE

    def record_settled(self, ticket: Ticket | None, leased_ms: int) -> None:
        """Record an ack or a nack of a message. `leased_ms` is 0 if it has never been leased."""
        if leased_ms:
            self.untimed[consumer_key(ticket)] = leased_ms

    def job_start_ms(self, key: ConsumerKey, leased_ms: int) -> int:
        """Estimate when a consumer began to work on its oldest message.

        A consumer reports nothing when it takes a message from its prefetch buffer, but it takes
        them in order. While it also settles them in order, a job begins when the previous one ends.

        If it had settled a later message by the start of the window, the job has run at least since
        then. The message is assumed to have spent as long in the buffer as the later one was held.

        After a reconnect, the messages of the new subscription wait behind those of the old one. A
        consumer that has settled nothing is therefore compared with the others of its name. A lease
        that was resumed after a failover can lack a name, and is compared with all consumers.
        """
        if last := self.progress.get(key):
            earlier = self.window_start.progress.get(key)
            if not earlier or earlier.leased_ms <= leased_ms:
                return max(leased_ms, last.settled_ms)
            last = earlier
        elif not (last := self.progress.get((key[0], None))):
            return leased_ms
        return max(leased_ms, last.settled_ms - max(0, last.leased_ms - leased_ms))

    def update(self, now_ms: int) -> None:
        """Record the time of new acks, and take a sample if one is due.

        This runs for each commit of removals, nack and inspection, so an idle queue needs no timer.
        """
        if self.acked != self.timed_acks:
            self.timed_acks, self.acked_ms = self.acked, now_ms
        while self.untimed:
            key, leased_ms = self.untimed.popitem()
            job_ms = now_ms - self.job_start_ms(key, leased_ms)
            self.longest_job_ms = max(self.longest_job_ms, job_ms)
            last = Progress(leased_ms, now_ms)
            self.progress[key] = self.progress[key[0], None] = self.progress["", None] = last
        if now_ms - self.latest.at_ms >= WINDOW_MS:
            self.window_start, self.latest = self.latest, self._sample(now_ms)

    def is_window_old(self, now_ms: int) -> bool:
        """Return whether the window began at least `WINDOW_MS` ago, or with the epoch."""
        return self.window_start is _NO_SAMPLE or now_ms - self.window_start.at_ms >= WINDOW_MS

    def restart_window(self, now_ms: int) -> None:
        """Start a new window, because the earlier traffic does not explain a new backlog."""
        self.window_start = self.latest = self._sample(now_ms)

    def _sample(self, now_ms: int) -> Sample:
        """Forget old progress, and return the current counters."""
        newest = nlargest(
            MAX_PROGRESS_ENTRIES, self.progress.items(), key=lambda item: item[1].settled_ms
        )
        cutoff_ms = now_ms - PROGRESS_RETENTION_MS
        self.progress = {key: last for key, last in newest if last.settled_ms > cutoff_ms}
        return Sample(
            now_ms, self.arrived, self.acked, self.failed, self.expired, self.progress.copy()
        )
