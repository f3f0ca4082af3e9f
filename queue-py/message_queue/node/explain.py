"""Log lines that explain replication decisions, and the slow timings of classroom mode."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

from msgspec.structs import replace

from message_queue.core.replication import Committed, Note, ReplicationConfig
from message_queue.vendor.nodekit.observability.explain import Lecture

IN_CLASS = {
    "heartbeat_ms": 2_000,
    "lease_ms": 6_000,
    "patience_ms": 9_000,
    "timeout_ms": 3_000,
    "prefer_ms": 12_000,
    "slowdown": 25,
}
"""Overrides for `ReplicationConfig`.

With these, a silent leader is replaced after about ten seconds.
"""
SILENT_S = 3  # Longer than the heartbeat interval.
MOST_NAMES = 3


def in_slow_motion(config: ReplicationConfig) -> ReplicationConfig:
    """Return a copy of `config` with the timings of classroom mode."""
    return replace(config, **IN_CLASS)


_STEPS = {
    "takeover_started": "{me} requests votes from the other replicas",
    "owner_elected": "a majority votes for {me}",
    "sealed": "{me} follows the new leader",
    "owner_lost": "{me} is no longer the leader",
    "yielded": "{me} is handing over leadership",
}


class Commentary:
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
        lecture: Lecture,
        me: int,
        name: Callable[[int], str],
        connected: Callable[[], Collection[int]],
        queues: Callable[[int], Sequence[str]],
    ) -> None:
        self._lecture = lecture
        self._me = me
        self._name = name
        self._connected = connected
        self._queues = queues
        self._leaders: dict[int, int] = {}
        self._heard_s: dict[int, float] = {}
        self._silent_s: dict[int, int] = {}
        self.on = lecture.on

    def leads(self, partition: int, leader: int) -> None:
        """Record a partition's current leader, and explain the change if it is a new one.

        For example: `jobs: leader nodeA -> nodeC, nodeA is not responding`.
        """
        before = self._leaders.get(partition)
        if before == leader:
            return
        self._leaders[partition] = leader
        if before is None:
            return
        there = before == self._me or before in self._connected()
        old = self._name(before)
        why = f"{old} handed over" if there else f"{old} is not responding"
        change = f"leader {old} -> {self._name(leader)}, {why}"
        if queues := self._named(partition):
            self._lecture.event(f"{queues}: {change}")
        elif self.on:  # The partition may hold queues that are empty or unknown to this node.
            self._lecture.step(f"partition {partition}: {change}")

    def heard(self, node: int, now_s: float) -> None:
        """Record that a message arrived from `node`. Used only in classroom mode."""
        self._heard_s[node] = now_s
        self._silent_s.pop(node, None)

    def count_down(self, now_s: float) -> None:
        """Log, once per second, how long each silent leader has been silent.

        Used only in classroom mode.
        """
        for node in {*self._leaders.values()} & self._heard_s.keys():
            silent_s = int(now_s - self._heard_s[node])
            if silent_s < SILENT_S or silent_s == self._silent_s.get(node):
                continue
            self._silent_s[node] = silent_s
            patience_s = IN_CLASS["patience_ms"] // 1000
            led = [partition for partition, leader in self._leaders.items() if leader == node]
            name = self._name(node)
            named = [f"{queues}: {name}, its leader" for queues in map(self._named, led) if queues]
            # A follower only knows the names of queues for which it has forwarded a produce.
            for who in named or [f"{name}, leader of {len(led)} partitions"]:
                self._lecture.step(
                    f"{who}, has been silent for {silent_s} s and will be replaced after "
                    f"{patience_s} s"
                )

    def noted(self, note: Note) -> None:
        """Explain `note` if it is a step of a leader change."""
        step = _STEPS.get(note.name)
        if self.on and step is not None and (queues := self._named(note.partition)):
            told = step.format(me=self._name(self._me))
            self._lecture.step(f"{queues}: epoch {note.epoch}: {told}")

    def committed(self, committed: Committed) -> None:
        """Explain that records are on a majority, so that their requests can be confirmed."""
        if queues := self._named(committed.partition):
            upto = f"record {committed.upto} of epoch {committed.epoch}"
            self._lecture.step(f"{queues}: {upto} is on a majority of the replicas")

    def _named(self, partition: int) -> str:
        names = self._queues(partition)
        more = len(names) - MOST_NAMES
        return ", ".join(names[:MOST_NAMES]) + (f" and {more} more" if more > 0 else "")
