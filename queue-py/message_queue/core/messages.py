"""What the replication core says to peers, and what it asks the log to keep.

Two tagged unions of frozen structs. ``PeerMessage`` travels between nodes in batches,
with datagram semantics: it may be lost, doubled, delayed or overtaken. ``LogRecord`` is what
storage makes durable; replaying the records in order rebuilds the state
(``replication.state.PartitionState``).

Words
    partition   0..63; a queue hashes to one. 64 (``RING_PARTITION``) holds no queue but the ring.
    node        a position: in ``--peers``, 0-based, or given to a joiner. Never an address, and
                never given twice.
    leader      the node that takes a partition's requests; `owner` in the HTTP API.
    epoch       one term of one leader (Raft's term, Paxos' ballot). ``epoch % MAX_NODES`` is the
                leader's position, so no two nodes can lead the same epoch. 0: none yet.
    seq         counts a leader's records within its epoch, from 1 and without gaps.
    LSN         (epoch, seq): the name of one record. A message's LSN is that of its ``Put``.
    span        (epoch, first, last): the LSNs of one epoch from first to last, both included.

Structs travel as msgpack arrays led by an integer tag. Numbers are bounded here, so that what gets
past the decoder is at least well-formed; `plausible` judges the rest. Peers are authenticated, not
trusted: a bug or an intruder there must not corrupt what is here, nor make this node allocate
without bound.
"""

from __future__ import annotations

import sys
from array import array
from collections.abc import Iterable, Iterator, Sequence
from enum import IntEnum
from itertools import accumulate
from typing import Annotated, Final, assert_never, final

import msgspec
from msgspec import Meta, Struct

from message_queue.core.sequence_sets import (
    CHUNK,
    Chunks,
    Count,
    Intervals,
    Spans,
    mask,
    well_formed,
    well_formed_chunks,
)

MAX_NODES: Final = 1024
"""Positions that one cluster can give out, ever: each join takes a new one."""
MAX_MEMBERS = 64
"""At a time; MAX_NODES bounds the positions ever given."""

RING_PARTITION: Final = 64
"""Replicated on all members like any partition; its one setting is the ring (`placement`)."""

Position = Annotated[int, Meta(ge=0, lt=MAX_NODES)]
PartitionId = Annotated[int, Meta(ge=0, lt=4096)]


class Member(Struct, frozen=True, array_like=True):
    """A node of the ring. ``id``: empty until it was heard of."""

    addr: Annotated[str, Meta(max_length=300)]
    id: Annotated[str, Meta(max_length=256)] = ""


class Membership(Struct, frozen=True, array_like=True):
    """The ring as a versioned configuration; ``placement.membership`` has its transitions."""

    version: Count  # 1: the founding ring, from --peers
    founders: Position  # positions 0..founders-1 founded the cluster
    virtual_nodes: Annotated[int, Meta(ge=1, le=4096)]
    copies: Annotated[int, Meta(ge=1, le=1 << 20)]
    members: tuple[tuple[Position, Member], ...]  # who shall hold the data, by position
    joining: Position | None = None  # a member that is being filled
    leaving: tuple[Position, Member] | None = None  # no member any more, being emptied
    next_position: Annotated[int, Meta(ge=1, le=MAX_NODES)] = 1


class ReplicaStatus(IntEnum):
    """What a replica's word about a partition is worth."""

    EMPTY = 0
    """Never heard of it: a new node, or one that lost its whole disk."""
    VOTER = 1
    """Counts in majorities."""
    RECOVERING = 2
    """Knows that it exists and lacks it, or some of it: lost records, or never got them. Counts
    (again) when it has copied the partition."""


def leader_of(epoch: int) -> int:
    """The position of the node that an epoch belongs to."""
    return epoch % MAX_NODES


# --- entries: what a leader appends and replicates -----------------------------------------------


@final
class Put(Struct, frozen=True, array_like=True, tag=1):
    """A message (or anything else that is held until acked, such as a dedupe mark) comes to be.

    ``meta`` is small and may stay in memory; ``body`` may live on disk only. Both are opaque here.
    """

    seq: Count
    meta: bytes
    body: bytes


