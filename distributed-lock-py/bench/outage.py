"""Measurement of the time without service after the leader is killed or hangs."""

from __future__ import annotations

from itertools import pairwise

from contender import Contender
from ours import Ours

BEFORE_S = 0.7
AFTER_S = 2.0


def gap_s(at: float, done: list[float]) -> float:
    """Return the longest gap between completed operations, from just before the fault onward."""
    around = [moment for moment in done if moment > at - 0.1]
    if len(around) < 2 or around[-1] < at:
        return float("inf")
    return max(later - earlier for earlier, later in pairwise(around))


def after_kill(contender: Contender, after_s: float = AFTER_S) -> float:
    """Kill the leader under load, restart it afterwards, and return the outage in seconds."""
    alive = {i for i, node in enumerate(contender.nodes) if node is not None}
    found = gap_s(*contender.successes_around_kill(BEFORE_S, after_s))
    for gone in alive - {i for i, node in enumerate(contender.nodes) if node is not None}:
        contender.restart(gone)
    return found


def after_hang(ours: Ours) -> float:
    """Suspend the leader under load, resume it afterwards, and return the outage in seconds."""
    leader = ours.lead()
    server = ours.server(leader)
    try:
        return gap_s(*ours.successes_around(server.pause, BEFORE_S, AFTER_S, [leader]))
    finally:
        server.resume()
