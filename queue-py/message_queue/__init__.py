"""A replicated, durable, at-least-once message queue placed by consistent hashing.

The asyncio client and its exceptions are available here. The blocking client has the same names in
`message_queue.blocking`.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from message_queue import _compat  # noqa: F401 - registers the earlier module names

__version__ = "0.8.0"
__all__ = [
    "LeaseLost",
    "Message",
    "MessageId",
    "OutcomeUnknown",
    "Published",
    "QueueClient",
    "QueueError",
    "Refused",
    "Unavailable",
    "Untrusted",
    "WrongService",
]

if TYPE_CHECKING:
    from message_queue.client import (
        LeaseLost,
        Message,
        MessageId,
        OutcomeUnknown,
        Published,
        QueueClient,
        QueueError,
        Refused,
        Unavailable,
        Untrusted,
        WrongService,
    )
else:

    def __getattr__(name: str) -> Any:
        """Import the client on first use, so that a node does not load it."""
        if name in __all__:
            return getattr(import_module("message_queue.client"), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