@final
class Ack(Struct, frozen=True, array_like=True, tag=2):
    """The LSNs in ``targets`` are gone for ever: acknowledged, expired, purged or moved."""

    seq: Count
    targets: Spans


class Set(Struct, frozen=True, array_like=True, tag=3):
    """A setting; the latest LSN of a key wins. An empty value removes the key."""

    seq: Count
    key: Annotated[str, Meta(max_length=1024)]
    value: bytes


@final
class LeaveJoint(Struct, frozen=True, array_like=True, tag=4):
    """The seal of this epoch is on a majority of the old and of the new replicas: from here on the
    new ones decide alone."""

    seq: Count


@final
class Puts(Struct, frozen=True, array_like=True, tag=5):
    """Consecutive puts ``seq``, ``seq`` + 1, ... that share a meta: a *run*.

    It means what its `Put`s mean, seq by seq, and a thousand cost about as much as one. An ack in
    its middle splits nothing, because nobody keeps the run as such.
    """

    seq: Count
    meta: bytes
    sizes: bytes  # of each body, four bytes little-endian
    bodies: bytes  # one after the other


LogEntry = Put | Ack | Set | LeaveJoint | Puts


class Copy(Struct, frozen=True, array_like=True):
    """A ``Put`` of any epoch on its way to a node that lacks it."""

    epoch: Count
    seq: Count
    meta: bytes
    body: bytes


class Setting(Struct, frozen=True, array_like=True):
    """A setting and the LSN that set it. An empty value: removed under the present epoch."""

    epoch: Count
    seq: Count
    key: Annotated[str, Meta(max_length=1024)]
    value: bytes


class Summary(Struct, frozen=True, array_like=True):
    """A partition's whole state but the bodies.

    Covered by ``context`` and not in ``held`` means acked: an observed-remove set without
    tombstones (Bieniusa et al. 2012). Invariant: held is a subset of context.
    """

    sealed: Count  # the epoch whose leader this state comes from; 0 = there was none
    # a number drawn when the partition was founded; 0 = none yet. Two origins never mix
    origin: Count
    context: Spans
    held: Chunks
    settings: tuple[Setting, ...]
    # who replicates the partition from this seal on; () = whom the founding ring names
    replicas: tuple[Position, ...] = ()
    # while these hand over to ``replicas``, a majority of both is needed; () = nobody does
    before: tuple[Position, ...] = ()


# --- what peers tell each other ------------------------------------------------------------------


@final
class Heartbeat(Struct, frozen=True, array_like=True, tag=1):
    """I am here, and I lead these partitions: renew my leases. One per pair of nodes and interval,
    whatever the partitions."""

    beat: Count  # counts this sender's rounds; the reply echoes it
    heard: Count  # the receiver's incarnation as known here; 0 = never heard of it
    cluster_ms: Count  # the sender's cluster time
    leads: tuple[tuple[PartitionId, Count], ...]  # (partition, epoch): elected by a majority
    stands: tuple[tuple[PartitionId, Count], ...]  # candidate, not elected yet
    ring: Count = 0  # the version of the sender's ring
    moving: tuple[PartitionId, ...] = ()  # led, and not yet where that ring wants them
    full_ms: Count = 0  # its cluster time, had it never stood still


@final
class HeartbeatReply(Struct, frozen=True, array_like=True, tag=2):
    """All partitions named are renewed for ``lease_ms`` from now, except the refused ones."""

    beat: Count
    heard: Count
    cluster_ms: Count
    refused: tuple[tuple[PartitionId, Count, Count], ...]  # (partition, epoch asked, my epoch)
    ring: Count = 0
    full_ms: Count = 0


class PreVote(Struct, frozen=True, array_like=True, tag=3):
    """Would you vote for me? Nothing is kept on either side (Raft thesis, §9.6)."""

    partition: PartitionId
    epoch: Count  # the highest that the asker knows of


class PreVoteReply(Struct, frozen=True, array_like=True, tag=4):
    partition: PartitionId
    epoch: Count  # echo
    granted: bool
    current_epoch: Count  # the voter's
    status: ReplicaStatus
    sealed: Count = 0  # the voter's seal, and whom it names (see ``Summary``)
    replicas: tuple[Position, ...] = ()
    before: tuple[Position, ...] = ()


