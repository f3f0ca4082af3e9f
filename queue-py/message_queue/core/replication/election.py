"""Leader election: pre-votes, votes, and building the new leader's state from the votes.

```
PRE_VOTE ── majority agrees ──▶ VOTE ── durable votes ──▶ FETCH ── all bodies fetched ──▶ WON
    ▲                            │                          │
    └────────── retry later ◀────┴──── rejected or timed out (LOST)
```

Each vote carries the voter's stored state. Only the states with the latest seal count. That seal
was built from a majority's votes, so it contains everything that was committed before it. An older
record that it omits is permanently void, which prevents a failed produce from reappearing next to
its retry.

The states with the latest seal are merged by union. Read and write quorums overlap, so the union
contains every committed put and ack. This is the view change of Viewstamped Replication (Liskov and
Cowling 2012, §4.2), with a union of sets in place of the longest log.

The latest seal that any node reports determines whose votes are needed (see `Quorum`). A candidate
with an outdated quorum learns the new one from the replies. It then contacts the additional nodes,
or gives up if it is no longer a replica. If the election has a `target`, its seal names new
replicas, and a majority of them must vote too.
"""

from __future__ import annotations

from enum import Enum
from itertools import islice

from message_queue.core.messages import (
    MAX_NODES,
    RING_PARTITION,
    Copies,
    CopyRecord,
    EpochRecord,
    PreVote,
    PreVoteReply,
    Pull,
    ReplicaStatus,
    RequestVote,
    Summary,
    Vote,
)
from message_queue.core.replication.state import PartitionState, RecordSet, merged
from message_queue.core.replication.step import OwnWrite, Quorum, Step
from message_queue.core.sequence_sets import SequenceSet

VOTE_TIMEOUTS = 3
EAGER_MS = 30
"""The retry interval for pre-votes after a leadership transfer or a restart.

The pre-vote may reach a follower before the message that ends the follower's lease.
"""
FETCH_PATIENCE_MS = 5_000
PULL_SPANS = 2_048


class Founding(Enum):
    """The condition for treating a partition without any known seal as new."""

    NEVER = "never"  # The partition may be lost or unreachable.
    ALL = "all"  # All replicas must report that they are empty.
    MAJORITY = "majority"  # A majority must be empty, and no reply may contradict that.


def founding(step: Step) -> Founding:
    """Return the condition under which a partition without a seal may be bootstrapped now.

    Normally all nodes must be up and on the initial ring. Only that proves that the partition never
    existed.
    """
    if step.placement.ring.version > 1:
        return Founding.NEVER
    if step.now_ms - step.born_ms >= step.config.founding_ms:
        return Founding.MAJORITY
    if RING_PARTITION not in step.placement.preference:
        return Founding.ALL
    if all(peer.hears_me and peer.ring == 1 for peer in step.peers.values()):
        return Founding.ALL
    return Founding.NEVER


class Phase(Enum):
    """The stage that an election has reached."""

    PRE_VOTE = "pre-vote"
    VOTE = "vote"
    FETCH = "fetch"
    WON = "won"
    LOST = "lost"


