"""The lock manager with `LockClient`."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from testkit.bench.load import Target
from testkit.bench.servers import Testbed, create_client


@asynccontextmanager
async def lock_and_release(testbed: Testbed) -> AsyncIterator[Target]:
    """Acquire and release the caller's own lock."""
    async with testbed.run_service("lock") as cluster, create_client("lock", cluster) as client:

        async def call(caller: int) -> None:
            async with client.lock(f"lock{caller}"):
                pass

        yield Target(cluster, call)
