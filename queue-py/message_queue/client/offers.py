"""The messages that the blocking client's caller can start without waiting for the event loop.

A switch between threads costs more than a short job. While the caller runs a job, the event loop
therefore *offers* it the next messages that can start. An offer counts as started until it is
withdrawn, so taking it changes no other state.

The threads share no lock, because a signal handler could interrupt the caller while it holds one.
They rely on the atomic operations of a deque: the caller takes from its left end, and the event
loop uses only its right end.
"""

from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from message_queue.client.delivery import Delivery
from message_queue.clock import monotonic_ms

MAX_OFFERS: Final = 32
MAX_JOB_MS: Final = 20
"""After a longer job, the caller waits for the event loop, which first writes the job's ack."""


class Offers:
    """The offers that follow one message which the caller has waited for."""

    def __init__(self, first: Delivery) -> None:
        self.deliveries: deque[Delivery] = deque()
        self.unreceived: Delivery | None = first
        """The message that the caller is taking, until it has reached the application."""

    def take_all(self) -> Iterator[Delivery]:
        """Yield the first message and then the offers, for as long as each can start immediately.

        The caller's thread runs this.
        """
        while (delivery := self.unreceived) is not None:
            started_ms, self.unreceived = monotonic_ms(), None
            yield delivery
            if delivery.session.is_stopping or monotonic_ms() - started_ms > MAX_JOB_MS:
                return
            try:
                self.unreceived = self.deliveries[0]
                if not self.unreceived.needs_no_preparation:
                    return
                self.deliveries.popleft()
            except IndexError:  # The event loop may withdraw the offers at any time.
                return

    def withdraw(self) -> Iterator[Delivery]:
        """Remove and yield the offers that were not taken, the last one first."""
        with suppress(IndexError):  # The caller may take the last one at any time.
            while self.deliveries:
                yield self.deliveries.pop()
