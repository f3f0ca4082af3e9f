"""Where a request goes that another node must answer."""

from __future__ import annotations

from lock_manager.vendor.nodekit.http.errors import ApiError

__all__ = ["ApiError", "NotLeader", "redirection"]


class NotLeader(Exception):
    """Another node must answer this: 307 to `leader` (its URL), or 503 while there is none;
    `reason` is why, if that is known."""

    def __init__(self, leader_id: str | None, leader: str | None, reason: str = "") -> None:
        super().__init__(leader_id)
        self.leader_id = leader_id
        self.leader = leader
        self.reason = reason


def redirection(target: str, e: NotLeader) -> ApiError:
    """What a request for `target` (path and query) is told."""
    if e.leader is None:
        reason = {"reason": e.reason} if e.reason else {}
        return ApiError(503, "No leader", headers={"Retry-After": "1"}, **reason)
    return ApiError(
        307,
        "Not the leader",
        headers={"Location": e.leader + target},
        leader_id=e.leader_id,
        leader=e.leader,
    )
