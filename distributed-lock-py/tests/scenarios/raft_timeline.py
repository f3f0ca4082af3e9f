"""A common clock for a scripted cluster, on which timers fire and messages arrive by themselves."""

from collections.abc import Callable
from typing import Final

from lock_manager.core.raft import Message
from lock_support.scripted_cluster import ScriptedCluster

type Randrange = Callable[[int], int]


def _pick_middle(limit: int) -> int:
    return limit // 2


class Timeline:
    """The time that has passed for all nodes, and the arrival time of each message in flight.

    Two calls of `run` have the same effect as one call with the sum of their durations.

    Attributes:
        now_ms: The total duration of all calls of `run`. Other steps can advance a single node's
            clock further.
        latency_ms: How long a message is in flight, which is a tenth of the shortest election
            timeout. It is constant, so the timeouts are the only source of randomness.
        has_equal_timeouts: Whether every election timeout is in the middle of its range.
    """

    def __init__(self, cluster: ScriptedCluster, on_timer: Callable[[int, bool], None]) -> None:
        self.now_ms = 0
        self.latency_ms: Final = max(1, cluster.settings.election_ticks // 10)
        self.has_equal_timeouts = False
        self._cluster = cluster
        # Called after a timer has fired, with the node's ID and whether the node was the leader.
        self._on_timer = on_timer
        # The arrival time by `id(message)`. The reference to the message keeps its ID unique.
        self._arrivals: dict[int, tuple[int, Message]] = {}
        self._random_sources: dict[int, Randrange] = {}  # The replaced ones, by node ID.

    def run(self, duration_ms: int) -> None:
        """Advance all clocks, and handle each timer and each message when it is due."""
        end_ms = self.now_ms + duration_ms
        while True:
            self._schedule_new_messages()
            due_ms = self.find_next_due_ms()
            if due_ms is None or due_ms > end_ms:
                self._advance_to(end_ms)
                return
            self._advance_to(due_ms)
            self._handle_due_event()
            self._cluster.check()

    def _schedule_new_messages(self) -> None:
        self._arrivals = {
            id(message): self._arrivals.get(id(message), (self.now_ms + self.latency_ms, message))
            for link in self._cluster.links.values()
            for message in link
        }

    def find_next_due_ms(self) -> int | None:
        """Return the time of the next timer or arrival, or None if there is neither."""
        timers = [
            self.now_ms + max(0, node.core.next_deadline_ms - node.clock)
            for node in self._cluster.nodes.values()
            if node.running
        ]
        # A link delivers in order, so a duplicate waits for the messages ahead of it.
        arrivals = [
            max(self.now_ms, self._arrivals[id(link[0])][0])
            for link in self._cluster.links.values()
            if link
        ]
        return min(timers + arrivals, default=None)

    def _advance_to(self, time_ms: int) -> None:
        for node in self._cluster.nodes.values():
            node.clock += time_ms - self.now_ms
        self.now_ms = time_ms

    def _handle_due_event(self) -> None:
        cluster = self._cluster
        for _, link in sorted(cluster.links.items()):
            if link and self._arrivals[id(link[0])][0] <= self.now_ms:
                cluster.deliver_message(link.popleft())
                return
        for node_id, node in cluster.nodes.items():
            if node.running and node.core.next_deadline_ms <= node.clock:
                was_leader = node.core.is_leader
                node.core.tick(node.clock)
                cluster.settle(node_id)
                self._on_timer(node_id, was_leader)
                # Students edit the core. Without this check, such a bug would hang the run.
                if node.core.next_deadline_ms <= node.clock:
                    raise ValueError(f"node{node_id} did not restart the timer that has fired")
                return

    def set_timeouts(self, *, are_equal: bool) -> None:
        """Make the election timeouts equal or random, and restart all election timers."""
        self.has_equal_timeouts = are_equal
        for node_id, node in self._cluster.nodes.items():
            if node.running:
                self.restart_timer(node_id)

    def restart_timer(self, node_id: int) -> None:
        """Restart a running node's election timer with the selected kind of timeout."""
        node = self._cluster.nodes[node_id]
        state = node.core.state
        if state.randrange is not _pick_middle:
            self._random_sources[node_id] = state.randrange
        state.randrange = _pick_middle if self.has_equal_timeouts else self._random_sources[node_id]
        node.core.tick(node.clock)  # A core learns the time only from its caller.
        state.reset_election_timer()
        self._cluster.settle(node_id)
