"""The type through which the API uses the node, and the operations that build on it.

Each queue belongs to a partition. One node, the partition's *leader*, runs all its operations. The
*ring* is the list of cluster members, from which the placement of partitions is computed.

`poll` and `produce_leading` serve both the native API and SQS.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Final

from message_queue.api.responses import definite_failure
from message_queue.core.operations import (
    Consume,
    NewMessage,
    Operation,
    Produce,
    Response,
)
from message_queue.core.operations import Delivered as Delivered

if TYPE_CHECKING:
    from message_queue.node.service import NodeService

# The API is a layer below the node, so it may name the node's class only in annotations.
type Service = NodeService

NODE_STOPPING: Final = definite_failure("Node is stopping")
_NODE_LEFT: Final = definite_failure("Node has left the cluster")
_NO_MESSAGES: Final = Delivered(Response(204))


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
