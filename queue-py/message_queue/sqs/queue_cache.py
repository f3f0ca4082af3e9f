"""What a node knows of queues without asking anybody: whether they exist, and their traits."""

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
"""What another node has said of a queue (SQS itself gives a change 60 s to be known everywhere)."""
_MOST: Final = 4096


class Known:
    """Of queues that this node owns it is what is so now."""

    def __init__(self, service: Service) -> None:
        self._service = service
        self._loop = asyncio.get_running_loop()
        self._here: dict[str, tuple[Settings, Traits]] = {}
        self._elsewhere: dict[str, tuple[float, Traits]] = {}

    def traits(self, queue: str) -> Traits | None:
        """None: ask for them."""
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
        """Raises SqsError when there is no such queue, or nobody can say."""
        settings = msgspec.convert((await self.figures(queue))["settings"], Settings)
        traits = traits_of(queue, settings)
        if len(self._elsewhere) >= _MOST:
            self._elsewhere.clear()
        self._elsewhere[queue] = self._loop.time() + REMEMBERED_S, traits
        return traits

    async def figures(self, queue: str) -> dict[str, Any]:
        """As GET /queues/{q} gives them. Raises SqsError like `ask`."""
        if len(queue.encode()) > 256 or "\x00" in queue:
            raise no_such_queue()
        answer: Response = await self._service.execute(ShowQueue(queue))
        if answer.status == 404:
            raise no_such_queue()
        if answer.status != 200:
            raise refused(answer)
        return msgspec.json.decode(answer.body, type=dict[str, Any])

    async def dead_letter_queues(self) -> dict[str, str | None]:
        """Every queue, and where its dead letters go. Raises SqsError rather than leave some out:
        SQS has no way to say that a list is incomplete."""
        found: Any = await self._service.queues()
        if not found["complete"]:
            # A node is away. That hides nothing once every partition has a leader that answers.
            asks = [self._service.execute(ShowQueue(name)) for name in _one_name_a_partition()]
            for answer in await asyncio.gather(*asks):
                if answer.status not in (200, 404):
                    raise refused(answer)
            found = await self._service.queues()
        return {its["queue"]: its["settings"]["dead_letter"] for its in found["queues"]}

    def forget(self, queue: str) -> None:
        """It was changed."""
        self._elsewhere.pop(queue, None)


@cache
def _one_name_a_partition() -> tuple[str, ...]:
    names: dict[int, str] = {}
    candidates = map(str, count())
    while len(names) < PARTITIONS:
        name = next(candidates)
        names[partition_of(name)] = name
    return tuple(names.values())
