"""The leader's side of log replication (§5.3 and §5.4.2 of the Raft paper).

Proposing an entry does not send it. Instead, `flush` runs once per `RaftCore.drain` and sends each
peer everything that has accumulated, in as few messages as the limits allow. Batches therefore grow
with the load, without a timer.
"""

from collections.abc import Sequence

from lock_manager.core.raft import (
    confchange,
    pacing,
    quorum,
    read_index,
    roles,
    snapshots,
    transfer,
)
from lock_manager.core.raft.commit import commit_to
from lock_manager.core.raft.effects import (
    Accepted,
    InvalidMessage,
    PeerLostEntries,
    Rejected,
    RejectReason,
)
from lock_manager.core.raft.messages import AppendEntries, AppendReply, EntryKind, LogEntry
from lock_manager.core.raft.roles import RoleEvent
from lock_manager.core.raft.state import LeaderState, RaftState
from lock_manager.core.raft.tracker import PeerState, Progress


def start_leading(state: RaftState) -> int:
    """Initialize the leader state, append a no-op and return the no-op's index.

    The new leader knows how much of its log is committed only once the no-op is committed (§8).
    """
    noop_index = state.log.last_index + 1
    leader_state = LeaderState(noop_index, state.now_ms + state.config.heartbeat_ms)
    state.leader_state = leader_state
    confchange.sync_peers(state, leader_state)
    state.log.append([LogEntry(noop_index, state.term, EntryKind.NOOP, b"")])
    confchange.append_forced_configuration(state, leader_state)
    return noop_index


def propose(state: RaftState, payloads: Sequence[bytes]) -> Accepted | Rejected:
    """Append one command for each payload."""
    leader_state = state.leader_state
    if leader_state is None:
        return Rejected(RejectReason.NOT_LEADER)
    if leader_state.transfer_target is not None:
        return Rejected(RejectReason.TRANSFERRING)
    if leader_state.uncommitted_bytes > state.config.max_uncommitted_bytes:
        return Rejected(RejectReason.OVERLOADED)
    if state.commit_index == state.log.last_index:
        leader_state.commit_wait_start_ms = state.now_ms
    first_index = state.log.last_index + 1
    term = state.term
    command = EntryKind.COMMAND
    state.log.append(
        [
            LogEntry(index, term, command, payload)
            for index, payload in enumerate(payloads, first_index)
        ]
    )
    leader_state.uncommitted_bytes += sum(map(len, payloads))
    return Accepted(term, first_index, state.log.last_index)


# Sending


def flush(state: RaftState, leader_state: LeaderState) -> None:
    """Send each peer any new entries, read round or commit index that flow control allows."""
    if leader_state.reads_waiting:
        read_index.start_round(state, leader_state)
    delayed_peers = pacing.select_delayed_peers(state, leader_state)
    for peer, progress in leader_state.peers.items():
        is_replicating = progress.state is PeerState.REPLICATE
        has_all_entries = is_replicating and progress.next_index > state.log.last_index
        if not has_all_entries and peer not in delayed_peers:
            send_entries(state, leader_state, peer, progress)
        # If the leader or the peer is leaving the cluster, there may be no later message to carry
        # the commit index, so send it immediately.
        eager = state.config.eager_commit or leader_state.resigning or peer in leader_state.leaving
        if progress.sent_round < leader_state.read_round or (
            (eager or not is_replicating) and _needs_update(state, progress)
        ):
            send_empty(state, leader_state, peer, progress)
    if leader_state.leaving:
        confchange.drop_removed_peers(state, leader_state)
    if leader_state.resigning:
        roles.step_down(state, RoleEvent.LEAVE, "removed from the configuration")


def _needs_update(state: RaftState, progress: Progress) -> bool:
    """Return whether an empty append would give the peer any new information."""
    match progress.state:
        case PeerState.REPLICATE:
            return progress.sent_commit < min(state.commit_index, progress.next_index - 1)
        case PeerState.PROBE:
            # The probe may have been lost. Repeat it without entries whenever the log or the commit
            # index changes.
            return progress.indexes_at_last_send != (state.log.last_index, state.commit_index)
        case PeerState.SNAPSHOT:
            return False


def heartbeat(state: RaftState, leader_state: LeaderState) -> None:
    """Send an empty append to every peer.

    This also detects lost messages, because a follower that lacks the previous entry rejects it.
    """
    leader_state.heartbeat_deadline = state.now_ms + state.config.heartbeat_ms
    for peer, progress in leader_state.peers.items():
        send_empty(state, leader_state, peer, progress)
        if progress.state is PeerState.SNAPSHOT:
            snapshots.send_chunk(state, leader_state, peer, progress)


def probe_if_behind(state: RaftState, peer: int) -> None:
    """Probe a peer immediately, unless it is known to have the whole log."""
    leader_state = state.leader_state
    if leader_state is None:
        return
    progress = leader_state.peers[peer]
    if progress.match_index < state.log.last_index:
        send_empty(state, leader_state, peer, progress)


