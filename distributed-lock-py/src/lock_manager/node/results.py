"""The ways in which the node reports the outcome of a request to its caller."""

from typing import Protocol

from lock_manager.core.locks.replies import Reply
from lock_manager.vendor.nodekit.http.errors import ApiError


class Listener(Protocol):
    """The receiver of a command's result, such as an `asyncio.Future`.

    It receives one result or exception, and never during the call that submits the command.
    """

    def done(self) -> bool:
        """Return whether the listener is no longer interested in the result."""

    def set_result(self, reply: Reply, /) -> None:
        """Receive the reply to the command."""

    def set_exception(self, error: Exception, /) -> None:
        """Receive the error with which the command failed."""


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


def restore_in_progress_error() -> ApiError:
    """Build the 503 error for a request that arrived while a backup is only partly loaded."""
    return ApiError(503, "Restore in progress", headers={"Retry-After": "1"}, definite=True)


def awaiting_restore_error(raise_tokens_command: str) -> ApiError:
    """Build the 503 error for a request to an empty cluster that runs with `--await_restore`."""
    return ApiError(
        503,
        "Waiting for restore",
        headers={"Retry-After": "1"},
        definite=True,
        detail=f"Restore a backup, or run {raise_tokens_command} if there is none.",
    )
