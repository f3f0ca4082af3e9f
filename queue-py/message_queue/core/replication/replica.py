"""One partition on one node, in the role of follower, candidate or leader (Raft, figure 4).

```
            election timer            WON               a majority has the seal
follower ─────────────────▶ Election ─────▶ Leadership ─────────────────────────▶ serving
   ▲                           │ LOST            │                                   │
   ├───────────────────────────┘                 │ higher epoch, damage or transfer  │
   └─────────────────────────────────────────────┴───────────────────────────────────┘
```

The `election` and `leader` modules implement the candidate and the leader. This module implements
the transitions between roles, and the follower. A follower accepts:

* A `RequestVote`, if the epoch is not below the current one, no other node holds a lease, and
  either the replica is a voter or the election is unanimous. It replies when the epoch is durable.
* A `Seal` with the same lineage, if the epoch is not below the current one. It replies when the
  seal and all of its held puts are durable (see `CatchUp`).
* An `Append`, if the replica is a voter and the epoch is the current one and sealed. It replies
  when the batch is durable, and acknowledges only a prefix without gaps.

No reply is sent before the state that it reports is durable (see `Step.defer`).
"""

from message_queue.core.messages import (
    Append,
    AppendRecord,
    AppendReply,
    Copies,
    DiskState,
    EpochRecord,
    PreVote,
    PreVoteReply,
    Pull,
    RecoveryReply,
    RecoveryRequest,
    Refusal,
    Release,
    ReleaseRecord,
    ReplicaStatus,
    RequestVote,
    Seal,
    SealRecord,
    TransferLeadership,
    Vote,
    WithdrawRecord,
    last_seq,
    leader_of,
)
from message_queue.core.replication.catch_up import CatchUp, is_duplicate_seal
from message_queue.core.replication.disks import find_substitutes
from message_queue.core.replication.election import Election, Phase
from message_queue.core.replication.leader import Leadership
from message_queue.core.replication.state import PartitionState, RecordSet
from message_queue.core.replication.step import (
    DeferredReply,
    LeadershipLost,
    OwnWrite,
    ReadRequest,
    Step,
)
from message_queue.core.sequence_sets import Spans, join_spans

STAGGER_MS = 40
"""The head start that a replica has in an election over the next one in preference order."""
STARTUP_PHASE_MS = 2_000
"""For this long after startup, a node retries pre-votes eagerly.

After a power failure its peers are starting too, and each can vote as soon as it learns that the
old leader no longer leads.
"""
TRANSFER_TIMEOUT_MS = 1_000
SUCCESSOR_HEAD_START_MS = 300
"""After a transfer, the other replicas give the successor this much time to be elected."""
IMPAIRED_DELAY_MS = 2_000
"""The head start in an election that the other replicas get from one with an impaired disk."""
_VOTER = ReplicaStatus.VOTER  # Looking up an enum member is slow, and every append needs this one.


