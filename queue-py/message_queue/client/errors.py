"""The exceptions that the queue's clients raise."""

from collections.abc import Mapping
from typing import Any

from message_queue.vendor.nodekit.client import errors as node_errors


class QueueError(node_errors.PicklableError):
    """Base class of all errors that the queue client raises."""


class Refused(QueueError):
    """Raised when the cluster rejects a request.

    Attributes:
        status: The HTTP status code.
        body: The decoded response body, which includes an `error` string.
    """

    def __init__(self, status: int, body: Mapping[str, Any]) -> None:
        parts = (body.get(name) for name in ("error", "field", "detail"))
        super().__init__(f"{status}: {', '.join(str(part) for part in parts if part) or 'refused'}")
        self.status = status
        self.body = body


class Unavailable(QueueError):
    """Raised when no node could be reached before the timeout. The request had no effect."""


class Untrusted(Unavailable):
    """Raised when a node's certificate cannot be verified. The token was not sent."""


class WrongService(Unavailable):
    """Raised when the server at the client's URLs is not a node of the message queue.

    If that server may have passed a change to a topic or a subscription on, the message states that
    the request may still run.
    """


class OutcomeUnknown(QueueError):
    """Raised when no definite response arrived in time.

    The request may have taken effect. It may also still run, even after later requests, because it
    can wait in a proxy or at a paused node. Repeating the call does not prevent that.

    It is safe to retry an ack, or a produce with the same `idempotency_key`.
    """

    def __str__(self) -> str:
        return f"{super().__str__()}. {node_errors.MAY_STILL_RUN}"


class LeaseLost(QueueError):
    """Raised when a message's lease has expired, so that it was or will be delivered again.

    Attributes:
        message_id: The ID of the message.
    """

    def __init__(self, message_id: str) -> None:
        super().__init__(f"the lease on message {message_id} was lost")
        self.message_id = message_id


def from_node_error(error: node_errors.NodeError) -> QueueError:
    """Convert an error of the shared client stack into the queue's own exception."""
    if isinstance(error, node_errors.UntrustedError):
        return Untrusted(str(error))
    if isinstance(error, node_errors.WrongServiceError):
        return WrongService(str(error))
    return Unavailable(str(error)) if error.definite else OutcomeUnknown(str(error))
