"""Sending a snapshot from the leader, one chunk at a time (§7 of the Raft paper).

The protocol is stop-and-wait. The leader sends a chunk, and the follower replies with the number of
bytes that it has, which is the offset of the next chunk. A follower that has restarted replies with
0, so the transfer starts over with the latest snapshot. Once the whole snapshot is durable, the
follower acknowledges it in the same way as log entries.

A heartbeat must not repeat the chunk in flight, because on a slow link the copies would queue up
and delay each chunk more than the last. It sends an empty chunk instead. Links preserve the order
of messages, so the reply to that probe shows whether the chunk was lost.
"""

from lock_manager.core.raft import read_index
from lock_manager.core.raft.messages import InstallSnapshot, SnapshotReply
from lock_manager.core.raft.state import LeaderState, RaftState
from lock_manager.core.raft.tracker import PeerState, Progress

# A probe that was sent just before a chunk gets the same reply as one after a lost chunk. It gets
# that reply within a round trip, so the leader then waits this many election timeouts to resend.
RESEND_AFTER_TIMEOUTS = 2


def send_chunk(state: RaftState, leader_state: LeaderState, peer: int, progress: Progress) -> None:
    """Send the next chunk that the peer needs, or an empty one if that is already in flight."""
    snapshot = progress.snapshot
    if snapshot is None:
        return
    start = end = progress.chunk_offset
    if progress.chunk_sent:
        progress.chunk_probes += 1
    else:
        timeouts = RESEND_AFTER_TIMEOUTS if progress.chunk_probes > 0 else 0
        progress.resend_ms = state.now_ms + timeouts * state.config.election_timeout_ms
        progress.chunk_sent, progress.chunk_probes = True, 0
        end += state.config.snapshot_chunk_bytes
    state.messages.append(
        InstallSnapshot(
            sender=state.me,
            to=peer,
            term=state.term,
            index=snapshot.index,
            index_term=snapshot.term,
            configuration=snapshot.configuration,
            offset=start,
            data=snapshot.data[start:end],
            total_bytes=len(snapshot.data),
            read_round=leader_state.read_round,
            stamp_ms=state.stamp_ms,
        )
    )
    progress.sent_round = leader_state.read_round


def on_snapshot_reply(state: RaftState, reply: SnapshotReply) -> None:
    """Move on to the chunk that the follower requests in its reply."""
    leader_state = state.leader_state
    if leader_state is None or reply.term < state.term:
        return
    progress = leader_state.peers.get(reply.sender)
    if progress is None or reply.read_round > leader_state.read_round:
        return
    progress.record_contact(state.now_ms)
    read_index.on_round(state, leader_state, progress, reply.read_round)
    snapshot = progress.snapshot
    if progress.state is not PeerState.SNAPSHOT or snapshot is None:
        return
    if reply.index != snapshot.index or reply.next_offset > len(snapshot.data):
        return
    if reply.next_offset == 0 and state.log.snapshot.index > snapshot.index:
        # The old snapshot may be the reason for the restart, if it did not fit on the disk.
        progress.start_snapshot(state.log.snapshot)
        return
    if reply.next_offset == progress.chunk_offset and progress.chunk_sent:
        if state.now_ms < progress.resend_ms:
            return  # The requested chunk may still be in flight.
        progress.chunk_probes -= 1
    progress.chunk_offset = reply.next_offset
    # If the follower has all the bytes, send nothing more and wait for its acknowledgment.
    progress.chunk_sent = reply.next_offset == len(snapshot.data)