def send_entries(
    state: RaftState, leader_state: LeaderState, peer: int, progress: Progress
) -> None:
    """Send entries from `next_index` on while flow control allows, or fall back to a snapshot."""
    config, log = state.config, state.log
    while progress.next_index <= log.last_index and progress.may_send(
        config.max_inflight_messages, config.max_inflight_bytes
    ):
        prev_index = progress.next_index - 1
        prev_term = log.term_at(prev_index)
        if prev_term is None:
            break  # The previous entry is compacted, so the peer needs the snapshot.
        entries, size = log.batch(
            progress.next_index, config.max_message_entries, config.max_message_bytes
        )
        last_index = prev_index + len(entries)
        state.messages.append(
            AppendEntries(
                sender=state.me,
                to=peer,
                term=state.term,
                prev_index=prev_index,
                prev_term=prev_term,
                entries=entries,
                commit=state.commit_index,
                read_round=leader_state.read_round,
                stamp_ms=state.stamp_ms,
            )
        )
        progress.record_sent(last_index, size)
        progress.last_entries_ms = state.now_ms
        progress.sent_round = leader_state.read_round
        progress.sent_commit = min(state.commit_index, last_index)
        progress.indexes_at_last_send = (log.last_index, state.commit_index)
    if progress.state is not PeerState.SNAPSHOT and log.term_at(progress.next_index - 1) is None:
        progress.start_snapshot(log.snapshot)
    if progress.state is PeerState.SNAPSHOT and not progress.chunk_sent:
        snapshots.send_chunk(state, leader_state, peer, progress)


def send_empty(state: RaftState, leader_state: LeaderState, peer: int, progress: Progress) -> None:
    """Send an append without entries, positioned where the next entries would go.

    A peer that needs a snapshot gets `prev_index` 0, at which all logs match.
    """
    prev_index = progress.next_index - 1
    prev_term = None if progress.state is PeerState.SNAPSHOT else state.log.term_at(prev_index)
    if prev_term is None:
        prev_index = prev_term = 0
    state.messages.append(
        AppendEntries(
            sender=state.me,
            to=peer,
            term=state.term,
            prev_index=prev_index,
            prev_term=prev_term,
            commit=state.commit_index,
            read_round=leader_state.read_round,
            stamp_ms=state.stamp_ms,
        )
    )
    progress.sent_round = leader_state.read_round
    progress.sent_commit = min(state.commit_index, prev_index)
    progress.indexes_at_last_send = (state.log.last_index, state.commit_index)


# Replies


def on_append_reply(state: RaftState, reply: AppendReply) -> None:
    """Update a peer's progress from its reply to an append."""
    leader_state = state.leader_state
    if leader_state is None or reply.term < state.term:
        return
    progress = leader_state.peers.get(reply.sender)
    if progress is None:
        return
    if reply.match_index > state.log.last_index or reply.read_round > leader_state.read_round:
        state.notifications.append(
            InvalidMessage(
                reply.sender, "acknowledged an entry or a read round that was never sent"
            )
        )
        return
    if reply.success and reply.match_index >= progress.match_index:
        progress.is_rolled_back = False
    if not progress.is_rolled_back:
        progress.record_contact(state.now_ms)
        read_index.on_round(state, leader_state, progress, reply.read_round)
    if reply.success:
        progress.disk_ms, progress.is_disk_full = reply.disk_ms, reply.is_disk_full
        if progress.record_match(reply.match_index):
            progress.match_order = leader_state.ack_count = leader_state.ack_count + 1
            if reply.match_index > state.commit_index:
                advance_commit(state)
            _on_peer_progress(state, leader_state, reply.sender, progress)
        return
    if progress.is_stale_rejection(reply.prev_index):
        return
    hint_index = _find_possible_match(state, reply)
    progress.start_probing(hint_index + 1)
    if hint_index < progress.match_index:
        # The peer lacks entries that it acknowledged. An immediate retry would be rejected again in
        # a tight loop, so wait for the next heartbeat.
        progress.probe_sent = progress.is_rolled_back = True
        progress.indexes_at_last_send = (state.log.last_index, state.commit_index)
        state.notifications.append(PeerLostEntries(reply.sender, progress.match_index, hint_index))


def _find_possible_match(state: RaftState, rejection: AppendReply) -> int:
    """Return the `prev_index` to try after a follower has rejected `rejection.prev_index`.

    The result is below the rejected index, and never below the last index at which the logs match.
    An entry of the leader can match only if its index and its term do not exceed the hint's.
    Skipping all other entries takes one round trip per term instead of one per entry.
    """
    index = min(rejection.hint_index, rejection.prev_index - 1)
    if index >= state.log.base_index:
        index = state.log.last_index_not_above(index, rejection.hint_term)
    return index


def advance_commit(state: RaftState) -> None:
    """Commit the entries that a majority of the voters has on disk, if this node is the leader.

    The leader counts itself only after its own fsync. Entries from earlier terms are committed only
    together with an entry from the current term (figure 8).
    """
    leader_state, log = state.leader_state, state.log
    if leader_state is None:
        return
    peers = leader_state.peers
    index = quorum.majority_value(
        [
            log.durable_index if voter == state.me else peers[voter].match_index
            for voter in state.members.voters
        ]
    )
    if index > state.commit_index and log.term_at(index) == state.term:
        _commit_as_leader(state, leader_state, index)


def _commit_as_leader(state: RaftState, leader_state: LeaderState, index: int) -> None:
    """Raise the commit index to `index`, and continue any change of the members."""
    commit_to(state, index)
    leader_state.commit_wait_start_ms = state.now_ms
    leader_state.resigning = not state.is_voter and state.members.index <= index
    confchange.promote_caught_up(state, leader_state)


def _on_peer_progress(
    state: RaftState, leader_state: LeaderState, peer: int, progress: Progress
) -> None:
    """Promote a learner or complete a leadership transfer now that the peer has advanced."""
    confchange.promote_caught_up(state, leader_state)
    if leader_state.transfer_target == peer:
        transfer.hand_over_if_ready(state, peer, progress)
