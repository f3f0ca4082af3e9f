"""Peer messages and log records of the replication core.

This module defines two tagged unions of frozen structs. A `PeerMessage` travels between nodes with
datagram semantics: it may be lost, duplicated, delayed or reordered. A `LogRecord` is written to
disk. Replaying the records in order rebuilds `replication.state.PartitionState`.

The core uses these terms:

* partition: A number from 0 to 63. Each queue hashes to one. Partition 64 (`RING_PARTITION`) stores
  the ring instead of queues.
* node: A position, either the 0-based index in `--peers` or the number assigned at a join. It is
  never an address and is never reused.
* leader: The node that handles a partition's requests. The HTTP API calls it the `owner`.
* epoch: One term of one leader, like a Raft term or a Paxos ballot. `epoch % MAX_NODES` is the
  leader's position, so two nodes can never lead the same epoch. 0 means no epoch yet.
* seq: The sequence number of a record within its epoch. It starts at 1 and has no gaps.
* LSN: The log sequence number (epoch, seq), which identifies a record. A message's LSN is that of
  its `Put`.
* span: A tuple (epoch, first, last) that stands for an inclusive range of LSNs.
* context: The LSNs of all records that a replica has stored. The context covers those LSNs.
* dedupe mark: The stored record of a `dedupe_id`.
* held: A put is held from the time that it is stored until it is acked.
* seal: The state with which a new leader starts its epoch. It closes all earlier epochs.
* lineage: A random number chosen when a partition is bootstrapped. Replicas of different lineages
  never merge their data, and report the event `origin_conflict`.
* ring: The versioned list of members. An integer field named `ring` holds a version number.
* joint quorum: The phase of a partition's move in which both its old and its new replicas decide.

Structs are encoded as msgpack arrays that start with an integer tag. The type annotations bound
every number, and `is_valid_message` checks the rest. Peers are authenticated but not trusted: a
faulty or compromised peer must not be able to corrupt this node or make it allocate unbounded
memory.
"""

import sys
from array import array
from collections.abc import Sequence
from enum import IntEnum
from typing import Annotated, Final, assert_never, final

import msgspec
from msgspec import Meta, Struct

from message_queue.core.sequence_sets import (
    CHUNK_SIZE,
    Chunks,
    Count,
    Intervals,
    Spans,
    mask,
    well_formed,
    well_formed_chunks,
)

MAX_NODES: Final = 1024
"""The number of positions that a cluster can ever assign. Each join uses a new one."""
MAX_MEMBERS = 64
"""The maximum number of members at any one time."""

RING_PARTITION: Final = 64
"""The partition that is replicated on all members and whose only setting is the ring."""

type Position = Annotated[int, Meta(ge=0, lt=MAX_NODES)]
type PartitionId = Annotated[int, Meta(ge=0, lt=4096)]


class Member(Struct, frozen=True, array_like=True):
    """A node in the ring. Its `id` is empty until the node has announced it."""

    addr: Annotated[str, Meta(max_length=300)]
    id: Annotated[str, Meta(max_length=256)] = ""


class Membership(Struct, frozen=True, array_like=True):
    """One version of the ring's configuration. `placement.membership` defines the transitions."""

    version: Count
    """1 for the initial ring from `--peers`. Starting, reversing or finishing a change adds 1."""
    founders: Position
    """The number of initial members. They have the positions below it. It never changes."""
    virtual_nodes: Annotated[int, Meta(ge=1, le=4096)]
    """The number of points that each member has on the hash ring. It never changes."""
    copies: Annotated[int, Meta(ge=1, le=1 << 20)]
    """The replication factor. It never changes, and can exceed the number of members."""
    members: tuple[tuple[Position, Member], ...]
    """The nodes that should hold data, by ascending position. It includes `joining`."""
    joining: Position | None = None
    """The member that is still receiving its partitions, or None."""
    leaving: tuple[Position, Member] | None = None
    """The former member that is still handing over its partitions, or None.

    It is not in `members`. At most one of `joining` and `leaving` is set.
    """
    next_position: Annotated[int, Meta(ge=1, le=MAX_NODES)] = 1
    """The position for the next new node. It only grows, so no position is used twice.

    A lower position that is in neither `members` nor `leaving` belongs to a node that has left.
    """


