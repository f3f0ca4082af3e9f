"""One partition on one node: a follower, a candidate or its leader (Raft, figure 4).

```
             election timer                  WON                       a majority has the seal
 (follower) ───────────────▶ Election ──────────────▶ Leadership ──────────────────────────────▶ it
      ▲                          │ LOST                    │                               serves │
      ├──────────────────────────┘  a higher epoch, damage, or a transfer when nothing is in flight
      └────────────────────────────────────────────────────┴──────────────────────────────────────┘
```

What it does as a candidate is in `election`, as a leader in `leader`. Here are the ways between the
roles, and the follower, which accepts

* a `RequestVote` if its epoch is not below the current one, no other node's lease runs, and this is
  a voter (or the election unanimous). It answers when the epoch is durable.
* a `Seal` of the same origin whose epoch is not below the current one. It answers when every held
  put of its summary, and the seal, are durable (`CatchUp`).
* an `Append` if its epoch is the current one and sealed here, and this is a voter. It answers when
  the batch is durable, and acknowledges only a gapless prefix.

Nothing is answered before what it says is durable (``Step.later``).
"""

from __future__ import annotations

from message_queue.core.messages import (
    Append,
    AppendRecord,
    AppendReply,
    Copies,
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
from message_queue.core.replication.election import Election, Fetch, Phase
from message_queue.core.replication.leader import Leadership
from message_queue.core.replication.state import PartitionState
from message_queue.core.replication.step import DeferredReply, Lost, OwnWrite, Quorum, Read, Step
from message_queue.core.sequence_sets import Intervals, SequenceSet, Spans, joined

STAGGER_MS = 40
"""Better leaders stand for election this much earlier than the next."""
STARTING_MS = 2_000
"""After its start a node asks eagerly: the others may be starting as well (a power cut), and each
gives its vote as soon as it has heard that the last leader leads nothing any more."""
TRANSFER_TIMEOUT_MS = 1_000
SUCCESSOR_FIRST_MS = 300
"""After a transfer the others leave the chosen one this much time."""


class Replica:
    """Invariants: at most one of election and leadership; a leadership's epoch is the current one,
    or the leadership is about to end.

    What a follower knows of leases is volatile. After a restart the lease that was given before is
    not remembered, so a node that has a past votes for nobody for one lease time, unless the leader
    itself says that it leads no longer.
    """

    def __init__(self, step: Step, state: PartitionState) -> None:
        self.step = step
        self.state = state
        self.partition = state.partition
        self.election: Election | None = None
        self.leadership: Leadership | None = None
        self.catch_up: CatchUp | None = None
        """A seal that is being installed."""
        self.lease_epoch = 0
        self.lease_until_ms = 0
        """Nobody but the leader of ``lease_epoch`` gets a vote before this (own monotonic clock).
        """
        self.lease_beat = 0
        self.epoch_batch = 0
        """The batch that the current epoch was persisted in: a lease is given only when that is
        durable, so that after a restart the node knows whom it may have given one."""
        self.agreed_epoch = 0
        """The last epoch of a unanimous election that this node took part in, in this life."""
        self.seen_epoch = 0
        """The highest of anybody, as far as known: the next candidate's must be above it."""
        self.leases = b""
        self.leases_epoch = 0
        """The consumers' leases, as the leader of that epoch told them last."""
        self._successor = False
        """The last leader named this node as its successor,"""
        self._target: tuple[int, ...] = ()
        """and for these replicas; (): for the present ones."""
        self.election_ms = step.now_ms + 2 * self._stagger()
        """When this node stands for election, unless it hears of a leader."""
        if state.current_epoch:
            # The lease that this node may have given before it went down.
            self.grant(state.current_epoch, 0)
            if leader_of(state.current_epoch) != step.me:
                self.election_ms += step.config.lease_ms

    # -- following -------------------------------------------------------------------------------

    def grant(self, epoch: int, beat: int) -> None:
        """Gives that epoch's leader a lease, or lengthens it."""
        self.lease_epoch = epoch
        self.lease_beat = beat
        self.lease_until_ms = self.step.now_ms + self.step.config.lease_ms

    def leased_to_other(self, node: int) -> bool:
        """A live lease forbids a vote for ``node``."""
        return self.step.now_ms < self.lease_until_ms and leader_of(self.lease_epoch) != node

    def may_vote_for(self, node: int) -> bool:
        leadership = self.leadership
        return not self.leased_to_other(node) and (
            leadership is None or self.step.now_ms >= leadership.lease_until_ms
        )

    def reset_timer(self) -> None:
        """There is a leader, or a candidate that may become one."""
        step = self.step
        self.election_ms = step.now_ms + step.config.patience_ms + step.below(100)

    def leader_gone(self) -> None:
        """Its connection broke: an election begins as soon as its lease allows."""
        due_ms = max(self.step.now_ms, self.lease_until_ms) + self._stagger()
        self.election_ms = min(self.election_ms, due_ms)

    def leader_stepped_back(self, beat: int) -> None:
        """What a live node no longer names, it does not lead: epochs are never resumed."""
        step = self.step
        if beat <= self.lease_beat:
            return  # the lease is younger
        if step.now_ms < self.lease_until_ms:
            # It stepped back without a word: whoever stands next need not wait.
            rank = step.placement.rank(self.state, step.me)
            wait_ms = (rank + 1) * STAGGER_MS * step.config.slowdown
            self.election_ms = min(self.election_ms, step.now_ms + wait_ms)
        self.lease_until_ms = 0

    def follow(self) -> None:
        """Ends what this node was doing under an epoch older than the current one."""
        current_epoch = self.state.current_epoch
        if self.leadership is not None and self.leadership.epoch < current_epoch:
            self._step_down(clean=False)
        election = self.election
        # A pre-vote has no epoch yet: it is over when somebody else is followed.
        if (
            election is not None
            and election.epoch < current_epoch
            and (election.epoch or leader_of(current_epoch) != self.step.me)
        ):
            self.election = None
        if self.catch_up is not None and self.catch_up.epoch < current_epoch:
            self.catch_up = None

    # -- answering candidates ----------------------------------------------------------------------

    def on_pre_vote(self, sender: int, message: PreVote) -> None:
        state = self.state
        self.step.send(
            sender,
            PreVoteReply(
                state.partition,
                message.epoch,
                self.may_vote_for(sender),
                state.current_epoch,
                state.status,
                state.sealed,
                state.replicas if state.sealed else (),
                state.before,
            ),
        )

    def on_request_vote(self, sender: int, message: RequestVote) -> None:
        """At most one vote an epoch, for an epoch names its candidate."""
        step, state = self.step, self.state
        if (
            message.epoch < state.current_epoch
            or message.ring < state.ring
            or not self.may_vote_for(sender)
            or (state.status is not ReplicaStatus.VOTER and not message.unanimous)
        ):
            self._refuse(sender, message.epoch)
            return
        if message.epoch > state.current_epoch:
            step.persist(EpochRecord(state.partition, message.epoch, message.ring), state)
            self.epoch_batch = step.batch
        if message.unanimous:
            self.agreed_epoch = message.epoch
        self.grant(message.epoch, message.beat)
        self.reset_timer()
        vote = Vote(state.partition, message.epoch, state.status, state.summary())
        step.later(DeferredReply(sender, vote))
        self.follow()

    def _refuse(self, to: int, epoch: int) -> None:
        current_epoch = self.state.current_epoch
        self.step.send(to, Refusal(self.partition, epoch, current_epoch))

    # -- answering leaders -------------------------------------------------------------------------

    def on_seal(self, sender: int, message: Seal) -> None:
        """A new leader's state, or the present one's for a replica that fell behind."""
        step, state = self.step, self.state
        if message.epoch < state.current_epoch or message.ring < state.ring:
            self._refuse(sender, message.epoch)
            return
        if state.origin and message.summary.origin != state.origin:
            step.note("origin_conflict", state.partition, message.epoch)
            return
        if message.epoch > state.current_epoch:
            # Whoever seals was elected by a majority: no earlier leader can have a lease any more.
            step.persist(EpochRecord(state.partition, message.epoch, message.ring, True), state)
            self.epoch_batch = step.batch
        self.seen_epoch = max(self.seen_epoch, message.epoch)
        if self.catch_up is not None and self.catch_up.epoch == message.epoch:
            self.catch_up.renew(message)
            self.install_seal()
        elif _nothing_new(state, message):
            self.reply_stored(sender)
        else:
            agreed = self.agreed_epoch == message.epoch
            self.catch_up = CatchUp(step, state, message, agreed=agreed)
            self.install_seal()
        self.follow()

    def on_append(self, sender: int, message: Append) -> None:
        state = self.state
        if (
            message.epoch != state.sealed
            or message.epoch != state.current_epoch
            or state.status is not ReplicaStatus.VOTER
        ):
            self._refuse(sender, message.epoch)
            return
        context = state.records.context
        first, last = message.entries[0].seq, last_seq(message.entries[-1])
        if context.without((message.epoch, first, last)):
            record = AppendRecord(state.partition, message.epoch, message.entries)
            self.step.persist(record, state)
        self.reply_stored(sender, last)

    def on_leases(self, epoch: int, leases: bytes) -> None:
        if self.leases_epoch <= epoch <= self.state.current_epoch:
            self.leases_epoch = epoch
            self.leases = leases

    def on_transfer(self, message: TransferLeadership) -> None:
        """The leader steps back: the lease ends, and the one it names stands first."""
        step = self.step
        if message.epoch != self.state.current_epoch:
            return
        if self.lease_epoch == message.epoch:
            self.lease_until_ms = 0
        elif message.to != step.me:
            return  # a learner may be the successor, though it gave no lease yet
        self.on_leases(message.epoch, message.leases)
        if message.to == step.me:
            self.called(message.target)
        else:
            self.election_ms = step.now_ms + SUCCESSOR_FIRST_MS * step.config.slowdown

    def on_release(self, message: Release) -> None:
        """Others replicate the partition by now: what is here is not needed."""
        step, state = self.step, self.state
        if step.me in message.replicas or message.epoch < state.current_epoch:
            return
        if state.status is ReplicaStatus.VOTER or state.copied:
            release = ReleaseRecord(state.partition, message.epoch, message.ring, message.replicas)
            step.persist(release, state)
            self.epoch_batch = step.batch
            self.catch_up = None
            step.note("dismissed", state.partition, message.epoch)

    # -- answering replicas that lack something ----------------------------------------------------

    def on_recovery(self, sender: int, message: RecoveryRequest) -> None:
        state = self.state
        reply = RecoveryReply(state.partition, message.nonce, state.current_epoch, state.status)
        self.step.later(DeferredReply(sender, reply))

    def on_recovery_reply(self, sender: int, message: RecoveryReply) -> None:
        if self.catch_up is not None:
            if self.catch_up.overruled(sender, message):
                self.catch_up = None
            else:
                self.install_seal()

    def on_pull(self, sender: int, message: Pull) -> None:
        """Bodies that this node has; what it has no more is said at once."""
        step, partition = self.step, self.partition
        bodies = self.state.bodies()
        found = joined(part for span in message.wanted for part in bodies.within(span))
        missing = bodies.outside(message.wanted)
        if missing:
            step.send(sender, Copies(partition, message.for_epoch, (), missing))
        if found:
            most = step.config.copy_bytes
            step.fx.reads.append(Read(sender, partition, message.for_epoch, found, most))

    # -- standing for election -------------------------------------------------------------------

    def _stagger(self) -> int:
        rank = self.step.placement.rank(self.state, self.step.me)
        return rank * STAGGER_MS * self.step.config.slowdown + self.step.below(STAGGER_MS // 2)

    def called(self, target: tuple[int, ...]) -> None:
        """The leader names this node as its successor, with these replicas."""
        self._successor, self._target = True, target
        self.election_ms = self.step.now_ms

    def _stand(self) -> None:
        """Stands for election, unless another node's lease runs."""
        step, catch_up = self.step, self.catch_up
        successor, target = self._successor, self._target
        self._successor, self._target = False, ()
        if step.leaving or self.leased_to_other(step.me):
            return
        if step.me not in (target or step.placement.quorum(self.state).replicas):
            self.election_ms = step.now_ms + step.config.patience_ms
            return
        if catch_up is not None and step.is_up(leader_of(catch_up.epoch)):
            return
        self.catch_up = None
        eager = successor or step.now_ms - step.born_ms < STARTING_MS
        self.election = Election(step, self.state, self.seen_epoch, target, eager=eager)
        self.election.begin()
        self._proceed()

    def _proceed(self) -> None:
        """The election may be over."""
        step, election = self.step, self.election
        if election is None:
            return
        self.seen_epoch = max(self.seen_epoch, election.seen_epoch)
        if election.phase is Phase.LOST:
            self.election = None
            self.election_ms = step.now_ms + 50 + step.below(150) + self._stagger()
        elif election.phase is Phase.WON:
            self._lead(election)

    def _lead(self, election: Election) -> None:
        """Seals the older epochs and begins to lead; it serves when a majority has the seal."""
        step, state, epoch, quorum = self.step, self.state, election.epoch, election.quorum
        self.election = self.catch_up = None
        summary = election.records.summary(epoch, election.origin, quorum.replicas, quorum.before)
        ring = step.placement.version(state)
        step.persist(SealRecord(state.partition, epoch, ring, summary), state)
        self.leadership = Leadership(step, state, epoch, election.lease_starts)
        self.leadership.leases = self.leases
        self.lease_until_ms = 0
        if not step.clock.ms and step.config.wall_ms:
            step.clock.hear(step.config.wall_ms + step.now_ms - step.born_ms)
        step.later(OwnWrite(state.partition, epoch, 0))
        for peer in self.leadership.followers:
            self.leadership.send_seal(peer)

    # -- what others reply -----------------------------------------------------------------------

    def on_pre_vote_reply(self, sender: int, message: PreVoteReply) -> None:
        if self.election is not None:
            self.election.on_pre_vote_reply(sender, message)
            self._proceed()

    def on_vote(self, sender: int, message: Vote) -> None:
        if self.election is not None:
            self.election.on_vote(sender, message)
            self._proceed()

    def on_refusal(self, sender: int, message: Refusal) -> None:
        self.seen_epoch = max(self.seen_epoch, message.current_epoch)
        if self.election is not None and self.election.epoch == message.epoch:
            self.election.on_refusal(sender, message.current_epoch)
            self._proceed()
        elif self.leadership is not None and self.leadership.epoch == message.epoch:
            self.leadership.refused(sender, message.current_epoch)

    def on_copies(self, sender: int, message: Copies) -> None:
        if self.election is not None and self.election.elected:
            self.election.on_copies(sender, message)
            self._proceed()
        elif self.catch_up is not None:
            self.catch_up.on_copies(sender, message)
            self.install_seal()

    def install_seal(self) -> None:
        """Installs a seal whose last piece may have come."""
        catch_up = self.catch_up
        if catch_up is not None and catch_up.finish():
            self.catch_up = None
            self.step.note("sealed", self.partition, catch_up.epoch)
            self.reply_stored(leader_of(catch_up.epoch))

    def reply_stored(self, to: int, last: int = 0) -> None:
        """``last``: the seq up to which records have just come."""
        state = self.state
        upto = state.records.context.contiguous(state.sealed)
        gap = upto < last
        self.step.later(DeferredReply(to, AppendReply(state.partition, state.sealed, upto, gap)))

    def on_append_reply(self, sender: int, message: AppendReply) -> None:
        if self.leadership is not None and self.leadership.epoch == message.epoch:
            self.leadership.on_append_reply(sender, message)
            self._finish_transfer()

    def own_durable(self, epoch: int, upto: int) -> None:
        """This node's own vote, or records (see `OwnWrite`)."""
        if self.election is not None:
            self.election.own_vote(epoch)
            self._proceed()
        elif self.leadership is not None and self.leadership.epoch == epoch:
            self.leadership.own_stored(upto)
            self._finish_transfer()

    def connected(self, peer: int) -> None:
        """This node's link to the peer stands: what was lost meanwhile is sent again."""
        if self.leadership is not None:
            self.leadership.connected(peer)
        elif self.election is not None:
            self.election.connected(peer)

    # -- leading, and ceasing to -----------------------------------------------------------------

    def tick(self) -> None:
        if self.leadership is not None:
            self._tick_leader(self.leadership)
        elif self.election is not None:
            self.election.tick()
            self._proceed()
        elif self.step.now_ms >= self.election_ms:
            self._stand()
        if self.catch_up is not None:
            self.catch_up.tick()

    def _tick_leader(self, leadership: Leadership) -> None:
        step = self.step
        leadership.tick()
        if leadership.transfer_to is not None:
            if step.now_ms < leadership.transfer_until_ms:
                self._finish_transfer()
            elif step.leaving:
                self._step_down(clean=leadership.idle)
            else:
                leadership.transfer_to = None
        elif leadership.higher_epoch > leadership.epoch:
            if step.now_ms >= leadership.lease_until_ms:
                self._step_down(clean=False)
                self.election_ms = step.now_ms + self._stagger() + 50
            else:
                # A replica voted for somebody who failed, and can't follow this epoch any more: a
                # new epoch of the same leader takes it back in, when nothing is in flight.
                self.transfer(step.me)

    def _step_down(self, *, clean: bool) -> None:
        leadership, step = self.leadership, self.step
        if leadership is None:
            return
        self.leadership = None
        self.election_ms = max(self.election_ms, step.now_ms + step.config.patience_ms)
        if leadership.serving:
            # What was gained in this very step was told to nobody: there is nothing to lose.
            fx, ended = step.fx, (self.partition, leadership.epoch)
            kept = [gained for gained in fx.gained if (gained.partition, gained.epoch) != ended]
            if len(kept) == len(fx.gained):
                fx.lost.append(Lost(*ended, clean))
            fx.gained = kept
        step.note("owner_lost", self.partition, leadership.epoch)

    def withdraw(self, lost: Spans) -> None:
        """Records turned out unreadable: this node can't vouch for the partition until it has
        copied it again; a leader steps back."""
        self.step.note("damaged", self.partition, self.state.sealed, f"{lost}")
        self.step.persist(WithdrawRecord(self.partition, lost), self.state)
        self.election = None
        self._step_down(clean=False)

    # -- leadership transfer ---------------------------------------------------------------------

    def transfer(self, to: int, target: tuple[int, ...] = ()) -> None:
        """From here on nothing is delivered or taken in; when nothing is in flight any more, ``to``
        stands for election, for the ``target`` replicas if there are any."""
        leadership, step = self.leadership, self.step
        if leadership is None:
            return
        leadership.transfer_to = to
        leadership.transfer_until_ms = step.now_ms + TRANSFER_TIMEOUT_MS * step.config.slowdown
        leadership.target = target
        leadership.paused = not step.config.pauses
        step.fx.pausing.append(self.partition)
        self._finish_transfer()

    def transfer_away(self) -> None:
        """SIGTERM: to a replica that is up to date, if there is one."""
        self.election = None
        leadership, step = self.leadership, self.step
        if leadership is None or leadership.transfer_to is not None:
            return
        others = [n for n in leadership.quorum.replicas if n != step.me and step.is_up(n)]
        ready = [node for node in others if leadership.up_to_date(node)]
        self.transfer(next(iter(ready or others), step.me))

    def paused(self, leases: bytes | None) -> None:
        """Deliveries have ended; these are the consumers' leases (None: as they were told last)."""
        if self.leadership is not None:
            if leases is not None:
                self.leadership.leases = leases
            if self.leadership.transfer_to is not None:
                self.leadership.paused = True
                self._finish_transfer()

    def _finish_transfer(self) -> None:
        """Hands over once nothing is in flight, so that no client is left in doubt."""
        leadership, step = self.leadership, self.step
        if leadership is None or leadership.transfer_to is None:
            return
        to, epoch = leadership.transfer_to, leadership.epoch
        if not leadership.idle or not leadership.serving:
            return
        # In a step of its own, so that nobody has to ask which came first.
        if any(committed.partition == self.partition for committed in step.fx.committed):
            return
        ready = leadership.paused and (to == step.me or leadership.up_to_date(to))
        if not ready and step.now_ms < leadership.transfer_until_ms:
            return
        step.note("yielded", self.partition, epoch, f"to {to}")
        word = TransferLeadership(self.partition, epoch, to, leadership.leases, leadership.target)
        for peer in leadership.followers:
            step.send(peer, word)
        self.leases, self.leases_epoch = leadership.leases, epoch
        self.seen_epoch = max(self.seen_epoch, leadership.higher_epoch)
        self._step_down(clean=True)
        if to == step.me:
            self.called(leadership.target)
            self._stand()


# --- state transfer -------------------------------------------------------------------------------


def _nothing_new(state: PartitionState, message: Seal) -> bool:
    """A duplicate: this node is sealed under that epoch and knows all that the summary covers."""
    if message.epoch != state.sealed or state.status is not ReplicaStatus.VOTER:
        return False
    known = state.records.context
    return all(known.within(span) == (span,) for span in message.summary.context)


class CatchUp:
    """Takes over a leader's seal: fetches the bodies that are not here, then installs it.

    A replica that lost its disk (or part of it) has forgotten its votes too. Before it counts
    again, enough of the *other* replicas must say that they know of no higher epoch: had the lost
    disk helped to elect a later leader, one of those would know. (If it agreed to this very epoch
    in this life, it needs no witnesses: its vote is on its new disk.) This is the recovery of
    Viewstamped Replication (§4.3), for a node that need not have lost everything.

    Invariant: the record is written only when every held put of the summary is in this log.
    """

    def __init__(self, step: Step, state: PartitionState, seal: Seal, *, agreed: bool) -> None:
        self._step = step
        self._state = state
        self._seal = seal
        self._agreed = agreed
        self._witnesses: set[int] = set()
        self._nonce = step.word() % 2**53
        self._asked_ms = step.now_ms
        self._fetch = self._missing()
        self._ask_witnesses()

    @property
    def epoch(self) -> int:
        return self._seal.epoch

    def renew(self, seal: Seal) -> None:
        """A later summary of the same epoch: what was copied stays copied."""
        self._seal = seal
        self._fetch = self._missing()

    def _missing(self) -> Fetch:
        state, seal = self._state, self._seal
        held = SequenceSet.of(seal.summary.held)
        wanted = held.minus(state.bodies())
        if seal.epoch == state.sealed:
            # What this node has seen acked under the same seal after the summary was taken.
            for span in wanted.spans():
                for known in state.records.context.within(span):
                    wanted.remove_range(*known)
        fetch = Fetch(self._step, state, seal.epoch, wanted)
        fetch.add_source(leader_of(seal.epoch), held)
        if wanted:
            fetch.ask()
        return fetch

    def _ask_witnesses(self) -> None:
        if self._trusted:
            return
        for peer in self._deciders().others(self._step.me):
            if peer not in self._witnesses:
                self._step.send(peer, RecoveryRequest(self._state.partition, self._nonce))

    def _deciders(self) -> Quorum:
        """The replicas that the seal names. An election by others than these needs a majority of
        them first, so the same witnesses know of it."""
        return self._step.placement.named(self._state.partition, self._seal.summary.replicas)

    @property
    def _trusted(self) -> bool:
        if self._agreed or self._state.status is ReplicaStatus.VOTER:
            return True
        deciders = self._deciders()
        known = sum(node in self._witnesses for node in deciders.others(self._step.me))
        return known >= deciders.witnesses

    def overruled(self, peer: int, message: RecoveryReply) -> bool:
        """A witness speaks. True: a higher epoch exists, this seal is not the last word."""
        if message.nonce != self._nonce:
            return False
        if message.current_epoch > self._seal.epoch:
            return True
        self._witnesses.add(peer)
        return False

    def on_copies(self, sender: int, copies: Copies) -> None:
        """What the leader has no more was acked meanwhile: its next seal says so."""
        self._fetch.take(sender, copies)

    def tick(self) -> None:
        step = self._step
        self._fetch.tick()
        if step.now_ms - self._asked_ms >= step.config.timeout_ms:
            self._asked_ms = step.now_ms
            self._ask_witnesses()

    def finish(self) -> bool:
        """Installs the seal if everything is here; true if it did."""
        step, state, seal = self._step, self._state, self._seal
        if not self._fetch.done or not self._trusted:
            return False
        if seal.epoch < state.current_epoch:
            return False  # overtaken while the bodies came
        if state.status is not ReplicaStatus.VOTER:
            step.note("copied", state.partition, seal.epoch)
        void = self._void()
        if void:
            step.note("void_dropped", state.partition, seal.epoch, f"{void}")
        step.persist(SealRecord(state.partition, seal.epoch, seal.ring, seal.summary), state)
        return True

    def _void(self) -> Spans:
        """Puts of closed epochs that this node holds and the sealed union does not know: their
        producers were refused or left in doubt, and may have retried since."""
        if self._seal.epoch == self._state.sealed:
            return ()
        known = Intervals(self._seal.summary.context)
        mine = self._state.held.minus(SequenceSet.of(self._seal.summary.held))
        return tuple(span for span in mine.runs() if known.within(span) != (span,))
