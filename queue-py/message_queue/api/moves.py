"""Storing of moved messages in a queue that may have room for only some of them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from message_queue.core.operations import NewMessage, Operation, Produce, Response


async def produce_leading(
    execute: Callable[[Operation], Awaitable[Response]],
    queue: str,
    messages: Sequence[NewMessage],
    must_exist: bool,
) -> tuple[int, Response]:
    """Produce `messages`, or only the leading ones if the queue is too full for all of them.

    A produce is atomic, so a batch that exceeds the queue's `max_length` would never fit. The batch
    is therefore halved after each 429 response.

    Returns:
        The number of messages in the last attempt, and its response. The queue has not stored any
        of the other messages.
    """
    count = len(messages)
    while True:
        response = await execute(Produce(queue, tuple(messages[:count]), True, must_exist))
        if response.status != 429 or count == 1:
            return count, response
        count //= 2
