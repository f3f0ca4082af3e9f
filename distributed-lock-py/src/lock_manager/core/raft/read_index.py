"""Linearizable reads without a log entry (ReadIndex; §8 and thesis §6.4).

After a read arrives, the leader records its commit index and has a majority confirm that it is
still the leader. Every write that was acknowledged before the read is then at or below the recorded
index, so the read can be served once that index is applied. One round confirms all reads that were
waiting when it started.
"""

from __future__ import annotations

from lock_manager.core.raft import quorum
from lock_manager.core.raft.effects import ReadReady
from lock_manager.core.raft.state import Leading, ReadRound, State
from lock_manager.core.raft.tracker import Progress


def ask(state: State, read_id: int) -> None:
    """Queue a read for the next round, or reject it if this node is not the leader."""
    if state.leading is None:
        state.reads_refused.append(read_id)
    else:
        state.leading.reads_waiting.append(read_id)


def start_round(state: State, leading: Leading) -> None:
    """Start a round for all waiting reads, if possible.

    A new leader does not know the commit index until an entry of its own term is committed, so
    reads keep waiting until then (§8).
    """
    if (
        not leading.reads_waiting
        or not state.committed_in_term
        or len(leading.rounds) >= state.config.max_read_rounds
    ):
        return
    leading.read_round += 1
    leading.rounds.append(ReadRound(leading.read_round, state.commit_index, leading.reads_waiting))
    leading.reads_waiting = []
    _confirm(state, leading)


def on_round(state: State, leading: Leading, progress: Progress, read_round: int) -> None:
    """Record that a peer echoed `read_round` in the current term."""
    if read_round > progress.acked_round:
        progress.acked_round = read_round
        _confirm(state, leading)


def _confirm(state: State, leading: Leading) -> None:
    if not leading.rounds:
        return
    confirmed = quorum.agreed(
        leading.read_round if voter == state.me else leading.peers[voter].acked_round
        for voter in state.members.voters
    )
    while leading.rounds and leading.rounds[0].number <= confirmed:
        read_round = leading.rounds.popleft()
        state.reads_ready.extend(
            ReadReady(read_id, read_round.index) for read_id in read_round.read_ids
        )
