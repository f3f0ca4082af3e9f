"""The asyncio client for the message queue.

    async with QueueClient(["http://127.0.0.1:8000", "http://127.0.0.1:8001"]) as q:
        await q.produce("jobs", {"resize": "cat.png"})
        async for message in q.consume("jobs", prefetch=10):
            try:
                async with message:  # Acks on success. Nacks if the block raises.
                    resize(message.body)
            except Exception:
                logging.exception("attempt %d failed", message.attempt)

The client keeps a WebSocket open to the owner of each queue that it uses. If a node stops, fails or
goes silent, the client moves to another one and resends the requests that have no response yet.
Each produce carries an idempotency key, so a message that is sent twice is stored once.

A background thread extends the leases of all prefetched and in-progress messages, even while the
application blocks the event loop. A lease can still be lost, for example if the process is
suspended or the cluster is unreachable for too long. Another consumer may then receive the message.
In that case, `message.lost` becomes true and `async with message` raises `LeaseLost`.
"""

# `--help` imports `options`, and must not load the whole client with it.
lazy from message_queue.client.administration import IncompleteList, IncompleteRedrive
lazy from message_queue.client.errors import (
    InvalidArgument,
    LeaseLost,
    Misconfigured,
    OutcomeUnknown,
    QueueError,
    Refused,
    Unavailable,
    Untrusted,
    WrongService,
)
lazy from message_queue.client.message import Message
lazy from message_queue.client.queue_client import MessageId, Published, QueueClient
lazy from message_queue.client.results import (
    Peeked,
    PeekedMessage,
    QueueInfo,
    QueueSettings,
    Redriven,
    TopicInfo,
)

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