class ReplicaStatus(IntEnum):
    """Whether a replica's copy of a partition counts toward a majority."""

    EMPTY = 0
    """The replica knows nothing of the partition: the node is new or has lost its disk."""
    VOTER = 1
    """The replica counts toward majorities."""
    RECOVERING = 2
    """The replica knows that the partition exists but lacks some or all of its records.

    It becomes a voter after it has copied the partition.
    """


class DiskState(IntEnum):
    """The condition of a node's disk, from best to worst (see `replication/disks.py`)."""

    HEALTHY = 0
    SLOW = 1
    """Writes are slow, but not enough to replace the node."""
    STALLED = 2
    """Writes take so long that clients would time out."""
    FAILING = 3
    """Writes fail for a reason other than space."""
    FULL = 4
    """Only the space for acks and compaction is left."""
    EXHAUSTED = 5
    """So little of that space is left that the node does not copy missing messages either."""

    @property
    def is_impaired(self) -> bool:
        """Whether other replicas should take over from the node."""
        return self > DiskState.SLOW


def leader_of(epoch: int) -> int:
    """Return the position of the node that an epoch belongs to."""
    return epoch % MAX_NODES


# Log entries, which a leader appends and replicates


@final
class Put(Struct, frozen=True, array_like=True, tag=1):
    """An entry that stores a message or a dedupe mark until it is acked.

    `meta` is small and may stay in memory, while `body` may exist only on disk. Replication treats
    both as opaque.
    """

    seq: Count
    meta: bytes
    body: bytes


@final
class Ack(Struct, frozen=True, array_like=True, tag=2):
    """An entry that removes the puts in `targets`: they were acked, expired, purged or moved."""

    seq: Count
    targets: Spans


class Set(Struct, frozen=True, array_like=True, tag=3):
    """An entry that changes a setting. The highest LSN wins, and an empty value removes the key."""

    seq: Count
    key: Annotated[str, Meta(max_length=1024)]
    value: bytes


@final
class LeaveJoint(Struct, frozen=True, array_like=True, tag=4):
    """An entry that ends a joint quorum, after which the new replicas decide alone.

    The leader appends it once a majority of both the old and the new replicas has stored this
    epoch's seal.
    """

    seq: Count


@final
class Puts(Struct, frozen=True, array_like=True, tag=5):
    """A run: consecutive puts, starting at `seq`, that share one meta.

    A run is equivalent to its individual `Put` entries, but a thousand puts cost about as much as
    one. The state does not keep runs as units, so an ack in the middle of a run needs no splitting.
    """

    seq: Count
    meta: bytes
    sizes: bytes  # The size of each body, as four bytes in little-endian order.
    bodies: bytes  # The bodies, concatenated.


type LogEntry = Put | Ack | Set | LeaveJoint | Puts


class Copy(Struct, frozen=True, array_like=True):
    """A `Put` of any epoch that is sent to a node that lacks it."""

    epoch: Count
    seq: Count
    meta: bytes
    body: bytes


class Setting(Struct, frozen=True, array_like=True):
    """A setting and the LSN that set it. An empty value means that it was removed in this epoch."""

    epoch: Count
    seq: Count
    key: Annotated[str, Meta(max_length=1024)]
    value: bytes


class Summary(Struct, frozen=True, array_like=True):
    """The complete state of a partition, except for the message bodies.

    An LSN that is in `context` but not in `held` has been acked. This is an observed-remove set
    without tombstones (Bieniusa et al. 2012). `held` is always a subset of `context`.
    """

    sealed: Count  # The epoch of the leader that produced this state, or 0.
    # A random number chosen when the partition was bootstrapped, or 0. States with different
    # lineages are never merged.
    lineage: Count
    context: Spans
    held: Chunks
    settings: tuple[Setting, ...]
    # The replicas as of this seal. Empty means those that the initial ring assigns.
    replicas: tuple[Position, ...] = ()
    # The previous replicas during a joint quorum, which needs a majority of both sets. Otherwise
    # empty.
    old_replicas: tuple[Position, ...] = ()


# Peer messages