class Replica:
    """A node's replica of one partition.

    At most one of `election` and `leadership` is set. A leadership has the current epoch, unless it
    is about to end.

    Followers do not store the leases that they grant. After a restart, a replica with a stored
    epoch therefore votes for no other node for one lease period, unless that epoch's leader reports
    that it no longer leads.
    """

    def __init__(self, step: Step, state: PartitionState) -> None:
        self.step = step
        self.state = state
        self.partition = state.partition
        self.election: Election | None = None
        """The current attempt to become the leader, or None unless this node is a candidate."""
        self.leadership: Leadership | None = None
        """The leader's state, or None unless this node has won the current epoch."""
        self.catch_up: CatchUp | None = None
        """The seal that is being installed, or None. Its epoch is never below the current one."""
        self.lease_epoch = 0
        """The epoch whose leader received this replica's last lease, or 0."""
        self.lease_until_ms = 0
        """Until this local monotonic time, only the leader of `lease_epoch` can get a vote.

        It is reset to 0 when that leader is known to have stopped serving.
        """
        self.lease_beat = 0
        """The leader's heartbeat round in which that lease was granted, or 0 after a restart.

        Only a later round can end the lease early.
        """
        self.epoch_batch = 0
        """The number of the write batch that persisted the current epoch.

        A lease is granted only once that batch is durable, so that a restarted node knows which
        leader may hold its lease.
        """
        self.unanimous_vote_epoch = 0
        """The last epoch of a unanimous election in which this incarnation voted, or 0.

        The seal of that epoch needs no confirmers (see `CatchUp`). A withdrawal resets it.
        """
        self.seen_epoch = 0
        """The highest epoch that any node is known to have. A candidate must exceed it."""
        self.consumer_leases = b""
        """The encoded consumer leases that were last received from a leader or with a vote."""
        self.consumer_leases_epoch = 0
        """The epoch of the leader that shared `consumer_leases`, or 0. It never decreases."""
        self._is_successor = False
        """Whether the previous leader chose this node as its successor."""
        self._target: tuple[int, ...] = ()
        """The replicas that the previous leader requested. Empty keeps the current ones."""
        self.election_due_ms = step.now_ms + 2 * self._election_delay_ms()
        """When to start an election, unless a message from a leader arrives first."""
        if state.current_epoch:
            # Assume that this node granted a lease just before it stopped.
            self.grant_lease(state.current_epoch, 0)
            if leader_of(state.current_epoch) != step.me:
                self.election_due_ms += step.config.lease_ms

    # Following

    def persist_epoch(self, record: EpochRecord | ReleaseRecord) -> None:
        """Persist a record that can raise the epoch, and remember its batch in `epoch_batch`."""
        self.step.persist(record, self.state)
        self.epoch_batch = self.step.batch

    def grant_lease(self, epoch: int, beat: int) -> None:
        """Grant or renew a lease for the leader of `epoch`."""
        self.lease_epoch = epoch
        self.lease_beat = beat
        self.lease_until_ms = self.step.now_ms + self.step.config.lease_ms

    def is_leased_to_other(self, node: int) -> bool:
        """Return whether a node other than `node` holds a valid lease from this replica."""
        return self.step.now_ms < self.lease_until_ms and leader_of(self.lease_epoch) != node

    @property
    def awaits_proof(self) -> bool:
        """Whether this replica has lost records that the other replicas may lack too.

        It then takes no part in elections and recoveries, which would make that loss permanent.
        """
        return not self.state.is_complete and self.partition in self.step.unproven

    def may_vote_for(self, node: int) -> bool:
        """Return whether this replica may vote for `node`.

        A vote is forbidden while a third node holds a lease from this replica, and while this
        replica is a leader with a valid lease.
        """
        if self.awaits_proof:
            return False
        leadership = self.leadership
        return not self.is_leased_to_other(node) and (
            leadership is None or self.step.now_ms >= leadership.lease_until_ms
        )

    def reset_election_timer(self) -> None:
        """Postpone the next election because a leader or a candidate is active."""
        step = self.step
        self.election_due_ms = (
            step.now_ms + step.config.election_timeout_ms + step.random_below(100)
        )

    def on_leader_disconnected(self) -> None:
        """Schedule an election for the end of the lease, because the leader's connection broke."""
        due_ms = max(self.step.now_ms, self.lease_until_ms) + self._election_delay_ms()
        self.election_due_ms = min(self.election_due_ms, due_ms)

    def on_leader_stepped_down(self, beat: int) -> None:
        """End the lease of a leader whose heartbeat no longer lists this partition.

        This is safe because a leader never resumes an epoch.
        """
        step = self.step
        if beat <= self.lease_beat:
            return  # The lease was granted after this heartbeat.
        if step.now_ms < self.lease_until_ms:
            # The leader stepped down without a transfer, so the election can start early.
            rank = step.placement.rank(self.state, step.me)
            wait_ms = (rank + 1) * STAGGER_MS * step.config.slowdown
            self.election_due_ms = min(self.election_due_ms, step.now_ms + wait_ms)
        self.lease_until_ms = 0

    def abandon_old_epochs(self) -> None:
        """Abandon any leadership, election or catch-up of an epoch older than the current one."""
        current_epoch = self.state.current_epoch
        if self.leadership is not None and self.leadership.epoch < current_epoch:
            self._step_down(clean=False)
        election = self.election
        # A pre-vote has no epoch yet. It ends when the current epoch belongs to another node.
        if (
            election is not None
            and election.epoch < current_epoch
            and (election.epoch or leader_of(current_epoch) != self.step.me)
        ):
            self.election = None
        if self.catch_up is not None and self.catch_up.epoch < current_epoch:
            self.catch_up = None

    # Requests from candidates

    def on_pre_vote(self, sender: int, message: PreVote) -> None:
        """Report whether this replica would vote for the sender, without changing any state.

        A candidate that is waiting for votes rejects the request. On slow disks, three replicas
        could otherwise take turns forever, each ending an election before its votes are durable.
        """
        state = self.state
        awaits_votes = self.election is not None and self.election.phase is Phase.VOTE
        self.step.send(
            sender,
            PreVoteReply(
                state.partition,
                message.epoch,
                self.may_vote_for(sender) and not awaits_votes,
                state.current_epoch,
                state.status,
                state.sealed,
                state.replicas if state.sealed else (),
                state.old_replicas,
            ),
        )

    def on_request_vote(self, sender: int, message: RequestVote) -> None:
        """Grant or reject a vote.

        Each epoch belongs to one candidate, so a replica cannot vote for two nodes in the same
        epoch.
        """
        step, state = self.step, self.state
        if (
            message.epoch < state.current_epoch
            or message.ring < state.ring
            or not self.may_vote_for(sender)
            or (state.status is not ReplicaStatus.VOTER and not message.unanimous)
        ):
            self._reject(sender, message.epoch)
            return
        if message.epoch > state.current_epoch:
            self.persist_epoch(EpochRecord(state.partition, message.epoch, message.ring))
        if message.unanimous:
            self.unanimous_vote_epoch = message.epoch
        self.grant_lease(message.epoch, message.beat)
        self.reset_election_timer()
        has_later_leases = self.consumer_leases_epoch > message.leases_epoch
        vote = Vote(
            state.partition,
            message.epoch,
            state.status,
            state.summary(),
            state.withdrawn.chunks(),
            (self.consumer_leases_epoch, self.consumer_leases) if has_later_leases else None,
        )
        step.defer(DeferredReply(sender, vote))
        self.abandon_old_epochs()

    def _reject(self, to: int, epoch: int) -> None:
        current_epoch = self.state.current_epoch
        self.step.send(to, Refusal(self.partition, epoch, current_epoch))

    # Requests from leaders

    def on_seal(self, sender: int, message: Seal) -> None:
        """Start installing the state of a new leader, or catching up with the current one."""
        step, state = self.step, self.state
        if message.epoch < state.current_epoch or message.ring < state.ring:
            self._reject(sender, message.epoch)
            return
        if state.lineage and message.summary.lineage != state.lineage:
            step.emit("origin_conflict", state.partition, message.epoch)
            return
        if message.epoch > state.current_epoch:
            # The sender was elected by a majority, so no earlier leader still has a lease.
            self.persist_epoch(EpochRecord(state.partition, message.epoch, message.ring, True))
        self.seen_epoch = max(self.seen_epoch, message.epoch)
        if self.catch_up is not None and self.catch_up.epoch == message.epoch:
            if step.disk >= DiskState.FULL:
                self._withdraw_acked_puts(message)
            self.catch_up.on_later_seal(message)
            self.install_seal()
        elif is_duplicate_seal(state, message):
            self.send_append_reply(sender)
        else:
            voted_in_epoch = self.unanimous_vote_epoch == message.epoch
            self.catch_up = CatchUp(step, state, message, voted_in_epoch=voted_in_epoch)
            self.install_seal()
        self.abandon_old_epochs()

    def _withdraw_acked_puts(self, seal: Seal) -> None:
        """Give up the puts that a seal shows as acked, although it cannot be installed yet.

        Installing it needs space for the missing bodies, which only these puts can free. The
        replica stops being a voter, so it does this only while its confirmers are running.
        """
        step, summary = self.step, seal.summary
        quorum = step.placement.sealed_quorum(self.partition, summary.replicas)
        if not all(map(step.is_up, quorum.others(step.me))):
            return
        if acked := RecordSet.from_summary(summary).find_acked(self.state.bodies()):
            self._persist_withdrawal(acked, is_complete=self.state.is_complete)

    def on_append(self, sender: int, message: Append) -> None:
        """Store the leader's entries and acknowledge them once they are durable."""
        state = self.state
        if (
            message.epoch != state.sealed
            or message.epoch != state.current_epoch
            or state.status is not _VOTER
        ):
            self._reject(sender, message.epoch)
            return
        context = state.records.context
        first, last = message.entries[0].seq, last_seq(message.entries[-1])
        if context.without((message.epoch, first, last)):
            record = AppendRecord(state.partition, message.epoch, message.entries)
            self.step.persist(record, state)
        self.send_append_reply(sender, last)

    def on_consumer_leases(self, epoch: int, leases: bytes) -> None:
        """Keep the latest consumer leases in case this node becomes the leader."""
        if self.consumer_leases_epoch <= epoch <= self.state.current_epoch:
            self.consumer_leases_epoch = epoch
            self.consumer_leases = leases

    def on_transfer(self, message: TransferLeadership) -> None:
        """End the leader's lease and give its chosen successor a head start in the election."""
        step = self.step
        if message.epoch != self.state.current_epoch:
            return
        if self.lease_epoch == message.epoch:
            self.lease_until_ms = 0
        elif message.to != step.me:
            return  # A learner can be the successor although it has not granted a lease.
        self.on_consumer_leases(message.epoch, message.leases)
        if message.to == step.me:
            self.become_successor(message.target)
        else:
            # The successor's pre-vote and its request for votes must both arrive first.
            head_start_ms = SUCCESSOR_HEAD_START_MS * step.config.slowdown
            self.election_due_ms = step.now_ms + head_start_ms + 2 * step.latency.round_trip_ms

    def on_release(self, message: Release) -> None:
        """Drop the local copy of a partition that other nodes now replicate."""
        step, state = self.step, self.state
        if step.me in message.replicas or message.epoch < state.current_epoch:
            return
        if state.status is ReplicaStatus.VOTER or state.copied:
            release = ReleaseRecord(state.partition, message.epoch, message.ring, message.replicas)
            self.persist_epoch(release)
            self.catch_up = None
            self.abandon_old_epochs()
            step.emit("dismissed", state.partition, message.epoch)

    # Recovery

    def on_recovery_request(self, sender: int, message: RecoveryRequest) -> None:
        """Report the current epoch to a recovering replica, once that epoch is durable."""
        if self.awaits_proof:
            return
        state = self.state
        reply = RecoveryReply(state.partition, message.nonce, state.current_epoch, state.status)
        self.step.defer(DeferredReply(sender, reply))

    def on_recovery_reply(self, sender: int, message: RecoveryReply) -> None:
        """Count a confirmer for the pending seal, or abandon the seal if it is outdated."""
        if self.catch_up is not None:
            if self.catch_up.on_confirmation(sender, message):
                self.catch_up = None
            else:
                self.install_seal()

    def on_pull(self, sender: int, message: Pull) -> None:
        """Read the requested bodies for a peer, and report those that are missing.

        Each reply causes the next request, so two replies would double the reads with every page.
        """
        step, partition = self.step, self.partition
        if self.leadership is not None and sender in self.leadership.relieved:
            return
        bodies = self.state.bodies()
        available = join_spans(part for span in message.wanted for part in bodies.within(span))
        missing = () if available == message.wanted else bodies.outside(message.wanted)
        if available:
            max_bytes = step.config.copy_bytes
            step.effects.reads.append(
                ReadRequest(sender, partition, message.for_epoch, available, max_bytes, missing)
            )
        elif missing:
            step.send(sender, Copies(partition, message.for_epoch, (), missing))

    # Running for election

    def _election_delay_ms(self) -> int:
        """Return a delay that grows with this node's rank, so that preferred replicas run first."""
        rank = self.step.placement.rank(self.state, self.step.me)
        return rank * STAGGER_MS * self.step.config.slowdown + self.step.random_below(
            STAGGER_MS // 2
        )

    def become_successor(self, target: tuple[int, ...]) -> None:
        """Schedule an immediate election for the `target` replicas, as the leader requested."""
        self._is_successor, self._target = True, target
        self.election_due_ms = self.step.now_ms

    def _start_election(self) -> None:
        """Start an election, unless another node holds a lease."""
        step, catch_up = self.step, self.catch_up
        successor, target = self._is_successor, self._target
        self._is_successor, self._target = False, ()
        if step.shutting_down or self.awaits_proof or self.is_leased_to_other(step.me):
            return
        if step.me not in (target or step.placement.quorum(self.state).replicas):
            self.election_due_ms = step.now_ms + step.config.election_timeout_ms
            return
        if catch_up is not None and step.is_up(leader_of(catch_up.epoch)):
            return
        self.catch_up = None
        eager = successor or step.now_ms - step.started_ms < STARTUP_PHASE_MS
        self.election = Election(
            step,
            self.state,
            self.seen_epoch,
            target,
            eager=eager,
            leases_epoch=self.consumer_leases_epoch,
        )
        self.election.begin()
        self._check_election()

    def _check_election(self) -> None:
        """Act on the election's outcome, if it has one."""
        step, election = self.step, self.election
        if election is None:
            return
        self.seen_epoch = max(self.seen_epoch, election.seen_epoch)
        if election.phase is Phase.LOST:
            self.election = None
            self.election_due_ms = (
                step.now_ms + 50 + step.random_below(150) + self._election_delay_ms()
            )
        elif election.phase is Phase.WON:
            self._become_leader(election)

    def _become_leader(self, election: Election) -> None:
        """Seal the earlier epochs and start leading.

        Serving begins when a majority has the seal.
        """
        step, state, epoch, quorum = self.step, self.state, election.epoch, election.quorum
        self.election = self.catch_up = None
        summary = election.records.summary(
            epoch, election.lineage, quorum.replicas, quorum.old_replicas
        )
        ring = step.placement.version(state)
        step.persist(SealRecord(state.partition, epoch, ring, summary), state)
        self.leadership = Leadership(step, state, epoch, election.lease_starts)
        self.leadership.consumer_leases = self.consumer_leases
        self.lease_until_ms = 0
        if not step.clock.ms and step.config.wall_ms:
            # The first leader of a new cluster starts cluster time from its wall clock.
            step.clock.observe(step.config.wall_ms + step.now_ms - step.started_ms)
        step.defer(OwnWrite(state.partition, epoch, 0))  # 0 stands for the seal.
        for peer in self.leadership.followers:
            self.leadership.send_seal(peer)

    # Replies from peers

    def on_pre_vote_reply(self, sender: int, message: PreVoteReply) -> None:
        """Pass a pre-vote reply to the current election."""
        if self.election is not None:
            self.election.on_pre_vote_reply(sender, message)
            self._check_election()

    def on_vote(self, sender: int, message: Vote) -> None:
        """Pass a vote to the current election."""
        if self.election is not None:
            if message.leases is not None:
                self.on_consumer_leases(*message.leases)
            self.election.on_vote(sender, message)
            self._check_election()

    def on_refusal(self, sender: int, message: Refusal) -> None:
        """Pass a rejection to the election or leadership of the rejected epoch."""
        self.seen_epoch = max(self.seen_epoch, message.current_epoch)
        if self.election is not None and self.election.epoch == message.epoch:
            self.election.on_refusal(sender, message.current_epoch)
            self._check_election()
        elif self.leadership is not None and self.leadership.epoch == message.epoch:
            self.leadership.on_refusal(sender, message.current_epoch)

    def on_copies(self, sender: int, message: Copies) -> None:
        """Pass fetched bodies to the election or catch-up that requested them."""
        if self.election is not None and self.election.elected:
            self.election.on_copies(sender, message)
            self._check_election()
        elif self.catch_up is not None and self.step.disk is not DiskState.EXHAUSTED:
            self.catch_up.on_copies(sender, message)
            self.install_seal()

    def install_seal(self) -> None:
        """Install the pending seal and acknowledge it, if all of its requirements are met."""
        catch_up = self.catch_up
        if catch_up is not None and catch_up.try_finish():
            self.catch_up = None
            self.step.emit("sealed", self.partition, catch_up.epoch)
            self.send_append_reply(leader_of(catch_up.epoch))

    def send_append_reply(self, to: int, last: int = 0) -> None:
        """Acknowledge the stored prefix once it is durable.

        `last` is the sequence number just received. The reply reports a gap if the prefix ends
        before it.
        """
        state = self.state
        upto = state.records.context.contiguous(state.sealed)
        gap = upto < last
        self.step.defer(DeferredReply(to, AppendReply(state.partition, state.sealed, upto, gap)))

    def on_append_reply(self, sender: int, message: AppendReply) -> None:
        """Pass a follower's acknowledgment to the leadership."""
        leadership = self.leadership
        if leadership is not None and leadership.epoch == message.epoch:
            leadership.on_append_reply(sender, message)
            if leadership.transfer_to is not None:
                self._finish_transfer()

    def on_own_write(self, epoch: int, upto: int) -> None:
        """Count a local vote, seal or batch that has become durable (see `OwnWrite`)."""
        if self.election is not None:
            self.election.on_own_vote(epoch)
            self._check_election()
        elif self.leadership is not None and self.leadership.epoch == epoch:
            self.leadership.on_own_write(upto)
            if self.leadership.transfer_to is not None:
                self._finish_transfer()

    def on_peer_connected(self, peer: int) -> None:
        """Resend whatever may have been lost while the connection to a peer was down."""
        if self.leadership is not None:
            self.leadership.on_peer_connected(peer)
        elif self.election is not None:
            self.election.on_peer_connected(peer)

    # Leading and stepping down

    def tick(self) -> None:
        """Run the timers of the current role."""
        if self.leadership is not None:
            self._tick_leader(self.leadership)
        elif self.election is not None:
            self.election.tick()
            self._check_election()
        elif self.step.now_ms >= self.election_due_ms and not self._yields_election():
            self._start_election()
        if self.catch_up is not None:
            self.catch_up.tick()
            self.install_seal()

    def _yields_election(self) -> bool:
        """Return whether replicas with better disks still have their head start."""
        step = self.step
        return (
            step.disk.is_impaired
            and not self._target
            and step.now_ms < self.election_due_ms + IMPAIRED_DELAY_MS * step.config.slowdown
            and bool(find_substitutes(step, step.placement.quorum(self.state), step.me))
        )

    def _tick_leader(self, leadership: Leadership) -> None:
        step = self.step
        leadership.tick()
        if leadership.transfer_to is not None:
            if step.now_ms < leadership.transfer_until_ms:
                self._finish_transfer()
            elif step.shutting_down:
                self._step_down(clean=leadership.idle)
            else:
                leadership.transfer_to = None
        elif leadership.higher_epoch > leadership.epoch:
            if step.now_ms >= leadership.lease_until_ms:
                self._step_down(clean=False)
                self.election_due_ms = step.now_ms + self._election_delay_ms() + 50
            else:
                # A follower voted in a failed election and now rejects this epoch. Once nothing is
                # in flight, this node starts a higher epoch, which the follower can accept.
                self.transfer(step.me)

    def _step_down(self, *, clean: bool) -> None:
        leadership, step = self.leadership, self.step
        if leadership is None:
            return
        self.leadership = None
        self.election_due_ms = max(
            self.election_due_ms, step.now_ms + step.config.election_timeout_ms
        )
        if leadership.serving:
            # If the leadership was acquired in this same step, the node has not seen it yet. Cancel
            # that notice instead of reporting a loss.
            effects, ended = step.effects, (self.partition, leadership.epoch)
            remaining = [
                notice for notice in effects.acquired if (notice.partition, notice.epoch) != ended
            ]
            if len(remaining) == len(effects.acquired):
                effects.lost.append(LeadershipLost(*ended, clean))
            effects.acquired = remaining
        step.emit("owner_lost", self.partition, leadership.epoch)

    def withdraw(self, lost: Spans) -> None:
        """Withdraw unreadable records and step down if this node leads.

        The replica stops counting toward majorities until it has copied the partition again.
        """
        if lost:
            self.step.emit("damaged", self.partition, self.state.sealed, f"{lost}")
        self._persist_withdrawal(lost, is_complete=False)
        self.election = self.catch_up = None  # A pending seal may predate the lost records.
        self._step_down(clean=False)

    def _persist_withdrawal(self, lost: Spans, *, is_complete: bool) -> None:
        self.step.persist(WithdrawRecord(self.partition, lost, is_complete), self.state)
        # The replica must refuse the next lease. Otherwise, an idle leader would send it no seal.
        self.unanimous_vote_epoch = 0

    # Leadership transfer

    def transfer(self, to: int, target: tuple[int, ...] = ()) -> None:
        """Stop serving, and hand leadership to node `to` once nothing is in flight.

        If `target` is not empty, the successor moves the partition to those replicas.

        A leader does this on SIGTERM, and when a replica that the ring prefers has returned. It
        passes on the consumer leases, so no message is delivered twice. A handover to a preferred
        replica waits for the end of a purge, so that the purge can report its result.
        """
        leadership, step = self.leadership, self.step
        if leadership is None:
            return
        leadership.transfer_to = to
        leadership.transfer_until_ms = step.now_ms + TRANSFER_TIMEOUT_MS * step.config.slowdown
        if not step.shutting_down:  # A node must stop within a fixed time.
            leadership.transfer_until_ms += step.latency.durable_reply_ms
        leadership.target = target
        leadership.paused = not step.config.confirms_pause
        step.effects.pausing.append(self.partition)
        self._finish_transfer()

    def react_to_disks(self) -> None:
        """Relieve impaired followers, and hand over if this node is an impaired leader."""
        leadership = self.leadership
        if leadership is None:
            return
        leadership.update_relieved()
        if leadership.serving and leadership.transfer_to is None:
            for node in leadership.find_substitutes(self.step.me):
                is_current = leadership.followers[node].match >= leadership.committed
                if is_current and node in leadership.quorum.replicas:
                    self.transfer(node)
                    return

    def transfer_away(self) -> None:
        """Hand leadership to another replica before shutdown, preferably one that is up to date."""
        self.election = None
        leadership, step = self.leadership, self.step
        if leadership is None or leadership.transfer_to is not None:
            return
        others = [
            node for node in leadership.quorum.replicas if node != step.me and step.is_up(node)
        ]
        others = [node for node in others if not step.disk_of(node).is_impaired] or others
        ready = [node for node in others if leadership.is_up_to_date(node)]
        self.transfer(next(iter(ready or others), step.me))

    def on_paused(self, leases: bytes | None) -> None:
        """Record that delivery has stopped for a transfer.

        `leases` holds the final consumer leases, or None if they have not changed since they were
        last shared.
        """
        if self.leadership is not None:
            if leases is not None:
                self.leadership.consumer_leases = leases
            if self.leadership.transfer_to is not None:
                self.leadership.paused = True
                self._finish_transfer()

    def _finish_transfer(self) -> None:
        """Complete the transfer once nothing is in flight, so that every outcome is known."""
        leadership, step = self.leadership, self.step
        if leadership is None or leadership.transfer_to is None:
            return
        to, epoch = leadership.transfer_to, leadership.epoch
        if not leadership.idle or not leadership.serving:
            return
        # Do not report a commit and the loss of leadership in the same step.
        if any(committed.partition == self.partition for committed in step.effects.committed):
            return
        ready = leadership.paused and (to == step.me or leadership.is_up_to_date(to))
        if not ready and step.now_ms < leadership.transfer_until_ms:
            return
        step.emit("yielded", self.partition, epoch, f"to {to}")
        notice = TransferLeadership(
            self.partition, epoch, to, leadership.consumer_leases, leadership.target
        )
        for peer in leadership.followers:
            step.send(peer, notice)
        self.consumer_leases, self.consumer_leases_epoch = leadership.consumer_leases, epoch
        self.seen_epoch = max(self.seen_epoch, leadership.higher_epoch)
        self._step_down(clean=True)
        if to == step.me:
            self.become_successor(leadership.target)
            self._start_election()
