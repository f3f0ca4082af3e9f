"""A cache of which queues exist and of their SQS options."""

from __future__ import annotations

import asyncio
from functools import cache
from itertools import count
from typing import Any, Final

import msgspec

from message_queue.api.service import Service
from message_queue.core.delivery.message import Settings
from message_queue.core.operations import Response, ShowQueue
from message_queue.core.placement.ring import PARTITIONS, partition_of
from message_queue.sqs.errors import no_such_queue, refused
from message_queue.sqs.messages import Traits, traits_of

REMEMBERED_S: Final = 1.0
"""How long to cache a queue that another node owns.

SQS itself allows 60 seconds for a change to propagate.
"""
_MOST: Final = 4096


class Known:
    """A cache of queue options. Entries for the queues that this node owns are always current."""

    def __init__(self, service: Service) -> None:
        self._service = service
        self._loop = asyncio.get_running_loop()
        self._here: dict[str, tuple[Settings, Traits]] = {}
        self._elsewhere: dict[str, tuple[float, Traits]] = {}

    def traits(self, queue: str) -> Traits | None:
        """Return a queue's options without waiting, or None if the caller must `fetch` them."""
        settings = self._service.local_settings(queue)
        if settings is None:
            until_s, traits = self._elsewhere.get(queue, (0.0, None))
            return traits if until_s > self._loop.time() else None
        known = self._here.get(queue)
        if known is not None and known[0] is settings:
            return known[1]
        traits = traits_of(queue, settings)
        if len(self._here) >= _MOST:
            self._here.clear()
        self._here[queue] = settings, traits
        return traits

    async def ask(self, queue: str) -> Traits:
        """Load a queue's options from its owner, and cache them.

        Raises:
            SqsError: The queue does not exist, or its owner is unavailable.
        """
        settings = msgspec.convert((await self.figures(queue))["settings"], Settings)
        traits = traits_of(queue, settings)
        if len(self._elsewhere) >= _MOST:
            self._elsewhere.clear()
        self._elsewhere[queue] = self._loop.time() + REMEMBERED_S, traits
        return traits

    async def figures(self, queue: str) -> dict[str, Any]:
        """Load a queue's statistics and settings from its owner. Raise `SqsError` like `fetch`."""
        if len(queue.encode()) > 256 or "\x00" in queue:
            raise no_such_queue()
        answer: Response = await self._service.execute(ShowQueue(queue))
        if answer.status == 404:
            raise no_such_queue()
        if answer.status != 200:
            raise refused(answer)
        return msgspec.json.decode(answer.body, type=dict[str, Any])

    async def dead_letter_queues(self) -> dict[str, str | None]:
        """Return a mapping from every queue to its dead-letter queue, or to None.

        Raises:
            SqsError: Some queues cannot be listed. SQS has no way to mark a list as incomplete.
        """
        found: Any = await self._service.queues()
        if not found["complete"]:
            # A node is unreachable. The list is still complete if every partition has a responsive
            # leader, so check that and list again.
            asks = [self._service.execute(ShowQueue(name)) for name in _one_name_a_partition()]
            for answer in await asyncio.gather(*asks):
                if answer.status not in (200, 404):
                    raise refused(answer)
            found = await self._service.queues()
        return {its["queue"]: its["settings"]["dead_letter"] for its in found["queues"]}

    def forget(self, queue: str) -> None:
        """Drop the cached options of a queue that has changed."""
        self._elsewhere.pop(queue, None)


@cache
def _one_name_a_partition() -> tuple[str, ...]:
    names: dict[int, str] = {}
    candidates = map(str, count())
    while len(names) < PARTITIONS:
        name = next(candidates)
        names[partition_of(name)] = name
    return tuple(names.values())
