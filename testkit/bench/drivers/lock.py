"""The lock manager with `LockClient`."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

from testkit.bench.load import Call, Target, connected
from testkit.bench.processes import run_processes
from testkit.bench.servers import ClientFactory, Testbed, client_factory


@asynccontextmanager
async def _connect(create_client: ClientFactory) -> AsyncIterator[Call]:
    async with create_client() as client:

        async def call(caller: int) -> None:
            async with client.lock(f"lock{caller}"):
                pass

        yield call


@asynccontextmanager
async def _connect_blocking(create_client: ClientFactory, contended: bool) -> AsyncIterator[Call]:
    with create_client() as client:

        def call(caller: int) -> None:
            with client.lock("lock" if contended else f"lock{caller}"):
                pass

        yield call


@asynccontextmanager
async def lock_and_release(testbed: Testbed) -> AsyncIterator[Target]:
    """Acquire and release the caller's own lock."""
    async with (
        testbed.run_service("lock") as cluster,
        connected(cluster, partial(_connect, client_factory("lock", cluster))) as target,
    ):
        yield target


@asynccontextmanager
async def lock_in_processes(testbed: Testbed, *, contended: bool) -> AsyncIterator[Target]:
    """Acquire and release the process's own lock, or one lock for all, with blocking clients."""
    async with testbed.run_service("lock") as cluster:
        create_client = client_factory("lock", cluster, blocking=True)
        connect = partial(_connect_blocking, create_client, contended)
        async with run_processes(cluster, connect, blocking=True) as target:
            yield target
