"""Membership changes on the leader (§6 and chapter 4 of the thesis).

See `membership` for the rules that make these changes safe.
"""

from __future__ import annotations

from lock_manager.core.raft import membership, transfer
from lock_manager.core.raft.effects import Accepted, ConfigurationChanged, Refusal, Refused
from lock_manager.core.raft.messages import Configuration, Entry, EntryKind, Member
from lock_manager.core.raft.state import Leading, State
from lock_manager.core.raft.tracker import Progress

# For how many election timeouts the leader tries to notify a peer of its removal.
FAREWELL_TIMEOUTS = 10


def _admit(state: State) -> Leading | Refused:
    """Return the leader state if a configuration change is allowed now, or else a rejection."""
    leading = state.leading
    if leading is None:
        return Refused(Refusal.NOT_LEADER)
    if leading.transfer_target is not None:
        return Refused(Refusal.TRANSFERRING)
    if not state.committed_in_term:
        return Refused(Refusal.NOT_READY)
    if state.members.index > state.commit_index:
        return Refused(Refusal.IN_PROGRESS)
    return leading


def _append(state: State, leading: Leading, configuration: Configuration) -> Accepted:
    """Append a configuration, which takes effect immediately."""
    index = state.log.last_index + 1
    payload = membership.encode_configuration(configuration)
    state.log.append([Entry(index, state.term, EntryKind.CONFIGURATION, payload)])
    state.members.append(index, configuration)
    state.notes.append(ConfigurationChanged(index, configuration))
    sync_peers(state, leading)
    return Accepted(state.term, index, index)


def promote_caught_up(state: State, leading: Leading) -> None:
    """Promote the first learner that is marked for promotion and has all committed entries."""
    configuration = state.members.configuration
    for member in configuration.members:
        if member.promote and member.node_id in leading.peers:
            caught_up = leading.peers[member.node_id].match_index >= state.commit_index
            if caught_up and not isinstance(_admit(state), Refused):
                _append(state, leading, membership.with_promoted(configuration, member.node_id))
                return


def sync_peers(state: State, leading: Leading) -> None:
    """Update the leader's progress trackers to match the configuration.

    A removed peer is tracked until it has learned of its removal. If it is added again, its tracker
    is reset, because it may return with an empty disk.
    """
    members = {member.node_id for member in state.members.configuration.members} - {state.me}
    for peer in sorted(members):
        if peer not in leading.peers or peer in leading.leaving:
            leading.peers[peer] = Progress(state.log.last_index + 1, state.now_ms)
    give_up_ms = state.now_ms + FAREWELL_TIMEOUTS * state.config.election_timeout_ms
    leading.leaving = {
        peer: leading.leaving.get(peer, give_up_ms) for peer in leading.peers if peer not in members
    }
    if leading.transfer_target in leading.leaving:
        transfer.end(state, leading)


def see_off(state: State, leading: Leading) -> None:
    """Stop tracking removed peers that have learned of their removal or have timed out."""
    for peer, give_up_ms in list(leading.leaving.items()):
        progress = leading.peers[peer]
        told = min(progress.match_index, progress.sent_commit) >= state.members.index
        if told or state.now_ms >= give_up_ms:
            del leading.peers[peer], leading.leaving[peer]


def add(state: State, member: Member) -> Accepted | Refused:
    """Add a learner. If `member.voter` is set, it is promoted once it has caught up."""
    leading = _admit(state)
    if isinstance(leading, Refused):
        return leading
    configuration = state.members.configuration
    if configuration.get(member.node_id) is not None:
        return Refused(Refusal.ALREADY_MEMBER)
    return _append(state, leading, membership.with_learner(configuration, member))


def update(state: State, member: Member) -> Accepted | Refused:
    """Change a member's name, store ID and addresses, but not its voting status."""
    leading = _admit(state)
    if isinstance(leading, Refused):
        return leading
    configuration = state.members.configuration
    if configuration.get(member.node_id) is None:
        return Refused(Refusal.UNKNOWN_MEMBER)
    return _append(state, leading, membership.with_updated(configuration, member))


def remove(state: State, node_id: int) -> Accepted | Refused:
    """Remove a voter or a learner. The leader may remove itself unless it is the last voter."""
    leading = _admit(state)
    if isinstance(leading, Refused):
        return leading
    configuration = state.members.configuration
    if configuration.get(node_id) is None:
        return Refused(Refusal.UNKNOWN_MEMBER)
    if state.members.voters == {node_id}:
        return Refused(Refusal.LAST_VOTER)
    return _append(state, leading, membership.without(configuration, node_id))


def give_up(state: State, lost: frozenset[int]) -> Refused | None:
    """Remove permanently lost voters on an operator's request, without a majority.

    The change is made in memory only. The caller then starts an election among the remaining nodes.
    If this node wins, it appends the new configuration to the log.

    This is unsafe in two ways. The lost nodes may have committed entries that this node lacks. If
    they are in fact still running, there will be two clusters.
    """
    configuration = state.members.configuration
    left = configuration
    for node_id in lost:
        left = membership.without(left, node_id)
    if state.leading is not None or state.heard_leader_lately:
        return Refused(Refusal.HAS_LEADER)
    if not lost <= {member.node_id for member in configuration.members}:
        return Refused(Refusal.UNKNOWN_MEMBER)
    if state.me not in left.voters:
        return Refused(Refusal.LAST_VOTER)
    state.founders = None
    state.members.force(left)
    state.notes.append(ConfigurationChanged(state.members.index, left))
    return None


def write_down_who_is_left(state: State, leading: Leading) -> None:
    """Append the configuration from `force_remove`, if it was used to win this election."""
    if state.members.forced:
        _append(state, leading, state.members.configuration)
