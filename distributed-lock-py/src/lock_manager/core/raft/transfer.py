"""Leadership transfer (§3.10 of Ongaro's Raft thesis)."""

from __future__ import annotations

from lock_manager.core.raft.effects import Rejected, RejectReason, TransferAborted
from lock_manager.core.raft.messages import TimeoutNow
from lock_manager.core.raft.state import LeaderState, RaftState
from lock_manager.core.raft.tracker import Progress


def start(state: RaftState, target: int) -> Rejected | None:
    """Stop accepting proposals, and have the target start an election once it has caught up."""
    leader_state = state.leader_state
    if leader_state is None:
        return Rejected(RejectReason.NOT_LEADER)
    progress = leader_state.peers.get(target)
    if progress is None or target not in state.members.voters:
        return Rejected(RejectReason.UNKNOWN_MEMBER)
    leader_state.transfer_target = target
    leader_state.transfer_deadline = state.now_ms + state.config.election_timeout_ms
    hand_over_if_ready(state, target, progress)
    return None


def hand_over_if_ready(state: RaftState, target: int, progress: Progress) -> None:
    """Send `TimeoutNow` to the target if it has the whole log."""
    if progress.match_index == state.log.last_index:
        state.send(TimeoutNow(sender=state.me, to=target, term=state.term))


def abort(state: RaftState, leader_state: LeaderState) -> None:
    """Abandon the transfer and resume accepting proposals."""
    if leader_state.transfer_target is not None:
        state.notifications.append(TransferAborted(leader_state.transfer_target))
        leader_state.transfer_target = None
