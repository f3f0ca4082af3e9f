"""The lock manager's rule for `status --safe_to_stop`."""

from collections.abc import Iterator, Mapping
from typing import Any

lazy from lock_manager.vendor.nodekit.lifecycle.safe_to_stop import Quorum


def find_quorums(statuses: Mapping[str, Any]) -> Iterator[Quorum | str]:
    """Yield the majority that the log needs, among the voters that follow the leader."""
    leaders = [status for status in statuses.values() if status["state"] == "LEADER"]
    if not leaders:
        yield "the cluster has no leader"
        return
    leader = max(leaders, key=lambda status: status["term"])
    followers = {
        peer["id"]
        for peer in leader["peers"]
        if peer["voter"]
        and peer.get("replication") == "replicate"
        and statuses.get(peer["id"], {}).get("leader_id") == leader["id"]
        and (_is_slow(leader) or not _is_slow(statuses[peer["id"]]))
    }
    # Without the leader, the followers need their links to each other.
    holders = [leader["id"]] + [
        name
        for name in followers
        if followers <= {peer["id"] for peer in statuses[name]["peers"] if peer["connected"]}
    ]
    # A learner votes as soon as it has caught up, which can raise the majority.
    yield Quorum("the log", holders, len(leader["peers"]) // 2 + 1)


def _is_slow(status: Mapping[str, Any]) -> bool:
    return any("hung or slow" in warning for warning in status["disk_warnings"])
