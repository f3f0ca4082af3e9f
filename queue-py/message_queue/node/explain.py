"""What the replicas of a queue decide, told with names and reasons; and a class's slow motion."""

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
"""Of `ReplicationConfig`: a silent leader is replaced after some ten seconds."""
SILENT_S = 3  # longer than between two heartbeats
MOST_NAMES = 3


def in_slow_motion(config: ReplicationConfig) -> ReplicationConfig:
    """The same with a class's times."""
    return replace(config, **IN_CLASS)


_STEPS = {
    "takeover_started": "{me} asks the other replicas for their votes",
    "owner_elected": "a majority votes for {me}",
    "sealed": "{me} follows the new leader",
    "owner_lost": "{me} leads no more",
    "yielded": "{me} hands over",
}


class Commentary:
    """Names queues where the core has numbers of partitions. What concerns no known queue is hardly
    told: there are many partitions, and few of them matter to anybody."""

    def __init__(
        self,
        lecture: Lecture,
        me: int,
        name: Callable[[int], str],
        connected: Callable[[], Collection[int]],
        queues: Callable[[int], Sequence[str]],
    ) -> None:
        """`name`: of a node; `queues`: those that are known to be in a partition."""
        self._lecture = lecture
        self._me = me
        self._name = name
        self._connected = connected
        self._queues = queues
        self._leaders: dict[int, int] = {}
        self._heard_s: dict[int, float] = {}
        self._silent_s: dict[int, int] = {}  # as last told
        self.on = lecture.on

    def leads(self, partition: int, leader: int) -> None:
        """Who leads it now: `nama-antrean: leader nodeA -> nodeC, nodeA does not answer`."""
        before = self._leaders.get(partition)
        if before == leader:
            return
        self._leaders[partition] = leader
        if before is None:
            return
        there = before == self._me or before in self._connected()
        old = self._name(before)
        why = f"{old} hands over" if there else f"{old} does not answer"
        change = f"leader {old} -> {self._name(leader)}, {why}"
        if queues := self._named(partition):
            self._lecture.event(f"{queues}: {change}")
        elif self.on:  # it may hold queues that are empty, or whose names never came by
            self._lecture.step(f"partition {partition}: {change}")

    def heard(self, node: int, now_s: float) -> None:
        """A message came from it. (In class only.)"""
        self._heard_s[node] = now_s
        self._silent_s.pop(node, None)

    def count_down(self, now_s: float) -> None:
        """Another second of a leader's silence. (In class only.)"""
        for node in {*self._leaders.values()} & self._heard_s.keys():
            silent_s = int(now_s - self._heard_s[node])
            if silent_s < SILENT_S or silent_s == self._silent_s.get(node):
                continue
            self._silent_s[node] = silent_s
            patience_s = IN_CLASS["patience_ms"] // 1000
            led = [partition for partition, leader in self._leaders.items() if leader == node]
            name = self._name(node)
            named = [f"{queues}: {name}, its leader" for queues in map(self._named, led) if queues]
            # A follower knows no queue's name unless a produce has come through it.
            for who in named or [f"{name}, leader of {len(led)} partitions"]:
                self._lecture.step(
                    f"{who}, is silent for {silent_s} s: it is replaced after {patience_s} s"
                )

    def noted(self, note: Note) -> None:
        """A step on the way to another leader."""
        step = _STEPS.get(note.name)
        if self.on and step is not None and (queues := self._named(note.partition)):
            told = step.format(me=self._name(self._me))
            self._lecture.step(f"{queues}: epoch {note.epoch}: {told}")

    def committed(self, committed: Committed) -> None:
        """Records are on a majority: what they confirm is answered now."""
        if queues := self._named(committed.partition):
            upto = f"record {committed.upto} of epoch {committed.epoch}"
            self._lecture.step(f"{queues}: {upto} is on a majority of the replicas")

    def _named(self, partition: int) -> str:
        names = self._queues(partition)
        more = len(names) - MOST_NAMES
        return ", ".join(names[:MOST_NAMES]) + (f" and {more} more" if more > 0 else "")