class RequestVote(Struct, frozen=True, array_like=True, tag=5):
    """Promise never again to store records of an epoch below this one, and say what you have.

    ``unanimous``: too few voters are left for a majority, so every replica is asked, whatever its
    status (or, for a partition that never existed, a majority of empty ones).
    """

    partition: PartitionId
    epoch: Count
    ring: Count
    unanimous: bool
    beat: Count  # the candidate's last heartbeat: only later ones can end the lease given here


class Vote(Struct, frozen=True, array_like=True, tag=6):
    """Granted, and durable. ``summary`` is what the voter has on its disk (the `DoViewChange` of
    Viewstamped Replication)."""

    partition: PartitionId
    epoch: Count
    status: ReplicaStatus
    summary: Summary


class Refusal(Struct, frozen=True, array_like=True, tag=7):
    """To a request for a vote, a seal or records: there is a higher epoch, or a live lease."""

    partition: PartitionId
    epoch: Count
    current_epoch: Count


class Pull(Struct, frozen=True, array_like=True, tag=8):
    """Send me these puts; I am installing the summary of ``for_epoch``."""

    partition: PartitionId
    for_epoch: Count
    wanted: Spans


class Copies(Struct, frozen=True, array_like=True, tag=9):
    """Some of what was pulled. ``missing``: what the sender does not have either."""

    partition: PartitionId
    for_epoch: Count
    copies: tuple[Copy, ...]
    missing: Spans


class Seal(Struct, frozen=True, array_like=True, tag=10):
    """The partition's state under ``epoch``: everything older that is not in here is void.

    Sent by a new leader (`StartView` in Viewstamped Replication), and again to whoever falls too
    far behind (Raft's `InstallSnapshot`).
    """

    partition: PartitionId
    epoch: Count
    ring: Count
    summary: Summary


@final
class Append(Struct, frozen=True, array_like=True, tag=11):
    """Consecutive entries of one epoch, the first with ``seq``; stored all or none."""

    partition: PartitionId
    epoch: Count
    entries: tuple[LogEntry, ...]


@final
class AppendReply(Struct, frozen=True, array_like=True, tag=12):
    """The seal of ``epoch`` and its records 1..upto are durable here. ``gap``: later ones came,
    resend.
    """

    partition: PartitionId
    epoch: Count
    upto: Count
    gap: bool


class RecoveryRequest(Struct, frozen=True, array_like=True, tag=13):
    """What is your epoch? Asked by a node that lost (part of) its disk."""

    partition: PartitionId
    nonce: Count


class RecoveryReply(Struct, frozen=True, array_like=True, tag=14):
    partition: PartitionId
    nonce: Count
    current_epoch: Count
    status: ReplicaStatus


class TransferLeadership(Struct, frozen=True, array_like=True, tag=15):
    """I have stopped serving this epoch and nothing is in flight: the lease is yours to give to
    ``to``, which stands for election at once."""

    partition: PartitionId
    epoch: Count
    to: Position
    leases: bytes  # see ConsumerLeases
    target: tuple[Position, ...] = ()  # lead it with these replicas; () = with the present ones


class ConsumerLeases(Struct, frozen=True, array_like=True, tag=16):
    """Who has which message until when, so that a failover redelivers little. Never durable."""

    partition: PartitionId
    epoch: Count
    leases: bytes


class ReleaseRequest(Struct, frozen=True, array_like=True, tag=17):
    """I hold this partition and the ring does not want it here: am I needed?"""

    partition: PartitionId
    sealed: Count


class Release(Struct, frozen=True, array_like=True, tag=18):
    """These replicas decide without you: drop what you hold."""

    partition: PartitionId
    epoch: Count
    ring: Count
    replicas: tuple[Position, ...]


@final
class RingUpdate(Struct, frozen=True, array_like=True, tag=19):
    """A later ring than the receiver's, committed by a majority of the members before it."""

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


class Frame(Struct, frozen=True, array_like=True):
    """A batch of messages with what a link knows of its sender: for simulated networks."""

    sender: Position
    incarnation: Count  # the sender's boot; what an earlier life of it sent is void
    messages: tuple[PeerMessage, ...]


