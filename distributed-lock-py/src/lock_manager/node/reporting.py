"""Reporting of Raft and lock events to the log, the metrics and `/events`."""

import logging
from collections.abc import Callable
from time import time

from lock_manager.config import Config
from lock_manager.core.locks.commands import Acquire, Batch, Command, ForceRelease
from lock_manager.core.locks.replies import (
    Acquired,
    Deadlock,
    Outcomes,
    Queued,
    Released,
    ReleasedMany,
    Reply,
    TimedOut,
    WithdrawDone,
)
from lock_manager.core.raft import (
    CommitAdvanced,
    ElectionStarted,
    EntriesAppended,
    EntriesRejected,
    InvalidMessage,
    LeaderChanged,
    Notification,
    PeerLostEntries,
    SteppedDown,
    TransferAborted,
    VoteCounted,
    VoteDecided,
    WonElection,
)
from lock_manager.metrics import Metrics
from lock_manager.node import explain
from lock_manager.node.member_addresses import MemberDirectory
from lock_manager.vendor.nodekit.http.events import EventHub
from lock_manager.vendor.nodekit.observability.explain import Explainer
from lock_manager.vendor.nodekit.observability.logs import RateLimitedLogger

log = logging.getLogger(__name__)

# Events that occur for most commands. They are built only if a subscriber has requested them.
FREQUENT_EVENTS = ("waiting", "released", "released_many", "granted", "timeout")
# Rare events. The event hub stores recent ones for clients that subscribe later.
RETAINED_EVENTS = ("leader", "expired", "deadlock", "forced")