class Election:
    """One attempt to become the leader. The replica acts when `phase` becomes WON or LOST."""

    def __init__(
        self,
        step: Step,
        state: PartitionState,
        seen_epoch: int,
        target: tuple[int, ...] = (),
        *,
        eager: bool = False,
    ) -> None:
        """Prepare an election.

        Args:
            step: The shared step context.
            state: This node's stored state of the partition.
            seen_epoch: The highest epoch that any node is known to have.
            target: The replicas to move the partition to. Empty keeps the current ones.
            eager: Retry rejected pre-votes quickly, because the previous leader chose this node or
                the whole cluster is starting.
        """
        self.phase = Phase.PRE_VOTE
        self.epoch = 0
        self.seen_epoch = max(seen_epoch, state.current_epoch)
        self.quorum = step.placement.quorum(state)
        """The nodes whose votes are needed, and the replicas that the new seal will name."""
        self.origin = 0
        self.records = RecordSet()
        self._step = step
        self._state = state
        self._target = target
        self._eager = eager
        self._sealed = 0
        """The epoch of the latest seal that any node has reported."""
        self._asked: set[int] = set()
        self._pre_votes: dict[int, PreVoteReply] = {}
        self._requested_ms: dict[int, int] = {}
        self._votes: dict[int, tuple[ReplicaStatus, Summary]] = {}
        self._refusals: set[int] = set()
        self._unanimous = False
        self._founding = False
        self._fetch: Fetch | None = None
        self._began_ms = self._asked_ms = self._moved_ms = step.now_ms
        self._learn(state.sealed, self.quorum)

    def begin(self) -> None:
        """Send the pre-votes."""
        if self.phase is Phase.PRE_VOTE:
            self._ask()
            self._count_pre_votes()

    @property
    def elected(self) -> bool:
        """Whether a majority has voted for this node."""
        return self.phase in (Phase.FETCH, Phase.WON)

    @property
    def lease_starts(self) -> dict[int, int]:
        """The start of the lease that each voter granted, which is when its vote was requested."""
        return {node: at_ms for node, at_ms in self._requested_ms.items() if node in self._votes}

    def _learn(self, sealed: int, shown: Quorum) -> bool:
        """Adopt the quorum of a reported seal if it is the latest.

        Return True if the quorum changed.
        """
        now = self.quorum
        settled = now.before and not self._target and not shown.before
        if not (sealed > self._sealed or self._sealed == 0 or (sealed == self._sealed and settled)):
            return False
        self._sealed = max(sealed, self._sealed)
        if shown.before or set(shown.replicas) == set(self._target):
            self._target = ()
        self.quorum = Quorum(self._target, shown.replicas) if self._target else shown
        if self._step.me not in self.quorum.replicas:
            self.phase = Phase.LOST  # This node is no longer a replica.
        return self.quorum != now

    # -- pre-votes -------------------------------------------------------------------------------

    def _ask(self) -> None:
        for peer in self.quorum.others(self._step.me):
            if peer not in self._asked:
                self._asked.add(peer)
                self._step.send(peer, PreVote(self._state.partition, self.seen_epoch))

    def on_pre_vote_reply(self, peer: int, reply: PreVoteReply) -> None:
        """Count a pre-vote reply, and contact any replicas that its seal adds."""
        if self.phase is not Phase.PRE_VOTE:
            return
        self.seen_epoch = max(self.seen_epoch, reply.current_epoch)
        self._pre_votes[peer] = reply
        shown = self._step.placement.named(self._state.partition, reply.replicas, reply.before)
        if reply.sealed and self._learn(reply.sealed, shown):
            self._ask()
        if self.phase is Phase.PRE_VOTE:
            self._count_pre_votes()

    def _count_pre_votes(self) -> None:
        """Request votes if the pre-votes show that the election can succeed.

        A majority of voters suffices. If there are too few voters, all replicas must agree. A
        majority of empty replicas suffices only to bootstrap a partition that no reply knows.
        """
        mine = self._state.status
        granted = {self._step.me: mine}
        granted |= {node: reply.status for node, reply in self._pre_votes.items() if reply.granted}
        if self.quorum.enough(voters(granted)):
            if mine is ReplicaStatus.VOTER:
                self._stand(unanimous=False, founding=False)
            return
        may_found = founding(self._step)
        if self._target or (self._sealed == 0 and may_found is Founding.NEVER):
            return
        if self.quorum.everybody(granted):
            self._stand(unanimous=True, founding=False)
            return
        empty = mine is ReplicaStatus.EMPTY and all(
            reply.status is ReplicaStatus.EMPTY for reply in self._pre_votes.values()
        )
        if may_found is Founding.MAJORITY and empty and self.quorum.enough(granted):
            self._stand(unanimous=True, founding=True)

    # -- votes -----------------------------------------------------------------------------------

    def _stand(self, *, unanimous: bool, founding: bool) -> None:
        step, state = self._step, self._state
        self.phase = Phase.VOTE
        self._unanimous, self._founding = unanimous, founding
        self.epoch = (self.seen_epoch // MAX_NODES + 1) * MAX_NODES + step.me
        self._began_ms = step.now_ms
        step.note("takeover_started", state.partition, self.epoch)
        ring = step.placement.version(state)
        step.persist(EpochRecord(state.partition, self.epoch, ring), state)
        step.later(OwnWrite(state.partition, self.epoch, -1))
        self._request_votes()

    def _request_votes(self) -> None:
        self._asked_ms = self._step.now_ms
        for peer in self.quorum.others(self._step.me):
            if peer not in self._votes:
                # Keep the earliest time, because the vote may answer any of the requests.
                self._requested_ms.setdefault(peer, self._step.now_ms)
                self._request_vote(peer)

    def _request_vote(self, peer: int) -> None:
        step, state = self._step, self._state
        ring = step.placement.version(state)
        request = RequestVote(state.partition, self.epoch, ring, self._unanimous, step.beat)
        step.send(peer, request)

    def own_vote(self, epoch: int) -> None:
        """Count this node's own vote, which has become durable."""
        if epoch == self.epoch and self.phase is Phase.VOTE:
            self._votes[self._step.me] = (self._state.status, self._state.summary())
            self._count_votes()

    def on_vote(self, peer: int, vote: Vote) -> None:
        """Count a vote. A vote that arrives while fetching adds a source of bodies."""
        if vote.epoch != self.epoch or peer in self._votes:
            return
        summary = vote.summary
        self._votes[peer] = (vote.status, summary)
        if self.phase is Phase.VOTE:
            named = self._step.placement.named
            shown = named(self._state.partition, summary.replicas, summary.before)
            if summary.sealed and self._learn(summary.sealed, shown):
                self._request_votes()
            if self.phase is Phase.VOTE:
                self._count_votes()
        elif self.phase is Phase.FETCH and self._fetch is not None:
            self._fetch.add_source(peer, SequenceSet.of(summary.held))
            self._fetch.ask()

    def on_refusal(self, peer: int, current_epoch: int) -> None:
        """Handle a rejected vote request.

        A higher epoch ends the election. Other rejections, caused by a valid lease or a replica
        that is not a voter, end it only if too few nodes are left.
        """
        self.seen_epoch = max(self.seen_epoch, current_epoch)
        self._refusals.add(peer)
        if self._unanimous and not self._founding:
            hopeless = not self._refusals.isdisjoint(self.quorum.nodes)
        else:
            hopeless = self.quorum.hopeless(self._refusals)
        if current_epoch > self.epoch or (self.phase is Phase.VOTE and hopeless):
            self.phase = Phase.LOST

    def _count_votes(self) -> None:
        """Merge the voters' states once there are enough votes."""
        statuses = {node: status for node, (status, _) in self._votes.items()}
        if self._step.me not in statuses:
            return
        if self._founding:
            if any(status is not ReplicaStatus.EMPTY for status in statuses.values()):
                self.phase = Phase.LOST
                return
            enough = self.quorum.enough(statuses)
        elif self._unanimous:
            enough = self.quorum.everybody(statuses)
        else:
            enough = self.quorum.enough(voters(statuses))
        if enough:
            self._merge()

    # Building the new leader's state

    def _merge(self) -> None:
        step, state = self._step, self._state
        summaries = [
            summary
            for status, summary in self._votes.values()
            if self._unanimous or status is ReplicaStatus.VOTER
        ]
        origins = {summary.origin for summary in summaries if summary.origin}
        if len(origins) > 1:
            step.note("origin_conflict", state.partition, self.epoch, f"{sorted(origins)}")
            self.phase = Phase.LOST
            return
        self.origin = origins.pop() if origins else step.word() % 2**53 or 1
        latest = max(summary.sealed for summary in summaries)
        self.records = merged([RecordSet.of(s) for s in summaries if s.sealed == latest])
        self.records.tidy()
        self.phase = Phase.FETCH
        self._moved_ms = step.now_ms
        missing = self.records.held.minus(state.bodies())
        self._fetch = Fetch(step, state, self.epoch, missing)
        for peer, (_, summary) in self._votes.items():
            if peer != step.me:
                self._fetch.add_source(peer, SequenceSet.of(summary.held))
        self._fetch.ask()
        self._settle()

    def on_copies(self, sender: int, copies: Copies) -> None:
        """Store fetched bodies and check whether the election is complete."""
        if self._fetch is not None:
            before = len(self._fetch.remaining)
            self._fetch.take(sender, copies)
            if len(self._fetch.remaining) < before:
                self._moved_ms = self._step.now_ms
            self._settle()

    def _settle(self) -> None:
        """Win the election once all bodies are stored locally.

        A put that no replica can read is abandoned, but only after every replica has voted. Until
        then the partition stays unavailable, so that no recoverable message is lost.
        """
        fetch = self._fetch
        if fetch is None or self.phase is not Phase.FETCH:
            return
        lost = fetch.lost()
        if lost and self.quorum.everybody(self._votes):
            for span in lost.spans():
                self.records.held.remove_range(*span)
                fetch.remaining.remove_range(*span)
            self._step.note("puts_lost", self._state.partition, self.epoch, f"{lost.spans()}")
        if fetch.done:
            self.phase = Phase.WON

    # Timeouts and reconnections

    def connected(self, peer: int) -> None:
        """Resend the current request to a peer whose connection was just established."""
        if peer not in self.quorum.others(self._step.me):
            return
        if self.phase is Phase.PRE_VOTE:
            self._asked.add(peer)
            self._step.send(peer, PreVote(self._state.partition, self.seen_epoch))
        elif self.phase is Phase.VOTE and peer not in self._votes:
            self._request_vote(peer)

    def tick(self) -> None:
        """Resend unanswered requests, and give up if the current phase has timed out."""
        now_ms, timeout_ms = self._step.now_ms, self._step.config.timeout_ms
        if self.phase is Phase.PRE_VOTE:
            if now_ms - self._began_ms >= timeout_ms:
                self.phase = Phase.LOST
            elif self._eager and now_ms - self._asked_ms >= EAGER_MS:
                self._asked_ms = now_ms
                self._asked = {node for node, reply in self._pre_votes.items() if reply.granted}
                self._ask()
        elif self.phase is Phase.VOTE:
            if now_ms - self._began_ms >= VOTE_TIMEOUTS * timeout_ms:
                self.phase = Phase.LOST
            elif now_ms - self._asked_ms >= timeout_ms:
                self._request_votes()
        elif self.phase is Phase.FETCH and self._fetch is not None:
            if now_ms - self._moved_ms >= FETCH_PATIENCE_MS:
                self.phase = Phase.LOST
                return
            self._fetch.tick()
            if now_ms - self._asked_ms >= timeout_ms:
                self._request_votes()
            self._settle()


def voters(statuses: dict[int, ReplicaStatus]) -> set[int]:
    """Return the nodes whose status is VOTER."""
    return {node for node, status in statuses.items() if status is ReplicaStatus.VOTER}


class Fetch:
    """A transfer of the puts that a seal needs from the peers that hold them.

    One `Pull` is in flight at a time. The source limits the size of each page, and the next request
    asks for what is still missing. The puts are persisted before the seal, so they are durable
    whenever the seal is.

    `remaining` only shrinks, and a source is asked only for puts that it may have.
    """

    def __init__(self, step: Step, state: PartitionState, epoch: int, wanted: SequenceSet) -> None:
        self.epoch = epoch
        self.remaining = wanted
        self._step = step
        self._state = state
        self._sources: dict[int, SequenceSet] = {}
        self._source: int | None = None
        self._asked_ms = 0

    def add_source(self, peer: int, held: SequenceSet) -> None:
        """Register a peer and the puts that it holds."""
        self._sources[peer] = held

    @property
    def done(self) -> bool:
        """Whether all puts have been fetched."""
        return not self.remaining

    def lost(self) -> SequenceSet:
        """Return the remaining puts that no source holds."""
        left = self.remaining.copy()
        for held in self._sources.values():
            left = left.minus(held)
        return left

    def ask(self) -> None:
        """Request the next page from a source that holds some of the remaining puts."""
        for peer, held in self._sources.items():
            wanted = self.remaining.common(held)
            if wanted:
                self._source = peer
                self._asked_ms = self._step.now_ms
                spans = tuple(islice(wanted.runs(), PULL_SPANS))
                self._step.send(peer, Pull(self._state.partition, self.epoch, spans))
                return
        self._source = None

    def tick(self) -> None:
        """Retry a request that timed out, using the next source if there is one."""
        if self.done or self._step.now_ms - self._asked_ms < 2 * self._step.config.timeout_ms:
            return
        if self._source is not None and len(self._sources) > 1:
            self._sources[self._source] = self._sources.pop(self._source)
        self.ask()

    def take(self, sender: int, message: Copies) -> None:
        """Persist a page of puts and request the next one."""
        held = self._sources.get(sender)
        if held is None or message.for_epoch != self.epoch:
            return
        new = tuple(copy for copy in message.copies if self.remaining.discard(copy.epoch, copy.seq))
        if new:
            record = CopyRecord(self._state.partition, self.epoch, new)
            self._step.persist(record, self._state)
        for span in message.missing:
            held.remove_range(*span)
        if not self.done and (new or message.missing):
            self.ask()
