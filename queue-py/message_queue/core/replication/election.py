"""Leader election: pre-votes, votes, and building the new leader's state from the votes.

```
PRE_VOTE ── majority agrees ──▶ VOTE ── durable votes ──▶ FETCH ── all bodies fetched ──▶ WON
    ▲                            │                          │
    └────────── retry later ◀────┴──── rejected or timed out (LOST)
```

Each vote carries the voter's stored state, and only the states with the latest seal count. That
seal was built from a majority's votes, so it contains everything that was committed before it. An
older record that the seal omits is permanently void, which prevents a failed produce from
reappearing next to its retry.

The states with the latest seal are merged by union. Read and write quorums overlap, so the union
contains every committed put and ack. This is the view change of Viewstamped Replication (Liskov and
Cowling 2012, §4.2), with a union of sets in place of the longest log.

The latest seal that any node reports determines whose votes are needed (see `Quorum`). A candidate
with an outdated quorum learns the new one from the replies. It then contacts the additional nodes,
or gives up if it is no longer a replica. If the election has a `target`, its seal names new
replicas, and a majority of them must vote too.

A vote also lists the puts that its replica has withdrawn as unreadable. They are not void, so a
unanimous election takes them even from a replica with an older seal. If damage has destroyed every
record that lists such a put, the election cannot distinguish it from a void one, and drops it.

An election transfers 260 KB for a million messages that were acked in random order.
"""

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
from message_queue.core.replication.state import PartitionState, RecordSet, merge_records
from message_queue.core.replication.step import OwnWrite, Quorum, Step
from message_queue.core.sequence_sets import SequenceSet

VOTE_TIMEOUTS = 3
"""The number of request timeouts after which a candidate stops waiting for votes."""
EAGER_RETRY_MS = 30
"""The retry interval for pre-votes after a leadership transfer or a restart.

The pre-vote may reach a follower before the message that ends the follower's lease.
"""
FETCH_TIMEOUT_MS = 5_000
"""A winner that has fetched no body for this long gives up."""
MAX_PULL_SPANS = 2_048


class BootstrapRule(Enum):
    """The condition for treating a partition without any known seal as new."""

    NEVER = "never"  # The partition may be lost or unreachable.
    ALL = "all"  # All replicas must report that they are empty.
    MAJORITY = "majority"  # A majority must be empty, and no reply may contradict that.


