"""The base class of the handlers for SQS and SNS actions."""

from message_queue.node.service import NodeService
from message_queue.sqs.queue_cache import QueueCache


class ActionGroup:
    """The handlers for related actions. All groups share one node and one cache."""

    def __init__(self, service: NodeService, cache: QueueCache) -> None:
        self._service = service
        self._cache = cache
