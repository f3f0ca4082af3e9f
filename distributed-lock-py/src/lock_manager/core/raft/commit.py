"""Advancing the commit index, for both leaders and followers."""

from lock_manager.core.raft import roles
from lock_manager.core.raft.effects import CommitAdvanced, ConfigurationCommitted
from lock_manager.core.raft.messages import EntryKind
from lock_manager.core.raft.state import RaftState


def commit_to(state: RaftState, index: int) -> None:
    """Raise the commit index to `index`, which must be above the current one."""
    previous_index, state.commit_index = state.commit_index, index
    if state.config.explain:
        state.notifications.append(CommitAdvanced(index, _stored_by(state, index)))
    if state.leader_state is not None:
        for entry in state.log.slice(previous_index + 1, index):
            if entry.term == state.term and entry.kind is EntryKind.COMMAND:
                state.leader_state.uncommitted_bytes -= len(entry.payload)
    if previous_index < state.members.index <= index:
        on_configuration_committed(state)


def _stored_by(state: RaftState, index: int) -> tuple[int, ...]:
    """Return the voters known to have the entry on disk, or `()` if this node is not the leader."""
    leader_state = state.leader_state
    if leader_state is None:
        return ()
    return tuple(
        voter
        for voter in sorted(state.members.voters)
        if index
        <= (state.log.durable_index if voter == state.me else leader_state.peers[voter].match_index)
    )


def on_configuration_committed(state: RaftState) -> None:
    """Report that the current configuration is committed, and react to removals."""
    configuration = state.members.configuration
    is_member = state.is_member(configuration)
    # A node that was never a member has not been removed. It has just not received the entry that
    # adds it yet.
    was_removed = state.was_member and not is_member
    state.was_member = is_member and (state.was_member or state.is_recorded(configuration))
    state.notifications.append(
        ConfigurationCommitted(state.members.index, configuration, not was_removed)
    )
    leader_id = state.leader_id
    if leader_id is not None and leader_id != state.me and configuration.get(leader_id) is None:
        roles.suspect_leader(state)  # A removed leader steps down now, so campaign early.
