"""The explanation of a queue's backlog: its consumers, its age and the evident cause.

Everything is derived on request from the leases, the long polls and the queue's `Activity`. The
leader has no register of consumers, because HTTP and SQS clients never disconnect from a queue, and
a stream can end at another node.

A consumer is blamed only for a job that is overdue, and time in its prefetch buffer is not part of
a job. A job is overdue after the longest of these times: 15 seconds, the queue's `visibility_ms`,
twice the longest job that this leader has seen, and the time that its consumer has requested.

A *heartbeat* is an extension that renews a lease without requesting a longer one. It does not prove
that the job advances, because a background thread also sends it for a hung job. The Python client
always does that, so its heartbeats are ignored. Other consumers normally send their own, and are
trusted for five minutes, after which the alert for a stuck job is due.

By default, a grouped message is retried until it succeeds, so no dead letter reports its failures.
Its retries therefore count as one job, which is overdue after 15 seconds or five attempts.

A cause never names a group. A group's ID is application data, and a token that may not peek at
messages can read the cause.
"""

import re
from collections.abc import Iterator
from itertools import islice
from operator import attrgetter

from message_queue.core.delivery.activity import consumer_key
from message_queue.core.delivery.in_flight import Leased
from message_queue.core.delivery.message import (
    BEHIND,
    DEFAULT_MAX_DELIVERIES,
    DELAYED,
    LEASED,
    READY,
    SETTLING,
    MessageEntry,
)
from message_queue.core.delivery.queue_state import Group, QueueState
from message_queue.core.delivery.queue_table import QueueTable

MAX_INSPECTED = 5000
"""The number of a queue's deliveries, or of its groups, that one request looks through."""
MAX_GROUPS = 200
"""The number of groups with several messages that are checked for a blockage, oldest first."""
BRIEF_MS = 1000
"""A gap between a consumer's requests, or a retry of a message, that is too short to report."""
GRACE_MS = 15_000
"""How long messages may wait without a cause, as they do for bursts, slow jobs and short polls."""
HEARTBEAT_GRACE_MS = 300_000
"""How long a consumer other than the Python client may keep a job alive with heartbeats."""
GROWING_BACKLOG = "There are more arrivals than acks"
"""The start of the only cause that busy, healthy workers can have."""
STUCK_WORK = re.compile(" has (held|failed) |^Leases expire")
"""Matches the causes that need an operator, even if the queue's other work advances."""


def holder_of(item: Leased) -> str | None:
    """Return the name of a lease's consumer, if it has one."""
    return (item.ticket.name or None) if item.ticket is not None else None


def _format_duration(duration_ms: int) -> str:
    seconds = max(0, duration_ms) // 1000
    if seconds < 120:
        return f"{seconds} s"
    return f"{seconds // 60} min" if seconds < 7200 else f"{seconds // 3600} h"