class Reporter:
    """An observer that turns the node's activity into log lines, metrics and events."""

    def __init__(
        self,
        config: Config,
        metrics: Metrics,
        events: EventHub,
        directory: MemberDirectory,
        cluster_ms: Callable[[], int],
    ) -> None:
        self._cluster_ms = cluster_ms
        self._config = config
        self._metrics = metrics
        self._events = events
        self._directory = directory
        self._rate_limiter = RateLimitedLogger()
        # Whether the current batch has an event that is retained for future subscribers.
        self._has_retained_event = False
        self.explainer = Explainer(log, events.publish)

    def on_notification(self, notification: Notification) -> None:
        """Report a notification from the Raft core."""
        text = explain.describe_notification(notification, self._directory.display_name) or ""
        match notification:
            case ElectionStarted() | VoteDecided() | VoteCounted():
                # Without a majority, an election for the same term starts several times per second,
                # so log it through the explainer, which limits repeated messages.
                self.explainer.event(text)
            case CommitAdvanced() | EntriesAppended() | EntriesRejected():
                self.explainer.step(text)
            case WonElection(term):
                log.info("%s", text, extra={"event": "elected"})
                log.info("starting heartbeats every %d ms", self._config.heartbeat_ms)
                self._metrics.elections_won += 1
                self._events.publish("elected", term=term, leader_id=self._config.node_id)
            case SteppedDown(is_transfer=is_transfer):
                level = logging.INFO if is_transfer else logging.WARNING
                log.log(level, "%s", text, extra={"event": "stepped_down"})
                self._metrics.leaderships_lost += 1
            case LeaderChanged(term, leader_id):
                name = self._directory.name(leader_id) if leader_id is not None else None
                if text:
                    log.info("%s", text, extra={"event": "leader_changed", "peer": name})
                self._events.publish("leader", term=term, leader_id=name)
            case TransferAborted(target):
                log.warning("the leadership transfer to %s timed out", self._directory.name(target))
            case InvalidMessage(sender, problem):
                self._rate_limiter.log(
                    log, f"ignored a message from peer {sender}: it {problem}", logging.ERROR
                )
            case PeerLostEntries(sender):
                self._rate_limiter.log(
                    log,
                    f"{self._directory.name(sender) or f'peer {sender}'} lacks entries that it "
                    "acknowledged, so it must copy the data from its peers.",
                    logging.ERROR,
                )
            case _:
                pass

    def on_applied(self, batch: Batch, outcomes: Outcomes, *, is_replay: bool) -> None:
        """Report an applied batch.

        `is_replay` marks a batch from before the node's start. It changes only the metrics, because
        its lines and events would look like new ones, and their real time is unknown. A node also
        reports nothing for the entries that it receives in a snapshot.
        """
        metrics = self._metrics
        metrics.batches += 1
        metrics.commands += len(batch.commands)
        for expired in outcomes.expired:
            if expired.reaped:
                metrics.grants_reaped += 1
            else:
                metrics.leases_expired += 1
        for reply in outcomes.replies:
            self._update_counters(reply)
        for resolution in outcomes.resolutions:
            self._update_counters(resolution.reply)
        if is_replay:
            return
        for expired in outcomes.expired:
            self._publish_retained(
                "expired",
                batch,
                lock_name=expired.lock_name,
                client_id=expired.client_id,
                fencing_token=expired.fencing_token,
                reason="unclaimed" if expired.reaped else "lease",
            )
        line_count = len(outcomes.replies) + len(outcomes.resolutions) + len(outcomes.expired)
        if line_count and self.explainer.results.admit(line_count):
            self._explain(batch, outcomes)
        if self._events.subscribers or self._has_retained_event:
            self._has_retained_event = False
            wants_frequent = self._events.wants(*FREQUENT_EVENTS)
            for command, reply in zip(batch.commands, outcomes.replies, strict=True):
                if wants_frequent or isinstance(reply, Deadlock | ReleasedMany):
                    self._publish(batch, command, reply)
            if wants_frequent:
                for resolution in outcomes.resolutions:
                    self._publish(batch, None, resolution.reply)

    def _explain(self, batch: Batch, outcomes: Outcomes) -> None:
        """Log an explanation of each expiry and each reply in the batch."""
        results = zip(batch.commands, outcomes.replies, strict=True)
        for text in (
            *map(explain.describe_expiry, outcomes.expired),
            *(explain.describe_reply(command, reply) for command, reply in results),
            *(
                explain.describe_reply(None, resolution.reply)
                for resolution in outcomes.resolutions
            ),
        ):
            if text is not None:
                self.explainer.result(text)

    def _update_counters(self, reply: Reply | Queued) -> None:
        """Count a reply in the metrics. This hot path runs for every command on every node."""
        reply_type = type(reply)
        if reply_type is Acquired:
            self._metrics.grants += 1
        elif reply_type is Released:
            self._metrics.releases += 1
        elif reply_type is Queued:
            self._metrics.waits += 1
        elif isinstance(reply, ReleasedMany):
            self._metrics.releases += reply.count
            self._has_retained_event = True
        elif isinstance(reply, WithdrawDone):
            self._metrics.releases += len(reply.releases)
        elif reply_type is TimedOut:
            self._metrics.timeouts += 1
        elif reply_type is Deadlock:
            self._metrics.deadlocks += 1
            self._has_retained_event = True

    def _publish_retained(self, kind: str, batch: Batch, **fields: object) -> None:
        """Publish an event with the Unix time of its batch, which a lagging node applies late."""
        age_ms = max(0, self._cluster_ms() - batch.at_ms)
        self._events.publish(kind, **fields, at_ms=int(time() * 1000) - age_ms)

    def _publish(self, batch: Batch, command: Command | None, reply: Reply | Queued) -> None:
        """Publish the events for one reply. `command` is `None` if the request had been waiting."""
        publish = self._events.publish
        match reply:
            case Queued():
                if isinstance(command, Acquire):
                    names = [request.lock_name for request in command.lock_requests]
                    publish("waiting", client_id=command.client_id, locks=names)
            case Released(lock_name, client_id):
                publish("released", lock_name=lock_name, client_id=client_id)
            case WithdrawDone(releases=releases):
                for release in releases:
                    self._publish(batch, command, release)
            case ReleasedMany(count):
                publish("released_many", count=count)
                if isinstance(command, ForceRelease):
                    self._publish_retained(
                        "forced",
                        batch,
                        lock_name=command.lock_name,
                        client_id=command.client_id or None,
                        reason=command.reason,
                        count=count,
                    )
            case Acquired(client_id, locks):
                for grant in locks:
                    publish(
                        "granted",
                        lock_name=grant.lock_name,
                        client_id=client_id,
                        lock_type=grant.lock_type,
                        fencing_token=grant.fencing_token,
                    )
            case TimedOut(lock_name):
                publish("timeout", lock_name=lock_name)
            case Deadlock(cycle):
                requests = command.lock_requests if isinstance(command, Acquire) else ()
                names = [request.lock_name for request in requests]
                self._publish_retained("deadlock", batch, cycle=cycle, locks=names)
            case _:
                pass
