"""The server's state for one subscription on `/stream`."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from message_queue.api import frames
from message_queue.api.frames import SubscribeItem
from message_queue.core.operations import MAX_WAIT_MS, Consume, Response, Ticket
from message_queue.vendor.nodekit.http.errors import ApiError


class Subscriber:
    """The server's state for one subscription, with the task that feeds it."""

    def __init__(
        self,
        item: SubscribeItem,
        name: str,
        feed: Callable[[Subscriber], Coroutine[Any, Any, None]],
        on_done: Callable[[asyncio.Task[None]], None],
    ) -> None:
        self.cid = item.cid
        self.credit = item.credit
        self.is_waiting = False
        """Whether the task is waiting for credit."""
        self._item = item
        """The client's request, with the options and the initial credit."""
        self._name = name
        self._deliveries = 0
        self._credit_added = asyncio.Event()
        self.task = asyncio.create_task(feed(self), name=f"feed of {item.queue}")
        self.task.add_done_callback(on_done)

    def client_has_backlog(self) -> bool:
        """Return whether the client holds messages for at least half of its initial credit.

        A client returns credit as it finishes messages, so such a client is not waiting for the
        next one. This mirrors how a TCP receiver avoids announcing small windows (RFC 1122,
        4.2.3.3).
        """
        return 2 * self.credit <= self._item.credit

    def add_credit(self, credit: int) -> None:
        """Add credit. Raise `ApiError` (429) if the total would exceed the limit."""
        if self.credit + credit > frames.MAX_CREDIT:
            raise ApiError(429, "Too much credit", limit=frames.MAX_CREDIT)
        self.credit += credit

    def wake(self) -> None:
        """Wake the task, because credit is available."""
        self.is_waiting = False
        self._credit_added.set()

    async def wait_for_credit(self) -> None:
        """Wait until the subscription has credit."""
        while not self.credit:
            self.is_waiting = True
            self._credit_added.clear()
            await self._credit_added.wait()

    def next_consume(self) -> Consume:
        """Return the long poll that requests as many messages as there is credit for."""
        item = self._item
        ticket = Ticket(item.consumer or 0, self._deliveries + 1, 0, self._name)
        return Consume(
            item.queue, self.credit, True, MAX_WAIT_MS, item.visibility_ms, item.prefetch, ticket
        )

    def deliver(self, response: Response) -> bytes:
        """Account for the successful response to `next_consume`, and return its item."""
        self.credit -= response.messages
        self._deliveries += 1
        return frames.encode_delivery(self.cid, response)
