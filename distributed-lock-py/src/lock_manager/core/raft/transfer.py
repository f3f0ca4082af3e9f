"""Leadership transfer (§3.10 of Ongaro's Raft thesis)."""

from lock_manager.core.raft.effects import Rejected, RejectReason, TransferAborted
from lock_manager.core.raft.messages import TimeoutNow
from lock_manager.core.raft.state import LeaderState, RaftState
from lock_manager.core.raft.tracker import Progress

CATCH_UP_WRITES = 3  # The target's write in progress, the one after it, and a margin.
MAX_CATCH_UP_MS = 10_000


def start(state: RaftState, target: int) -> Rejected | None:
    """Stop accepting proposals, and have the target start an election once it has caught up."""
    leader_state = state.leader_state
    if leader_state is None:
        return Rejected(RejectReason.NOT_LEADER)
    progress = leader_state.peers.get(target)
    if progress is None or target not in state.members.voters:
        return Rejected(RejectReason.UNKNOWN_MEMBER)
    leader_state.transfer_target = target
    # Clients wait during a transfer. The faster of the two disks therefore sets the limit, so that
    # a target with a hung disk cannot stall a healthy leader.
    write_ms = min(state.disk.recent_ms, progress.disk_ms)
    catch_up_ms = min(CATCH_UP_WRITES * write_ms, MAX_CATCH_UP_MS)
    leader_state.transfer_deadline = state.now_ms + state.config.election_timeout_ms + catch_up_ms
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
