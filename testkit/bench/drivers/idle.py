"""A cluster without clients."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from testkit.bench.load import Target
from testkit.bench.servers import Testbed


@asynccontextmanager
async def wait(testbed: Testbed, *, service: str) -> AsyncIterator[Target]:
    """Send no request for one second."""
    async with testbed.run_service(service) as cluster:
        yield Target(cluster, lambda _: asyncio.sleep(1))