# --- what storage keeps --------------------------------------------------------------------------


@final
class AppendRecord(Struct, frozen=True, array_like=True, tag=1):
    """Entries under an epoch. One checksummed frame, so that a batch is atomic on disk."""

    partition: PartitionId
    epoch: Count
    entries: tuple[LogEntry, ...]


class CopyRecord(Struct, frozen=True, array_like=True, tag=2):
    """Bodies fetched for a view not yet installed: without effect until its ``SealRecord``."""

    partition: PartitionId
    for_epoch: Count
    copies: tuple[Copy, ...]


class EpochRecord(Struct, frozen=True, array_like=True, tag=3):
    """From here on nothing of an earlier epoch is accepted (Raft's term and vote, in one number).

    ``elected``: a majority had chosen that leader already, so the partition exists: a node that has
    nothing of it is not a founder.
    """

    partition: PartitionId
    epoch: Count
    ring: Count
    elected: bool = False


class SealRecord(Struct, frozen=True, array_like=True, tag=4):
    """From here on the partition's state is ``summary`` (plus what was already stored under
    ``epoch``).
    """

    partition: PartitionId
    epoch: Count
    ring: Count
    summary: Summary


class WithdrawRecord(Struct, frozen=True, array_like=True, tag=5):
    """Storage found damage: these LSNs are no longer known here, and the node counts in no majority
    of the partition until it has copied it again.
    """

    partition: PartitionId
    lost: Spans


@final
class ClockRecord(Struct, frozen=True, array_like=True, tag=6):
    """Cluster time had come this far, and this is what the node's own clocks showed: it goes on
    from here after a power cut of all nodes."""

    cluster_ms: Count
    monotonic_ms: Count = 0
    wall_ms: Count = 0  # 0: not known


class CheckpointRecord(Struct, frozen=True, array_like=True, tag=7):
    """A partition's whole state, written by storage before it deletes segments: replaces all before
    it.

    The puts that ``summary.held`` and ``copied`` name are found in the segments that
    stay.
    """

    partition: PartitionId
    current_epoch: Count
    ring: Count
    status: ReplicaStatus
    summary: Summary
    copied: Chunks  # bodies fetched for a seal that is still to come


class ReleaseRecord(Struct, frozen=True, array_like=True, tag=8):
    """This node is no replica any more: it holds nothing, and knows who does."""

    partition: PartitionId
    epoch: Count
    ring: Count
    replicas: tuple[Position, ...]


LogRecord = (
    AppendRecord
    | CopyRecord
    | EpochRecord
    | SealRecord
    | WithdrawRecord
    | ClockRecord
    | CheckpointRecord
    | ReleaseRecord
)

frame_decoder: Final = msgspec.msgpack.Decoder(Frame)
record_decoder: Final[msgspec.msgpack.Decoder[LogRecord]] = msgspec.msgpack.Decoder(LogRecord)


# --- runs: consecutive puts that share a meta -----------------------------------------------------


SIZE_BYTES: Final = 4
_SIZES: Final = "I"


def put_entry(seq: int, meta: bytes, bodies: Sequence[bytes]) -> Put | Puts:
    """Stamps the puts of `bodies`, from `seq` on."""
    if len(bodies) == 1:
        return Put(seq, meta, bodies[0])
    sizes = array(_SIZES, map(len, bodies))
    return Puts(seq, meta, _swapped(sizes).tobytes(), b"".join(bodies))


def count(entry: LogEntry) -> int:
    """How many seqs an entry takes."""
    return len(entry.sizes) // SIZE_BYTES if type(entry) is Puts else 1


def last_seq(entry: LogEntry) -> int:
    """The seq of an entry's last record."""
    if type(entry) is Puts:
        return entry.seq + len(entry.sizes) // SIZE_BYTES - 1
    return entry.seq


def sizes_of(puts: Puts) -> array[int]:
    """Bytes of each body."""
    sizes = array(_SIZES)
    sizes.frombytes(puts.sizes)
    return _swapped(sizes)


