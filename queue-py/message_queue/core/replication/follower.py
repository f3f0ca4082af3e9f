"""What a node answers to candidates and leaders, and how it copies what it lacks.

| message | accepted if | answered when |
| --- | --- | --- |
| RequestVote | its epoch is not below the current one, no other node's lease runs, this is a voter (or the election unanimous) | the epoch is durable |
| Seal | its epoch is not below the current one, same origin | every held put of its summary, and the seal, are durable |
| Append | its epoch is the current one and sealed here, this is a voter | the batch is durable; only a gapless prefix is acknowledged |

Nothing is answered before what it says is durable (``Step.later``).
"""  # noqa: E501

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING

from message_queue.core.messages import (
    Append,
    AppendRecord,
    AppendReply,
    Copies,
    CopyRecord,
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
    Spans,
    TransferLeadership,
    Vote,
    leader_of,
)
from message_queue.core.replication.effects import DeferredReply, Read, Step
from message_queue.core.replication.state import PartitionState
from message_queue.core.runs import last_seq
from message_queue.core.sequence_sets import Intervals, SequenceSet, joined

if TYPE_CHECKING:
    from message_queue.core.replication.membership import Quorum
    from message_queue.core.replication.replica import Replica

SUCCESSOR_FIRST_MS = 300
"""After a transfer the others leave the chosen one this much time."""
PULL_SPANS = 2_048


# --- candidates -----------------------------------------------------------------------------------


def on_pre_vote(replica: Replica, sender: int, message: PreVote) -> None:
    state = replica.state
    replica.step.send(
        sender,
        PreVoteReply(
            state.partition,
            message.epoch,
            replica.may_vote_for(sender),
            state.current_epoch,
            state.status,
            state.sealed,
            state.replicas if state.sealed else (),
            state.before,
        ),
    )


def on_request_vote(replica: Replica, sender: int, message: RequestVote) -> None:
    """At most one vote an epoch, for an epoch names its candidate."""
    step, state = replica.step, replica.state
    if (
        message.epoch < state.current_epoch
        or message.ring < state.ring
        or not replica.may_vote_for(sender)
        or (state.status is not ReplicaStatus.VOTER and not message.unanimous)
    ):
        _refuse(replica, sender, message.epoch)
        return
    if message.epoch > state.current_epoch:
        step.persist(EpochRecord(state.partition, message.epoch, message.ring), state)
        replica.epoch_batch = step.batch
    if message.unanimous:
        replica.agreed_epoch = message.epoch
    replica.grant(message.epoch, message.beat)
    replica.reset_timer()
    vote = Vote(state.partition, message.epoch, state.status, state.summary())
    step.later(DeferredReply(sender, vote))
    replica.follow()


def _refuse(replica: Replica, to: int, epoch: int) -> None:
    current_epoch = replica.state.current_epoch
    replica.step.send(to, Refusal(replica.partition, epoch, current_epoch))


# --- leaders --------------------------------------------------------------------------------------


def on_seal(replica: Replica, sender: int, message: Seal) -> None:
    """A new leader's state, or the present one's for a replica that fell behind."""
    step, state = replica.step, replica.state
    if message.epoch < state.current_epoch or message.ring < state.ring:
        _refuse(replica, sender, message.epoch)
        return
    if state.origin and message.summary.origin != state.origin:
        step.note("origin_conflict", state.partition, message.epoch)
        return
    if message.epoch > state.current_epoch:
        # Whoever seals was elected by a majority: no earlier leader can have a lease any more.
        step.persist(EpochRecord(state.partition, message.epoch, message.ring, True), state)
        replica.epoch_batch = step.batch
    replica.seen_epoch = max(replica.seen_epoch, message.epoch)
    if replica.catch_up is not None and replica.catch_up.epoch == message.epoch:
        replica.catch_up.renew(message)
        settle(replica)
    elif _nothing_new(state, message):
        _reply_stored(replica, sender, gap=False)
    else:
        agreed = replica.agreed_epoch == message.epoch
        replica.catch_up = CatchUp(step, state, message, agreed=agreed)
        settle(replica)
    replica.follow()


