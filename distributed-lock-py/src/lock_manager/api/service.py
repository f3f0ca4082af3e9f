"""The types through which the HTTP handlers use a node."""

from typing import TYPE_CHECKING, Protocol

from lock_manager.core.locks.replies import Reply

if TYPE_CHECKING:
    from lock_manager.node.service import NodeService

# The API is a layer below the node, so it may name the node's classes only in annotations.
type LockService = NodeService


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