@final
class Heartbeat(Struct, frozen=True, array_like=True, tag=1):
    """A periodic message that asks a peer to renew the sender's leader leases.

    One heartbeat per pair of nodes and interval covers all partitions.
    """

    beat: Count  # The sender's round number, which the reply echoes.
    peer_incarnation: Count  # The receiver's incarnation as known to the sender, or 0.
    cluster_ms: Count  # The sender's cluster time.
    leads: tuple[tuple[PartitionId, Count], ...]  # The (partition, epoch) pairs that it leads.
    candidacies: tuple[tuple[PartitionId, Count], ...]  # The pairs that it is a candidate for.
    ring: Count = 0  # The version of the sender's ring.
    moving: tuple[PartitionId, ...] = ()  # Partitions that it leads and has yet to move.
    uncapped_ms: Count = 0  # The sender's cluster time plus any time that it has missed.
    # Partitions whose leader is a third node that responds to the sender. A receiver that cannot
    # reach that leader may relay requests through the sender.
    relays: tuple[PartitionId, ...] = ()
    # Two unused fields, which keep `disk` at its position in the array.
    log_end: Count = 0
    peer_log_end: Count = 0
    disk: DiskState = DiskState.HEALTHY  # The sender's disk.


@final
class HeartbeatReply(Struct, frozen=True, array_like=True, tag=2):
    """A reply that renews all leases in the heartbeat for `lease_ms`, except those in `refused`."""

    beat: Count
    peer_incarnation: Count
    cluster_ms: Count
    refused: tuple[tuple[PartitionId, Count, Count], ...]  # (partition, requested, current epoch)
    ring: Count = 0
    uncapped_ms: Count = 0


class _EpochHeader(Struct, frozen=True, array_like=True):
    """The first fields of each message and record that concerns one epoch of a partition."""

    partition: PartitionId
    epoch: Count


class PreVote(_EpochHeader, frozen=True, array_like=True, tag=3):
    """A request that asks whether a replica would grant a vote (Raft thesis, §9.6).

    Neither side stores anything, so a node that cannot win does not disrupt the current leader.
    `epoch` is the highest epoch that the candidate knows.
    """


class PreVoteReply(_EpochHeader, frozen=True, array_like=True, tag=4):
    """The reply to a `PreVote`, which also reports the voter's epoch, status and latest seal.

    `epoch` is echoed from the request.
    """

    granted: bool
    current_epoch: Count
    status: ReplicaStatus
    sealed: Count = 0  # `sealed`, `replicas` and `old_replicas` are as in `Summary`.
    replicas: tuple[Position, ...] = ()
    old_replicas: tuple[Position, ...] = ()


class RequestVote(_EpochHeader, frozen=True, array_like=True, tag=5):
    """A request for a vote.

    A replica that votes reports its stored state and rejects all records of lower epochs from then
    on.

    `unanimous` is set when too few voters are left for a majority. Every replica must then vote,
    whatever its status. For a partition that never existed, a majority of empty replicas may
    suffice.
    """

    ring: Count
    unanimous: bool
    # The candidate's latest heartbeat round. A vote also grants a lease, and a delayed heartbeat
    # from this round or an earlier one must not end that lease.
    beat: Count
    leases_epoch: Count = 0  # The epoch of the candidate's consumer leases, or 0 if it has none.


class Vote(_EpochHeader, frozen=True, array_like=True, tag=6):
    """A granted and durable vote, with the voter's stored state.

    This corresponds to DoViewChange in Viewstamped Replication.
    """

    status: ReplicaStatus
    summary: Summary
    withdrawn: Chunks = ()  # `PartitionState.withdrawn`.
    # The epoch and the payload of the voter's `ConsumerLeases`, if the candidate's are older. A
    # candidate that has restarted has none. Releases up to 0.7.0 omit this field.
    leases: tuple[Count, bytes] | None = None


class Refusal(_EpochHeader, frozen=True, array_like=True, tag=7):
    """A rejection of a vote request, seal or append, due to a higher epoch or a lease."""

    current_epoch: Count


class Pull(Struct, frozen=True, array_like=True, tag=8):
    """A request for the puts that the sender needs to install the seal of `for_epoch`."""

    partition: PartitionId
    for_epoch: Count
    wanted: Spans


