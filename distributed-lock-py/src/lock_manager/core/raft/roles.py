"""Transitions between roles (figure 4 of the Raft paper, plus PreVote and CheckQuorum)."""

from collections.abc import Mapping
from enum import Enum, auto

from lock_manager.core.raft.effects import (
    ConfigurationChanged,
    LeaderChanged,
    Role,
    SteppedDown,
)
from lock_manager.core.raft.state import FollowerState, RaftState


class RoleEvent(Enum):
    """An event that can change a node's role."""

    START_PRE_VOTE = auto()  # The election timer fired and PreVote is enabled.
    START_ELECTION = auto()  # The pre-vote succeeded, PreVote is disabled, or TimeoutNow arrived.
    WIN = auto()  # A majority voted for this node.
    SEE_LEADER = auto()  # A message arrived from the leader of the current term.
    SEE_TERM = auto()  # A message arrived with a higher term.
    LOSE_QUORUM = auto()  # The leader lost contact with the majority.
    LEAVE = auto()  # The leader's own removal was committed.


TRANSITIONS: Mapping[Role, Mapping[RoleEvent, Role]] = {
    Role.FOLLOWER: {
        RoleEvent.START_PRE_VOTE: Role.PRE_CANDIDATE,
        RoleEvent.START_ELECTION: Role.CANDIDATE,
        RoleEvent.SEE_LEADER: Role.FOLLOWER,
        RoleEvent.SEE_TERM: Role.FOLLOWER,
    },
    Role.PRE_CANDIDATE: {
        RoleEvent.START_PRE_VOTE: Role.PRE_CANDIDATE,
        RoleEvent.START_ELECTION: Role.CANDIDATE,
        RoleEvent.SEE_LEADER: Role.FOLLOWER,
        RoleEvent.SEE_TERM: Role.FOLLOWER,
    },
    Role.CANDIDATE: {
        RoleEvent.START_PRE_VOTE: Role.PRE_CANDIDATE,
        RoleEvent.START_ELECTION: Role.CANDIDATE,
        RoleEvent.WIN: Role.LEADER,
        RoleEvent.SEE_LEADER: Role.FOLLOWER,
        RoleEvent.SEE_TERM: Role.FOLLOWER,
    },
    # Election safety guarantees that a leader never sees another leader in its own term.
    Role.LEADER: {
        RoleEvent.SEE_TERM: Role.FOLLOWER,
        RoleEvent.LOSE_QUORUM: Role.FOLLOWER,
        RoleEvent.LEAVE: Role.FOLLOWER,
    },
}


def transition(state: RaftState, event: RoleEvent) -> None:
    """Change the role. An illegal transition raises `KeyError`, which no peer can cause."""
    state.role = TRANSITIONS[state.role][event]


def set_leader(state: RaftState, leader_id: int | None) -> None:
    """Record the current leader, and emit a notification if it changed."""
    if state.leader_id != leader_id:
        state.leader_id = leader_id
        state.notifications.append(LeaderChanged(state.term, leader_id, leader_id == state.me))


def adopt_term(state: RaftState, term: int, sender: int) -> None:
    """Become a follower in a higher term (§5.1).

    This is the only place that clears the vote, which is safe because the term increases.
    """
    _end_leadership(state, f"node {sender} is in term {term}")
    transition(state, RoleEvent.SEE_TERM)
    state.set_hard_state(term, None)
    state.follower_state = FollowerState(state.commit_index)
    set_leader(state, None)
    state.reset_election_timer()


def follow(state: RaftState, leader_id: int) -> None:
    """Handle a message from the current term's leader: follow it and reset the election timer."""
    if state.leader_id != leader_id or state.role is not Role.FOLLOWER:
        if state.members.forced:
            state.members.clear_forced()
            members = state.members
            state.notifications.append(ConfigurationChanged(members.index, members.configuration))
        transition(state, RoleEvent.SEE_LEADER)
        state.follower_state = FollowerState(state.commit_index)
        set_leader(state, leader_id)
    state.follower_state.last_contact_ms = state.now_ms
    state.reset_election_timer()


def suspect_leader(state: RaftState) -> None:
    """Schedule an early election because the leader has probably gone.

    This happens when the leader's connection breaks or the leader is removed. The node also stops
    treating the leader as active, so it may grant votes again. All followers see the event at the
    same time, so their elections are staggered by node ID to avoid a split vote.
    """
    state.follower_state.last_contact_ms = None
    spacing_ms = state.config.reset_campaign_ms
    if spacing_ms is not None:
        rank = sum(1 for voter in state.members.voters - {state.leader_id} if voter < state.me)
        delay_ms = 1 + rank * spacing_ms + state.randrange(spacing_ms // 4 + 1)
        state.election_deadline = min(state.election_deadline, state.now_ms + delay_ms)


def step_down(state: RaftState, event: RoleEvent, reason: str) -> None:
    """Step down within the current term, after losing the quorum or being removed."""
    _end_leadership(state, reason)
    transition(state, event)
    state.follower_state = FollowerState(state.commit_index)
    set_leader(state, None)
    state.reset_election_timer()


def _end_leadership(state: RaftState, reason: str) -> None:
    """Discard the leader state, if any, and reject its pending reads."""
    leader_state = state.leader_state
    if leader_state is None:
        return
    state.reads_rejected.extend(leader_state.reads_waiting)
    for read_round in leader_state.rounds:
        state.reads_rejected.extend(read_round.read_ids)
    state.leader_state = None
    state.notifications.append(
        SteppedDown(state.term, reason, is_transfer=leader_state.transfer_target is not None)
    )