def bodies_of(puts: Puts) -> list[bytes]:
    """Each body."""
    sizes, bodies = sizes_of(puts), puts.bodies
    return [bodies[end - size : end] for end, size in zip(accumulate(sizes), sizes, strict=True)]


def one_by_one(entries: Iterable[LogEntry]) -> Iterator[LogEntry]:
    """The long form: entries of one seq each."""
    for entry in entries:
        if type(entry) is Puts:
            for offset, body in enumerate(bodies_of(entry)):
                yield Put(entry.seq + offset, entry.meta, body)
        else:
            yield entry


def well_formed_run(puts: Puts) -> bool:
    """What a peer or a file must send: at least one body, and sizes that add up."""
    sizes = puts.sizes
    return (
        len(sizes) >= SIZE_BYTES
        and len(sizes) % SIZE_BYTES == 0
        and sum(sizes_of(puts)) == len(puts.bodies)
    )


def _swapped(sizes: array[int]) -> array[int]:
    """Little-endian on every machine, as the log and the wire have it."""
    if sys.byteorder == "big":
        sizes.byteswap()
    return sizes


# --- what no peer may say -------------------------------------------------------------------------


def plausible_summary(summary: Summary, below: int) -> bool:
    """Well-formed, no LSN of an epoch above ``below``, and nothing held that is not covered."""
    if not well_formed(summary.context) or not well_formed_chunks(summary.held):
        return False
    if summary.context and summary.context[-1][0] > below:
        return False
    context = Intervals(summary.context)
    for epoch, number, raw in summary.held:
        base = number * CHUNK
        bare = int.from_bytes(raw, "little")
        for _, first, last in context.within((epoch, base, base + CHUNK - 1)):
            bare &= ~mask(first - base, last - base)
        if bare:
            return False
    if not _plausible_replicas(summary.replicas, summary.before):
        return False
    return all(setting.epoch <= below for setting in summary.settings)


def _plausible_replicas(replicas: tuple[int, ...], before: tuple[int, ...]) -> bool:
    """Distinct nodes, a few; nobody hands over to nobody."""
    if before and not replicas:
        return False
    return all(len(s) <= MAX_MEMBERS and len(set(s)) == len(s) for s in (replicas, before))


def plausible_ring(ring: Membership) -> bool:
    """A ring that ``placement.membership`` could have made."""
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


def _plausible_append(message: Append) -> bool:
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


def plausible(sender: int, message: PeerMessage) -> bool:
    """False: ignore the message. ``sender`` is the authenticated node."""
    if type(message) is AppendReply:  # the most frequent first
        return True
    if type(message) is Append:
        epoch = message.epoch
        return epoch > 0 and leader_of(epoch) == sender and _plausible_append(message)
    match message:
        case Heartbeat(_, _, _, leads, stands):
            return all(leader_of(epoch) == sender and epoch > 0 for _, epoch in (*leads, *stands))
        case HeartbeatReply() | PreVote() | Refusal() | ReleaseRequest():
            return True
        case PreVoteReply(_, _, _, _, _, sealed, replicas, before):
            return _plausible_replicas(replicas, before) and (sealed > 0 or not replicas)
        case RecoveryRequest() | RecoveryReply():
            return True
        case RequestVote(_, epoch):
            return epoch > 0 and leader_of(epoch) == sender
        case Vote(_, epoch, _, summary):
            return plausible_summary(summary, epoch)
        case Pull(_, _, wanted):
            return well_formed(wanted)
        case Copies(_, _, copies, missing):
            return well_formed(missing) and all(c.seq > 0 and c.epoch > 0 for c in copies)
        case Seal(_, epoch, _, summary):
            return epoch > 0 and leader_of(epoch) == sender and plausible_summary(summary, epoch)
        case TransferLeadership(_, epoch, _, _, target):
            return leader_of(epoch) == sender and _plausible_replicas(target, ())
        case ConsumerLeases(_, epoch):
            return leader_of(epoch) == sender
        case Release(_, epoch, _, replicas):
            return leader_of(epoch) == sender and bool(replicas) and sender in replicas
        case RingUpdate(ring):
            return plausible_ring(ring)
        case _:
            assert_never(message)