class Copies(Struct, frozen=True, array_like=True, tag=9):
    """A page of the puts requested by a `Pull`. `missing` lists those that the sender lacks too."""

    partition: PartitionId
    for_epoch: Count
    copies: tuple[Copy, ...]
    missing: Spans


class Seal(_EpochHeader, frozen=True, array_like=True, tag=10):
    """The partition's state in `epoch`. Records of earlier epochs that it omits are void.

    A new leader sends it to all replicas, like StartView in Viewstamped Replication. It sends it
    again to a follower that falls too far behind, like InstallSnapshot in Raft.
    """

    ring: Count
    summary: Summary


@final
class Append(_EpochHeader, frozen=True, array_like=True, tag=11):
    """Consecutive entries of one epoch, which a follower stores atomically."""

    entries: tuple[LogEntry, ...]


@final
class AppendReply(_EpochHeader, frozen=True, array_like=True, tag=12):
    """A confirmation that the seal of `epoch` and its records 1 to `upto` are durable.

    `gap` is set if later records have arrived, so the leader must resend the missing ones.
    """

    upto: Count
    gap: bool


class RecoveryRequest(Struct, frozen=True, array_like=True, tag=13):
    """A request for a replica's current epoch, sent by a node that lost all or part of its disk."""

    partition: PartitionId
    nonce: Count


class RecoveryReply(Struct, frozen=True, array_like=True, tag=14):
    """The reply to a `RecoveryRequest`."""

    partition: PartitionId
    nonce: Count
    current_epoch: Count
    status: ReplicaStatus


class TransferLeadership(_EpochHeader, frozen=True, array_like=True, tag=15):
    """A notice that the leader has stopped serving `epoch` and has nothing in flight.

    Followers release their leases, and node `to` starts an election immediately.
    """

    to: Position
    leases: bytes  # See `ConsumerLeases`.
    target: tuple[Position, ...] = ()  # The successor's replicas. Empty means unchanged.


class ConsumerLeases(_EpochHeader, frozen=True, array_like=True, tag=16):
    """The consumers' current leases, shared so that a failover causes few redeliveries.

    They are never written to disk.
    """

    leases: bytes


class ReleaseRequest(Struct, frozen=True, array_like=True, tag=17):
    """A request to drop a partition that the ring no longer assigns to the sender."""

    partition: PartitionId
    sealed: Count


class Release(_EpochHeader, frozen=True, array_like=True, tag=18):
    """Permission to drop a partition, because `replicas` now decide without the receiver."""

    ring: Count
    replicas: tuple[Position, ...]


@final
class RingUpdate(Struct, frozen=True, array_like=True, tag=19):
    """A committed ring that is newer than the receiver's."""

    ring: Membership


PeerMessage = (
    Heartbeat
    | HeartbeatReply
    | PreVote
    | PreVoteReply
    | RequestVote
    | Vote
    | Refusal
    | Pull
    | Copies
    | Seal
    | Append
    | AppendReply
    | RecoveryRequest
    | RecoveryReply
    | TransferLeadership
    | ConsumerLeases
    | ReleaseRequest
    | Release
    | RingUpdate
)


# Log records


@final
class AppendRecord(_EpochHeader, frozen=True, array_like=True, tag=1):
    """Entries of one epoch. They share one checksummed frame, so the batch is atomic on disk."""

    entries: tuple[LogEntry, ...]


class CopyRecord(Struct, frozen=True, array_like=True, tag=2):
    """Puts fetched for a pending seal. They take effect only with its `SealRecord`."""

    partition: PartitionId
    for_epoch: Count
    copies: tuple[Copy, ...]


class EpochRecord(_EpochHeader, frozen=True, array_like=True, tag=3):
    """A promise to reject earlier epochs. One number serves as both Raft's term and its vote.

    `elected` is set if a majority has already elected this epoch's leader. That proves that the
    partition exists, so a node without data must not bootstrap it.
    """

    ring: Count
    elected: bool = False


class SealRecord(_EpochHeader, frozen=True, array_like=True, tag=4):
    """A record that replaces the partition's state with `summary`.

    Records that were already stored in `epoch` itself are kept.
    """

    ring: Count
    summary: Summary


