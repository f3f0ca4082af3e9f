"""The node, as its handlers know it: the api never imports it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol

from message_queue.core.delivery.message import Settings
from message_queue.core.operations import Answer, Consume, Direct, Operation
from message_queue.nodekit.probes import Inspected


class WrongNode(Exception):
    """The operation belongs elsewhere and must not be forwarded; `owner` is that node's address,
    None while nobody owns it."""

    def __init__(self, owner: str | None) -> None:
        super().__init__(owner)
        self.owner = owner


class Delivered(Protocol):
    """An answer that leased messages: what a client that is already gone gives back."""

    @property
    def answer(self) -> Answer: ...

    def undo(self) -> None:
        """The client never saw it: end its leases."""


class Service(Inspected, Protocol):
    async def ask(self, operation: Operation, forward: bool = True) -> Answer:
        """Have the leader do it, wherever that is. Raises WrongNode when it may not be forwarded.
        Never raises for an unreachable leader: that is an answer (503)."""

    def begin(self, operation: Direct, done: Callable[[Answer], None]) -> None:
        """Like `ask`, for those who have many under way: `done` is called once, maybe at once."""

    async def consume(self, operation: Consume, forward: bool = True) -> Delivered:
        """Like `ask`; cancelling it leaves nothing leased."""

    def consume_now(self, operation: Consume) -> Delivered | None:
        """What can be leased in this very turn; None: nothing was done, `consume` knows more."""

    async def ack(
        self, ids: Sequence[str], receipt: str | None, forward: bool = True
    ) -> list[int] | Answer:
        """A status (200, 404, 409) for each id, or the answer that explains why there is none."""

    async def configure(self, queue: str, changes: bytes, forward: bool = True) -> Answer:
        """Change a queue's settings, after checking that no dead letter cycle comes of it."""

    async def redrive(self, queue: str, most: int | None, forward: bool = True) -> Answer:
        """Send dead letters back: those of a queue, or all that lie in a dead letter queue."""

    def settings_here(self, queue: str) -> Settings | None:
        """Those in force of a queue that exists, if this node leads it."""

    async def show(self, queue: str) -> Answer:
        """The figures of a queue, its dead letters included."""

    async def queues(self) -> dict[str, object]:
        """The queues of all reachable leaders."""

    def queues_here(self) -> Iterator[dict[str, Any]]:
        """The figures of those that this node leads."""

    async def change_ring(self, join: bool, addr: str) -> Answer:
        """Let the node at that address into the ring, or out of it."""

    def ring(self, queue: str | None) -> dict[str, object]:
        """Placement: nodes, partitions, leaders, epochs."""
