"""Receiving and installing a snapshot on a follower (§7 of the Raft paper)."""

from lock_manager.core.raft import follower, roles
from lock_manager.core.raft.commit import on_configuration_committed
from lock_manager.core.raft.effects import ConfigurationChanged, InvalidMessage
from lock_manager.core.raft.messages import InstallSnapshot, Snapshot, SnapshotReply
from lock_manager.core.raft.state import IncomingSnapshot, RaftState


def on_install_snapshot(state: RaftState, chunk: InstallSnapshot) -> None:
    """Store a chunk if it is the next one, and install the snapshot once it is complete."""
    max_bytes = state.config.max_snapshot_bytes
    if chunk.term < state.term:
        # The term in the rejection makes the stale leader step down.
        follower.reject(state, chunk.sender, prev_index=0, read_round=0)
        return
    if state.leader_state is not None:
        state.notifications.append(
            InvalidMessage(chunk.sender, "claims to be the leader of a term that this node leads")
        )
        return
    if not 1 <= chunk.index_term <= chunk.term or chunk.total_bytes > max_bytes:
        state.notifications.append(
            InvalidMessage(chunk.sender, "sent a snapshot with an invalid term or size")
        )
        return
    roles.follow(state, chunk.sender)
    state.update_stamp(chunk.stamp_ms)
    state.follower_state.latest_read_round = max(
        state.follower_state.latest_read_round, chunk.read_round
    )
    if chunk.index <= state.commit_index:
        # This node has already committed everything in the snapshot, so it only acknowledges.
        follower.acknowledge(state, force=True)
        return
    incoming = _add_chunk(state, chunk)
    if incoming.received_bytes < chunk.total_bytes:
        state.send(
            SnapshotReply(
                sender=state.me,
                to=chunk.sender,
                term=state.term,
                index=chunk.index,
                next_offset=incoming.received_bytes,
                read_round=chunk.read_round,
            )
        )
        return
    state.follower_state.incoming = None
    _install(
        state,
        Snapshot(chunk.index, chunk.index_term, chunk.configuration, b"".join(incoming.chunks)),
    )


def _add_chunk(state: RaftState, chunk: InstallSnapshot) -> IncomingSnapshot:
    """Add a chunk to the partial snapshot, unless it is out of order or too long.

    A chunk of a different snapshot discards the partial one.
    """
    incoming = state.follower_state.incoming
    if incoming is None or _snapshot_key(incoming.first_chunk) != _snapshot_key(chunk):
        incoming = state.follower_state.incoming = IncomingSnapshot(chunk)
    if (
        chunk.offset == incoming.received_bytes
        and chunk.offset + len(chunk.data) <= chunk.total_bytes
    ):
        incoming.chunks.append(chunk.data)
        incoming.received_bytes += len(chunk.data)
    return incoming


def _snapshot_key(chunk: InstallSnapshot) -> tuple[int, int, int]:
    """Return the fields that are equal in all chunks of one snapshot."""
    return chunk.index, chunk.index_term, chunk.total_bytes


def _install(state: RaftState, snapshot: Snapshot) -> None:
    """Restore the state machine from a complete snapshot.

    Entries after the snapshot are kept only if the log matches the snapshot. A conflicting tail
    would otherwise shadow the leader's entries (hashicorp/raft #697).
    """
    log = state.log
    log_matches_snapshot = log.term_at(snapshot.index) == snapshot.term
    previous_configuration = state.members.configuration
    log.install(snapshot)
    state.members.install(snapshot, keep_later=log_matches_snapshot)
    state.commit_index = snapshot.index
    state.delivered_index = snapshot.index
    state.snapshot_to_restore = snapshot
    state.follower_state.matched_index = max(state.follower_state.matched_index, snapshot.index)
    state.follower_state.ack_due = True
    if state.members.configuration != previous_configuration:
        state.notifications.append(
            ConfigurationChanged(state.members.index, state.members.configuration)
        )
    if state.members.index == snapshot.index:
        on_configuration_committed(state)
