"""The follower's side of log replication (§5.3 of the Raft paper).

A follower acknowledges entries only once they are on disk. Heartbeats and read rounds (the
leadership checks for linearizable reads) do not depend on the disk. The follower therefore replies
to them immediately, and reports the part of the matching log that is already durable.
"""

import msgspec

from lock_manager.core.raft import roles
from lock_manager.core.raft.commit import commit_to
from lock_manager.core.raft.effects import (
    ConfigurationChanged,
    EntriesAppended,
    EntriesRejected,
    InvalidMessage,
)
from lock_manager.core.raft.membership import decode_configuration
from lock_manager.core.raft.messages import AppendEntries, AppendReply, EntryKind, LogEntry
from lock_manager.core.raft.state import RaftState


def on_append(state: RaftState, append: AppendEntries) -> None:
    """Handle an AppendEntries message."""
    if append.term < state.term:
        # The term in the reply makes a stale leader step down (etcd #8243). Do not echo the read
        # round: rounds restart with each leadership, so if the sender has been reelected, an old
        # round number could confirm a read that has not even started yet.
        reject(state, append.sender, prev_index=0, read_round=0)
        return
    if state.leader_state is not None:
        state.notifications.append(
            InvalidMessage(append.sender, "claims to be the leader of a term that this node leads")
        )
        return
    entries, prev_index, prev_term = append.entries, append.prev_index, append.prev_term
    if entries and not _is_well_formed(append):
        state.notifications.append(InvalidMessage(append.sender, "sent malformed log entries"))
        return
    roles.follow(state, append.sender)
    state.update_stamp(append.stamp_ms)
    log, follower_state = state.log, state.follower_state
    is_new_round = append.read_round > follower_state.latest_read_round
    follower_state.latest_read_round = max(follower_state.latest_read_round, append.read_round)
    if prev_index < log.base_index:
        # Entries covered by the snapshot are committed, so they must match (scylladb #9552).
        entries = entries[log.base_index - prev_index :]
        prev_index, prev_term = log.base_index, log.base_term
        if not entries:
            acknowledge(state, force=True)
            return
    new_entries = _missing_entries(state, prev_index, prev_term, entries)
    if new_entries is None:
        if state.config.explain:
            state.notifications.append(EntriesRejected(append.sender, (prev_term, prev_index)))
        reject(state, append.sender, append.prev_index, append.read_round, prev_term)
        return
    if new_entries and new_entries[0].index <= state.commit_index:
        problem = f"would overwrite the committed entry {new_entries[0].index}"
        state.notifications.append(InvalidMessage(append.sender, problem))
        return
    last_new_index = prev_index + len(entries)
    if new_entries and state.config.explain:
        previous_index = new_entries[0].index - 1
        replaced_index = previous_index + 1 if previous_index < log.last_index else None
        matched_entry = (log.term_at(previous_index) or 0, previous_index)
        state.notifications.append(
            EntriesAppended(append.sender, matched_entry, last_new_index, replaced_index)
        )
    _accept_append(state, new_entries, last_new_index, append.commit)
    if last_new_index > log.durable_index:
        follower_state.ack_due = True
        if new_entries and not is_new_round:
            return  # Reply once the entries are durable.
    acknowledge(state, force=True)


def acknowledge(state: RaftState, *, force: bool) -> None:
    """Send the leader the last index that both matches its log and is durable.

    Unless `force` is set, send nothing if no acknowledgment was waiting for the disk.
    """
    follower_state = state.follower_state
    if state.leader_id is None or state.leader_state is not None:
        return
    if not force and not follower_state.ack_due:
        return
    durable_index = min(state.log.durable_index, follower_state.matched_index)
    if durable_index == follower_state.matched_index:
        follower_state.ack_due = False
    state.send(
        AppendReply(
            sender=state.me,
            to=state.leader_id,
            term=state.term,
            success=True,
            match_index=durable_index,
            read_round=follower_state.latest_read_round,
            disk_ms=state.disk.recent_ms,
            is_disk_full=state.disk.is_full,
        )
    )


def reject(state: RaftState, to: int, prev_index: int, read_round: int, prev_term: int = 0) -> None:
    """Report a mismatch at `prev_index`, with a hint that lets the leader skip whole terms."""
    hint_index = state.log.last_index_not_above(prev_index, prev_term)
    state.send(
        AppendReply(
            sender=state.me,
            to=to,
            term=state.term,
            success=False,
            prev_index=prev_index,
            hint_index=hint_index,
            hint_term=state.log.term_at(hint_index) or 0,
            read_round=read_round,
        )
    )


def _is_well_formed(append: AppendEntries) -> bool:
    """Return whether the entries could be part of the sender's log.

    Indexes must be contiguous, terms must not decrease or exceed the sender's term, and
    configurations must be decodable.
    """
    index, term = append.prev_index, append.prev_term
    for entry in append.entries:
        index += 1
        if entry.index != index or not term <= entry.term <= append.term:
            return False
        term = entry.term
        if entry.kind is EntryKind.CONFIGURATION:
            try:
                decode_configuration(entry.payload)
            except msgspec.DecodeError:
                return False
    return True


def _missing_entries(
    state: RaftState, prev_index: int, prev_term: int, entries: tuple[LogEntry, ...]
) -> list[LogEntry] | None:
    """Compare the leader's entries with the log, and change nothing.

    Matching entries are kept, so that a delayed, shorter message does not truncate entries from a
    newer one (§5.3, "if an existing entry conflicts").

    Returns:
        None if the log has no entry at `prev_index` with the term `prev_term`. Otherwise, the
        entries starting at the first one that is not already in the log. That list may be empty.
    """
    if state.log.term_at(prev_index) != prev_term:
        return None
    for position, entry in enumerate(entries):
        if state.log.term_at(entry.index) != entry.term:
            return list(entries[position:])
    return []


def _accept_append(
    state: RaftState, new_entries: list[LogEntry], last_new_index: int, leader_commit: int
) -> None:
    """Update the log, `matched_index` and the commit index for an append that matches the log.

    Messages can arrive late, but neither index may decrease. The caller sends the reply.

    Args:
        state: The follower.
        new_entries: The result of `_missing_entries`. They replace any conflicting end of the log.
        last_new_index: The index of the message's last entry, or `prev_index` if it has none. The
            message proves nothing about later entries in the log.
        leader_commit: The leader's commit index.
    """
    if new_entries:
        if new_entries[0].index <= state.log.last_index:
            _truncate_log(state, new_entries[0].index)
        _append_entries(state, new_entries)
    state.follower_state.matched_index = max(state.follower_state.matched_index, last_new_index)
    index = min(leader_commit, last_new_index)
    if index > state.commit_index:
        commit_to(state, index)


def _truncate_log(state: RaftState, index: int) -> None:
    """Remove the entries from `index` on, and the configurations in them."""
    state.log.truncate_from(index)
    if state.members.truncate_from(index):
        _report_configuration(state)


def _append_entries(state: RaftState, new_entries: list[LogEntry]) -> None:
    """Append entries that directly follow the log's end, and adopt the configurations in them."""
    state.log.append(new_entries)
    for entry in new_entries:
        if entry.kind is EntryKind.CONFIGURATION:
            state.members.append(entry.index, decode_configuration(entry.payload))
            _report_configuration(state)


def _report_configuration(state: RaftState) -> None:
    state.notifications.append(
        ConfigurationChanged(state.members.index, state.members.configuration)
    )
