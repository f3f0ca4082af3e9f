"""The leader's side of log replication (§5.3 and §5.4.2).

Proposing an entry does not send it. Instead, `flush` runs once per drain and sends each peer
everything that has accumulated, in as few messages as the limits allow. Batches therefore grow with
the load, without a timer.
"""

from __future__ import annotations

from collections.abc import Sequence

from lock_manager.core.raft import confchange, quorum, read_index, roles, snapshots, transfer
from lock_manager.core.raft.commit import commit_to
from lock_manager.core.raft.effects import Accepted, Forgetful, Refusal, Refused, Suspicious
from lock_manager.core.raft.messages import AppendEntries, AppendReply, Entry, EntryKind
from lock_manager.core.raft.roles import Event
from lock_manager.core.raft.state import Leading, State
from lock_manager.core.raft.tracker import PeerState, Progress


def take_office(state: State) -> int:
    """Initialize the leader state, append a no-op and return the no-op's index.

    Committing the no-op tells the new leader how much of its log is committed (§8).
    """
    noop_index = state.log.last_index + 1
    leading = Leading(noop_index, state.now_ms + state.config.heartbeat_ms)
    state.leading = leading
    confchange.sync_peers(state, leading)
    state.log.append([Entry(noop_index, state.term, EntryKind.NOOP, b"")])
    confchange.write_down_who_is_left(state, leading)
    return noop_index


def propose(state: State, payloads: Sequence[bytes]) -> Accepted | Refused:
    """Append one command for each payload."""
    leading = state.leading
    if leading is None:
        return Refused(Refusal.NOT_LEADER)
    if leading.transfer_target is not None:
        return Refused(Refusal.TRANSFERRING)
    if leading.uncommitted_bytes > state.config.max_uncommitted_bytes:
        return Refused(Refusal.OVERLOADED)
    first = state.log.last_index + 1
    term = state.term
    command = EntryKind.COMMAND
    state.log.append(
        [Entry(index, term, command, payload) for index, payload in enumerate(payloads, first)]
    )
    leading.uncommitted_bytes += sum(map(len, payloads))
    return Accepted(term, first, state.log.last_index)


# Sending


def flush(state: State, leading: Leading) -> None:
    """Send each peer any new entries, read round or commit index that flow control allows."""
    read_index.start_round(state, leading)
    for peer, progress in leading.peers.items():
        send_entries(state, leading, peer, progress)
        # If the leader or the peer is leaving the cluster, there may be no later message to carry
        # the commit index.
        eager = state.config.eager_commit or leading.resigning or peer in leading.leaving
        if progress.sent_round < leading.read_round or _has_news(state, progress, eager=eager):
            send_empty(state, leading, peer, progress)
    if leading.leaving:
        confchange.see_off(state, leading)
    if leading.resigning:
        roles.abdicate(state, Event.LEAVE, "removed from the configuration")


def _has_news(state: State, progress: Progress, *, eager: bool) -> bool:
    """Return whether the peer should get an empty append before the next heartbeat."""
    match progress.state:
        case PeerState.REPLICATE:
            return eager and progress.sent_commit < min(state.commit_index, progress.next_index - 1)
        case PeerState.PROBE:
            # The probe may have been lost. Repeat it without entries whenever the log or the commit
            # index changes.
            return progress.probed_at != (state.log.last_index, state.commit_index)
        case PeerState.SNAPSHOT:
            return False


def heartbeat(state: State, leading: Leading) -> None:
    """Send an empty append to every peer.

    This also detects lost messages, because a follower that lacks the previous entry rejects it.
    """
    leading.heartbeat_deadline = state.now_ms + state.config.heartbeat_ms
    for peer, progress in leading.peers.items():
        send_empty(state, leading, peer, progress)
        if progress.state is PeerState.SNAPSHOT:
            progress.chunk_sent = False
            snapshots.send_chunk(state, leading, peer, progress)


