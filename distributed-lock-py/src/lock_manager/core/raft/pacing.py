"""Pacing of the followers that a commit does not need.

A commit needs only the leader and the fastest followers, which form a majority. The other voters
are *spare*. A spare follower receives entries at most once per `spare_interval_ms`, so it writes
several entries with one fsync and sends one acknowledgment for them. With three nodes and a single
client, this saves almost a third of the fsyncs and messages.

Pacing only delays messages, so it cannot affect safety. If the commit index stalls for
`commit_stall_ms`, all followers receive the entries. A spare follower that then acknowledges first
takes the place of the slow one. On a slow network or disk every commit stalls, so no follower is
paced for longer than that time.
"""

from collections.abc import Collection

from lock_manager.core.raft.state import LeaderState, RaftState
from lock_manager.core.raft.tracker import PeerState


def select_delayed_peers(state: RaftState, leader_state: LeaderState) -> Collection[int]:
    """Return the peers that get no entries in this flush, and set the deadline for sending them."""
    leader_state.pacing_deadline = None
    voters, log = state.members.voters, state.log
    stall_deadline = leader_state.commit_wait_start_ms + state.config.commit_stall_ms
    is_waiting = state.commit_index < log.last_index
    if (
        (is_waiting and state.now_ms >= stall_deadline)
        or leader_state.transfer_target is not None
        or state.me not in voters
        # The leader's disk is slower than the followers, so commits need one more follower.
        or log.durable_index < state.commit_index
    ):
        return ()
    ranking = [
        (-progress.match_index, progress.match_order, peer)
        for peer, progress in leader_state.peers.items()
        if progress.state is PeerState.REPLICATE and peer in voters
    ]
    ranking.sort()
    deadlines = {}
    for _, _, peer in ranking[len(voters) // 2 :]:
        progress = leader_state.peers[peer]
        deadline = progress.last_entries_ms + state.config.spare_interval_ms
        if state.now_ms < deadline and log.base_index < progress.next_index <= log.last_index:
            deadlines[peer] = deadline
    if deadlines:
        deadline = min(deadlines.values())
        leader_state.pacing_deadline = min(deadline, stall_deadline) if is_waiting else deadline
    return deadlines
