"""The queue's requirements for `status --safe_to_stop`."""

from collections.abc import Iterator, Mapping
from typing import Any

from message_queue.vendor.nodekit.lifecycle.safe_to_stop import Quorum


def find_quorums(ring: Mapping[str, Any], statuses: Mapping[str, Any]) -> Iterator[Quorum | str]:
    """Yield one quorum for each set of replicas, given `/ring` and each node's `/status`."""
    if ring["change"] is not None:
        yield f"a {ring['change']['kind']} of {ring['change']['addr']} is in progress"
    lagging = {position for status in statuses.values() for position in status["lagging"]}
    current = {
        status["position"]: name
        for name, status in statuses.items()
        if status["ready"] and status["disk"] == "ok" and status["position"] not in lagging
    }
    positions = {node["addr"]: node["position"] for node in ring["nodes"]}
    subjects = {frozenset(positions): "the cluster"}
    for row in ring["partitions"]:
        subjects.setdefault(frozenset(row["replicas"]), f"partition {row['partition']}")
    for replicas, subject in subjects.items():
        holders = [current[positions[addr]] for addr in replicas if positions.get(addr) in current]
        yield Quorum(subject, holders, len(replicas) // 2 + 1)
