"""The cache with `CacheClient`."""

import itertools
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Final

from testkit.bench.load import VALUE, Call, Target, connected
from testkit.bench.servers import Testbed, create_client

# Enough keys that every node is the home of some, and few enough to fit in the default capacity.
KEYS: Final = tuple(f"key{number}" for number in range(300))


@asynccontextmanager
async def set_key(testbed: Testbed, *, flags: Sequence[str] = ()) -> AsyncIterator[Target]:
    """Set the next key, on nodes that were started with the additional `flags`."""
    keys = itertools.cycle(KEYS)

    @asynccontextmanager
    async def connect() -> AsyncIterator[Call]:
        async with create_client("cache", cluster) as client:
            yield lambda _: client.set(next(keys), VALUE)

    async with (
        testbed.run_service("cache", *flags) as cluster,
        connected(cluster, connect) as target,
    ):
        yield target


@asynccontextmanager
async def get_key(testbed: Testbed) -> AsyncIterator[Target]:
    """Get the next key, which is always a hit."""
    keys = itertools.cycle(KEYS)
    async with testbed.run_service("cache") as cluster, create_client("cache", cluster) as client:
        await client.set_many(dict.fromkeys(KEYS, VALUE))
        yield Target(cluster, lambda _: client.get(next(keys)))
