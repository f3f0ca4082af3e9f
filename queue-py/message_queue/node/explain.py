"""Log lines that explain requests and replication decisions, and the timings of classroom mode.

Classroom mode (`--classroom`) slows a cluster down, so that students can follow it in the log.
"""

from collections.abc import Callable, Collection, Sequence

from message_queue.core.delivery.message import Verdict
from message_queue.core.delivery.results import AckVerdicts, AllAcked, Produced, Result
from message_queue.core.ids import message_id
from message_queue.core.operations import Operation, Settle, SettledRuns
from message_queue.core.replication import Committed, CoreEvent
from message_queue.vendor.nodekit.observability.explain import Explainer

CLASSROOM_TIMINGS = {
    "heartbeat_ms": 2_000,
    "lease_ms": 6_000,
    "election_timeout_ms": 9_000,
    "timeout_ms": 3_000,
    "prefer_ms": 12_000,
    "slowdown": 25,
}
"""Overrides for `ReplicationConfig` that replace a silent leader after about ten seconds."""
SILENCE_THRESHOLD_S = 3  # Longer than the heartbeat interval.
MAX_QUEUE_NAMES = 3


def describe_messages(first_id: str, count: int) -> str:
    """Name the messages of one request, as in `b-1a2b3c4d000400-1-1604 and 9 more`."""
    return first_id if count == 1 else f"{first_id} and {count - 1} more"


def describe_commit(op: Operation, result: Result | None) -> str | None:
    """Describe a committed produce or ack, without bodies or receipts. Otherwise return None."""
    match op, result:
        case _, Produced(queue, ids, duplicates):
            note = f" ({len(duplicates)} already stored)" if duplicates else ""
            return f"queue {queue}: stored {describe_messages(ids[0].decode(), len(ids))}{note}"
        case Settle(partition, lsns), AllAcked() | AckVerdicts([(Verdict.DONE, _)]):
            return f"acknowledged {describe_messages(message_id(partition, lsns[0]), len(lsns))}"
        case _, AckVerdicts(verdicts):
            count = sum(length for verdict, length in verdicts if verdict is Verdict.DONE)
            return f"acknowledged {count} message(s)"
        case _, SettledRuns(count):
            return f"acknowledged {count} message(s)"
        case _:
            return None


_STEP_TEMPLATES = {
    "takeover_started": "{me} requests votes from the other replicas",
    "owner_elected": "a majority votes for {me}",
    "sealed": "{me} follows the new leader",
    "owner_lost": "{me} is no longer the leader",
    "yielded": "{me} is handing over leadership",
}


class ReplicationExplainer:
    """A logger that describes replication events in terms of queue names and node names.

    The core only knows partition numbers. Events in partitions without a known queue are mostly
    omitted, because there are many partitions and few of them are of interest.

    Args:
        explainer: Destination of the explanations.
        me: Position of this node.
        name: Returns the name of the node at a position.
        connected: Returns the positions of the connected peers.
        queues: Returns the names of the queues known to be in a partition.
    """

    def __init__(
        self,
        explainer: Explainer,
        me: int,
        name: Callable[[int], str],
        connected: Callable[[], Collection[int]],
        queues: Callable[[int], Sequence[str]],
    ) -> None:
        self._explainer = explainer
        self._me = me
        self._name = name
        self._connected = connected
        self._queues = queues
        self._leaders: dict[int, int] = {}
        """The ring position of the last known leader of each partition."""
        self._last_message_s: dict[int, float] = {}
        self._reported_silence_s: dict[int, int] = {}
        """The duration of silence that was last logged for each node."""
        self.enabled = explainer.enabled

    def observe_leader(self, partition: int, leader: int) -> None:
        """Record a partition's current leader, and explain the change if it is a new one.

        For example: `jobs: leader nodeA -> nodeC, nodeA is not responding`.
        """
        previous = self._leaders.get(partition)
        self._leaders[partition] = leader
        if previous is None or previous == leader:
            return
        reachable = previous == self._me or previous in self._connected()
        previous_name = self._name(previous)
        reason = (
            f"{previous_name} handed over" if reachable else f"{previous_name} is not responding"
        )
        change = f"leader {previous_name} -> {self._name(leader)}, {reason}"
        if queues := self._format_queues(partition):
            self._explainer.event(f"{queues}: {change}")
        elif self.enabled:  # The partition may hold queues that are empty or unknown to this node.
            self._explainer.step(f"partition {partition}: {change}")

    def observe_message(self, node: int, now_s: float) -> None:
        """Record that a message arrived from `node`. Used only in classroom mode."""
        self._last_message_s[node] = now_s
        self._reported_silence_s.pop(node, None)

    def report_silent_leaders(self, now_s: float) -> None:
        """Log, once per second, how long each silent leader has been silent.

        Used only in classroom mode.
        """
        for node in {*self._leaders.values()} & self._last_message_s.keys():
            silent_s = int(now_s - self._last_message_s[node])
            if silent_s < SILENCE_THRESHOLD_S or silent_s == self._reported_silence_s.get(node):
                continue
            self._reported_silence_s[node] = silent_s
            timeout_s = CLASSROOM_TIMINGS["election_timeout_ms"] // 1000
            led_partitions = [
                partition for partition, leader in self._leaders.items() if leader == node
            ]
            name = self._name(node)
            subjects = [
                f"{queues}: {name}, its leader"
                for queues in map(self._format_queues, led_partitions)
                if queues
            ]
            # A follower only knows the names of queues for which it has forwarded a produce. If it
            # knows none, it logs the number of partitions instead.
            for subject in subjects or [f"{name}, leader of {len(led_partitions)} partitions"]:
                self._explainer.step(
                    f"{subject}, has been silent for {silent_s} s and will be replaced after "
                    f"{timeout_s} s"
                )

    def explain_election_step(self, event: CoreEvent) -> None:
        """Explain `event` if it is a step of a leader change."""
        template = _STEP_TEMPLATES.get(event.name)
        if (
            self.enabled
            and template is not None
            and (queues := self._format_queues(event.partition))
        ):
            text = template.format(me=self._name(self._me))
            self._explainer.step(f"{queues}: epoch {event.epoch}: {text}")

    def explain_commit(self, committed: Committed) -> None:
        """Explain that records are on a majority, so that their requests can be confirmed."""
        if queues := self._format_queues(committed.partition):
            record = f"record {committed.upto} of epoch {committed.epoch}"
            self._explainer.step(f"{queues}: {record} is on a majority of the replicas")

    def _format_queues(self, partition: int) -> str:
        """Format a partition's known queue names for a log line, or return "" if it has none."""
        names = self._queues(partition)
        omitted = len(names) - MAX_QUEUE_NAMES
        return ", ".join(names[:MAX_QUEUE_NAMES]) + (f" and {omitted} more" if omitted > 0 else "")
