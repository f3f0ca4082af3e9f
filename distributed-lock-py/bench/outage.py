"""Measurement of the time without service after the leader is killed or hangs."""

from __future__ import annotations

from itertools import pairwise

from contender import Contender
from lock_cluster import LockManager

LOAD_BEFORE_FAULT_S = 0.7
LOAD_AFTER_FAULT_S = 2.0


def longest_gap_s(fault_at: float, completed_at: list[float]) -> float:
    """Return the longest gap between completed operations, from just before the fault onward."""
    relevant = [timestamp for timestamp in completed_at if timestamp > fault_at - 0.1]
    if len(relevant) < 2 or relevant[-1] < fault_at:
        return float("inf")
    return max(later - earlier for earlier, later in pairwise(relevant))


def measure_kill_outage(contender: Contender, after_s: float = LOAD_AFTER_FAULT_S) -> float:
    """Kill the leader under load, restart it afterwards, and return the outage in seconds."""
    alive = {i for i, node in enumerate(contender.nodes) if node is not None}
    gap = longest_gap_s(*contender.run_with_leader_kill(LOAD_BEFORE_FAULT_S, after_s))
    for killed in alive - {i for i, node in enumerate(contender.nodes) if node is not None}:
        contender.restart(killed)
    return gap


def measure_hang_outage(cluster: LockManager) -> float:
    """Suspend the leader under load, resume it afterwards, and return the outage in seconds."""
    leader = cluster.wait_for_leader()
    server = cluster.server(leader)
    try:
        return longest_gap_s(
            *cluster.run_with_fault(server.pause, LOAD_BEFORE_FAULT_S, LOAD_AFTER_FAULT_S, leader)
        )
    finally:
        server.resume()
