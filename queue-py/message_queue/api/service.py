"""The node, as its handlers know it: the api never imports it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Protocol

from message_queue.core.delivery.message import Settings
from message_queue.core.operations import Answer, Consume, Direct, Operation
from message_queue.core.operations import Delivered as Delivered
from message_queue.vendor.nodekit.http.health import MonitoredNode


class Service(MonitoredNode, Protocol):
    async def ask(self, operation: Operation, forward: bool = True) -> Answer:
        """Have the leader do it, wherever that is. 503: there is none; 421: it is another node,
        and `forward` is false."""

    def begin(
        self, operation: Direct, done: Callable[[Answer], None], forward: bool = True
    ) -> None:
        """Like `ask`, for those who have many under way: they reach a partition in the order of
        these calls. `done` is called once, maybe at once."""

    async def consume(self, operation: Consume, forward: bool = True) -> Delivered:
        """Like `ask`; cancelling it leaves nothing leased."""

    def consume_now(self, operation: Consume) -> Delivered | None:
        """What can be leased in this very turn; None: nothing was done, `consume` knows more."""

    async def configure(self, queue: str, changes: bytes, forward: bool = True) -> Answer:
        """Change a queue's settings, after checking that no dead letter cycle comes of it."""

    async def redrive(self, queue: str, most: int | None, forward: bool = True) -> Answer:
        """Send dead letters back: those of a queue, or all that lie in a dead letter queue."""

    def settings_here(self, queue: str) -> Settings | None:
        """Those in force of a queue that exists, if this node leads it."""

    async def show(self, queue: str) -> Answer:
        """The figures of a queue, its dead letters included."""

    async def queues(self, after: str = "", most: int | None = None) -> dict[str, Any]:
        """The queues of all reachable leaders, by name: `most` of those behind `after`."""

    def queues_here(self) -> Iterator[dict[str, Any]]:
        """The figures of those that this node leads."""

    async def change_ring(self, join: bool, addr: str) -> Answer:
        """Let the node at that address into the ring, or out of it."""

    def ring(self, queue: str | None) -> dict[str, object]:
        """Placement: nodes, partitions, leaders, epochs."""
