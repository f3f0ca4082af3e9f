"""A replicated, durable, at-least-once message queue placed by consistent hashing.

The asyncio client and its exceptions are available here. The blocking client has the same names in
`message_queue.blocking`.
"""

from functools import partial
from typing import TYPE_CHECKING

from message_queue.vendor.nodekit.exports import import_from_client, list_names

__version__ = "0.8.0"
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

if TYPE_CHECKING:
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
else:
    __getattr__ = partial(import_from_client, __name__)
    __dir__ = partial(list_names, __name__)
