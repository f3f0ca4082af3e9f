"""An election: pre-votes, votes, and the new leader's state out of what the voters have.

```
 PRE_VOTE ── enough would vote ──▶ VOTE ── votes, durable ──▶ FETCH ── all bodies here ──▶ WON
     ▲                              │                           │
     └────────── later, again ◀─────┴──── refused, or out of time (LOST)
```

Votes come with what each voter has. Among those, only the latest seal counts: it was made from a
majority's votes, so it contains whatever was committed before it, and a record of an older epoch
that it does not contain is void for ever (a refused produce must not come back beside its retry).
Records under that seal are merged by union; read quorum and write quorum overlap, so every
committed put and ack is among them. This is the view change of Viewstamped Replication (Liskov and
Cowling 2012, §4.2) with a union of sets in place of the longest log.

Whose votes are needed is written in the latest seal that anybody shows (`Quorum`): a candidate with
an outdated idea of it learns on the way, asks the others too, or finds that it is no replica any
more. With a ``target`` the seal names new replicas, and a majority of those must vote too.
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
"""A pre-vote that follows a transfer is repeated: the word of it may come later than the request.
So is one that follows a start.
"""
FETCH_PATIENCE_MS = 5_000
PULL_SPANS = 2_048


class Founding(Enum):
    """What a partition without a seal, as far as can be seen, is taken for."""

    NEVER = "never"  # lost, or out of sight
    ALL = "all"  # new, if all replicas say so
    MAJORITY = "majority"  # new, if a majority says so and nobody else


def founding(step: Step) -> Founding:
    """Whether a partition of which nobody shows a seal may be made now. All nodes have to be there
    and to know of no later ring: only then is it sure that it never existed."""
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
    PRE_VOTE = "pre-vote"
    VOTE = "vote"
    FETCH = "fetch"
    WON = "won"
    LOST = "lost"


class Election:
    """One attempt. ``phase`` says what it waits for; the replica acts on WON and LOST."""

    def __init__(
        self,
        step: Step,
        state: PartitionState,
        seen_epoch: int,
        target: tuple[int, ...] = (),
        *,
        eager: bool = False,
    ) -> None:
        """``seen_epoch``: the highest known of anybody. ``target``: the replicas to hand over to;
        (): those that there are. ``eager``: who refuses may agree in a moment (the last leader
        named this node, or all are just starting)."""
        self.phase = Phase.PRE_VOTE
        self.epoch = 0
        self.seen_epoch = max(seen_epoch, state.current_epoch)
        self.quorum = step.placement.quorum(state)
        """Whose votes are needed, and who replicates the partition from the seal on."""
        self.origin = 0
        self.records = RecordSet()
        self._step = step
        self._state = state
        self._target = target
        self._eager = eager
        self._sealed = 0
        """The latest seal that anybody showed."""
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
        if self.phase is Phase.PRE_VOTE:
            self._ask()
            self._count_pre_votes()

    @property
    def elected(self) -> bool:
        """A majority voted for this node."""
        return self.phase in (Phase.FETCH, Phase.WON)

    @property
    def lease_starts(self) -> dict[int, int]:
        """The other nodes that voted, which gave a lease: it runs from when they were asked."""
        return {node: at_ms for node, at_ms in self._requested_ms.items() if node in self._votes}

    def _learn(self, sealed: int, shown: Quorum) -> bool:
        """Somebody's seal: the latest one says who decides. True if that is news."""
        now = self.quorum
        settled = now.before and not self._target and not shown.before
        if not (sealed > self._sealed or self._sealed == 0 or (sealed == self._sealed and settled)):
            return False
        self._sealed = max(sealed, self._sealed)
        if shown.before or set(shown.replicas) == set(self._target):
            self._target = ()
        self.quorum = Quorum(self._target, shown.replicas) if self._target else shown
        if self._step.me not in self.quorum.replicas:
            self.phase = Phase.LOST  # others decide by now
        return self.quorum != now

    # -- pre-votes -------------------------------------------------------------------------------

    def _ask(self) -> None:
        for peer in self.quorum.others(self._step.me):
            if peer not in self._asked:
                self._asked.add(peer)
                self._step.send(peer, PreVote(self._state.partition, self.seen_epoch))

    def on_pre_vote_reply(self, peer: int, reply: PreVoteReply) -> None:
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
        """Stands when a majority of voters would vote. If too few voters exist, all replicas must
        be there; and only a partition that nobody knows may be made by a majority of empty ones."""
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
                # The earliest request: which of several was granted is not known.
                self._requested_ms.setdefault(peer, self._step.now_ms)
                self._request_vote(peer)

    def _request_vote(self, peer: int) -> None:
        step, state = self._step, self._state
        ring = step.placement.version(state)
        request = RequestVote(state.partition, self.epoch, ring, self._unanimous, step.beat)
        step.send(peer, request)

    def own_vote(self, epoch: int) -> None:
        """This node's vote for itself is durable."""
        if epoch == self.epoch and self.phase is Phase.VOTE:
            self._votes[self._step.me] = (self._state.status, self._state.summary())
            self._count_votes()

    def on_vote(self, peer: int, vote: Vote) -> None:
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
        """A higher epoch ends the attempt; a live lease, or a replica that doesn't count, only when
        too few are left."""
        self.seen_epoch = max(self.seen_epoch, current_epoch)
        self._refusals.add(peer)
        if self._unanimous and not self._founding:
            hopeless = not self._refusals.isdisjoint(self.quorum.nodes)
        else:
            hopeless = self.quorum.hopeless(self._refusals)
        if current_epoch > self.epoch or (self.phase is Phase.VOTE and hopeless):
            self.phase = Phase.LOST

    def _count_votes(self) -> None:
        """Merges once the votes suffice."""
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

    # -- the new leader's state ------------------------------------------------------------------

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
        if self._fetch is not None:
            before = len(self._fetch.remaining)
            self._fetch.take(sender, copies)
            if len(self._fetch.remaining) < before:
                self._moved_ms = self._step.now_ms
            self._settle()

    def _settle(self) -> None:
        """WON when every body is here. A put that no replica can read any more is given up, but
        only when every replica has been asked; until then the partition is unavailable, not wrong.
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

    # -- time, and links that come back ----------------------------------------------------------

    def connected(self, peer: int) -> None:
        """What that peer was asked before was lost with the last connection, or was never sent."""
        if peer not in self.quorum.others(self._step.me):
            return
        if self.phase is Phase.PRE_VOTE:
            self._asked.add(peer)
            self._step.send(peer, PreVote(self._state.partition, self.seen_epoch))
        elif self.phase is Phase.VOTE and peer not in self._votes:
            self._request_vote(peer)

    def tick(self) -> None:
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
    """Those whose word counts."""
    return {node for node, status in statuses.items() if status is ReplicaStatus.VOTER}


class Fetch:
    """Copies puts from peers that hold them, a page at a time, for a seal that needs them.

    Stop and wait: one pull is in flight; each page is bounded by the source, and the next asks for
    what is still missing. What was fetched is persisted before the seal, so the log's order makes
    it durable in time.

    Invariant: ``remaining`` only shrinks; a source is asked only for what it may have.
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
        self._sources[peer] = held

    @property
    def done(self) -> bool:
        return not self.remaining

    def lost(self) -> SequenceSet:
        """What no source has."""
        left = self.remaining.copy()
        for held in self._sources.values():
            left = left.minus(held)
        return left

    def ask(self) -> None:
        """Pulls the next page, from a source that has something of it."""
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
        """An unanswered pull goes to the next source, or again to the only one."""
        if self.done or self._step.now_ms - self._asked_ms < 2 * self._step.config.timeout_ms:
            return
        if self._source is not None and len(self._sources) > 1:
            self._sources[self._source] = self._sources.pop(self._source)
        self.ask()

    def take(self, sender: int, message: Copies) -> None:
        """A page came."""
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
