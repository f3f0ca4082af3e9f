"""Is a decoded message plausible? Peers are authenticated, not trusted: a bug or an intruder there
must not corrupt what is here, nor make this node allocate without bound.
"""

from __future__ import annotations

from typing import assert_never

from message_queue.core.messages import (
    Ack,
    Append,
    AppendReply,
    ConsumerLeases,
    Copies,
    Heartbeat,
    HeartbeatReply,
    Membership,
    PeerMessage,
    PreVote,
    PreVoteReply,
    Pull,
    Puts,
    RecoveryReply,
    RecoveryRequest,
    Refusal,
    Release,
    ReleaseRequest,
    RequestVote,
    RingUpdate,
    Seal,
    Summary,
    TransferLeadership,
    Vote,
    last_seq,
    leader_of,
    well_formed_run,
)
from message_queue.core.placement.membership import MAX_MEMBERS
from message_queue.core.sequence_sets import CHUNK, Intervals, mask, well_formed, well_formed_chunks


def plausible_summary(summary: Summary, below: int) -> bool:
    """Well-formed, no dot of an epoch above ``below``, and nothing held that is not covered."""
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
