"""The interface between the API and the node, which keeps the API from importing the node.

Each queue belongs to a partition. One node, the partition's *leader*, runs all its operations. The
*ring* is the list of cluster members, from which the placement of partitions is computed.

`poll` and `produce_leading` build on the interface, for both the native API and SQS.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from typing import Any, Final, Protocol

from message_queue.api.responses import definite_failure
from message_queue.core.delivery.message import Settings
from message_queue.core.operations import (
    Consume,
    DirectOperation,
    NewMessage,
    Operation,
    Produce,
    QueuePatterns,
    Response,
)
from message_queue.core.operations import Delivered as Delivered
from message_queue.vendor.nodekit.http.health import MonitoredNode

NODE_STOPPING: Final = definite_failure("Node is stopping")
_NODE_LEFT: Final = definite_failure("Node has left the cluster")
_NO_MESSAGES: Final = Delivered(Response(204))


class Service(MonitoredNode, Protocol):
    """The operations that a node offers to request handlers."""

    async def execute(self, operation: Operation, forward: bool = True) -> Response:
        """Run an operation on its leader and return the response.

        The status is 503 if there is no leader. It is 421 if another node is the leader and
        `forward` is false.
        """

    def begin(
        self, operation: DirectOperation, done: Callable[[Response], None], forward: bool = True
    ) -> None:
        """Start an operation like `execute`, but with a callback instead of a task.

        Operations reach their partition in the order of these calls. `done` is called exactly once,
        possibly before this method returns.
        """

    async def consume(self, operation: Consume, forward: bool = True) -> Delivered:
        """Run a consume like `execute`. If the call is canceled, no message stays leased."""

    def consume_now(self, operation: Consume) -> Delivered | None:
        """Lease messages without waiting. If this returns None, nothing changed: call `consume`."""

    async def configure(self, queue: str, changes: bytes, forward: bool = True) -> Response:
        """Change a queue's settings, unless the change would create a dead-letter cycle."""

    async def redrive(
        self,
        queue: str,
        limit: int | None,
        forward: bool = True,
        queues: QueuePatterns = None,
        message_id: str | None = None,
    ) -> Response:
        """Move a queue's dead letters back to it.

        If `queue` is itself a dead-letter queue, move its messages back to their source queues. A
        `limit` of None moves all of them. Only the queues that match `queues` receive messages.
        With `message_id`, only that dead letter is moved.
        """

    def local_settings(self, queue: str) -> Settings | None:
        """Return a queue's settings if it exists and this node leads it."""

    async def describe_queue(self, queue: str) -> Response:
        """Return a queue's statistics, including its number of dead letters."""

    async def queues(self, after: str = "", limit: int | None = None) -> dict[str, Any]:
        """Return up to `limit` queues of all reachable leaders whose names sort after `after`."""

    async def topics(self) -> dict[str, Any]:
        """Return the topics of all reachable leaders, sorted by name."""

    def is_cut_off(self) -> bool:
        """Return whether this node has lost contact with a majority of the cluster."""

    def owners(self) -> list[str | None]:
        """Return the address of each partition's leader, indexed by partition."""

    def local_queue_stats(self) -> Iterator[dict[str, Any]]:
        """Yield the statistics of each queue that this node leads, without their explanation."""

    def explain_queues(self, names: Iterable[str]) -> dict[str, dict[str, Any]]:
        """Return the full statistics of the named queues, and of those likely to have stalled.

        The result has only queues that this node leads.
        """

    async def change_ring(self, join: bool, addr: str) -> Response:
        """Add the node at `addr` to the ring if `join` is true, or else remove it."""

    def ring(self, queue: str | None) -> dict[str, object]:
        """Describe the ring's nodes and all partitions, or only the partition of `queue`."""


async def poll(service: Service, operation: Consume, forward: bool = True) -> Delivered:
    """Run a consume, and report a planned shutdown as an empty result instead of an error.

    A consumer that has leased nothing loses nothing, and its next request goes to another node.
    Some libraries, such as kombu, exit if a long poll fails.

    A node that has left the cluster keeps running, so only the polls that were already waiting end
    in this way. Otherwise its consumers would receive empty results forever.
    """
    was_ready = service.not_ready_reason() is None
    delivered = await service.consume(operation, forward)
    response = delivered.response
    if response.status == 503 and (
        response == NODE_STOPPING or (was_ready and response == _NODE_LEFT)
    ):
        return _NO_MESSAGES
    return delivered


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