def _nothing_new(state: PartitionState, message: Seal) -> bool:
    """A duplicate: this node is sealed under that epoch and knows all that the summary covers."""
    if message.epoch != state.sealed or state.status is not ReplicaStatus.VOTER:
        return False
    known = state.records.context
    return all(known.within(span) == (span,) for span in message.summary.context)


def settle(replica: Replica) -> None:
    """Installs a seal whose last piece may have come."""
    catch_up = replica.catch_up
    if catch_up is not None and catch_up.finish():
        replica.catch_up = None
        replica.step.note("sealed", replica.partition, catch_up.epoch)
        _reply_stored(replica, leader_of(catch_up.epoch), gap=False)


def on_append(replica: Replica, sender: int, message: Append) -> None:
    state = replica.state
    if (
        message.epoch != state.sealed
        or message.epoch != state.current_epoch
        or state.status is not ReplicaStatus.VOTER
    ):
        _refuse(replica, sender, message.epoch)
        return
    context = state.records.context
    first, last = message.entries[0].seq, last_seq(message.entries[-1])
    if context.within((message.epoch, first, last)) != ((message.epoch, first, last),):
        record = AppendRecord(state.partition, message.epoch, message.entries)
        replica.step.persist(record, state)
    _reply_stored(replica, sender, gap=context.contiguous(message.epoch) < last)


def _reply_stored(replica: Replica, to: int, *, gap: bool) -> None:
    state = replica.state
    upto = state.records.context.contiguous(state.sealed)
    replica.step.later(DeferredReply(to, AppendReply(state.partition, state.sealed, upto, gap)))


def on_leases(replica: Replica, epoch: int, leases: bytes) -> None:
    if replica.leases_epoch <= epoch <= replica.state.current_epoch:
        replica.leases_epoch = epoch
        replica.leases = leases


def on_transfer(replica: Replica, message: TransferLeadership) -> None:
    """The leader steps back: the lease ends, and the one it names stands first."""
    step = replica.step
    if message.epoch != replica.state.current_epoch:
        return
    if replica.lease_epoch == message.epoch:
        replica.lease_until_ms = 0
    elif message.to != step.me:
        return  # a learner may be the successor, though it gave no lease yet
    on_leases(replica, message.epoch, message.leases)
    if message.to == step.me:
        replica.called(message.target)
    else:
        replica.election_ms = step.now_ms + SUCCESSOR_FIRST_MS


def on_release(replica: Replica, message: Release) -> None:
    """Others replicate the partition by now: what is here is not needed."""
    step, state = replica.step, replica.state
    if step.me in message.replicas or message.epoch < state.current_epoch:
        return
    if state.status is ReplicaStatus.VOTER or state.copied:
        release = ReleaseRecord(state.partition, message.epoch, message.ring, message.replicas)
        step.persist(release, state)
        replica.epoch_batch = step.batch
        replica.catch_up = None
        step.note("dismissed", state.partition, message.epoch)


# --- replicas that lack something -----------------------------------------------------------------


def on_recovery(replica: Replica, sender: int, message: RecoveryRequest) -> None:
    state = replica.state
    reply = RecoveryReply(state.partition, message.nonce, state.current_epoch, state.status)
    replica.step.later(DeferredReply(sender, reply))


def on_recovery_reply(replica: Replica, sender: int, message: RecoveryReply) -> None:
    if replica.catch_up is not None:
        if replica.catch_up.overruled(sender, message):
            replica.catch_up = None
        else:
            settle(replica)


def on_pull(replica: Replica, sender: int, message: Pull) -> None:
    """Bodies that this node has; what it has no more is said at once."""
    step, partition = replica.step, replica.partition
    bodies = replica.state.bodies()
    found = joined(part for span in message.wanted for part in bodies.within(span))
    missing = bodies.outside(message.wanted)
    if missing:
        step.send(sender, Copies(partition, message.for_epoch, (), missing))
    if found:
        most = step.config.copy_bytes
        step.fx.reads.append(Read(sender, partition, message.for_epoch, found, most))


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
