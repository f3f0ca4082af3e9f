"""The Raft-related parts of `GET /status`."""

from __future__ import annotations

from collections.abc import Mapping

from lock_manager.core.raft import Role
from lock_manager.core.raft.core import RaftCore
from lock_manager.node.member_addresses import MemberDirectory


def raft_status(core: RaftCore) -> dict[str, object]:
    """Return the node's role, term and log indexes."""
    return {
        "state": "CANDIDATE" if core.role is Role.PRE_CANDIDATE else core.role.name,
        "term": core.term,
        "commit_index": core.commit_index,
        "last_index": core.last_index,
        "snapshot_index": core.snapshot_index,
    }


def peer_status(
    core: RaftCore, directory: MemberDirectory, connected: frozenset[int]
) -> list[dict[str, object]]:
    """Return one row per member. On the leader, rows include the replication progress.

    `connected` holds the Raft IDs (positions in `--peers`) of the reachable members.
    """
    progress = {peer.node_id: peer for peer in core.progress()}
    rows: list[dict[str, object]] = []
    for member in core.configuration.members:
        row: dict[str, object] = {
            "id": directory.name(member.node_id),
            "position": member.node_id,
            "voter": member.voter,
            "raft_addr": directory.raft_addr(member),
            "http_addr": directory.http_addr(member),
            "connected": member.node_id in connected,
        }
        if (peer := progress.get(member.node_id)) is not None:
            row |= {
                "match_index": peer.match_index,
                "next_index": peer.next_index,
                "replication": peer.state.value,
                "silent_ms": peer.silent_ms,
            }
        rows.append(row)
    return rows


def no_leader_reason(core: RaftCore, directory: MemberDirectory, missing: Mapping[int, str]) -> str:
    """Return the likely reason why there is no leader, or an empty string.

    `missing` maps the position of each unreachable peer to its address and connection error.
    """
    unreachable = ", ".join(
        f"{directory.name(position) or f'node {position}'} at {address}"
        for position, address in missing.items()
    )
    if core.is_bootstrapping:
        reason = "a new cluster needs all of its nodes to bootstrap"
        return f"{reason}; missing: {unreachable}" if unreachable else reason
    return f"cannot reach {unreachable}" if unreachable else ""
