"""Data that a run stores before a disk fault, and that must be intact afterward.

Each function stores the data through a service's asyncio client. It returns a function that reads
the data again and raises `AssertionError` if any is missing or wrong.
"""

from collections.abc import Awaitable, Callable
from contextlib import aclosing
from typing import Any, Final

type Check = Callable[[], Awaitable[None]]

VALUES: Final = {f"kept{number}": f"value {number} " * 20 for number in range(30)}


async def keep_locks(client: Any) -> Check:
    """Acquire locks without a lease."""
    tokens = {}
    for name in VALUES:
        lock = client.lock(name, ttl_ms=None)
        await lock.acquire()
        tokens[name] = lock.held.fencing_token

    async def check() -> None:
        for name, token in tokens.items():
            holders = await client.holders(name)
            assert [holder.fencing_token for holder in holders] == [token], f"{name}: {holders}"

    return check


async def keep_messages(client: Any) -> Check:
    """Produce one message to each of several queues."""
    for queue, body in VALUES.items():
        await client.produce(queue, body)

    async def check() -> None:
        for queue, body in VALUES.items():
            async with aclosing(client.consume(queue)) as messages:
                message = await anext(messages)
                assert message.body == body, f"{queue}: {message.body!r}"

    return check


async def keep_values(client: Any) -> Check:
    """Set keys in the cache or in the secure store."""
    for key, value in VALUES.items():
        await client.set(key, value)

    async def check() -> None:
        for key, value in VALUES.items():
            stored = await client.get(key)
            assert getattr(stored, "value", stored) == value, f"{key}: {stored!r}"

    return check
