"""Linearizable reads without a log entry (ReadIndex).

See §8 of the Raft paper and §6.4 of Ongaro's thesis.

After a read arrives, the leader records its commit index and has a majority confirm that it is
still the leader. Every write that was acknowledged before the read is then at or below the recorded
index, so the read can be served once that index is applied. Each such confirmation is a numbered
round, which covers all reads that were waiting when it started.

A leader lease would save the round, but would depend on the accuracy of the clocks.
"""

from lock_manager.core.raft import quorum
from lock_manager.core.raft.effects import ReadReady
from lock_manager.core.raft.state import LeaderState, RaftState, ReadRound
from lock_manager.core.raft.tracker import Progress


def enqueue(state: RaftState, read_id: int) -> None:
    """Queue a read for the next round, or reject it if this node is not the leader."""
    if state.leader_state is None:
        state.reads_rejected.append(read_id)
    else:
        state.leader_state.reads_waiting.append(read_id)


def start_round(state: RaftState, leader_state: LeaderState) -> None:
    """Start a round for all waiting reads, if possible.

    A new leader does not know the commit index until an entry of its own term is committed, so
    reads keep waiting until then (§8).
    """
    if (
        not leader_state.reads_waiting
        or not state.committed_in_term
        or len(leader_state.rounds) >= state.config.max_read_rounds
    ):
        return
    leader_state.read_round += 1
    leader_state.rounds.append(
        ReadRound(leader_state.read_round, state.commit_index, leader_state.reads_waiting)
    )
    leader_state.reads_waiting = []
    _confirm(state, leader_state)


def on_round(
    state: RaftState, leader_state: LeaderState, progress: Progress, read_round: int
) -> None:
    """Record that a peer echoed `read_round` in the current term."""
    if read_round > progress.acked_round:
        progress.acked_round = read_round
        _confirm(state, leader_state)


def _confirm(state: RaftState, leader_state: LeaderState) -> None:
    """Mark the reads of every round that a majority has echoed as ready."""
    if not leader_state.rounds:
        return
    confirmed_round = quorum.majority_value(
        leader_state.read_round if voter == state.me else leader_state.peers[voter].acked_round
        for voter in state.members.voters
    )
    while leader_state.rounds and leader_state.rounds[0].number <= confirmed_round:
        read_round = leader_state.rounds.popleft()
        state.reads_ready.extend(
            ReadReady(read_id, read_round.index) for read_id in read_round.read_ids
        )
