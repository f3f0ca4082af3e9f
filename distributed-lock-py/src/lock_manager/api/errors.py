"""Redirection of requests that only the leader can handle."""

from lock_manager.vendor.nodekit.http.errors import ApiError

__all__ = ["ApiError", "NotLeaderError", "redirect_to_leader"]


class NotLeaderError(Exception):
    """The request must be sent to the leader.

    Attributes:
        leader_id: The name of the leader, if it is known.
        leader: The URL of the leader, if it is known.
        reason: Why there is no leader, or an empty string.
    """

    def __init__(self, leader_id: str | None, leader: str | None, reason: str = "") -> None:
        super().__init__(leader_id)
        self.leader_id = leader_id
        self.leader = leader
        self.reason = reason


def redirect_to_leader(target: str, error: NotLeaderError) -> ApiError:
    """Build a 307 redirect to the leader, or a 503 if there is no leader.

    `target` is the path and query string of the original request.
    """
    if error.leader is None:
        reason = {"reason": error.reason} if error.reason else {}
        return ApiError(503, "No leader", headers={"Retry-After": "1"}, **reason)
    return ApiError(
        307,
        "Not the leader",
        headers={"Location": error.leader + target},
        leader_id=error.leader_id,
        leader=error.leader,
    )
