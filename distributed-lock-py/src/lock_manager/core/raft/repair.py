"""Replacing the store of a member whose disk was lost or damaged (guarantee 10).

The old store and the new store are different Raft servers at the same position. The leader
exchanges them in ordinary single-server changes, each of which is committed before the next:

1. The member becomes a learner, still with its old store ID. This removes the old server's vote.
2. The learner gets the new store ID. The other nodes then accept its connections.
3. The learner is promoted once it has caught up.

The first two steps must be separate. A single entry could be rolled back after a node had accepted
the new store, and that node would then count the new store's vote in place of the old one.

The configuration alone determines the next step, so any later leader can continue a repair.

A cluster of two is not repaired automatically, because the survivor cannot determine whether the
lost node had changed the membership.
"""

from msgspec.structs import replace

from lock_manager.core.raft import confchange
from lock_manager.core.raft.effects import Accepted, Rejected, RejectReason
from lock_manager.core.raft.messages import Configuration
from lock_manager.core.raft.state import LeaderState, RaftState
from lock_manager.core.raft.tracker import PeerState, Progress

LEARNER_TIMEOUTS = 10  # A silent learner delays other repairs for this many election timeouts.


def replace_store(state: RaftState, node_id: int, store_id: str) -> Accepted | Rejected:
    """Take the next step toward giving a member the store `store_id`."""
    leader_state = confchange.check_can_change(state)
    if isinstance(leader_state, Rejected):
        return leader_state
    members = state.members.configuration.members
    member = state.members.configuration.get(node_id)
    if member is None or node_id == state.me:
        return Rejected(RejectReason.UNKNOWN_MEMBER)
    responsive = _responsive_peers(state, leader_state) - {node_id}
    if member.voter and _has_active_learner(state, leader_state):
        return Rejected(RejectReason.IN_PROGRESS)
    voters = state.members.voters
    if 2 * len(voters & {state.me, *responsive}) <= len(voters):
        return Rejected(RejectReason.NO_MAJORITY)
    if member.voter:
        changed_member = replace(member, voter=False, promote=True)
    else:
        changed_member = replace(member, store_id=store_id)
    # What the old store has acknowledged must not count for the new one.
    leader_state.peers[node_id] = Progress(state.log.last_index + 1, state.now_ms)
    configuration = Configuration(
        tuple(changed_member if each is member else each for each in members)
    )
    return confchange.append_configuration(state, leader_state, configuration)


def _has_active_learner(state: RaftState, leader_state: LeaderState) -> bool:
    """Return whether a learner is on its way to a promotion.

    A learner that has been silent for a while does not count, because it would block all repairs.
    """
    max_silence_ms = LEARNER_TIMEOUTS * state.config.election_timeout_ms
    return any(
        state.now_ms - leader_state.peers[member.node_id].last_contact_ms < max_silence_ms
        for member in state.members.configuration.members
        if member.promote and member.node_id != state.me
    )


def _responsive_peers(state: RaftState, leader_state: LeaderState) -> set[int]:
    """Return the peers that are accepting entries or a snapshot."""
    return {
        peer
        for peer, progress in leader_state.peers.items()
        if progress.state is not PeerState.PROBE
        and not progress.disconnected
        and state.now_ms - progress.last_contact_ms < state.config.election_timeout_ms
    }
