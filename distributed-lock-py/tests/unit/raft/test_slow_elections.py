"""Tests of how long an election takes after a leader crash when the followers are slow.

The cores run on a virtual clock with seeded delays, so the results are deterministic.
"""

import heapq
import random
from collections.abc import Callable

from lock_manager.core.raft import (
    Configuration,
    Member,
    Message,
    RaftConfig,
    RaftCore,
    RestoredState,
    Role,
    VoteReply,
)
from lock_manager.core.raft.messages import RequestVote

MEMBERS = Configuration(tuple(Member(node_id=node) for node in (1, 2, 3)))
TIME_LIMIT_MS = 30_000


class SlowCluster:
    """Three cores with busy event loops.

    Each node handles its events in order, and 8% of the events stall for up to `stall_ms`. `lag_ms`
    is the mean time to handle an event, and `disk_ms` is the mean time of a disk write.
    """

    def __init__(self, seed: int, lag_ms: float, disk_ms: float, stall_ms: float) -> None:
        self.rng = random.Random(seed)
        self.lag_ms, self.disk_ms, self.stall_ms = lag_ms, disk_ms, stall_ms
        self.now_ms = 0.0
        self.events: list[tuple[float, int, Callable[[], None]]] = []
        self.event_count = 0
        self.busy_until_ms = dict.fromkeys((1, 2, 3), 0.0)
        self.timers: dict[int, int] = {}
        self.cores: dict[int, RaftCore] = {}
        for node in (1, 2, 3):
            config = RaftConfig(node_id=node, bootstrap=MEMBERS)
            randrange = random.Random(seed * 10 + node).randrange
            self.cores[node] = RaftCore(config, RestoredState(), randrange, 0)
            self.flush(node)

    def schedule(self, when: float, callback: Callable[[], None]) -> None:
        self.event_count += 1
        heapq.heappush(self.events, (when, self.event_count, callback))

    def post(self, node: int, when: float, event: Callable[[RaftCore, int], None]) -> None:
        """Deliver an event to a node at `when`. It is handled after the node's earlier events."""

        def arrive() -> None:
            rng = self.rng
            lag = rng.expovariate(1 / self.lag_ms)
            if rng.random() < 0.08:
                lag += rng.uniform(50, self.stall_ms)
            self.busy_until_ms[node] = max(self.now_ms, self.busy_until_ms[node]) + lag
            self.schedule(self.busy_until_ms[node], handle)

        def handle() -> None:
            if node in self.cores:
                event(self.cores[node], int(self.now_ms))
                self.flush(node)

        self.schedule(when, arrive)

    def flush(self, node: int) -> None:
        core = self.cores[node]
        while core.has_effects:
            effects = core.drain()
            for message in effects.messages:
                self.send(message)
            if effects.persist is not None:
                seq = effects.persist.seq
                synced_ms = self.now_ms + self.rng.expovariate(1 / self.disk_ms)
                self.post(node, synced_ms, lambda core, now, seq=seq: core.persisted(seq, now))
        deadline = core.next_deadline_ms
        if self.timers.get(node) != deadline:
            self.timers[node] = deadline
            self.schedule(max(self.now_ms, deadline), lambda: self.fire(node, deadline))

    def fire(self, node: int, deadline: int) -> None:
        """Deliver a tick to a node, unless its timer no longer has this deadline."""
        if node in self.cores and self.timers.get(node) == deadline:
            self.timers[node] = 0
            self.post(node, self.now_ms, lambda core, now: core.tick(now))

    def send(self, message: Message) -> None:
        self.post(message.to, self.now_ms + 0.2, lambda core, now: core.step(message, now))

    def run_until(self, condition: Callable[[], object]) -> None:
        while not condition() and self.now_ms < TIME_LIMIT_MS:
            when, _, callback = heapq.heappop(self.events)
            self.now_ms = max(self.now_ms, when)
            callback()

    def leader(self) -> int | None:
        """Return the leader that has committed an entry in its term, if any."""
        return next(
            (node for node, core in self.cores.items() if core.state.committed_in_term), None
        )

    def measure_failover(self) -> float:
        """Kill the leader, and return the milliseconds until a new one can serve requests."""
        self.run_until(lambda: self.now_ms > 2_000 and self.leader())
        old_leader = self.leader()
        assert old_leader is not None
        started_ms = self.now_ms
        del self.cores[old_leader]
        for node in self.cores:
            disconnect_ms = self.now_ms + 1
            self.post(
                node, disconnect_ms, lambda core, now: core.peer_disconnected(old_leader, now)
            )
        self.run_until(self.leader)
        return self.now_ms - started_ms


def test_slow_followers_do_not_split_vote() -> None:
    outages = sorted(SlowCluster(seed, 1, 1, 100).measure_failover() for seed in range(60))
    # The assertions check the median, the 90th percentile and the maximum. When two nodes campaign
    # at once, the node with the higher ID yields. Without that rule, the three values would be 126,
    # 445 and 835 ms.
    assert outages[30] < 150
    assert outages[54] < 300
    assert outages[59] < 450


def test_very_slow_followers_eventually_elect_leader() -> None:
    outages = sorted(SlowCluster(seed, 10, 10, 300).measure_failover() for seed in range(20))
    assert outages[10] < 700
    assert outages[19] < 2_000


def test_candidate_that_cannot_receive_does_not_block_election() -> None:
    """Node 1 has the lower ID and keeps requesting pre-votes, but never gets the replies."""
    core = RaftCore(RaftConfig(node_id=3, bootstrap=MEMBERS), RestoredState(), lambda n: n - 1, 0)
    now = 0
    while core.role is Role.FOLLOWER or core.term == 0:
        now += 100
        assert now < 3_000, "node 3 kept yielding to node 1"
        request = RequestVote(sender=1, to=3, term=1, last_index=0, last_term=0, pre_vote=True)
        core.step(request, now)
        core.tick(now)
        if core.role is Role.PRE_CANDIDATE:
            grant = VoteReply(sender=2, to=3, term=1, granted=True, pre_vote=True)
            core.step(grant, now)
        core.drain()
    assert core.role is Role.CANDIDATE
