"""The Python client.

    async with QueueClient(["http://127.0.0.1:8000", "http://127.0.0.1:8001"]) as q:
        await q.produce("jobs", {"resize": "cat.png"})
        async for message in q.consume("jobs", prefetch=10):
            async with message:  # acks at the end; gives it back if the body fails
                resize(message.body)

It keeps one connection (`GET /stream`) to one node, goes on at another when that one stops or
dies, and sends again what was not answered. A produce carries a `dedupe_id`, so that what is sent
twice is stored once. While a message is worked on, or waits here to be, its lease is extended by a
thread, also while the work blocks this loop (`client/leases.py`). If it is lost all the same (this
process slept, the cluster was away for too long), somebody else may have the message:
`message.lost` becomes true and the `async with` ends with `LeaseLost`.
"""

from message_queue.client.delivery import (
    LeaseLost,
    Message,
    OutcomeUnknown,
    QueueError,
    Refused,
    Unavailable,
)
from message_queue.client.queue_client import MessageId, QueueClient

__all__ = [
    "LeaseLost",
    "Message",
    "MessageId",
    "OutcomeUnknown",
    "QueueClient",
    "QueueError",
    "Refused",
    "Unavailable",
]