def current_bootstrap_rule(step: Step) -> BootstrapRule:
    """Return the condition under which a partition without a seal may be bootstrapped now.

    Normally all nodes must be up and on the initial ring. Only that proves that the partition never
    existed.

    A node that is empty at any later time must have lost its disk, so two empty nodes wait for the
    third. If all initial nodes lose their disks, the result looks like a new cluster.

    With `--found_with_majority`, two nodes can bootstrap a second time if a disk is lost before the
    third node has started. The lineages reveal that conflict, but the nodes cannot repair it.
    """
    if step.placement.ring.version > 1:
        return BootstrapRule.NEVER
    if step.now_ms - step.started_ms >= step.config.majority_bootstrap_ms:
        return BootstrapRule.MAJORITY
    if RING_PARTITION not in step.placement.preference:
        return BootstrapRule.ALL
    if all(peer.knows_my_incarnation and peer.ring == 1 for peer in step.peers.values()):
        return BootstrapRule.ALL
    return BootstrapRule.NEVER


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
        leases_epoch: int = 0,
    ) -> None:
        """Prepare an election.

        Args:
            step: The shared step context.
            state: This node's stored state of the partition.
            seen_epoch: The highest epoch that any node is known to have.
            target: The replicas to move the partition to. Empty keeps the current ones.
            eager: Retry rejected pre-votes quickly, because the previous leader chose this node or
                the whole cluster is starting.
            leases_epoch: The epoch of this node's consumer leases. Voters send it later ones.
        """
        self.phase = Phase.PRE_VOTE
        """The current stage. It only moves forward, and can become LOST from any stage."""
        self.epoch = 0
        """The epoch that this node is running for, or 0 during the pre-vote."""
        self.seen_epoch = max(seen_epoch, state.current_epoch)
        """The highest epoch that any node is known to have. `epoch` is chosen above it."""
        self.quorum = step.placement.quorum(state)
        """The nodes whose votes are needed, and the replicas that the new seal will name."""
        self.lineage = 0
        """The lineage of the new seal, or 0 until the votes are merged.

        It is that of the voters, or a new random number if this election bootstraps the partition.
        """
        self.records = RecordSet()
        """The merged state of the voters, which becomes the seal."""
        self._step = step
        self._state = state
        self._target = target
        """The replicas to move the partition to. It is empty if this election moves nothing."""
        self._eager = eager
        self._leases_epoch = leases_epoch
        self._latest_seal_epoch = 0
        """The epoch of the latest seal that any node has reported, or 0. It determines `quorum`."""
        self._pre_vote_sent: set[int] = set()
        """The peers that need no further pre-vote request."""
        self._pre_votes: dict[int, PreVoteReply] = {}
        """The latest pre-vote reply of each peer, whether granted or not."""
        self._requested_ms: dict[int, int] = {}
        """When each peer's vote was first requested, which is the earliest start of its lease."""
        self._votes: dict[int, tuple[ReplicaStatus, Summary]] = {}
        """The status and state of each voter. This node is included once its vote is durable."""
        self._withdrawn: dict[int, SequenceSet] = {}
        """The `PartitionState.withdrawn` of each node in `_votes`."""
        self._refusals: set[int] = set()
        """The peers that have rejected a vote request for `epoch`."""
        self._unanimous = False
        """Whether replicas that are not voters take part, because too few voters are left.

        Every replica must then vote, unless `_bootstrapping` is set.
        """
        self._bootstrapping = False
        """Whether a majority of empty replicas suffices. It implies `_unanimous`."""
        self._fetch: Fetch | None = None
        """The transfer of the missing bodies, or None before the FETCH stage."""
        self._phase_started_ms = self._last_request_ms = self._last_progress_ms = step.now_ms
        self._update_quorum(state.sealed, self.quorum)

    def begin(self) -> None:
        """Send the pre-votes."""
        if self.phase is Phase.PRE_VOTE:
            self._send_pre_votes()
            self._count_pre_votes()

    @property
    def elected(self) -> bool:
        """Whether a majority has voted for this node."""
        return self.phase in (Phase.FETCH, Phase.WON)

    @property
    def lease_starts(self) -> dict[int, int]:
        """The start of the lease that each voter granted, which is when its vote was requested."""
        return {node: at_ms for node, at_ms in self._requested_ms.items() if node in self._votes}

    def _update_quorum(self, sealed: int, reported: Quorum) -> bool:
        """Adopt the quorum of a reported seal if it is the latest.

        Return True if the quorum changed.
        """
        old_quorum = self.quorum
        # A node with the same seal may already have stored the `LeaveJoint` entry.
        left_joint = old_quorum.old_replicas and not self._target and not reported.old_replicas
        if not (
            sealed > self._latest_seal_epoch
            or self._latest_seal_epoch == 0
            or (sealed == self._latest_seal_epoch and left_joint)
        ):
            return False
        self._latest_seal_epoch = max(sealed, self._latest_seal_epoch)
        # Do not start a move if an earlier one is unfinished, or if this one has already happened.
        if reported.old_replicas or set(reported.replicas) == set(self._target):
            self._target = ()
        self.quorum = Quorum(self._target, reported.replicas) if self._target else reported
        if self._step.me not in self.quorum.replicas:
            self.phase = Phase.LOST  # This node is no longer a replica.
        return self.quorum != old_quorum

    # Pre-votes

    def _send_pre_votes(self) -> None:
        for peer in self.quorum.others(self._step.me):
            if peer not in self._pre_vote_sent:
                self._pre_vote_sent.add(peer)
                self._step.send(peer, PreVote(self._state.partition, self.seen_epoch))

    def on_pre_vote_reply(self, peer: int, reply: PreVoteReply) -> None:
        """Count a pre-vote reply, and contact any replicas that its seal adds."""
        if self.phase is not Phase.PRE_VOTE:
            return
        self.seen_epoch = max(self.seen_epoch, reply.current_epoch)
        self._pre_votes[peer] = reply
        reported = self._step.placement.sealed_quorum(
            self._state.partition, reply.replicas, reply.old_replicas
        )
        if reply.sealed and self._update_quorum(reply.sealed, reported):
            self._send_pre_votes()
        if self.phase is Phase.PRE_VOTE:
            self._count_pre_votes()

    def _count_pre_votes(self) -> None:
        """Request votes if the pre-votes show that the election can succeed.

        Normally, a majority of the replicas must agree and have the status VOTER. Without such a
        majority, all replicas must agree. A majority of empty replicas is enough only to bootstrap
        a new partition, and only if every reply comes from an empty replica.
        """
        own_status = self._state.status
        granted = {self._step.me: own_status}
        granted |= {node: reply.status for node, reply in self._pre_votes.items() if reply.granted}
        if self.quorum.has_majority(voters(granted)):
            if own_status is ReplicaStatus.VOTER:
                self._start_voting(unanimous=False, bootstrapping=False)
            return
        bootstrap_rule = current_bootstrap_rule(self._step)
        if self._target or (self._latest_seal_epoch == 0 and bootstrap_rule is BootstrapRule.NEVER):
            return
        if self.quorum.is_unanimous(granted):
            self._start_voting(unanimous=True, bootstrapping=False)
            return
        all_empty = own_status is ReplicaStatus.EMPTY and all(
            reply.status is ReplicaStatus.EMPTY for reply in self._pre_votes.values()
        )
        if (
            bootstrap_rule is BootstrapRule.MAJORITY
            and all_empty
            and self.quorum.has_majority(granted)
        ):
            self._start_voting(unanimous=True, bootstrapping=True)

    # Votes

    def _start_voting(self, *, unanimous: bool, bootstrapping: bool) -> None:
        """Choose an epoch, persist this node's own vote, and request the other votes."""
        step, state = self._step, self._state
        self.phase = Phase.VOTE
        self._unanimous, self._bootstrapping = unanimous, bootstrapping
        # Choose an epoch that exceeds all known ones and belongs to this node (see `leader_of`).
        self.epoch = (self.seen_epoch // MAX_NODES + 1) * MAX_NODES + step.me
        self._phase_started_ms = step.now_ms
        step.emit("takeover_started", state.partition, self.epoch)
        ring = step.placement.version(state)
        step.persist(EpochRecord(state.partition, self.epoch, ring), state)
        step.defer(OwnWrite(state.partition, self.epoch, -1))  # -1 stands for a vote.
        self._request_votes()

    def _request_votes(self) -> None:
        self._last_request_ms = self._step.now_ms
        for peer in self.quorum.others(self._step.me):
            if peer not in self._votes:
                # Keep the earliest time, because the vote may answer any of the requests.
                self._requested_ms.setdefault(peer, self._step.now_ms)
                self._request_vote(peer)

    def _request_vote(self, peer: int) -> None:
        step, state = self._step, self._state
        ring = step.placement.version(state)
        request = RequestVote(
            state.partition, self.epoch, ring, self._unanimous, step.beat, self._leases_epoch
        )
        step.send(peer, request)

    def on_own_vote(self, epoch: int) -> None:
        """Count this node's own vote, which has become durable."""
        if epoch == self.epoch and self.phase is Phase.VOTE:
            self._votes[self._step.me] = (self._state.status, self._state.summary())
            self._withdrawn[self._step.me] = self._state.withdrawn.copy()
            self._count_votes()

    def on_vote(self, peer: int, vote: Vote) -> None:
        """Count a vote. A vote that arrives while fetching adds a source of bodies."""
        if vote.epoch != self.epoch or peer in self._votes:
            return
        summary = vote.summary
        self._votes[peer] = (vote.status, summary)
        self._withdrawn[peer] = SequenceSet.from_chunks(vote.withdrawn)
        if self.phase is Phase.VOTE:
            sealed_quorum = self._step.placement.sealed_quorum
            reported = sealed_quorum(self._state.partition, summary.replicas, summary.old_replicas)
            if summary.sealed and self._update_quorum(summary.sealed, reported):
                self._request_votes()
            if self.phase is Phase.VOTE:
                self._count_votes()
        elif self.phase is Phase.FETCH and self._fetch is not None:
            self._fetch.add_source(peer, SequenceSet.from_chunks(summary.held))
            self._fetch.request_page()

    def on_refusal(self, peer: int, current_epoch: int) -> None:
        """Handle a rejected vote request.

        A higher epoch ends the election. Other rejections, caused by a valid lease or a replica
        that is not a voter, end it only if too few nodes are left.
        """
        self.seen_epoch = max(self.seen_epoch, current_epoch)
        self._refusals.add(peer)
        if self._unanimous and not self._bootstrapping:
            blocked = not self._refusals.isdisjoint(self.quorum.nodes)
        else:
            blocked = self.quorum.is_blocked_by(self._refusals)
        if current_epoch > self.epoch or (self.phase is Phase.VOTE and blocked):
            self.phase = Phase.LOST

    def _count_votes(self) -> None:
        """Merge the voters' states once there are enough votes."""
        statuses = {node: status for node, (status, _) in self._votes.items()}
        if self._step.me not in statuses:
            return
        if self._bootstrapping:
            if any(status is not ReplicaStatus.EMPTY for status in statuses.values()):
                self.phase = Phase.LOST
                return
            has_enough_votes = self.quorum.has_majority(statuses)
        elif self._unanimous:
            has_enough_votes = self.quorum.is_unanimous(statuses)
        else:
            has_enough_votes = self.quorum.has_majority(voters(statuses))
        if has_enough_votes:
            self._merge()

    # Building the new leader's state

    def _merge(self) -> None:
        """Merge the states that have the latest seal, and start fetching the missing bodies."""
        step, state = self._step, self._state
        summaries = [
            summary
            for status, summary in self._votes.values()
            if self._unanimous or status is ReplicaStatus.VOTER
        ]
        lineages = {summary.lineage for summary in summaries if summary.lineage}
        if len(lineages) > 1:
            step.emit("origin_conflict", state.partition, self.epoch, f"{sorted(lineages)}")
            self.phase = Phase.LOST
            return
        self.lineage = lineages.pop() if lineages else step.random_bits() % 2**53 or 1
        latest_seal_epoch = max(summary.sealed for summary in summaries)
        self.records = merge_records(
            [
                RecordSet.from_summary(summary)
                for summary in summaries
                if summary.sealed == latest_seal_epoch
            ]
        )
        if self._unanimous:
            self.records.restore(self._find_restorable(latest_seal_epoch))
        self.records.drop_removed_settings()
        self.phase = Phase.FETCH
        self._last_progress_ms = step.now_ms
        missing = self.records.held.difference(state.bodies())
        self._fetch = Fetch(step, state, self.epoch, missing)
        for peer, (_, summary) in self._votes.items():
            if peer != step.me:
                self._fetch.add_source(peer, SequenceSet.from_chunks(summary.held))
        self._fetch.request_page()
        self._finish_fetch()

    def _find_restorable(self, latest_seal_epoch: int) -> SequenceSet:
        """Return the puts withdrawn from the latest seal that a replica with an older one holds."""
        withdrawn, held = SequenceSet(), SequenceSet()
        for node, (_, summary) in self._votes.items():
            if summary.sealed == latest_seal_epoch:
                withdrawn.update(self._withdrawn[node])
            else:
                held.update(SequenceSet.from_chunks(summary.held))
        return withdrawn.intersection(held)

    def on_copies(self, sender: int, copies: Copies) -> None:
        """Store fetched bodies and check whether the election is complete."""
        if self._fetch is not None:
            remaining_before = len(self._fetch.remaining)
            self._fetch.on_copies(sender, copies)
            if len(self._fetch.remaining) < remaining_before:
                self._last_progress_ms = self._step.now_ms
            self._finish_fetch()

    def _finish_fetch(self) -> None:
        """Win the election once all bodies are stored locally.

        A put whose body no replica can read is dropped, but only after every replica has voted.
        Until then the partition stays unavailable, so that no recoverable message is lost.
        """
        fetch = self._fetch
        if fetch is None or self.phase is not Phase.FETCH:
            return
        lost = fetch.unavailable()
        if lost and self.quorum.is_unanimous(self._votes):
            for span in lost.spans():
                self.records.held.remove_range(*span)
                fetch.remaining.remove_range(*span)
            self._step.emit("puts_lost", self._state.partition, self.epoch, f"{lost.spans()}")
        if fetch.done:
            self.phase = Phase.WON

    # Timeouts and reconnections

    def on_peer_connected(self, peer: int) -> None:
        """Resend the current request to a peer whose connection was just established."""
        if peer not in self.quorum.others(self._step.me):
            return
        if self.phase is Phase.PRE_VOTE:
            self._pre_vote_sent.add(peer)
            self._step.send(peer, PreVote(self._state.partition, self.seen_epoch))
        elif self.phase is Phase.VOTE and peer not in self._votes:
            self._request_vote(peer)

    def tick(self) -> None:
        """Resend unanswered requests, and give up if the current phase has timed out."""
        now_ms, timeout_ms = self._step.now_ms, self._step.config.timeout_ms
        latency, elapsed_ms = self._step.latency, now_ms - self._phase_started_ms
        if self.phase is Phase.PRE_VOTE:
            if elapsed_ms >= timeout_ms + latency.round_trip_ms:
                self.phase = Phase.LOST
            elif self._eager and now_ms - self._last_request_ms >= EAGER_RETRY_MS:
                self._last_request_ms = now_ms
                self._pre_vote_sent = {
                    node for node, reply in self._pre_votes.items() if reply.granted
                }
                self._send_pre_votes()
        elif self.phase is Phase.VOTE:
            if elapsed_ms >= VOTE_TIMEOUTS * timeout_ms + latency.durable_reply_ms:
                self.phase = Phase.LOST
            elif now_ms - self._last_request_ms >= timeout_ms:
                self._request_votes()
        elif self.phase is Phase.FETCH and self._fetch is not None:
            if now_ms - self._last_progress_ms >= FETCH_TIMEOUT_MS:
                self.phase = Phase.LOST
                return
            self._fetch.tick()
            if now_ms - self._last_request_ms >= timeout_ms:
                self._request_votes()
            self._finish_fetch()


def voters(statuses: dict[int, ReplicaStatus]) -> set[int]:
    """Return the nodes whose status is VOTER."""
    return {node for node, status in statuses.items() if status is ReplicaStatus.VOTER}


class Fetch:
    """A transfer of the puts that a seal needs from the peers that hold them.

    One `Pull` is in flight at a time. The source limits the size of each page, and the next request
    asks for what is still missing. The puts are persisted before the seal, so they are durable
    whenever the seal is.

    A source receives requests only for puts that it may have.
    """

    def __init__(self, step: Step, state: PartitionState, epoch: int, lsns: SequenceSet) -> None:
        self.epoch = epoch
        """The epoch of the seal that needs the puts. Replies for other epochs are ignored."""
        self.remaining = lsns
        """The puts that have not arrived yet. It only shrinks."""
        self._step = step
        self._state = state
        self._sources: dict[int, SequenceSet] = {}
        """The puts that each peer may have, in the order in which the peers are tried."""
        self._source: int | None = None
        """The peer that received the last `Pull`, or None if no source has a remaining put."""
        self._last_request_ms = 0

    def add_source(self, peer: int, held: SequenceSet) -> None:
        """Register a peer and the puts that it holds."""
        self._sources[peer] = held

    @property
    def done(self) -> bool:
        """Whether all puts have been fetched."""
        return not self.remaining

    def unavailable(self) -> SequenceSet:
        """Return the remaining puts that no source holds."""
        missing = self.remaining.copy()
        for held in self._sources.values():
            missing = missing.difference(held)
        return missing

    def request_page(self) -> None:
        """Request the next page from a source that holds some of the remaining puts."""
        for peer, held in self._sources.items():
            lsns = self.remaining.intersection(held)
            if lsns:
                self._source = peer
                self._last_request_ms = self._step.now_ms
                spans = tuple(islice(lsns.runs(), MAX_PULL_SPANS))
                self._step.send(peer, Pull(self._state.partition, self.epoch, spans))
                return
        self._source = None

    def tick(self) -> None:
        """Retry a request that timed out, using the next source if there is one."""
        if (
            self.done
            or self._step.now_ms - self._last_request_ms < 2 * self._step.config.timeout_ms
        ):
            return
        if self._source is not None and len(self._sources) > 1:
            # Move the unresponsive source to the end of the dict, so that it is tried last.
            self._sources[self._source] = self._sources.pop(self._source)
        self.request_page()

    def on_copies(self, sender: int, message: Copies) -> None:
        """Persist a page of puts and request the next one."""
        held = self._sources.get(sender)
        if held is None or message.for_epoch != self.epoch:
            return
        new_copies = tuple(
            copy for copy in message.copies if self.remaining.discard(copy.epoch, copy.seq)
        )
        if new_copies:
            record = CopyRecord(self._state.partition, self.epoch, new_copies)
            self._step.persist(record, self._state)
            self._step.copying_until_ms = self._step.now_ms + self._step.config.timeout_ms
        held_before = len(held)
        for span in message.missing:
            held.remove_range(*span)
        # A duplicate reply causes no request, so that repeated requests do not accumulate.
        if not self.done and (new_copies or len(held) < held_before):
            self.request_page()
