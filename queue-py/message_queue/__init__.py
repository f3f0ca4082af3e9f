"""A replicated, durable, at-least-once message queue placed by consistent hashing.

The asyncio client and its exceptions are available here. The blocking client has the same names in
`message_queue.blocking`.
"""

from message_queue.vendor import nodekit as _nodekit  # noqa: F401 - checks the version of Python

# A node does not load the client. An old Python would reject the `lazy` keyword before
# it reaches the check above.
__lazy_modules__ = ["message_queue.client"]

from message_queue.client import (
    IncompleteList,
    IncompleteRedrive,
    InvalidArgument,
    LeaseLost,
    Message,
    MessageId,
    Misconfigured,
    OutcomeUnknown,
    Peeked,
    PeekedMessage,
    Published,
    QueueClient,
    QueueError,
    QueueInfo,
    QueueSettings,
    Redriven,
    Refused,
    TopicInfo,
    Unavailable,
    Untrusted,
    WrongService,
)

__version__ = "0.9.0"
__all__ = [
    "IncompleteList",
    "IncompleteRedrive",
    "InvalidArgument",
    "LeaseLost",
    "Message",
    "MessageId",
    "Misconfigured",
    "OutcomeUnknown",
    "Peeked",
    "PeekedMessage",
    "Published",
    "QueueClient",
    "QueueError",
    "QueueInfo",
    "QueueSettings",
    "Redriven",
    "Refused",
    "TopicInfo",
    "Unavailable",
    "Untrusted",
    "WrongService",
]
