"""Long polls that end cleanly when the node stops serving on purpose."""

from __future__ import annotations

from typing import Final

from message_queue.api.responses import definite_failure
from message_queue.api.service import Delivered, Service
from message_queue.core.operations import Consume, Response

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