def ask_after(state: State, peer: int) -> None:
    """Probe a peer immediately, unless it is known to have the whole log."""
    leading = state.leading
    if leading is None:
        return
    progress = leading.peers[peer]
    if progress.match_index < state.log.last_index:
        send_empty(state, leading, peer, progress)


def send_entries(state: State, leading: Leading, peer: int, progress: Progress) -> None:
    """Send entries from `next_index` on while flow control allows, or fall back to a snapshot."""
    config, log = state.config, state.log
    while progress.next_index <= log.last_index and progress.may_send(
        config.max_inflight_messages, config.max_inflight_bytes
    ):
        prev_index = progress.next_index - 1
        prev_term = log.term_at(prev_index)
        if prev_term is None:
            break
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
                read_round=leading.read_round,
                stamp_ms=state.stamp_ms,
            )
        )
        progress.sent(last_index, size)
        progress.sent_round = leading.read_round
        progress.sent_commit = min(state.commit_index, last_index)
        progress.probed_at = (log.last_index, state.commit_index)
    if progress.state is not PeerState.SNAPSHOT and log.term_at(progress.next_index - 1) is None:
        progress.start_snapshot(log.snapshot)
    if progress.state is PeerState.SNAPSHOT:
        snapshots.send_chunk(state, leading, peer, progress)


def send_empty(state: State, leading: Leading, peer: int, progress: Progress) -> None:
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
            read_round=leading.read_round,
            stamp_ms=state.stamp_ms,
        )
    )
    progress.sent_round = leading.read_round
    progress.sent_commit = min(state.commit_index, prev_index)
    progress.probed_at = (state.log.last_index, state.commit_index)


# Replies


def on_append_reply(state: State, reply: AppendReply) -> None:
    """Update a peer's progress from its reply to an append."""
    leading = state.leading
    if leading is None or reply.term < state.term:
        return
    progress = leading.peers.get(reply.sender)
    if progress is None:
        return
    if reply.match_index > state.log.last_index or reply.read_round > leading.read_round:
        state.notes.append(
            Suspicious(reply.sender, "acknowledged an entry or a read round that was never sent")
        )
        return
    progress.heard(state.now_ms)
    read_index.on_round(state, leading, progress, reply.read_round)
    if reply.success:
        if progress.matched(reply.match_index):
            advance_commit(state)
            _help_along(state, leading, reply.sender, progress)
        return
    if progress.is_stale_refusal(reply.prev_index):
        return
    # The logs can match only at an index and a term that do not exceed the hint's. Skipping to that
    # index takes one round trip per term instead of one per entry.
    hint_index = min(reply.hint_index, reply.prev_index - 1)
    if hint_index >= state.log.base_index:
        hint_index = state.log.last_index_not_above(hint_index, reply.hint_term)
    progress.probe(hint_index + 1)
    if hint_index < progress.match_index:
        # An immediate retry would be rejected again in a tight loop, so wait for the next
        # heartbeat.
        progress.probe_sent = True
        progress.probed_at = (state.log.last_index, state.commit_index)
        state.notes.append(Forgetful(reply.sender, progress.match_index, hint_index))


def advance_commit(state: State) -> None:
    """Commit the entries that a majority of the voters has on disk.

    The leader counts itself only after its own fsync. Entries from earlier terms are committed only
    together with an entry from the current term (figure 8).
    """
    leading, log = state.leading, state.log
    if leading is None:
        return
    peers = leading.peers
    index = quorum.agreed(
        log.durable_index if voter == state.me else peers[voter].match_index
        for voter in state.members.voters
    )
    if index > state.commit_index and log.term_at(index) == state.term:
        commit_to(state, index)
        leading.resigning = not state.is_voter and state.members.index <= index
        confchange.promote_caught_up(state, leading)


def _help_along(state: State, leading: Leading, peer: int, progress: Progress) -> None:
    """Promote a learner or complete a leadership transfer now that the peer has advanced."""
    confchange.promote_caught_up(state, leading)
    if leading.transfer_target == peer:
        transfer.hand_over(state, peer, progress)
