"""Transitions between roles (figure 4, extended with PreVote and CheckQuorum)."""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum

from lock_manager.core.raft.effects import (
    ConfigurationChanged,
    LeaderChanged,
    Role,
    SteppedDown,
)
from lock_manager.core.raft.state import Following, State


class Event(StrEnum):
    """An event that can change a node's role."""

    ASK = "asks whether it would win"  # The election timer fired and PreVote is enabled.
    # The pre-vote succeeded, PreVote is disabled, or TimeoutNow arrived.
    STAND = "stands for election"
    WIN = "has a majority of votes"
    SEE_LEADER = "hears this term's leader"
    SEE_TERM = "hears a higher term"
    LOSE_QUORUM = "hears no majority"
    LEAVE = "its own removal is committed"


TRANSITIONS: Mapping[Role, Mapping[Event, Role]] = {
    Role.FOLLOWER: {
        Event.ASK: Role.PRE_CANDIDATE,
        Event.STAND: Role.CANDIDATE,
        Event.SEE_LEADER: Role.FOLLOWER,
        Event.SEE_TERM: Role.FOLLOWER,
    },
    Role.PRE_CANDIDATE: {
        Event.ASK: Role.PRE_CANDIDATE,
        Event.STAND: Role.CANDIDATE,
        Event.SEE_LEADER: Role.FOLLOWER,
        Event.SEE_TERM: Role.FOLLOWER,
    },
    Role.CANDIDATE: {
        Event.ASK: Role.PRE_CANDIDATE,
        Event.STAND: Role.CANDIDATE,
        Event.WIN: Role.LEADER,
        Event.SEE_LEADER: Role.FOLLOWER,
        Event.SEE_TERM: Role.FOLLOWER,
    },
    # Election safety guarantees that a leader never sees another leader in its own term.
    Role.LEADER: {
        Event.SEE_TERM: Role.FOLLOWER,
        Event.LOSE_QUORUM: Role.FOLLOWER,
        Event.LEAVE: Role.FOLLOWER,
    },
}


def move(state: State, event: Event) -> None:
    """Change the role. An illegal transition raises `KeyError`, which no peer can cause."""
    state.role = TRANSITIONS[state.role][event]


def set_leader(state: State, leader_id: int | None) -> None:
    """Record the current leader, and emit a notification if it changed."""
    if state.leader_id != leader_id:
        state.leader_id = leader_id
        state.notes.append(LeaderChanged(state.term, leader_id))


def adopt_term(state: State, term: int, sender: int) -> None:
    """Become a follower in a higher term (§5.1).

    This is the only place that clears the vote, which is safe because the term increases.
    """
    _lay_down(state, f"node {sender} is in term {term}")
    move(state, Event.SEE_TERM)
    state.set_hard_state(term, None)
    state.following = Following(state.commit_index)
    set_leader(state, None)
    state.reset_election_timer()


def follow(state: State, leader_id: int) -> None:
    """Handle a message from the current term's leader: follow it and reset the election timer."""
    if state.leader_id != leader_id or state.role is not Role.FOLLOWER:
        if state.members.forced:
            state.members.yield_to_log()
            members = state.members
            state.notes.append(ConfigurationChanged(members.index, members.configuration))
        move(state, Event.SEE_LEADER)
        state.following = Following(state.commit_index)
        set_leader(state, leader_id)
    state.following.heard_ms = state.now_ms
    state.reset_election_timer()


def lose_sight_of_leader(state: State) -> None:
    """Schedule an early election because the leader has probably gone.

    This happens when the leader's connection breaks or the leader is removed. The node also stops
    denying votes on the leader's behalf. All followers see the event at the same time, so their
    elections are staggered by node ID to avoid a split vote.
    """
    state.following.heard_ms = None
    spacing = state.config.reset_campaign_ms
    if spacing is not None:
        turn = sum(1 for voter in state.members.voters - {state.leader_id} if voter < state.me)
        delay = 1 + turn * spacing + state.chance(spacing // 4 + 1)
        state.election_deadline = min(state.election_deadline, state.now_ms + delay)


def abdicate(state: State, event: Event, reason: str) -> None:
    """Step down within the current term, after losing the quorum or being removed."""
    _lay_down(state, reason)
    move(state, event)
    state.following = Following(state.commit_index)
    set_leader(state, None)
    state.reset_election_timer()


def _lay_down(state: State, reason: str) -> None:
    """Discard the leader state, if any, and reject its pending reads."""
    leading = state.leading
    if leading is None:
        return
    state.reads_refused.extend(leading.reads_waiting)
    for read_round in leading.rounds:
        state.reads_refused.extend(read_round.read_ids)
    state.leading = None
    state.notes.append(SteppedDown(state.term, reason))
