"""What a node answers to candidates and leaders.

| message | accepted if | answered when |
| --- | --- | --- |
| RequestVote | its epoch is not below the current one, no other node's lease runs, this is a voter (or the election unanimous) | the epoch is durable |
| Seal | its epoch is not below the current one, same origin | every held put of its summary, and the seal, are durable |
| Append | its epoch is the current one and sealed here, this is a voter | the batch is durable; only a gapless prefix is acknowledged |

Nothing is answered before what it says is durable (``Step.later``).
"""  # noqa: E501

from __future__ import annotations

from message_queue.core.messages import (
    Append,
    AppendRecord,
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
    TransferLeadership,
    Vote,
    last_seq,
)
from message_queue.core.replication.catch_up import CatchUp
from message_queue.core.replication.effects import Read
from message_queue.core.replication.replica import Replica
from message_queue.core.replication.state import PartitionState
from message_queue.core.replication.step import DeferredReply
from message_queue.core.sequence_sets import joined

SUCCESSOR_FIRST_MS = 300
"""After a transfer the others leave the chosen one this much time."""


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
        replica.install_seal()
    elif _nothing_new(state, message):
        replica.reply_stored(sender)
    else:
        agreed = replica.agreed_epoch == message.epoch
        replica.catch_up = CatchUp(step, state, message, agreed=agreed)
        replica.install_seal()
    replica.follow()


def _nothing_new(state: PartitionState, message: Seal) -> bool:
    """A duplicate: this node is sealed under that epoch and knows all that the summary covers."""
    if message.epoch != state.sealed or state.status is not ReplicaStatus.VOTER:
        return False
    known = state.records.context
    return all(known.within(span) == (span,) for span in message.summary.context)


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
    if context.without((message.epoch, first, last)):
        record = AppendRecord(state.partition, message.epoch, message.entries)
        replica.step.persist(record, state)
    replica.reply_stored(sender, last)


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
        replica.election_ms = step.now_ms + SUCCESSOR_FIRST_MS * step.config.slowdown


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
            replica.install_seal()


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
