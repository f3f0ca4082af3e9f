"""The writes with which both the simulated and the real clusters are loaded."""

import asyncio
from collections.abc import Sequence
from random import Random
from typing import Any, Final

from testkit.bench.load import VALUE

TASKS_PER_NODE: Final = 64
NAMES: Final = {
    "queue": [f"queue{number}" for number in range(256)],
    "cache": [f"key{number}" for number in range(2000)],
}


class Workload:
    """Writes to random queues or keys, by callers that are spread evenly over the clients."""

    def __init__(self, service: str, clients: Sequence[Any]) -> None:
        self._writes = [client.produce if service == "queue" else client.set for client in clients]
        self._names = NAMES[service]
        self._rng = Random(0)

    async def call(self, caller: int) -> None:
        """Perform one write."""
        await self._writes[caller % len(self._writes)](self._rng.choice(self._names), VALUE)

    async def run(self, callers: int, calls_each: int) -> None:
        """Perform a fixed number of writes."""

        async def run_caller(caller: int) -> None:
            for _ in range(calls_each):
                await self.call(caller)

        await asyncio.gather(*map(run_caller, range(callers)))
