"""Membership changes on the leader (§6 of the Raft paper, chapter 4 of Ongaro's thesis).

A learner is a member that receives the log but does not vote. See `membership` for the rules that
make these changes safe.
"""

from lock_manager.core.raft import membership, transfer
from lock_manager.core.raft.effects import Accepted, ConfigurationChanged, Rejected, RejectReason
from lock_manager.core.raft.messages import Configuration, EntryKind, LogEntry, Member
from lock_manager.core.raft.state import LeaderState, RaftState
from lock_manager.core.raft.tracker import Progress

# The leader tries to notify a peer of its removal for this many election timeouts.
REMOVAL_NOTICE_TIMEOUTS = 10


def check_can_change(state: RaftState) -> LeaderState | Rejected:
    """Return the leader state if a configuration change is allowed now, or else a rejection."""
    leader_state = state.leader_state
    if leader_state is None:
        return Rejected(RejectReason.NOT_LEADER)
    if leader_state.transfer_target is not None:
        return Rejected(RejectReason.TRANSFERRING)
    if not state.committed_in_term:
        return Rejected(RejectReason.NOT_READY)
    if state.members.index > state.commit_index:
        return Rejected(RejectReason.IN_PROGRESS)
    return leader_state


def append_configuration(
    state: RaftState, leader_state: LeaderState, configuration: Configuration
) -> Accepted:
    """Append a configuration, which takes effect immediately."""
    index = state.log.last_index + 1
    payload = membership.encode_configuration(configuration)
    state.log.append([LogEntry(index, state.term, EntryKind.CONFIGURATION, payload)])
    state.members.append(index, configuration)
    state.notifications.append(ConfigurationChanged(index, configuration))
    sync_peers(state, leader_state)
    return Accepted(state.term, index, index)


def promote_caught_up(state: RaftState, leader_state: LeaderState) -> None:
    """Promote the first learner that is marked for promotion and has all committed entries."""
    configuration = state.members.configuration
    for member in configuration.members:
        if member.promote and member.node_id in leader_state.peers:
            caught_up = leader_state.peers[member.node_id].match_index >= state.commit_index
            if caught_up and not isinstance(check_can_change(state), Rejected):
                append_configuration(
                    state, leader_state, membership.with_promoted(configuration, member.node_id)
                )
                return


def sync_peers(state: RaftState, leader_state: LeaderState) -> None:
    """Update the leader's progress trackers to match the configuration.

    A removed peer is tracked until it has learned of its removal. If the peer is added again, its
    tracker is reset, because the peer may return with an empty disk.
    """
    members = {member.node_id for member in state.members.configuration.members} - {state.me}
    for peer in sorted(members):
        if peer not in leader_state.peers or peer in leader_state.leaving:
            leader_state.peers[peer] = Progress(state.log.last_index + 1, state.now_ms)
    deadline_ms = state.now_ms + REMOVAL_NOTICE_TIMEOUTS * state.config.election_timeout_ms
    leader_state.leaving = {
        peer: leader_state.leaving.get(peer, deadline_ms)
        for peer in leader_state.peers
        if peer not in members
    }
    if leader_state.transfer_target in leader_state.leaving:
        transfer.abort(state, leader_state)


def drop_removed_peers(state: RaftState, leader_state: LeaderState) -> None:
    """Stop tracking removed peers that have learned of their removal or have timed out."""
    for peer, deadline_ms in list(leader_state.leaving.items()):
        progress = leader_state.peers[peer]
        knows_of_removal = min(progress.match_index, progress.sent_commit) >= state.members.index
        if knows_of_removal or state.now_ms >= deadline_ms:
            del leader_state.peers[peer], leader_state.leaving[peer]


def add(state: RaftState, member: Member) -> Accepted | Rejected:
    """Add a learner. If `member.voter` is set, it is promoted once it has caught up."""
    leader_state = check_can_change(state)
    if isinstance(leader_state, Rejected):
        return leader_state
    configuration = state.members.configuration
    if configuration.get(member.node_id) is not None:
        return Rejected(RejectReason.ALREADY_MEMBER)
    return append_configuration(state, leader_state, membership.with_learner(configuration, member))


def update(state: RaftState, member: Member) -> Accepted | Rejected:
    """Change a member's name, store ID and addresses, but not its voting status."""
    leader_state = check_can_change(state)
    if isinstance(leader_state, Rejected):
        return leader_state
    configuration = state.members.configuration
    if configuration.get(member.node_id) is None:
        return Rejected(RejectReason.UNKNOWN_MEMBER)
    return append_configuration(state, leader_state, membership.with_updated(configuration, member))


def remove(state: RaftState, node_id: int) -> Accepted | Rejected:
    """Remove a voter or a learner. The leader may remove itself unless it is the last voter."""
    leader_state = check_can_change(state)
    if isinstance(leader_state, Rejected):
        return leader_state
    configuration = state.members.configuration
    if configuration.get(node_id) is None:
        return Rejected(RejectReason.UNKNOWN_MEMBER)
    if state.members.voters == {node_id}:
        return Rejected(RejectReason.LAST_VOTER)
    return append_configuration(state, leader_state, membership.without(configuration, node_id))


def force_remove(state: RaftState, lost: frozenset[int]) -> Rejected | None:
    """Remove permanently lost voters on an operator's request, without a majority.

    The change is made in memory only. The caller then starts an election among the remaining nodes.
    If this node wins, it appends the new configuration to the log.

    This is unsafe in two ways. The lost nodes may have committed entries that this node lacks. If
    they are in fact still running, there will be two clusters.
    """
    configuration = state.members.configuration
    remaining_configuration = configuration
    for node_id in lost:
        remaining_configuration = membership.without(remaining_configuration, node_id)
    if state.leader_state is not None or state.has_active_leader:
        return Rejected(RejectReason.HAS_LEADER)
    if not lost <= {member.node_id for member in configuration.members}:
        return Rejected(RejectReason.UNKNOWN_MEMBER)
    if state.me not in remaining_configuration.voters:
        return Rejected(RejectReason.LAST_VOTER)
    state.bootstrap_state = None
    state.members.force(remaining_configuration)
    state.notifications.append(ConfigurationChanged(state.members.index, remaining_configuration))
    return None


def append_forced_configuration(state: RaftState, leader_state: LeaderState) -> None:
    """Append the configuration from `force_remove`, if it was used to win this election."""
    if state.members.forced:
        append_configuration(state, leader_state, state.members.configuration)
