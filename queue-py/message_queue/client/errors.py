"""The exceptions that the queue's clients raise."""

from message_queue.vendor.nodekit.client.errors import MisconfiguredError, NodeError, to_unavailable
from message_queue.vendor.nodekit.exceptions import (
    MAY_STILL_RUN,
    ClientError,
    InvalidArgument,
    Misconfigured,
    Refused,
    Unavailable,
    Untrusted,
    WrongService,
    adopt_family,
    invalid_argument,
    refusal,
)

__all__ = [
    "InvalidArgument",
    "LeaseLost",
    "Misconfigured",
    "OutcomeUnknown",
    "QueueError",
    "Refused",
    "Unavailable",
    "Untrusted",
    "WrongService",
    "from_node_error",
    "invalid_argument",
    "refusal",
]

QueueError = ClientError
"""Base class of all errors that the queue client raises."""
adopt_family(__name__, "QueueError")


class OutcomeUnknown(QueueError):
    """Raised when no definite response arrived in time.

    The request may have taken effect. It may also still run, even after later requests, because it
    can wait in a proxy or at a paused node. Repeating the call does not prevent that.

    It is safe to retry an ack, or a produce with the same `idempotency_key`.

    This is not an `Unavailable`, so a handler for that exception can produce the message again
    without storing it twice.

    Attributes:
        definite: Always false.
    """

    definite = False

    def __str__(self) -> str:
        return f"{super().__str__()}. {MAY_STILL_RUN}"


class LeaseLost(QueueError):
    """Raised when a message's lease has expired, so that it was or will be delivered again.

    Attributes:
        message_id: The ID of the message.
    """

    def __init__(self, message_id: str) -> None:
        super().__init__(f"the lease on message {message_id} was lost")
        self.message_id = message_id


def from_node_error(error: NodeError) -> QueueError:
    """Convert an error of the shared client stack into the queue's own exception."""
    if error.definite or isinstance(error, MisconfiguredError):
        return to_unavailable(error)
    return OutcomeUnknown(str(error))
