"""The follower's side of log replication (§5.3).

A follower acknowledges entries only once they are on disk. Heartbeats and read rounds do not depend
on the disk, so it replies to them immediately and reports the part of the matching log that is
already durable.
"""

from __future__ import annotations

import msgspec

from lock_manager.core.raft import roles
from lock_manager.core.raft.commit import commit_to
from lock_manager.core.raft.effects import (
    ConfigurationChanged,
    EntriesRefused,
    EntriesTaken,
    Suspicious,
)
from lock_manager.core.raft.membership import decode_configuration
from lock_manager.core.raft.messages import AppendEntries, AppendReply, Entry, EntryKind
from lock_manager.core.raft.state import State


def on_append(state: State, append: AppendEntries) -> None:
    """Handle an AppendEntries message."""
    if append.term < state.term:
        # The term in the reply makes a stale leader step down (etcd #8243). Do not echo the read
        # round: rounds restart with each leadership, so if the sender has been reelected, an old
        # round number could confirm a read that has not even started yet.
        refuse(state, append.sender, 0, 0)
        return
    if state.leading is not None:
        state.notes.append(
            Suspicious(append.sender, "claims to be the leader of a term that this node leads")
        )
        return
    entries, prev_index, prev_term = append.entries, append.prev_index, append.prev_term
    if entries and not _is_well_formed(append):
        state.notes.append(Suspicious(append.sender, "sent malformed log entries"))
        return
    roles.follow(state, append.sender)
    state.hear_time(append.stamp_ms)
    log, following = state.log, state.following
    new_round = append.read_round > following.round_echoed
    following.round_echoed = max(following.round_echoed, append.read_round)
    if prev_index < log.base_index:
        # Entries covered by the snapshot are committed, so they must match (scylladb #9552).
        entries = entries[log.base_index - prev_index :]
        prev_index, prev_term = log.base_index, log.base_term
        if not entries:
            acknowledge(state, force=True)
            return
    if log.term_at(prev_index) != prev_term:
        if state.config.explain:
            state.notes.append(EntriesRefused(append.sender, (prev_term, prev_index)))
        refuse(state, append.sender, append.prev_index, append.read_round, prev_term)
        return
    last_new = prev_index + len(entries)
    fresh = list(entries) if prev_index == log.last_index else _first_difference(state, entries)
    if fresh and fresh[0].index <= state.commit_index:
        what = f"would overwrite the committed entry {fresh[0].index}"
        state.notes.append(Suspicious(append.sender, what))
        return
    if fresh:
        if state.config.explain:
            before = fresh[0].index - 1
            replaced = fresh[0].index if fresh[0].index <= log.last_index else None
            after = (log.term_at(before) or 0, before)
            state.notes.append(EntriesTaken(append.sender, after, last_new, replaced))
        _take(state, fresh)
    following.matched_index = max(following.matched_index, last_new)
    if append.commit > state.commit_index:
        index = min(append.commit, last_new)
        if index > state.commit_index:
            commit_to(state, index)
    if last_new > log.durable_index:
        following.ack_due = True
        if fresh and not new_round:
            return  # Reply once the entries are durable.
    acknowledge(state, force=True)


def acknowledge(state: State, *, force: bool) -> None:
    """Send the leader the last index that both matches its log and is durable.

    Unless `force` is set, do so only if an acknowledgment was waiting for the disk.
    """
    following = state.following
    if state.leader_id is None or state.leading is not None:
        return
    if not force and not following.ack_due:
        return
    durable = min(state.log.durable_index, following.matched_index)
    if durable == following.matched_index:
        following.ack_due = False
    state.send(
        AppendReply(
            sender=state.me,
            to=state.leader_id,
            term=state.term,
            success=True,
            match_index=durable,
            read_round=following.round_echoed,
        )
    )


def refuse(state: State, to: int, prev_index: int, read_round: int, prev_term: int = 0) -> None:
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


def _first_difference(state: State, entries: tuple[Entry, ...]) -> list[Entry]:
    """Return the entries starting at the first one that is not already in the log.

    Matching entries are kept, so that a delayed, shorter message does not truncate entries from a
    newer one (§5.3, "if an existing entry conflicts").
    """
    for position, entry in enumerate(entries):
        if state.log.term_at(entry.index) != entry.term:
            return list(entries[position:])
    return []


def _take(state: State, fresh: list[Entry]) -> None:
    """Append entries, first truncating any part of the log that conflicts with them."""
    log = state.log
    if fresh[0].index <= log.last_index:
        log.truncate_from(fresh[0].index)
        if state.members.truncate_from(fresh[0].index):
            _note_configuration(state)
    log.append(fresh)
    for entry in fresh:
        if entry.kind is EntryKind.CONFIGURATION:
            state.members.append(entry.index, decode_configuration(entry.payload))
            _note_configuration(state)


def _note_configuration(state: State) -> None:
    state.notes.append(ConfigurationChanged(state.members.index, state.members.configuration))