class Diagnosis:
    """The state of a queue's work at `now_ms`, as seen by a leader since `since_ms`.

    Attributes:
        consumers: The number of consumers that wait for a message, hold one or have just settled
            one. This is a lower bound, because busy HTTP clients with one name count only once.
        due_age_ms: How long the oldest message has been due, or 0 if none is.
        stalled_ms: How long the queue has had due messages but no ack, or 0 if none is ready.
        overdue_job_ms: How long the oldest overdue job has run or has been retried, or 0.
    """

    def __init__(self, table: QueueTable, queue: QueueState, since_ms: int, now_ms: int) -> None:
        self._queue, self._since_ms, self._now_ms = queue, since_ms, now_ms
        activity = queue.activity
        activity.update(now_ms)
        self._quiet_ms = now_ms - max(activity.acked_ms, activity.nacked_ms, since_ms)
        """How long this leader has seen no consumer settle a message."""
        self._overdue_ms = max(GRACE_MS, queue.settings.visibility_ms, 2 * activity.longest_job_ms)
        self._leases: list[Leased] = []
        self._overdue_job: Leased | None = None
        """The lease of the oldest running job, if it is overdue."""
        self._failing: MessageEntry | None = None
        """The grouped message whose retries have been overdue longest, if any."""
        self.overdue_job_ms = self.due_age_ms = self.stalled_ms = 0
        has_just_settled = self._quiet_ms < BRIEF_MS and self._quiet_ms < now_ms - since_ms
        self.consumers = len(queue.waiters) or int(has_just_settled)
        # A listing diagnoses every queue, so each step runs only if it has messages to inspect.
        if not queue.held:
            return
        deliveries = list(islice(table.deliveries(queue), MAX_INSPECTED))
        if queue.counts[LEASED]:
            self._leases = [item for item in deliveries if item.state is LEASED]
            self._leases.sort(key=attrgetter("leased_ms"), reverse=True)
            oldest_leases = {consumer_key(lease.ticket): lease for lease in self._leases}
            if jobs := list(filter(self._is_overdue, oldest_leases.values())):
                self._overdue_job = max(jobs, key=self._job_age_ms)
                self.overdue_job_ms = self._job_age_ms(self._overdue_job)
            identities = {*oldest_leases, *[consumer_key(w.ticket) for w in queue.waiters.values()]}
            self.consumers = max(len(identities), len(queue.waiters), 1)
        if queue.groups:
            entries = [item for item in deliveries if type(item) is MessageEntry]
            self._failing = max(
                filter(self._is_failing, entries), key=self._retried_ms, default=None
            )
        if self._failing is not None:
            self.overdue_job_ms = max(self.overdue_job_ms, self._retried_ms(self._failing))
        self.due_age_ms = max(0, now_ms - min(table.due_times(queue, deliveries) or [now_ms]))
        without_ack_ms = max(0, now_ms - max(activity.acked_ms, since_ms))
        self.stalled_ms = min(self.due_age_ms, without_ack_ms) if queue.ready_count else 0

    def cause(self) -> str | None:
        """Return one sentence with the cause of the backlog, or None if there is no evident one."""
        queue, job = self._queue, self._overdue_job
        has_ready = queue.counts[READY] or queue.backlog.count
        if has_ready and not self.consumers:
            is_evident = not queue.activity.acked or self.stalled_ms >= GRACE_MS
            return "No consumer is receiving from this queue." if is_evident else None
        if job is None and self._failing is not None:
            return self._describe_failures(self._failing)
        if job is None:
            blockage = self._describe_blocked_group() if queue.groups and not has_ready else None
            return blockage or self._describe_rates()
        holder = self._describe_lease(job, "a message")
        if has_ready and self._quiet_ms > self._overdue_ms:
            return f"The consumers settle nothing: {holder}."
        return self._describe_blocked_group() or f"A consumer is slow or hung: {holder}."

    def blocking_message(self) -> MessageEntry | None:
        """Return a message whose failures block its group, preferring the one overdue longest."""
        heads = (head for _, head in self._waiting_groups())
        retried = (head for head in heads if head.state is DELAYED and head.counted_attempts)
        return self._failing or next(retried, None)

    def _retried_ms(self, entry: MessageEntry) -> int:
        return max(0, self._now_ms - (entry.first_attempt_ms or entry.leased_ms))

    def _is_failing(self, entry: MessageEntry) -> bool:
        """Return whether a grouped message's retries are overdue."""
        # A running second attempt may be a healthy long job whose first worker has crashed.
        has_failed = entry.counted_attempts > (2 if entry.state is LEASED else 0)
        is_overdue = (
            self._retried_ms(entry) > GRACE_MS or entry.counted_attempts > DEFAULT_MAX_DELIVERIES
        )
        return entry.group is not None and entry.state is not SETTLING and has_failed and is_overdue

    def _is_overdue(self, lease: Leased) -> bool:
        is_python_client = lease.ticket is not None and lease.ticket.consumer != 0
        grace_ms = 0 if is_python_client else HEARTBEAT_GRACE_MS
        return self._job_age_ms(lease) > max(self._overdue_ms, lease.requested_ms, grace_ms)

    def _job_age_ms(self, lease: Leased) -> int:
        activity, key = self._queue.activity, consumer_key(lease.ticket)
        # The consumer may have settled its previous message just before this leader took over.
        earliest_ms = 0 if key in activity.progress else self._since_ms
        return max(0, self._now_ms - max(activity.job_start_ms(key, lease.leased_ms), earliest_ms))

    def _describe_lease(self, lease: Leased, what: str) -> str:
        duration = _format_duration(self._now_ms - lease.leased_ms)
        return f"{holder_of(lease) or 'a consumer'} has held {what} for {duration}"

    def _describe_failures(self, entry: MessageEntry) -> str:
        failures = entry.counted_attempts - (entry.state is LEASED)
        times = "once" if failures == 1 else f"{failures:,} times"
        duration = _format_duration(self._retried_ms(entry))
        return f"A group is blocked: its first message has failed {times} in {duration}."

    def _waiting_groups(self) -> Iterator[tuple[Group, MessageEntry]]:
        """Yield each group that has a due message behind its head, with that head."""
        groups = filter(attrgetter("behind"), islice(self._queue.groups.values(), MAX_INSPECTED))
        for group in islice(groups, MAX_GROUPS):
            successor = next((entry for entry in group.behind if entry.state is BEHIND), None)
            if group.head and successor and successor.ready_at_ms <= self._now_ms:
                yield group, group.head

    def _describe_blocked_group(self) -> str | None:
        """Describe the oldest group that has a due message but does not advance."""
        for group, head in self._waiting_groups():
            if head.state is DELAYED:
                reason = (
                    "has failed, and is retried"
                    if head.counted_attempts
                    else "is delayed, and is due"
                )
                duration = _format_duration(head.due_ms - self._now_ms)
                return f"A group is blocked: its first message {reason} in {duration}."
            lease = group.leased[-1] if group.is_locked(head) else head
            if lease.state is LEASED and self._is_overdue(lease):
                return f"A group is blocked: {self._describe_lease(lease, 'one of its messages')}."
        return None

    def _describe_rates(self) -> str | None:
        """Describe the recent traffic if the acks do not keep up with it."""
        activity = self._queue.activity
        if self.due_age_ms < BRIEF_MS and not activity.expired:
            return None
        start = activity.window_start
        acked = activity.acked - start.acked
        duration = _format_duration(self._now_ms - max(start.at_ms, self._since_ms))
        expired = activity.expired - start.expired
        # One crash also lets leases expire, but their messages then succeed in the next delivery.
        if expired and any(
            type(job) is MessageEntry and job.attempt - job.postponements > 2
            for job in self._leases
        ):
            return f"Leases expire before their jobs end: {expired:,} in {duration}."
        if (failed := activity.failed - start.failed) > acked and self.due_age_ms >= BRIEF_MS:
            return f"There are more failures than acks: {failed:,} against {acked:,} in {duration}."
        has_backlog = self._queue.ready_count and self.due_age_ms >= GRACE_MS
        if (arrived := activity.arrived - start.arrived) > acked and has_backlog:
            return f"{GROWING_BACKLOG}: {arrived:,} against {acked:,} in {duration}."
        return None
