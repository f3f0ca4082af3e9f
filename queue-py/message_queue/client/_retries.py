"""The delay before a failed message is retried."""

from collections.abc import Awaitable, Callable
from typing import Any, Final

from message_queue.client.items import Reply

MAX_RETRY_DELAY_S: Final = 3_600
MAX_DOUBLINGS: Final = 64  # Keeps the factor within the range of a float.


def backoff_ms(first_delay_s: float, attempt: int) -> int:
    """Return the delay after a failed attempt. It doubles with each attempt, up to one hour."""
    factor = 2.0 ** min(attempt - 1, MAX_DOUBLINGS)
    return round(min(first_delay_s * factor, MAX_RETRY_DELAY_S) * 1000)


async def send_fitting_delay(
    send: Callable[[dict[str, Any]], Awaitable[Reply]], item: dict[str, Any]
) -> Reply:
    """Send an item. If it is a nack whose delay would outlast the message, shorten the delay.

    The message then waits for half of its remaining lifetime, which leaves the other half for a
    consumer to receive it. Without any delay, a failing job would be retried in a tight loop.
    """
    while "max_delay_ms" in (reply := await send(item)).body:
        item = item | {"delay_ms": reply.body["max_delay_ms"] // 2}
    return reply