class WithdrawRecord(Struct, frozen=True, array_like=True, tag=5):
    """A record that removes damaged LSNs from the partition's state.

    The node does not count toward a majority until it has copied the partition again.
    """

    partition: PartitionId
    lost: Spans
    is_complete: bool = False  # The new value of `PartitionState.is_complete`.


@final
class ClockRecord(Struct, frozen=True, array_like=True, tag=6):
    """Cluster time and the node's own clocks, stored so that time resumes after a full restart."""

    cluster_ms: Count
    monotonic_ms: Count = 0
    wall_ms: Count = 0  # 0 if unknown.


class CheckpointRecord(Struct, frozen=True, array_like=True, tag=7):
    """The complete state of a partition, which supersedes all of its earlier records.

    Storage writes one before it deletes segments. The puts listed in `summary.held` and `copied`
    are in the segments that remain.
    """

    partition: PartitionId
    current_epoch: Count
    ring: Count
    status: ReplicaStatus
    summary: Summary
    copied: Chunks  # Puts fetched for a pending seal.
    is_complete: bool = False  # Earlier releases omit it. A voter is always complete.
    withdrawn: Chunks = ()  # `PartitionState.withdrawn`. Earlier releases omit it.


class ReleaseRecord(_EpochHeader, frozen=True, array_like=True, tag=8):
    """A record that this node dropped the partition, with the replicas that hold it now."""

    ring: Count
    replicas: tuple[Position, ...]


type LogRecord = (
    AppendRecord
    | CopyRecord
    | EpochRecord
    | SealRecord
    | WithdrawRecord
    | ClockRecord
    | CheckpointRecord
    | ReleaseRecord
)

record_decoder: Final[msgspec.msgpack.Decoder[LogRecord]] = msgspec.msgpack.Decoder(LogRecord)


# Runs: consecutive puts that share a meta


SIZE_BYTES: Final = 4
_SIZE_TYPECODE: Final = "I"


def put_entry(seq: int, meta: bytes, bodies: Sequence[bytes]) -> Put | Puts:
    """Build the entry that stores `bodies` under consecutive sequence numbers from `seq`."""
    if len(bodies) == 1:
        return Put(seq, meta, bodies[0])
    sizes = array(_SIZE_TYPECODE, map(len, bodies))
    return Puts(seq, meta, _swap_if_big_endian(sizes).tobytes(), b"".join(bodies))


def seq_count(entry: LogEntry) -> int:
    """Return how many sequence numbers an entry occupies."""
    return len(entry.sizes) // SIZE_BYTES if type(entry) is Puts else 1


def last_seq(entry: LogEntry) -> int:
    """Return the last sequence number that an entry occupies."""
    if type(entry) is Puts:
        return entry.seq + len(entry.sizes) // SIZE_BYTES - 1
    return entry.seq


def count_put_bytes(message: PeerMessage) -> int:
    """Return the total size of the metas and bodies in a message."""
    size = 0
    if type(message) is Append:
        for entry in message.entries:
            if type(entry) is Put:
                size += len(entry.meta) + len(entry.body)
            elif type(entry) is Puts:
                size += len(entry.meta) + len(entry.bodies)
    elif type(message) is Copies:
        size = sum(len(copy.meta) + len(copy.body) for copy in message.copies)
    return size


def sizes_of(puts: Puts) -> array[int]:
    """Return the size of each body in a run."""
    sizes = array(_SIZE_TYPECODE)
    sizes.frombytes(puts.sizes)
    return _swap_if_big_endian(sizes)


def well_formed_run(puts: Puts) -> bool:
    """Check that a run from a peer or a file has at least one body and that its sizes add up."""
    sizes = puts.sizes
    return (
        len(sizes) >= SIZE_BYTES
        and len(sizes) % SIZE_BYTES == 0
        and sum(sizes_of(puts)) == len(puts.bodies)
    )


def _swap_if_big_endian(sizes: array[int]) -> array[int]:
    """Convert between native byte order and the little-endian order of the log and the wire."""
    if sys.byteorder == "big":
        sizes.byteswap()
    return sizes


# Validation of peer messages


