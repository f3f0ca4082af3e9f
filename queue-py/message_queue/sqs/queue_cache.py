"""A cache of which queues exist and of their SQS options.

A queue's *owner* is the node that leads its partition, and therefore has its current settings.
"""

import asyncio
from typing import Any, Final

import msgspec

from message_queue.core.delivery.message import Settings
from message_queue.core.operations import Response, ShowQueue
from message_queue.node.service import NodeService
from message_queue.sqs.errors import SqsError, no_such_queue, require_ok
from message_queue.sqs.messages import QueueOptions, queue_options

CACHE_TTL_S: Final = 1.0
"""How long to cache a queue that another node owns.

SQS itself allows 60 seconds for a change to propagate.
"""
_MAX_ENTRIES: Final = 4096


class QueueCache:
    """A cache of queue options. Entries for the queues that this node owns are always current."""

    def __init__(self, service: NodeService) -> None:
        self._service = service
        self._loop = asyncio.get_running_loop()
        self._local: dict[str, tuple[Settings, QueueOptions]] = {}
        """For each queue that this node owns, its settings and the options parsed from them."""
        self._remote: dict[str, tuple[float, QueueOptions]] = {}
        """For each fetched queue, the loop time at which the entry expires, and the options."""

    def get(self, queue: str) -> QueueOptions | None:
        """Return a queue's options without waiting, or None if the caller must `fetch` them."""
        settings = self._service.local_settings(queue)
        if settings is None:
            expires_s, options = self._remote.get(queue, (0.0, None))
            return options if expires_s > self._loop.time() else None
        cached = self._local.get(queue)
        if cached is not None and cached[0] is settings:
            return cached[1]
        options = queue_options(queue, settings)
        if len(self._local) >= _MAX_ENTRIES:
            self._local.clear()
        self._local[queue] = settings, options
        return options

    async def fetch(self, queue: str) -> QueueOptions:
        """Load a queue's options from its owner, and cache them.

        Raises:
            SqsError: The queue does not exist, or its owner is unavailable.
        """
        settings = msgspec.convert((await self.stats(queue))["settings"], Settings)
        options = queue_options(queue, settings)
        if len(self._remote) >= _MAX_ENTRIES:
            self._remote.clear()
        self._remote[queue] = self._loop.time() + CACHE_TTL_S, options
        return options

    async def stats(self, queue: str) -> dict[str, Any]:
        """Load a queue's statistics and settings from its owner. Raise `SqsError` like `fetch`."""
        stats = await self.find(queue)
        if stats is None:
            raise no_such_queue()
        return stats

    async def find(self, queue: str) -> dict[str, Any] | None:
        """Return the same as `stats`, or None if the queue does not exist."""
        if not 0 < len(queue.encode()) <= 256 or "\x00" in queue:
            return None
        response: Response = await self._service.execute(ShowQueue(queue, with_configured=True))
        if response.status == 404:
            return None
        require_ok(response)
        return msgspec.json.decode(response.body, type=dict[str, Any])

    async def dead_letter_queues(self) -> dict[str, str | None]:
        """Return a mapping from every queue to its dead-letter queue, or to None.

        Raises:
            SqsError: Some queues cannot be listed. SQS has no way to mark a list as incomplete.
        """
        listing: Any = await self._service.queues(explain=False)
        if not listing["complete"]:
            raise SqsError("ServiceUnavailable", "Some queues cannot be listed at the moment.", 503)
        return {stats["queue"]: stats["settings"]["dead_letter"] for stats in listing["queues"]}

    def invalidate(self, queue: str) -> None:
        """Drop the cached options of a queue that has changed."""
        self._remote.pop(queue, None)
