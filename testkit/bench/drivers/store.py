"""The secure store with `SecureClient`. TLS, encryption and the audit log are always on."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

from testkit.bench.load import VALUE, Call, Target, connected
from testkit.bench.processes import run_processes
from testkit.bench.servers import ClientFactory, Testbed, client_factory, create_client


@asynccontextmanager
async def set_key(testbed: Testbed) -> AsyncIterator[Target]:
    """Set the caller's own key."""

    @asynccontextmanager
    async def connect() -> AsyncIterator[Call]:
        async with create_client("secure", cluster) as client:
            yield lambda caller: client.set(f"key{caller}", VALUE)

    async with testbed.run_service("secure") as cluster, connected(cluster, connect) as target:
        yield target


@asynccontextmanager
async def _connect_blocking(create: ClientFactory) -> AsyncIterator[Call]:
    with create() as client:
        yield lambda caller: client.set(f"key{caller}", VALUE)


@asynccontextmanager
async def set_key_in_processes(testbed: Testbed) -> AsyncIterator[Target]:
    """Set the process's own key with the blocking client."""
    async with testbed.run_service("secure") as cluster:
        connect = partial(_connect_blocking, client_factory("secure", cluster, blocking=True))
        async with run_processes(cluster, connect, blocking=True) as target:
            yield target


@asynccontextmanager
async def get_key(testbed: Testbed) -> AsyncIterator[Target]:
    """Get a key that all callers share."""
    async with testbed.run_service("secure") as cluster, create_client("secure", cluster) as client:
        await client.set("key", VALUE)
        yield Target(cluster, lambda _: client.get("key"))


@asynccontextmanager
async def set_key_blocking(testbed: Testbed) -> AsyncIterator[Target]:
    """Set the caller's own key with the blocking client."""
    async with testbed.run_service("secure") as cluster:
        with create_client("secure", cluster, blocking=True) as client:
            yield Target(cluster, lambda caller: client.set(f"key{caller}", VALUE), blocking=True)


@asynccontextmanager
async def get_key_blocking(testbed: Testbed) -> AsyncIterator[Target]:
    """Get a key that all callers share with the blocking client."""
    async with testbed.run_service("secure") as cluster:
        with create_client("secure", cluster, blocking=True) as client:
            await asyncio.to_thread(client.set, "key", VALUE)
            yield Target(cluster, lambda _: client.get("key"), blocking=True)
