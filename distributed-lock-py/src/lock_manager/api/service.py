"""The interfaces through which the HTTP handlers use a node. `node/` implements them."""

from __future__ import annotations

import asyncio
from typing import Protocol, TypeVar

from lock_manager.core.locks.commands import Command
from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.locks.replies import Reply
from lock_manager.core.locks.views import HoldersView, LockView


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


class Submission(Protocol):
    """A command that the node has accepted."""

    ticket: int
    """The number of the command's wait for a lock, or 0 if it has not had to wait."""


class AdminService(Protocol):
    """The operations that act on Raft. `node/admin.py` documents their results and errors."""

    async def transfer(self, target: str | None) -> str:
        """Transfer leadership and return the name of the new leader."""

    async def add(self, name: str, raft_addr: str, http_addr: str) -> int:
        """Add a node as a learner, and return its position."""

    async def remove(self, name: str, *, force: bool = False) -> int:
        """Remove a node, and return its former position."""

    async def recover(
        self, lost: list[str], min_fencing_token: int | None
    ) -> tuple[list[str], int]:
        """Remove lost nodes without a majority. Return the members and the lowest next token."""


S = TypeVar("S", bound=Submission)


class LockService(Protocol[S]):
    """The interface of the node that the HTTP handlers use."""

    @property
    def admin(self) -> AdminService:
        """The operations that act on Raft."""

    def submit(self, command: Command, listener: Listener) -> S:
        """Start committing and applying a command.

        `listener` later receives the reply or an error, but never during this call. For an acquire
        that has to wait, the reply arrives when the wait ends.

        Raises:
            NotLeaderError: This node is not the leader.
            ApiError: The node cannot accept the command now.
        """

    def abandon(self, pending: S) -> None:
        """Cancel a request whose client has disconnected."""

    def confirm_read(self, *, allow_empty: bool = False) -> asyncio.Future[None]:
        """Return a future that completes once the state reflects all acknowledged writes.

        The future may fail with `NotLeaderError` or `ApiError`.

        Raises:
            NotLeaderError: This node is not the leader.
            ApiError: A restore is incomplete, or is still awaited and `allow_empty` is false.
        """

    async def wait_for_holders(self, lock_name: str, version: str) -> HoldersView:
        """Return the holders of a lock as soon as their version differs from `version`.

        Raises:
            NotLeaderError: This node is not the leader, or stepped down during the wait.
        """

    async def capture_snapshot(self) -> bytes:
        """Return a snapshot of the state machine that includes all applied entries.

        Raises:
            NotLeaderError: This node can no longer complete the snapshot.
            ApiError: A backup is only partly restored.
        """

    def state_and_time(self) -> tuple[LockMachine, int]:
        """Return the state machine, which must not be modified, and the cluster time."""

    def lock_view(self, lock_name: str) -> LockView:
        """Return a view of one lock."""

    def is_large_lock(self, lock_name: str) -> bool:
        """Return whether a lock has so many clients that it must be encoded in steps."""

    def validate(self, lock_name: str, fencing_token: int) -> bool:
        """Return whether a current holder of the lock was granted this fencing token."""