def is_valid_summary(summary: Summary, max_epoch: int) -> bool:
    """Check a summary from a peer.

    It must be well formed, mention no epoch after `max_epoch`, and hold only LSNs in its context.
    """
    if not well_formed(summary.context) or not well_formed_chunks(summary.held):
        return False
    if summary.context and summary.context[-1][0] > max_epoch:
        return False
    context = Intervals(summary.context)
    for epoch, number, raw in summary.held:
        base = number * CHUNK_SIZE
        uncovered = int.from_bytes(raw, "little")
        for _, first, last in context.within((epoch, base, base + CHUNK_SIZE - 1)):
            uncovered &= ~mask(first - base, last - base)
        if uncovered:
            return False
    if not _is_valid_replica_set(summary.replicas, summary.old_replicas):
        return False
    return all(setting.epoch <= max_epoch for setting in summary.settings)


def _is_valid_replica_set(replicas: tuple[int, ...], old_replicas: tuple[int, ...]) -> bool:
    """Check that each set is within the size limit and has no duplicates.

    `old_replicas` is valid only together with `replicas`.
    """
    if old_replicas and not replicas:
        return False
    return all(
        len(group) <= MAX_MEMBERS and len(set(group)) == len(group)
        for group in (replicas, old_replicas)
    )


def is_valid_ring(ring: Membership) -> bool:
    """Check that the transitions in `placement.membership` could have produced this ring."""
    positions = [position for position, _ in ring.members]
    leaving = ring.leaving
    return (
        0 < len(positions) <= MAX_MEMBERS
        and positions == sorted(set(positions))
        and positions[-1] < ring.next_position
        and 1 <= ring.founders <= ring.next_position
        and (ring.joining is None or (ring.joining in positions and leaving is None))
        and (leaving is None or (leaving[0] not in positions and leaving[0] < ring.next_position))
        and len(positions) > (ring.joining is not None)
    )


def _is_valid_append(message: Append) -> bool:
    """Check that the entries are consecutive and well formed, and ack only earlier records."""
    entries = message.entries
    if not entries:
        return False
    seq = entries[0].seq
    for entry in entries:
        if entry.seq != seq or seq < 1:
            return False
        if type(entry) is Puts:
            if not well_formed_run(entry):
                return False
            seq = last_seq(entry)
        elif type(entry) is Ack and entry.targets:
            epoch, _, last = entry.targets[-1]
            if not well_formed(entry.targets) or (epoch, last) >= (message.epoch, seq):
                return False
        seq += 1
    return True


def is_valid_message(sender: int, message: PeerMessage) -> bool:
    """Check a message from the authenticated node `sender`. Invalid messages must be ignored."""
    if type(message) is AppendReply:  # Test the most frequent types first.
        return True
    if type(message) is Append:
        epoch = message.epoch
        return epoch > 0 and leader_of(epoch) == sender and _is_valid_append(message)
    match message:
        case Heartbeat(_, _, _, leads, candidacies):
            return all(
                leader_of(epoch) == sender and epoch > 0 for _, epoch in (*leads, *candidacies)
            )
        case (
            HeartbeatReply()
            | PreVote()
            | Refusal()
            | RecoveryRequest()
            | RecoveryReply()
            | ReleaseRequest()
        ):
            return True
        case PreVoteReply(_, _, _, _, _, sealed, replicas, old_replicas):
            return _is_valid_replica_set(replicas, old_replicas) and (sealed > 0 or not replicas)
        case RequestVote(_, epoch):
            return epoch > 0 and leader_of(epoch) == sender
        case Vote(_, epoch, _, summary, withdrawn):
            return is_valid_summary(summary, epoch) and well_formed_chunks(withdrawn)
        case Pull(_, _, wanted):
            return well_formed(wanted)
        case Copies(_, _, copies, missing):
            return well_formed(missing) and all(copy.seq > 0 and copy.epoch > 0 for copy in copies)
        case Seal(_, epoch, _, summary):
            return epoch > 0 and leader_of(epoch) == sender and is_valid_summary(summary, epoch)
        case TransferLeadership(_, epoch, _, _, target):
            return leader_of(epoch) == sender and _is_valid_replica_set(target, ())
        case ConsumerLeases(_, epoch):
            return leader_of(epoch) == sender
        case Release(_, epoch, _, replicas):
            return leader_of(epoch) == sender and bool(replicas) and sender in replicas
        case RingUpdate(ring):
            return is_valid_ring(ring)
        case _:
            assert_never(message)
